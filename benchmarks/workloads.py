"""The models and data of `real_sizes.py`, which are the same for every framework."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

CLASSES, TESTED, LR = 10, 200, 0.1


def make_mlp(width: int) -> nn.Module:
    """Return a perceptron with two hidden layers."""
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES))


def make_cnn() -> nn.Module:
    """Return a network with the sizes of pfl-research's CIFAR-10 benchmark."""
    features = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25)
    head = nn.Flatten(), nn.Linear(64 * 14 * 14, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, CLASSES)
    return nn.Sequential(*features, *head)


def make_transformer() -> nn.Module:
    """Return two encoder layers with torch's default dropout, for 32 tokens of 64 features."""
    layers = (nn.TransformerEncoderLayer(64, 4, 256, batch_first=True) for _ in range(2))
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 64, CLASSES))


class Task(NamedTuple):
    """A model, the shape of a sample, the mean number of samples of a client, and the batch size."""

    make: Callable[[], nn.Module]
    shape: tuple[int, ...]
    samples: int
    batch_size: int


TASKS = {
    "CNN": Task(make_cnn, (3, 32, 32), 50, 10),
    "transformer": Task(make_transformer, (32, 64), 50, 10),
    "14 kB": Task(partial(make_mlp, 32), (64,), 20, 20),
    "45 MB": Task(partial(make_mlp, 3_300), (64,), 20, 20),
}


class Work(NamedTuple):
    """One row of the table. `unequal` partitions have log-normal sizes, with the same mean."""

    model: str
    clients: int
    cohort: int
    rounds: int
    unequal: bool = False

    def __str__(self) -> str:
        return f"{self.model}, {self.clients:,}, {self.cohort:,}, {self.rounds:,}" + ", unequal" * self.unequal


class Workload:
    """The random data of a row, and their partitions."""

    def __init__(self, work: Work) -> None:
        self.work, self.task = work, TASKS[work.model]
        rng = np.random.default_rng(0)
        sizes = np.full(work.clients, self.task.samples)
        if work.unequal:
            sizes = np.maximum(2, np.round(sizes * rng.lognormal(-0.32, 0.8, work.clients))).astype(int)
        self.bounds = np.concatenate([[0], sizes.cumsum()])
        self.x = torch.from_numpy(rng.standard_normal((self.bounds[-1], *self.task.shape), np.float32))
        self.y = torch.from_numpy(self.x.flatten(1).numpy()[:, :CLASSES].argmax(1))

    def make_module(self) -> nn.Module:
        """Return the model, with the same initial weights every time."""
        torch.manual_seed(0)
        return self.task.make()

    def partition(self, client: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the samples and labels of a client."""
        own = slice(self.bounds[client], self.bounds[client + 1])
        return self.x[own], self.y[own]

    @torch.no_grad()
    def test(self, module: nn.Module) -> float:
        """Return the loss on the test samples."""
        loss = cross_entropy(module.eval()(self.x[:TESTED]), self.y[:TESTED]).item()
        module.train()
        return loss


def train(module: nn.Module, loader: Iterable[Any], context: object = None) -> None:
    """Train for one epoch, as a user's own function does."""
    optimizer = torch.optim.SGD(module.parameters(), LR)
    for inputs, labels in loader:
        optimizer.zero_grad()
        cross_entropy(module(inputs), labels).backward()
        optimizer.step()
