"""Hermes as one plain loop, in the paper's terms of cumulative gradients, with numpy and torch alone."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from .serial import CLASSES, INPUTS, Node, seed_for


def loss(params, x, y):
    logits = x @ params[: CLASSES * INPUTS].reshape(CLASSES, INPUTS).T + params[CLASSES * INPUTS :]
    return np.mean(np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(y)), y])


def split(x, y, fraction, seed):
    order = np.random.default_rng(seed).permutation(len(y))
    count = max(1, round(fraction * len(y))) if fraction else 0
    kept, held = np.sort(order[count:]), np.sort(order[:count])
    return (x[kept], y[kept]), (x[held], y[held])


def join(parts):
    return tuple(np.concatenate(column) for column in zip(*parts, strict=True))


@dataclass
class Worker:
    samples: tuple
    shard_size: int
    gradient: np.ndarray
    pulled: np.ndarray
    prefetched_size: int | None = None
    rounds: int = 0
    losses: list = field(default_factory=list)
    minor: int = 0
    threshold: float = -1.3

    def is_major(self, loss):
        self.losses = [*self.losses[-9:], loss]
        if len(self.losses) > 1 and (loss - np.mean(self.losses)) / np.std(self.losses) <= self.threshold:
            self.losses, self.minor = [], 0
            return True
        self.minor += 1
        if self.minor >= 5:
            self.threshold *= 0.9
        return False


def replay(start, parts, arrivals, *, seed, lr, epochs, batch_size, validation, shared, send=lambda w: w, **on):
    """Return the final model and who pushed, given each local round as (worker, seconds) in the order of arrival."""
    splits = {name: split(x, y, validation if on["loss_weights"] else 0, 0) for name, (x, y) in parts.items()}
    pool, held_out = (join([halves[half] for halves in splits.values()]) for half in (0, 1))
    first = (start - send(start)) / lr
    workers = {name: Worker(pool if shared else own, len(own[1]), first, start) for name, (own, _) in splits.items()}
    total, pushers, times, target = None, [], {}, None
    for name, seconds in arrivals:
        worker = workers[name]
        size = worker.prefetched_size or worker.shard_size
        if on["prefetch"]:
            worker.prefetched_size = worker.shard_size
        draws = np.random.default_rng(seed_for(seed, name, "shard", worker.rounds))
        chosen = np.sort(draws.choice(len(worker.samples[1]), size, replace=False))
        train = worker.samples[0][chosen], worker.samples[1][chosen]
        if on["gate"]:
            train, test = split(*train, 0.15, seed_for(seed, name, "gate", worker.rounds))
        worker.rounds += 1
        node = Node(*train, seed_for(seed, name, "fit", worker.rounds), batch_size, lr)
        for step in range(epochs * -(-len(train[1]) // batch_size)):
            worker.gradient = worker.gradient + node.gradient(start - lr * worker.gradient, step)

        if on["allocation"] and worker.rounds > 1:
            times[name] = seconds
            if target is None and len(times) == len(workers):
                target = np.median(list(times.values()))
            if target is not None and abs(seconds - target) > 0.05 * target:
                q1, q3 = np.percentile([time for other, time in times.items() if other != name], [25, 75])
                if not q1 - 1.5 * (q3 - q1) < seconds < q3 + 1.5 * (q3 - q1):
                    k = seconds * batch_size / (epochs * size)
                    wanted = round(target * batch_size / (epochs * k))
                    worker.shard_size = min(max(wanted, batch_size), len(worker.samples[1]))

        if not on["gate"] or worker.is_major(loss(start - lr * worker.gradient, *test)):
            change = send(start - lr * worker.gradient - send(worker.pulled))
            pushed = (start - worker.pulled - change) / lr
            if total is None:
                total = pushed
            else:
                w1, w2 = (1 / loss(start - lr * g, *held_out) if on["loss_weights"] else 1 for g in (total, pushed))
                total = (w1 * total + w2 * pushed) / (w1 + w2)
            worker.pulled = start - lr * total
            worker.gradient = (start - send(worker.pulled)) / lr
            pushers.append(name)
    return start - lr * total, pushers
