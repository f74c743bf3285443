"""Two roles whose main routines need each other, and one that waits for both."""

from __future__ import annotations

import time

import anyio
import msgspec

import rolecall as rc


class Outcome(msgspec.Struct):
    """The declared type of a result."""

    pairs: int = 0


class Detailed(Outcome):
    """A result with more than is declared."""

    note: str = ""


class Pair(rc.Role):
    """Ends its main routine when that of its peer has begun."""

    peer: Pair = rc.one()

    def __init__(self, other: str) -> None:
        self.other, self.met = other, anyio.Event()

    @rc.service
    async def meet(self) -> None:
        self.met.set()

    @rc.service
    async def ended(self) -> None:
        await self.met.wait()

    async def main(self) -> None:
        await self.peer.meet()
        await self.met.wait()


class Starter(rc.Role):
    """Waits until both main routines have met."""

    pairs: rc.Group[Pair] = rc.many()
    state = rc.State(Outcome)

    @rc.task
    async def run(self) -> Outcome:
        self.log(begun=1)
        pairs = await self.pairs.wait(2)
        await pairs.call(Pair.ended)
        self.state = Detailed(len(pairs), "both ran")
        return self.state


def read_slowly_and_fail():
    time.sleep(1)  # rounds go on meanwhile
    raise ValueError("a column is missing")
