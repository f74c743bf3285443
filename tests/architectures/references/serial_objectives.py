"""Serial references of MOON and FedDyn, as their papers state them. Imports only numpy and torch."""

from __future__ import annotations

import copy
from collections.abc import Container, Sequence

import numpy as np
import torch
from torch import nn

from .serial_federated import Params, Shard, chosen, epoch_batches, loss_gradient, mean, of, seed_for


def list_batches(shard: Shard, client: int, *, seed: int, round: int, epochs: int, size: int) -> list[np.ndarray]:
    own = seed_for(seed, f"client{client + 1}/trainer", "fit", round)
    return [batch for epoch in range(epochs) for batch in epoch_batches(len(shard[1]), size, own, epoch)]


def moon(
    module: nn.Sequential,
    shards: Sequence[Shard],
    *,
    seed: int,
    rounds: int,
    count: int,
    epochs: int,
    size: int,
    lr: float,
    mu: float,
    temperature: float,
) -> Params:
    """The representation is the input of the last layer; a client's first previous model is the one it receives."""
    server, previous = copy.deepcopy(module), dict[int, nn.Sequential]()
    for round in range(1, rounds + 1):
        at = chosen(seed, "server/selector", round, len(shards), count)
        for k in at:
            net = copy.deepcopy(server)
            optimizer = torch.optim.SGD(net.parameters(), lr)
            for batch in list_batches(shards[k], k, seed=seed, round=round, epochs=epochs, size=size):
                x, y = (torch.from_numpy(part[batch]) for part in shards[k])
                z = net[:-1](x)
                positive, negative = (
                    torch.exp(nn.functional.cosine_similarity(z, other[:-1](x).detach()) / temperature)
                    for other in (server, previous.get(k, server))
                )
                contrastive = -torch.log(positive / (positive + negative)).mean()
                optimizer.zero_grad()
                (nn.functional.cross_entropy(net[-1](z), y) + mu * contrastive).backward()
                optimizer.step()
            previous[k] = net
        merged = mean([of(previous[k]) for k in at], [len(shards[k][1]) for k in at])
        server.load_state_dict({name: torch.from_numpy(value) for name, value in merged.items()})
    return of(server)


def feddyn(
    module: nn.Module,
    shards: Sequence[Shard],
    *,
    seed: int,
    rounds: int,
    count: int,
    epochs: int,
    size: int,
    lr: float,
    alpha: float,
    failing: Container[tuple[int, int]] = (),
) -> Params:
    """Algorithm 1; `failing` has the pairs of a client and a round in which it does not train."""
    x = of(module)
    h = {name: np.zeros_like(value) for name, value in x.items()}
    linear = [dict(h) for _ in shards]
    for round in range(1, rounds + 1):
        models = []
        for k in chosen(seed, "server/selector", round, len(shards), count):
            if (k, round) in failing:
                continue
            y = x
            for batch in list_batches(shards[k], k, seed=seed, round=round, epochs=epochs, size=size):
                gradient = loss_gradient(module, y, shards[k], batch)
                y = {n: y[n] - lr * (gradient[n] - linear[k][n] + alpha * (y[n] - x[n])) for n in y}
            linear[k] = {n: linear[k][n] - alpha * (y[n] - x[n]) for n in y}
            models.append(y)
        h = {n: h[n] - alpha / len(shards) * sum(y[n] - x[n] for y in models) for n in x}
        x = {n: value - h[n] / alpha for n, value in mean(models, [1.0] * len(models)).items()}
    return x
