"""Roles for tests of hosts: a server, and clients that stay dormant until they are called."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.core.records import Metric
from rolecall.engines.node.reports import NodeOpened, RoleEnded


class Count(msgspec.Struct):
    """Rounds or calls so far, and a sum that depends on all of them."""

    round: int = 0
    total: float = 0.0


def load(values: Any) -> Any:
    """Return the data of a client."""
    return values


class Client(rc.Role):
    """Adds its own number of the data to its state at each call."""

    activate_on_call = True
    was_asked = False
    data: np.ndarray = rc.element()
    state = rc.State(Count)

    def __init__(self, index: int) -> None:
        self.index = index

    @rc.service
    async def work(self, marker: str | None = None) -> float:
        """With `marker`, kill the process unless that file exists."""
        if marker is not None and not Path(marker).exists():  # noqa: ASYNC240
            Path(marker).touch()  # noqa: ASYNC240
            os.kill(os.getpid(), signal.SIGKILL)
        self.state = Count(self.state.round + 1, self.state.total + float(self.data[self.index]))
        return self.state.total

    @rc.service
    async def is_first_question(self) -> bool:
        """Return True once; no rollback resets an attribute."""
        is_first, self.was_asked = not self.was_asked, True
        return is_first

    @rc.service
    async def describe(self) -> tuple[int, bool, bool]:
        """Return the process, and whether the data are a copy and are writable."""
        print(f"described {self.index}")  # noqa: T201
        return os.getpid(), self.data.flags.owndata, self.data.flags.writeable


class Server(rc.Role):
    """Calls the clients at some positions in each round; in the round `kills_in`, the first kills its process."""

    clients: rc.Group[Client] = rc.many()
    state = rc.State(Count)

    def __init__(self, rounds: list[list[int]], kills_in: int | None = None, marker: str | None = None) -> None:
        self.rounds, self.kills_in, self.marker = rounds, kills_in, marker

    @rc.task(resumable=True)
    async def run(self) -> int:
        while self.state.round < len(self.rounds):
            await self.safe_point()
            first, *others = (rc.RoleId(f"c{number}/client") for number in self.rounds[self.state.round])
            total = await self.clients[first].work(self.marker if self.state.round == self.kills_in else None)
            total += sum((await self.clients.only(others).call(Client.work)).values())
            await self.end_round()
            self.state = Count(self.state.round + 1, self.state.total + total)
        return len(self.clients)

    async def end_round(self) -> None:
        """Called when the clients of a round have answered."""


class SlowlyFailingServer(Server):
    """Fails once, a while after the clients of the second round have answered."""

    async def end_round(self) -> None:
        if self.state.round == 1 and await self.clients[rc.RoleId("c1/client")].is_first_question():
            await anyio.sleep(0.15)
            raise RuntimeError("the server fails")


class MisreportingServer(Server):
    """Has its host report on an even client, which is its own, and on odd ones, which are not."""

    async def end_round(self) -> None:
        if self.state.round == 0:
            host = self._host.node.native.role._host_agent
            host.report(Metric(0.0, rc.RoleId("c2/client"), {"marked": 1}))
            host.report(Metric(0.0, rc.RoleId("c1/client"), {"marked": 1}))
            host.report(RoleEnded(rc.RoleId("c3/client"), "it has ended", node="c3"))
            host.report(NodeOpened("c39"))
