"""A role whose elements are generated from a seed, and a driver that interrupts its work in several ways."""

from __future__ import annotations

import argparse
import collections
import random
import threading
from dataclasses import dataclass, field
from typing import Any

import anyio
import msgspec
import numpy as np
import torch
from torch import nn

import rolecall as rc
from rolecall.learn import ArrayDataset

ROUNDS = 6


@dataclass
class Box:
    items: list[Any] = field(default_factory=list)


class Progress(msgspec.Struct):
    round: int = 0
    seen: list[str] = []


def make_net() -> nn.Module:
    return nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))


def make_learner(rng: random.Random, net: nn.Module, *, with_lambda: bool) -> dict[str, Any]:
    scale = nn.Parameter(torch.ones(1))
    parameters = [*net.parameters(), scale]
    is_adam = rng.random() < 0.5
    optimizer = torch.optim.Adam(parameters, 0.1) if is_adam else torch.optim.SGD(parameters, 0.01, momentum=0.9)
    if with_lambda:
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.8**step)
    else:
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    return {"net": net, "scale": scale, "optimizer": optimizer, "schedule": schedule}


def make_value(rng: random.Random, depth: int, *, is_built: bool) -> Any:
    """Return a random tree of containers."""
    seed = rng.randrange(100)
    leaves = [
        lambda: random.Random(seed),
        lambda: np.random.default_rng(seed),
        lambda: np.random.RandomState(seed),
        lambda: torch.Generator().manual_seed(seed),
        lambda: np.arange(3.0),
        lambda: torch.ones(2, dtype=torch.bfloat16),
        lambda: collections.Counter("aab"),
        lambda: collections.deque([1], maxlen=3),
        lambda: {seed},
        lambda: make_learner(rng, make_net(), with_lambda=is_built),
    ]
    if depth == 0:
        return rng.choice(leaves)()
    items = [make_value(rng, rng.randrange(depth), is_built=is_built) for _ in range(3)]
    items.append(rng.choice(items))  # a shared reference
    return rng.choice([list, tuple, Box, lambda items: dict(enumerate(items))])(items)


def make_tree(variant: int) -> Box:
    return Box([make_value(random.Random(variant), 2, is_built=True)])


def advance(value: Any) -> Any:
    """Change everything in a value, and return what depends on all of its content."""
    match value:
        case {"optimizer": optimizer, "net": net, "scale": scale, "schedule": schedule}:
            loss = (scale * net(torch.arange(8.0).reshape(4, 2)) - 1).square().mean()
            loss.backward()  # gradients accumulate, so that they are content too
            optimizer.step()
            schedule.step()
            return loss.item(), net[1].running_mean.tolist(), schedule.get_last_lr()
        case random.Random() | np.random.Generator() | np.random.RandomState():
            return value.random()
        case torch.Generator():
            return torch.rand(1, generator=value).item()
        case np.ndarray() | torch.Tensor():
            value += 1
            return repr(value)
        case collections.Counter():
            value["c"] += 1
            return repr(value)
        case collections.deque():
            value.append(sum(value))
            return repr(value)
        case set():
            value.add(max(value) + 1)
            return sorted(value)
    items = value.items if isinstance(value, Box) else value.values() if isinstance(value, dict) else value
    return type(value).__name__, [advance(item) for item in items]


class Generated(rc.Role):
    """Works for some rounds, and records what its elements contain in each."""

    state = rc.State(Progress)
    net: nn.Module = rc.element(default=make_net)
    built: Box = rc.element()
    grown: Any = rc.element(optional=True)
    lazy: rc.Lazy[np.random.Generator] = rc.element(default=lambda: np.random.default_rng(0))

    def __init__(self, variant: int, rounds: int = ROUNDS, pause_s: float = 0.0) -> None:
        self.variant, self.rounds, self.pause_s = variant, rounds, pause_s

    def advance_built(self) -> Any:
        return advance(self.built)

    async def main(self) -> None:
        self.log(begins=self.state.round)
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(self.pause_s)
            lazy = await self.lazy()
            if self.grown is None:
                rng = random.Random(-self.variant)
                with torch.random.fork_rng():
                    torch.manual_seed(self.variant)
                    own = make_value(rng, 2, is_built=False)
                self.grown = [own, make_learner(rng, self.net, with_lambda=False), self.built.items]
            seen = repr([self.advance_built(), advance(self.grown), advance(lazy), self.net[0].weight.tolist()])
            self.state = Progress(self.state.round + 1, [*self.state.seen, seen])


