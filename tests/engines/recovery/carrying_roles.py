"""A role whose elements have contents of every kind, and who moves it."""

from __future__ import annotations

import collections
import random
import threading
import weakref
from dataclasses import dataclass, field
from typing import Any

import anyio
import msgspec
import numpy as np
import torch

import rolecall as rc
from rolecall.core.context import HERE
from rolecall.learn import ArrayDataset


def adam() -> torch.optim.Optimizer:
    """Return an optimizer of one weight."""
    return torch.optim.Adam([torch.nn.Parameter(torch.ones(2))], lr=0.5, betas=(0.5, 0.75))


class Scaled(torch.nn.Linear):
    """A module that keeps something beside its tensors."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.seen = 0

    def get_extra_state(self) -> int:
        return self.seen

    def set_extra_state(self, state: int) -> None:
        self.seen = state


class Note(msgspec.Struct):
    text: str


class Dice:
    """Draws from the process-wide generator when it is made."""

    def __init__(self) -> None:
        self.number = random.random()


class Carrier(rc.Role):
    """Uses its elements, and says what has come of them."""

    optimizer: torch.optim.Optimizer = rc.element(default=adam)
    module: Scaled = rc.element(default=Scaled)
    python: random.Random = rc.element(default=lambda: random.Random(1))
    numpy: np.random.Generator = rc.element(default=lambda: np.random.default_rng(1))
    old_numpy: np.random.RandomState = rc.element(default=lambda: np.random.RandomState(1))
    torch: rc.Lazy[torch.Generator] = rc.element(default=torch.Generator)
    notes: list = rc.element(default=list)  # type: ignore[type-arg]
    counts: rc.Lazy[dict[int, tuple[int, ...]]] = rc.element(default=dict)
    rate: float = rc.element(default=float)
    dice: rc.Fresh[Dice] = rc.element(default=Dice)
    lock: Any = rc.element(default=threading.Lock)  # made anew: it has no content

    @rc.service
    async def use(self) -> list[str]:
        for weight in self.optimizer.param_groups[0]["params"]:
            weight.grad = torch.ones(2)
        self.optimizer.step()
        self.module.seen += 1
        self.notes.append(Note(f"number {len(self.notes)}"))
        counts, generator = await self.counts(), await self.torch()
        counts[len(counts)] = (1, 2)
        self.rate += 0.5
        draws = self.python.random(), self.numpy.random(), self.old_numpy.random(), torch.rand(1, generator=generator)
        state, number = self.optimizer.state_dict(), (await self.dice()).number
        return [repr(number), *map(repr, draws), repr(state), repr((self.module.seen, self.notes, counts, self.rate))]


class Counting(torch.nn.Linear):
    """A module with a snapshot of its own."""

    steps = 0

    def snapshot(self) -> int:
        return self.steps

    def restore(self, steps: int) -> None:
        self.steps = steps


class Scaler:
    """Has a snapshot only once it is fitted."""

    def snapshot(self) -> np.ndarray:
        return self.mean

    def restore(self, mean: np.ndarray) -> None:
        self.mean = mean


class Tuner(Carrier):
    """Changes more of its elements than their tensors, and makes its optimizer in `setup()`."""

    net: Counting = rc.element(default=lambda: Counting(2, 1))
    scaler: Scaler = rc.element(default=Scaler)
    best: Any = rc.element(default=lambda: (0, 0.0))
    todo: Any = rc.element(default=lambda: ["all"])
    replay: Any = rc.element(default=lambda: collections.defaultdict(list))
    kept: Any = None

    async def setup(self) -> None:
        self.adam = torch.optim.Adam(self.net.parameters())
        if self.kept:
            self.adam.load_state_dict(self.kept)

    def snapshot(self) -> dict[str, Any]:
        return self.adam.state_dict()

    def restore(self, snapshot: dict[str, Any]) -> None:
        assert self.net.steps == 1, "elements come first"
        self.kept = snapshot

    async def use(self) -> list[str]:
        if not self.net.steps:
            self.net.double().eval().bias.requires_grad_(False)
            self.net.register_buffer("hidden", torch.ones(1), persistent=False)
            self.best, self.todo, self.scaler.mean = (3, 0.9), None, np.zeros(2)
            self.replay["seen"] += [np.zeros(1) for _ in range(9_000)]
        self.net.steps += 1
        self.scaler.mean += 1
        self.net(torch.ones(2).double()).backward()
        self.adam.step()
        module = [*self.net.parameters()], self.net.weight.grad, self.net.training, self.net.steps, self.net.hidden
        return [repr(module), repr((self.best, self.todo, self.scaler.mean, len(self.replay["seen"])))]


@dataclass
class Replay:
    """Is read as a data set is, and is none."""

    items: list[int] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, at: int) -> int:
        return self.items[at]


class Seen:
    """Does not say of which type its snapshot is."""

    def __init__(self) -> None:
        self.all = {"ids": {1}, "counts": collections.Counter("aa"), "best": (0, 1)}

    def snapshot(self) -> Any:
        return self.all

    def restore(self, snapshot: Any) -> None:
        self.all = snapshot


class Explorer(Carrier):
    """Keeps its experience in objects of its own classes."""

    replay: Replay = rc.element(default=Replay)
    visited: Seen = rc.element(default=Seen)

    async def use(self) -> list[str]:
        self.replay.items.append(1)
        return [repr(self.replay), repr(self.visited.all)]


class Slow(Carrier):
    """Has a round of 100 s, at whose end an element gets its first struct; and a message that cannot travel."""

    box = rc.Inbox(Note)
    me: Slow = rc.one("carrier")

    async def main(self) -> None:
        if not self.notes:
            await anyio.sleep(100)
            self.notes.append(Note("late"))
            for text in 7, "whole":
                await self.me.box.put(Note(text))  # type: ignore[arg-type]
            await self.safe_point()

    async def use(self) -> list[str]:
        return [note.text for note in (*self.notes, *(note for _, note in self.box.drain()))]


class Heavy(Carrier):
    """Says how many of its modules this process still holds; removes the file that its weights began with."""

    weights: np.ndarray = rc.element()
    made: list[Any] = []

    async def use(self) -> list[str]:
        await anyio.Path("start.safetensors").unlink(missing_ok=True)
        self.made.append(weakref.ref(self.module))
        return [str(self.weights), str(sum(found() is not None for found in self.made))]


class Silo(rc.Role):
    """Reads other data on each node."""

    data: ArrayDataset = rc.element(default=lambda: ArrayDataset([[float(HERE.get() == "b")]], [0]))


class Pinned(rc.Role):
    movable = False


class Holder(rc.Role):
    """Has an element with a content that cannot leave its process."""

    things: dict[str, Any] = rc.element(default=lambda: {"lock": threading.Lock()})


class Porter(rc.Role):
    """Moves them."""

    nodes: rc.Group[rc.NodeRole] = rc.many()
    carrier: Carrier = rc.one()

    @rc.task
    async def carry(self, away: bool) -> list[str]:
        """Use the elements on one node or on two."""
        await self.carrier.use()
        if away:
            await self.nodes[rc.RoleId("a/node")].move(self.carrier.id, "b", timeout_s=200)
        return await self.carrier.use()

    @rc.task
    async def refused(self) -> str:
        """Try to move what cannot be moved."""
        try:
            await self.nodes[rc.RoleId("a/node")].move(rc.RoleId("a/holder"), "b")
        except rc.errors.RolecallError as error:
            return str(error)
        return "it has moved"
