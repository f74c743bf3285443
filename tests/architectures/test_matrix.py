"""What people bring, in every architecture: each learns a small task about as well as plain torch does in one place.

By default fedavg is run with everything that is brought, and each other architecture with one thing; `nox -s soak` runs
all of the matrix.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from torch.utils.data import Dataset as TorchData

import rolecall as rc
from rolecall.architectures import CATALOGUE
from rolecall.learn import ArrayDataset, TorchModel

from .families import MATRIX
from .small import own_loop

SOAK = "ROLECALL_SOAK" in os.environ
NODES, CLASSES, SIDE, BATCH = 4, 4, 6, 16
POINTS = 0.05


# ------------------------------------------------------------------------------------------------------------- modules


class ResNet(nn.Module):
    """A residual block with batch normalisation."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 8, 3, padding=1, bias=False), nn.BatchNorm2d(8), nn.ReLU())
        self.block = nn.Sequential(nn.Conv2d(8, 8, 3, padding=1, bias=False), nn.BatchNorm2d(8))
        self.head = nn.Linear(8 * (SIDE // 2) ** 2, CLASSES)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.stem(x)
        x = nn.functional.max_pool2d(nn.functional.relu(x + self.block(x)), 2)
        logits: torch.Tensor = self.head(x.flatten(1))
        return logits


class Plain(nn.Module):
    """Two layers without normalisation, so that the optimizer alone decides how fast they learn."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(SIDE * SIDE, 16), nn.ReLU(), nn.Linear(16, CLASSES))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.layers(x / 10)
        return logits


class Adapted(nn.Module):
    """A frozen base, whose features an adapter of low rank changes."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(SIDE * SIDE, affine=False), nn.Linear(SIDE * SIDE, 32))
        self.adapter = nn.Sequential(nn.Linear(SIDE * SIDE, 4, bias=False), nn.Linear(4, 32, bias=False))
        self.head = nn.Linear(32, CLASSES)
        self.base.requires_grad_(False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(torch.relu(self.base(x) + self.adapter(x.flatten(1) / 10)))
        return logits


class Tied(nn.Module):
    """Reads the samples and scores the classes by one embedding, as language models do."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(SIDE * SIDE)
        self.first, self.second = nn.Linear(SIDE * SIDE, SIDE * SIDE), nn.Linear(SIDE * SIDE, SIDE * SIDE)
        self.second.weight = self.first.weight
        self.head = nn.Linear(SIDE * SIDE, CLASSES)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = torch.relu(self.first(self.norm(x.flatten(1))))
        logits: torch.Tensor = self.head(torch.relu(self.second(hidden)))
        return logits


# ---------------------------------------------------------------------------------------------------------------- data


def samples(count: int, seed: int) -> tuple[Any, Any]:
    """Return noisy images of a few patterns, far from zero mean and unit variance."""
    patterns = np.random.default_rng(0).normal(size=(CLASSES, 1, SIDE, SIDE))
    random = np.random.default_rng(seed)
    y = random.integers(0, CLASSES, count)
    return ((patterns[y] + random.normal(size=(count, 1, SIDE, SIDE))) * 3 + 5).astype(np.float32), y


class Augmented(TorchData[tuple[torch.Tensor, int]]):
    """Samples that are a little different each time."""

    def __init__(self, x: Any, y: Any) -> None:
        self.x, self.y = torch.from_numpy(x), y.tolist()

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return self.x[index] + torch.randn(1, SIDE, SIDE), self.y[index]


def loader(x: Any, y: Any) -> DataLoader[tuple[torch.Tensor, int]]:
    return DataLoader(Augmented(x, y), batch_size=BATCH, shuffle=True)


def arrays(x: Any, y: Any) -> ArrayDataset:
    return ArrayDataset(x, y, CLASSES)


# -------------------------------------------------------------------------------------------------------------- matrix

EQUAL = (5 * BATCH,) * NODES


class Brought:
    """A module with its options, a learning rate, and the samples of each node, in the form in which they come."""

    def __init__(
        self,
        make: Callable[[], nn.Module],
        lr: Any = 0.1,
        shares: tuple[int, ...] = EQUAL,
        data: Callable[[Any, Any], Any] = arrays,
        **options: Any,
    ) -> None:
        self.make, self.lr, self.shares, self.data, self.options = make, lr, shares, data, options


BROUGHT = {
    "ResNet with batch normalisation": Brought(ResNet),
    "frozen base with adapters": Brought(Adapted, 0.5),
    "tied weights": Brought(Tied, 0.01, optimizer="adamw"),
    "AdamW with a schedule": Brought(Plain, lambda round: 0.01 * 0.98**round, optimizer="adamw", weight_decay=0.01),
    "own loop": Brought(ResNet, train=own_loop),
    "DataLoader with augmentation": Brought(ResNet, data=loader),
    "mixed precision": Brought(ResNet, autocast="bfloat16"),
    "weights in half precision": Brought(lambda: ResNet().to(torch.bfloat16)),
    "a last batch of one sample": Brought(ResNet, shares=(5 * BATCH + 1, 4 * BATCH + 1, 6 * BATCH + 1, 5 * BATCH + 1)),
}
OTHERS = [name for name in MATRIX if name != "fedavg"]
USUAL = [("fedavg", name) for name in BROUGHT] + [
    (name, [*BROUGHT][at % len(BROUGHT)]) for at, name in enumerate(OTHERS)
]
ALL = [(architecture, name) for architecture in MATRIX for name in BROUGHT]
TEST = ArrayDataset(*samples(400, seed=2), CLASSES)


@cache
def central(name: str) -> float:
    """Return the accuracy of a plain loop over all data."""
    brought = BROUGHT[name]
    x, y = map(torch.from_numpy, samples(sum(brought.shares), seed=1))
    torch.set_num_threads(1)  # as rolecall does: several wait for each other on tensors as small as these
    with torch.random.fork_rng():
        torch.manual_seed(0)
        module = brought.make()
        dtype = next(module.parameters()).dtype
        lr = brought.lr(1) if callable(brought.lr) else brought.lr
        kind = torch.optim.AdamW if "optimizer" in brought.options else torch.optim.SGD
        optimizer = kind(module.parameters(), lr)
        for _ in range(8):
            for batch in torch.randperm(len(x)).split(BATCH * 2):
                optimizer.zero_grad()
                nn.functional.cross_entropy(module(x[batch].to(dtype)), y[batch]).backward()
                optimizer.step()
    module.eval()
    with torch.no_grad():
        return float((module(torch.tensor(TEST.x).to(dtype)).argmax(1).numpy() == TEST.y).mean())


def shares(brought: Brought) -> Iterator[Any]:
    x, y = samples(sum(brought.shares), seed=1)
    for stop, size in zip(np.cumsum(brought.shares), brought.shares, strict=True):
        yield brought.data(x[stop - size : stop], y[stop - size : stop])


def learned(architecture: str, name: str) -> float:
    """Return the accuracy of an architecture with what is brought."""
    brought = BROUGHT[name]
    demo = CATALOGUE[architecture]
    build = import_module(f"rolecall.architectures.{demo.module}").app
    model = TorchModel(brought.make, seed=0, **brought.options)  # the initial weights of `central`
    options = {"lr": brought.lr, "batch_size": BATCH} | {key: demo.fixed[key] for key in demo.fixed.keys() & {"kind"}}
    app = build(model, list(shares(brought)), test=TEST, **options | MATRIX[architecture])
    return rc.run_sync(app, engine="sim", seed=1).last("accuracy") or 0.0


@pytest.mark.sample(36)
@pytest.mark.parametrize(("architecture", "name"), ALL if SOAK else USUAL)
def test_what_people_bring_is_learned_as_well_as_in_one_place(architecture: str, name: str) -> None:
    if (architecture, name) == ("moon", "own loop"):
        with pytest.raises(rc.errors.ConfigError, match="needs the built-in loop"):
            learned(architecture, name)
        return
    points = 3 * POINTS if architecture == "local-only" else POINTS  # each model sees only a quarter of the data
    assert learned(architecture, name) >= central(name) - points


def test_the_task_takes_learning() -> None:
    assert all(central(name) > 0.85 for name in BROUGHT)


def test_every_architecture_is_in_the_matrix() -> None:
    assert set(CATALOGUE) == set(MATRIX)