class Crashing(Generated):
    """Fails once, in the middle of its fourth round."""

    on_failure = "rerun"

    async def setup(self) -> None:
        self.is_restarted = self.state.round > 0

    async def safe_point(self) -> None:
        await super().safe_point()
        if self.state.round == 3 and not self.is_restarted:
            advance(self.built)
            raise RuntimeError("crash")


class Saved(Generated):
    """Keeps everything in one element, for one file."""

    async def main(self) -> None:
        while self.state.round < self.rounds:
            self.state = Progress(self.state.round + 1, [*self.state.seen, repr(advance(self.built))])


class Mover(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()

    @rc.task
    async def move(self) -> None:
        await anyio.sleep(2.5)
        await self.nodes[rc.RoleId("a/node")].move(rc.RoleId("a/role"), "b")


def make_tuned() -> nn.Module:
    return nn.Sequential(nn.Linear(512, 512).requires_grad_(False), nn.Linear(512, 1))


def make_step() -> float:
    return 5.0


def make_things() -> dict[str, Any]:
    return {}


class Tuning(rc.Role):
    """Trains the head of a large frozen model, beside large constant data."""

    state = rc.State(Progress)
    net: nn.Module = rc.element(default=make_tuned)
    data: ArrayDataset = rc.element(default=lambda: ArrayDataset(np.ones((512, 512), np.float32), np.zeros(512, int)))
    table: np.ndarray = rc.element(default=lambda: np.ones(1 << 17))
    step: float = rc.element(default=lambda: 1.0)
    things: dict[str, Any] = rc.element(default=lambda: {"lock": threading.Lock()})

    def __init__(self, rounds: int, changes: str = "") -> None:
        self.rounds, self.changes = rounds, changes

    async def main(self) -> None:
        while self.state.round < self.rounds:
            await self.safe_point()
            self.net[1].bias.data += self.step
            if self.changes == "frozen":
                self.net[0].weight.data += 1
            elif self.changes == "things":
                self.things["count"] = 1
            elif self.changes == "foreign":
                self.things = {"parser": argparse.Namespace()}
            sums = repr((self.net[1].bias.item(), self.net[0].weight.sum().item()))
            self.state = Progress(self.state.round + 1, [*self.state.seen, sums])


class Prepared(Crashing):
    """Changes its generated elements in `setup()`, and works on them through attributes that it binds there."""

    async def setup(self) -> None:
        self.is_restarted = self.state.round > 0 or type(self) is Prepared
        with torch.random.fork_rng():
            torch.manual_seed(self.variant)
            self.built.items[1:] = [make_value(random.Random(self.variant + 100), 2, is_built=False)]
        advance(self.built)
        self.bound = list(self.built.items)

    def advance_built(self) -> Any:
        return advance(self.bound), advance(self.built)


class PreparedCrashing(Prepared):
    pass


def make_sgd(lr: float = 1.0) -> torch.optim.Optimizer:
    return torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr, momentum=0.5)


def make_memory(count: int = 0, step: int = 1) -> dict[str, Any]:
    return {"count": count, "step": step}


