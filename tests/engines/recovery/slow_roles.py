"""Roles that give the conductor something large to send or to wait for."""

from __future__ import annotations

import anyio
import msgspec

import rolecall as rc

SEEN: set[str] = set()


class Kept(msgspec.Struct):
    blob: bytes = b""
    rounds: int = 0


class Keeper(rc.Role):
    """Has a state of `size` bytes, and an inbox that it reads only when it is asked to."""

    state = rc.State(Kept)
    letters = rc.Inbox(bytes)

    def __init__(self, size: int = 0, stuck_in: str = "", last_lines: int = 0) -> None:
        self.size, self.stuck_in, self.last_lines = size, stuck_in, last_lines

    async def setup(self) -> None:
        if self.stuck_in == "setup" and "setup" in SEEN:
            await anyio.sleep_forever()
        SEEN.add("setup")
        self.state.blob = self.state.blob or b"x" * self.size

    @rc.service
    async def step(self) -> None:
        self.state.rounds += 1

    @rc.service
    async def echo(self, value: bytes) -> bytes:
        return value

    @rc.service
    async def read(self) -> int:
        return len(await self.letters.take())

    async def teardown(self) -> None:
        for line in range(self.last_lines):
            self.log(line=line, text="x" * 1_000)

    @rc.task
    async def fail(self) -> None:
        raise RuntimeError("planned")


class Driver(rc.Role):
    keeper: Keeper = rc.one()
    nodes: rc.Group[rc.NodeRole] = rc.many()

    @rc.task
    async def move(self, size: int) -> int:
        """Move the keeper while a letter waits for it; return the size of the letter that it reads afterwards."""
        await self.keeper.letters.put(bytes(size))
        await self.nodes[rc.RoleId("a/node")].move(rc.RoleId("a/keeper"), "b")
        return await self.keeper.read()

    @rc.task(resumable=True)
    async def train(self) -> None:
        """Fail once after a step, which is then repeated."""
        await self.safe_point()
        await self.keeper.step()
        if "failed" not in SEEN:
            SEEN.add("failed")
            raise RuntimeError("planned")


class Restarter(rc.Role):
    """Fails once after its first snapshot."""

    state = rc.State(Kept)

    def __init__(self, size: int, is_stuck: bool = False) -> None:
        self.size, self.is_stuck = size, is_stuck

    async def setup(self) -> None:
        if self.is_stuck and "failed" in SEEN:
            await anyio.sleep_forever()

    @rc.task(resumable=True)
    async def run(self) -> int:
        if "failed" in SEEN:
            return len(self.state.blob)
        self.state.blob = bytes(self.size)
        await self.safe_point()
        SEEN.add("failed")
        raise RuntimeError("planned")


class Talker(rc.Role):
    """Keeps the lines of its node busy, to the conductor and to the node of `keeper`."""

    keeper: Keeper = rc.one()
    state = rc.State(Kept)

    async def main(self) -> None:
        self.state.blob = bytes(20_000)
        while True:
            await self.keeper.echo(self.state.blob)
            await self.safe_point()


class Restless(rc.Role):
    """Never reaches a safe point."""

    async def main(self) -> None:
        await anyio.sleep_forever()
