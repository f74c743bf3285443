"""Serial references of the personalized architectures. Imports only numpy and torch.

Each returns the server's model and the model of each client that has one, by its index.
"""

from __future__ import annotations

import copy
import hashlib
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn


def seed_for(*key):
    digest = hashlib.blake2b("\x1f".join(map(str, key)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


@dataclass
class Federation:
    """The clients' data, selection and training. `decay` is the weight decay, except in extra epochs."""

    shards: list
    seed: int
    rounds: int
    selected: int
    epochs: int
    batch_size: int
    lr: float
    decay: float = 0.0

    def select(self, round):
        random = np.random.Generator(np.random.PCG64(seed_for(self.seed, "server/selector", "select", round)))
        return sorted(random.choice(len(self.shards), self.selected, replace=False).tolist())

    def loss(self, net, client, batch=slice(None)):
        x, y = self.shards[client]
        return nn.functional.cross_entropy(net(torch.tensor(x[batch])), torch.tensor(y[batch]))

    def train(self, net, client, round, *, extra_epochs=None, only=lambda name: True, penalty=lambda net: 0.0):
        """Return a copy of the module after SGD on the parameters that `only` accepts."""
        net, samples = copy.deepcopy(net), len(self.shards[client][1])
        seed = seed_for(self.seed, f"client{client + 1}/trainer", "personal" if extra_epochs else "fit", round)
        trained = [value for name, value in net.named_parameters() if only(name)]
        optimizer = torch.optim.SGD(trained, self.lr, weight_decay=0.0 if extra_epochs else self.decay)
        for epoch in range(extra_epochs or self.epochs):
            order = np.random.default_rng([seed, epoch]).permutation(samples)
            for at in range(0, samples, self.batch_size):
                net.zero_grad()
                (self.loss(net, client, order[at : at + self.batch_size]) + penalty(net)).backward()
                optimizer.step()
        return net

    def mean(self, nets):
        """Return the mean of the clients' modules, weighted by samples."""
        total = sum(len(self.shards[client][1]) for client in nets)
        states = [(net.state_dict(), len(self.shards[client][1]) / total) for client, net in nets.items()]
        values = {key: sum(state[key] * weight for state, weight in states) for key in states[0][0]}
        return replace(nets[min(nets)], values)


def replace(net, values):
    net = copy.deepcopy(net)
    net.load_state_dict(values, strict=False)
    return net


def ditto(work, net, lam, personal_epochs):
    def pull(own):
        pairs = zip(own.parameters(), net.parameters(), strict=True)
        return lam / 2 * sum((mine - shared.detach()).square().sum() for mine, shared in pairs)

    own = {}
    for round in range(1, work.rounds + 1):
        for client in (chosen := work.select(round)):
            own[client] = work.train(own.get(client, net), client, round, extra_epochs=personal_epochs, penalty=pull)
        net = work.mean({client: work.train(net, client, round) for client in chosen})
    return net, own


def fedrep(work, net, head, head_epochs):
    def head_of(module):
        return {name: value for name, value in module.state_dict().items() if name.startswith(head)}

    heads = {}
    for round in range(1, work.rounds + 1):
        trained = {}
        for client in work.select(round):
            own = replace(net, heads.get(client, {}))
            own = work.train(own, client, round, extra_epochs=head_epochs, only=lambda name: name.startswith(head))
            heads[client] = head_of(own)
            trained[client] = work.train(own, client, round, only=lambda name: not name.startswith(head))
        net = replace(work.mean(trained), head_of(net))
    return net, {client: replace(net, values) for client, values in heads.items()}


def ifca(work, net, clusters):
    def choose(client, turn):
        in_turn = [(turn + step) % clusters for step in range(clusters)]
        return min(in_turn, key=lambda index: work.loss(nets[index], client).item())

    nets, cluster_of = [net] * clusters, {}
    for round in range(1, work.rounds + 1):
        choices = {client: choose(client, turn) for turn, client in enumerate(work.select(round))}
        for index in set(choices.values()):
            members = [client for client in choices if choices[client] == index]
            nets[index] = work.mean({client: work.train(nets[index], client, round) for client in members})
        cluster_of |= choices
    largest = int(np.bincount([*cluster_of.values()]).argmax())
    return nets[largest], {client: nets[choose(client, client)] for client in range(len(work.shards))}


def local_only(work, net):
    own = {}
    for round in range(1, work.rounds + 1):
        own |= {client: work.train(own.get(client, net), client, round) for client in work.select(round)}
    return net, own