class Scripted(rc.Role):
    """Records what `work` returns in each round, and may fail once."""

    state = rc.State(Progress)

    def __init__(self, rounds: int, crash_at: int | None = None, leak: str = "") -> None:
        self.rounds, self.crash_at, self.leak = rounds, crash_at, leak

    def work(self) -> Any:
        raise NotImplementedError

    async def main(self) -> None:
        first = self.state.round
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(1)
            result = repr(self.work())
            if self.state.round == self.crash_at != first:
                raise RuntimeError("crash")
            self.state = Progress(self.state.round + 1, [*self.state.seen, result])


class Normalizing(Scripted):
    data: dict[str, Any] = rc.element(default=lambda: {"x": np.full(2, 255.0)})
    table: np.ndarray = rc.element(default=lambda: np.ones(2))
    scale: float = rc.element(default=lambda: 3.0)

    async def setup(self) -> None:
        self.data["x"] = self.data["x"] / 255
        self.table *= 2
        self.scale *= 2
        self.head = self.table[:1]

    def work(self) -> Any:
        self.head += 1
        return self.data["x"].tolist(), self.table.tolist(), self.scale


class Initializing(Scripted):
    net: nn.Module = rc.element(default=make_net)

    async def setup(self) -> None:
        nn.init.constant_(self.net[0].weight, 0.5)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.1)

    def work(self) -> Any:
        self.optimizer.zero_grad()
        loss = (self.net(torch.arange(8.0).reshape(4, 2)) - 1).square().mean()
        loss.backward()
        self.optimizer.step()
        return loss.item()


class Wrapping(Initializing):
    async def setup(self) -> None:
        self.net = nn.Sequential(*self.net, nn.Linear(1, 1))
        await super().setup()


class Stepping(Scripted):
    optimizer: torch.optim.Optimizer = rc.element(default=make_sgd)

    def work(self) -> Any:
        [group] = self.optimizer.param_groups
        group["params"][0].grad = torch.ones(1)
        self.optimizer.step()
        return group["lr"], group["params"][0].item()


class Scheduling(Stepping):
    async def setup(self) -> None:
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.optimizer.step()  # there are no gradients yet; torch warns about a schedule that steps first
        for _ in range(self.state.round):
            self.schedule.step()

    def work(self) -> Any:
        result = super().work()
        self.schedule.step()
        return result


class Replaying(Scripted):
    source: random.Random = rc.element(default=lambda: random.Random(0))

    def snapshot(self) -> int:
        return self.state.round

    def restore(self, snapshot: int) -> None:
        for _ in range(snapshot):
            self.source.random()

    def work(self) -> Any:
        return self.source.random()


class Counting(Scripted):
    memory: dict[str, Any] = rc.element(default=make_memory)

    def work(self) -> Any:
        self.memory["count"] += self.memory["step"]
        return self.memory["count"]


class Reading(Counting):
    async def setup(self) -> None:
        self.memory.setdefault("extra", 0)
        self.offset = self.memory["count"] - self.state.round

    def work(self) -> Any:
        return super().work(), self.offset


class Guarded(Counting):
    async def setup(self) -> None:
        if self.state.round == 0:
            self.memory["count"] = 7

    def work(self) -> Any:
        return self.memory["count"]


def make_private() -> dict[str, Any]:
    return {"x": np.frombuffer(b"PRIVATE!", np.uint8).copy(), "owner": "PRIVATE"}


class Leaking(Counting):
    data: dict[str, Any] = rc.element(default=make_private)
    train_data: dict[str, Any] = rc.element(default=make_private)

    def work(self) -> Any:
        if self.leak == "reference":
            self.memory["batch"] = self.data["x"][:7]
        elif self.leak == "dataset":
            self.memory["subset"] = torch.utils.data.TensorDataset(torch.tensor(self.data["x"]))
        else:
            getattr(self, self.leak)["epoch"] = self.state.round


class Learner:
    def __init__(self) -> None:
        self.steps, self.lock = 0, threading.Lock()


class Learning(Scripted):
    learner: Learner = rc.element(default=Learner)
    idle: Learner = rc.element(default=Learner)

    def work(self) -> Any:
        self.learner.steps += 1
