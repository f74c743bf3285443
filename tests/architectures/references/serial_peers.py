"""Serial references for peers on changing graphs, with numpy alone."""

from __future__ import annotations

import numpy as np


def uniform_weights(senders):
    """Return the matrix of Epidemic Learning, given the nodes that each node hears from."""
    weights = np.eye(len(senders))
    for node, others in enumerate(senders):
        weights[node, others] = 1
    return weights / weights.sum(axis=1, keepdims=True)


def mix_by_round(start, nodes, matrices, *, adapt=True):
    """Make one step and mix with the next matrix, for each matrix."""
    models = np.tile(start, (len(nodes), 1))
    for round, weights in enumerate(matrices):
        trained = np.array([node.descend(x, range(round, round + 1)) for node, x in zip(nodes, models, strict=True)])
        models = weights @ trained if adapt else weights @ models + trained - models
    return models


def replay_timeout(start, nodes, heard):
    """Replay Epidemic Learning with a time-out; `heard[node][round]` maps senders to the rounds of their models."""
    sent, merged = {}, {(name, -1): start for name in nodes}

    def trained(name, round):
        if (name, round) not in sent:
            sent[name, round] = nodes[name].descend(after(name, round - 1), range(round, round + 1))
        return sent[name, round]

    def after(name, round):
        if (name, round) not in merged:
            theirs = [trained(*pair) for pair in heard[name][round].items()]
            merged[name, round] = np.mean([trained(name, round), *theirs], axis=0)
        return merged[name, round]

    return {name: after(name, len(heard[name]) - 1) for name in nodes}


def top_k(change, k):
    mask = np.zeros(len(change), bool)
    mask[np.argsort(-np.abs(change), kind="stable")[:k]] = True
    return mask


def topk_dpsgd(start, nodes, weights, rounds, k, *, adapt):
    """Send the k values that have changed most since the last merge; receivers fill the rest with their own."""
    models = last = np.tile(start, (len(nodes), 1))
    for round in range(rounds):
        trained = np.array([node.descend(x, range(round, round + 1)) for node, x in zip(nodes, models, strict=True)])
        shared = trained if adapt else models
        masks = np.array([top_k(change, k) for change in shared - last])
        last = np.array([weights[i] @ np.where(masks, shared, own) for i, own in enumerate(shared)])
        models = last + trained - shared
    return models


def choco_dpsgd(start, nodes, weights, rounds, k, gamma, *, adapt):
    models = np.tile(start, (len(nodes), 1))
    estimates = np.zeros_like(models)
    for round in range(rounds):
        trained = np.array([node.descend(x, range(round, round + 1)) for node, x in zip(nodes, models, strict=True)])
        estimates = estimates + [gap * top_k(gap, k) for gap in (trained if adapt else models) - estimates]
        models = trained + gamma * (weights @ estimates - estimates)
    return models
