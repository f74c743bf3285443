"""Serial references of periodic averaging: plain loops over float64 vectors, with numpy and torch alone."""

from __future__ import annotations

import math

import numpy as np
import torch


def step_all(models, nodes, batches):
    """Return `X - lr G`; rows beyond those of the nodes are auxiliary variables, which have no gradient."""
    trained = [node.descend(x, batches) for node, x in zip(nodes, models, strict=False)]
    return np.array([*trained, *models[len(nodes) :]])


def cosgd(start, nodes, weights, rounds, tau, steps=1):
    """Cooperative SGD, adapt-then-combine: `X = W (X - lr G)` in every tau-th round, else `X = X - lr G`."""
    models = np.tile(start, (len(weights), 1))
    for k in range(rounds):
        models = step_all(models, nodes, range(k * steps, (k + 1) * steps))
        if (k + 1) % tau == 0:
            models = weights @ models
    return models


def prsgd(start, nodes, rounds, steps):
    """Parallel restarted SGD, adapt-then-combine; node i makes `steps[i]` steps a round."""
    for k in range(rounds):
        trained = [node.descend(start, range(k * n, (k + 1) * n)) for node, n in zip(nodes, steps, strict=True)]
        start = np.mean(trained, axis=0)
    return start


def easgd(start, nodes, rounds, tau, alpha):
    """Elastic averaging, adapt-then-combine; returns the workers' models and the center."""
    models, center = np.tile(start, (len(nodes), 1)), start
    for k in range(rounds):
        models = step_all(models, nodes, range(k, k + 1))
        if (k + 1) % tau == 0:
            pulls = alpha * (models - center)
            models, center = models - pulls, center + pulls.sum(axis=0)
    return models, center


def loss(node, params, step):
    chosen = node.batch(step)
    classes = len(params) // (node.x.shape[1] + 1)
    logits = node.x[chosen] @ params[:-classes].reshape(classes, -1).T + params[-classes:]
    return torch.nn.functional.cross_entropy(torch.from_numpy(logits), torch.from_numpy(node.y[chosen])).item()


def gossip_pga(start, nodes, weights, rounds, period, warmup=None):
    """Gossip-PGA, or with `warmup` Gossip-AGA; returns the models and the rounds (from 1) of the global averages."""
    models, initial_period, initial_loss, averaged = np.tile(start, (len(nodes), 1)), period, None, [0]
    for k in range(rounds):
        mean_loss = np.mean([loss(node, x, k) for node, x in zip(nodes, models, strict=True)])
        models = step_all(models, nodes, range(k, k + 1))
        if k + 1 - averaged[-1] < period:
            models = weights @ models
            continue
        models = np.tile(models.mean(axis=0), (len(nodes), 1))
        averaged.append(k + 1)
        if warmup is not None and (initial_loss is None or k < warmup):
            initial_loss = mean_loss if initial_loss is None else (initial_loss + mean_loss) / 2
        elif warmup is not None:
            period = math.ceil(initial_loss / mean_loss * initial_period)
    return models, averaged[1:]


def selsync(start, batches, rounds, lr, delta, factor, window):
    """SelSync; `batches[i]` yields the node and batch number of each step of worker i.

    Returns the models and the rounds (from 1) in which they were averaged.
    """
    models, norms, averaged = np.tile(start, (len(batches), 1)), [[] for _ in batches], []
    changes = [[] for _ in batches]

    def smoothed(values):
        last = np.array(values[-window:][::-1])
        ages = (1 - factor) ** np.arange(len(last))
        return last @ ages / ages.sum()

    for k in range(rounds):
        for i, source in enumerate(batches):
            node, step = next(source)
            gradient = node.gradient(models[i], step)
            models[i] -= lr * gradient
            norms[i].append(gradient @ gradient)
            changes[i].append(abs(smoothed(norms[i]) / smoothed(norms[i][:-1]) - 1) if k else 0.0)
        if k < window - 1 or max(map(smoothed, changes)) >= delta:
            models[:] = models.mean(axis=0)
            averaged.append(k + 1)
    return models, averaged


def diloco(start, nodes, rounds, steps, lr, outer_lr=0.7, momentum=0.9):
    """DiLoCo by torch's optimizers: AdamW in each worker, SGD with Nesterov momentum on the mean difference."""
    shared = torch.tensor(start, requires_grad=True)
    outer = torch.optim.SGD([shared], outer_lr, momentum=momentum, nesterov=True)
    models = [torch.tensor(start, requires_grad=True) for _ in nodes]
    inner = [torch.optim.AdamW([model], lr) for model in models]
    for k in range(rounds):
        for node, model, optimizer in zip(nodes, models, inner, strict=True):
            model.data.copy_(shared.data)
            for step in range(k * steps, (k + 1) * steps):
                model.grad = torch.from_numpy(node.gradient(model.detach().numpy(), step))
                optimizer.step()
        shared.grad = shared.data - torch.stack([model.data for model in models]).mean(0)
        outer.step()
    return shared.detach().numpy()
