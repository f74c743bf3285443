"""Roles that count rounds, and fail when they are told to."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import anyio
import msgspec

import rolecall as rc


class Count(msgspec.Struct):
    round: int = 0
    total: int = 0


def is_first(marks, name):
    """Return True once for each name, in whichever process."""
    mark = Path(marks, name)
    found = mark.exists()
    mark.touch()
    return not found


class Counter(rc.Role):
    """Adds up the numbers of its rounds; `does` says how it fails in round 3, once or (without `marks`) always."""

    state = rc.State(Count)
    lockstep = False

    def __init__(self, rounds: int = 6, does: str = "", marks: str = "", step_s: float = 0.01, deadline_s=None):
        self.rounds, self.does, self.marks, self.step_s = rounds, does, marks, step_s

    async def main(self) -> None:
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(self.step_s)
            round = self.state.round + 1
            self.state.total += round  # which a failure leaves half done
            self.log(round=round, total=self.state.total)
            if round == 3 and self.does and (not self.marks or await self.compute(is_first, self.marks, self.id.home)):
                await self.fail()
            self.state.round = round

    async def fail(self):
        if self.does == "raise":
            raise ValueError("no luck")
        if self.does == "exit":
            os._exit(9)
        if self.does == "block":
            await self.compute(threading.Event().wait, 20)
        await anyio.sleep_forever()


class Tied(Counter):
    movable = False


class Adder(rc.Role):
    state = rc.State(Count)

    @rc.service
    async def add(self, round: int) -> int:
        self.state.total += round
        self.log(round=round, added=round)
        return self.state.total


class Driver(rc.Role):
    """Has the adders add the number of each round."""

    state = rc.State(Count)
    adders: rc.Group[Adder] = rc.many()

    def __init__(self, marks: str = ""):
        self.marks = marks

    @rc.task(resumable=True)
    async def run(self, rounds: int) -> int:
        while self.state.round < rounds:
            await self.safe_point()
            round = self.state.round + 1
            totals = await self.adders.call(Adder.add, round)
            await anyio.sleep(0.01)
            self.log(round=round, total=sum(totals.values()))
            if round == 3 and self.marks and await self.compute(is_first, self.marks, "driver"):
                raise ValueError("no luck")
            await anyio.sleep(0.01)
            self.state = Count(round, sum(totals.values()))
        return self.state.total


def counters(role=Counter, others=None, **options):
    """Return an application with the nodes a and b; the counter of a has the options."""
    roles = {"a": {"counter": rc.RoleSpec(role, options)}, "b": {"counter": rc.RoleSpec(role, others or {})}}
    return rc.App(name="counters", nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()}, roles=roles, seed=1)


def driven(marks="", rounds=6, **nodes):
    return rc.App(
        name="driven",
        nodes={"head": rc.NodeSpec(), "w[1-2]": rc.NodeSpec(), **nodes},
        roles={"head": {"driver": rc.RoleSpec(Driver, {"marks": marks})}, "w*": {"adder": rc.RoleSpec(Adder)}},
        relationships={"head": {"adders": "w*/adder"}},
        start=rc.Call("head/driver.run", {"rounds": rounds}),
        seed=1,
    )
