"""Serial references of the architectures with changing groups, with numpy and torch alone."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from .serial import CLASSES, INPUTS, seed_for


def moshpit(start, nodes, groups, steps, averages):
    """Replay `groups`, which has for each averaging step the groups that met; absent nodes keep their models."""
    models = dict.fromkeys(nodes, start)
    for step, met in enumerate(groups):
        round, at = divmod(step, averages)
        if at == 0:
            batches = range(round * steps, (round + 1) * steps)
            models = {name: nodes[name].descend(model, batches) for name, model in models.items()}
        for group in met:
            models |= dict.fromkeys(group, np.mean([models[name] for name in group], axis=0))
    return models


def dedloc(start, nodes, batches, lr, momentum=0.0):
    """Replay `batches`, which has for each round the numbers of the batches that each node contributed."""
    params, velocity = start, 0.0
    for used in batches:
        pairs = [(nodes[name], number) for name, numbers in used.items() for number in numbers]
        gradients = [node.gradient(params, number) for node, number in pairs]
        velocity = momentum * velocity + np.average(gradients, 0, [len(node.batch(number)) for node, number in pairs])
        params = params - lr * velocity
    return params


def rna(start, nodes, contributions, lr):
    """Replay `contributions`: for each round and member, the batch that it computed on each version of the model."""
    versions = [start]
    for round, members in enumerate(contributions):
        total = np.zeros_like(start)
        for name, cached in members.items():
            if cached:
                gradients = [nodes[name].gradient(versions[version], batch) for version, batch in cached.items()]
                total += np.average(gradients, 0, [1 / (1 + round - version) for version in cached])
        versions.append(versions[-1] - lr * total / len(members))
    return versions[-1]


class EdgeNode:
    """A node for `serial.gossip` that trains in each round on the recorded fraction of its most useful samples."""

    def __init__(self, node, seed, role, groups, fractions):
        self.node, self.fractions = node, fractions
        self.rng = lambda purpose, step: np.random.default_rng(seed_for(seed, role, purpose, step))
        position = node.x @ self.rng("groups", 0).standard_normal(INPUTS)
        order = sorted(range(len(node.y)), key=lambda index: (node.y[index], position[index]))
        self.groups = np.array_split(order, min(groups, len(order)))

    def loss(self, params, index):
        logits = params[: CLASSES * INPUTS].reshape(CLASSES, INPUTS) @ self.node.x[index] + params[CLASSES * INPUTS :]
        return np.log(np.exp(logits).sum()) - logits[self.node.y[index]]

    def descend(self, params, rounds):
        [number] = rounds
        rng = self.rng("representatives", number)
        groups = sorted((rng.permutation(group) for group in self.groups), key=lambda g: -self.loss(params, g[0]))
        by_label = [[index for index in np.concatenate(groups) if self.node.y[index] == y] for y in range(CLASSES)]
        places = sorted(((at + 0.5) / len(same), index) for same in by_label for at, index in enumerate(same))
        chosen = sorted(index for _, index in places[: round(self.fractions[number] * len(self.node.y))])
        steps = -(-len(chosen) // self.node.batch_size)
        subset = replace(self.node, x=self.node.x[chosen], y=self.node.y[chosen])
        return subset.descend(params, range(number * steps, (number + 1) * steps))
