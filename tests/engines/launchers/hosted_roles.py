"""Roles for tests of hosts: a server, and clients that stay dormant until they are called."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

import rolecall as rc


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
            self.state = Count(self.state.round + 1, self.state.total + total)
        return len(self.clients)
