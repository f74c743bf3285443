"""Roles whose states, results and messages are larger than a limit."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.core.tensor_buffers import Array

LIMIT = 1 << 20


class Hoard(msgspec.Struct):
    round: int = 0
    params: rc.Tensors | None = None
    arrays: list[Array] = []
    blob: bytes = b""


def hoard_after(round: int, arrays: int = 3) -> Hoard:
    """Return a state of which the model and the bytes are each above `LIMIT`."""
    params = rc.Tensors({"w": np.arange(LIMIT // 2, dtype=np.float32) + round})
    return Hoard(round, params, [np.full(n % 3, n + round) for n in range(arrays)], bytes([round]) * (LIMIT + 1))


class Hoarder(rc.Role):
    """Fails once in the round `fails_at`, if it is in `FAILURES`."""

    state = rc.State(Hoard)
    table: Array | None = rc.element(optional=True)

    def __init__(self, rounds: int, arrays: int = 3, fails_at: int | None = None, pause_s: float = 0) -> None:
        self.rounds, self.arrays, self.fails_at, self.pause_s = rounds, arrays, fails_at, pause_s

    @rc.task(resumable=True)
    async def run(self) -> rc.Tensors | None:
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(self.pause_s)
            round = self.state.round + 1
            if round == self.fails_at and FAILURES.pop(self.id, False):
                raise RuntimeError("planned")
            assert round == 1 or self.state.blob == hoard_after(round - 1).blob
            self.state = hoard_after(round, self.arrays)
            self.log(round=round, loss=float(round), table=-1 if self.table is None else len(self.table))
        return self.state.params


FAILURES: dict[str, bool] = {}


class Mover(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()

    @rc.task
    async def move(self) -> None:
        await anyio.sleep(15)
        await self.nodes[rc.RoleId("a/node")].move(rc.RoleId("a/hoarder"), "b")


class Echo(rc.Role):
    chunks = rc.Inbox(rc.Tensors)
    seen = rc.Topic(rc.Tensors)

    @rc.service
    async def echo(self, value: rc.Tensors) -> rc.Tensors:
        await self.seen.emit(value)
        return value

    @rc.service
    async def take(self) -> rc.Tensors:
        return await self.chunks.take()

    @rc.stream
    async def repeat(self, value: rc.Tensors) -> AsyncIterator[rc.Tensors]:
        yield value


class Caller(rc.Role):
    """Sends so many arrays of so many bytes by each kind of channel."""

    echo: Echo = rc.one()

    @rc.task
    async def run(self, arrays: int, size: int) -> bool:
        value = rc.Tensors({str(n): np.full(size, n % 251, np.uint8) for n in range(arrays)})
        async with self.echo.seen.subscribe() as events:
            found = [await self.echo.echo(value), (await events.take())[1]]
        await self.echo.chunks.put(value)
        found += [await self.echo.take(), *[item async for item in self.echo.repeat(value)]]
        return found == [value] * 4
