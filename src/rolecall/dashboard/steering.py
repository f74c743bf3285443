"""Pause, continue and stop a live run, and move its roles, through its control service."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Literal

from rolecall.core.errors import ConfigError, RolecallError
from rolecall.dashboard.watching import WatchedRun

if TYPE_CHECKING:
    from rolecall.control.client import Client

_MOVE_S = 120.0
_QUIET_S = 5.0


class RunSteering:
    """The controls of one run. Its methods raise `RolecallError` with a message for the page."""

    def __init__(self, run: WatchedRun) -> None:
        self.state: Literal["running", "pausing", "paused"] = "running"
        self.problem = ""
        """Why the last pause failed."""
        self._run = run
        self._task: asyncio.Task[None] | None = None
        self._metrics_seen = 0
        self._checked_s = time.monotonic()

    def watch(self) -> None:
        """Notice if somebody else has paused or resumed the run. One that keeps logging is not disturbed."""
        metrics, now_s = len(self._run.reader.metrics), time.monotonic()
        if self.state == "running" and metrics != self._metrics_seen:
            self._checked_s = now_s
        self._metrics_seen = metrics
        is_idle = self._task is None or self._task.done()
        if is_idle and self._run.is_reachable and now_s - self._checked_s > _QUIET_S:
            self._checked_s = now_s
            self._task = asyncio.create_task(self._ask_state())

    async def _ask_state(self) -> None:
        with suppress(RolecallError):  # it may be starting or ending
            async with self._connect() as client:
                self.state = "paused" if await client.is_paused() else "running"

    async def pause(self) -> None:
        """Begin to pause the run; that takes until the end of the round, which may be long."""
        self._require_live()
        await self.cancel()
        self.state = "pausing"
        self.problem = ""
        self._task = asyncio.create_task(self._pause())

    async def _pause(self) -> None:
        try:
            async with self._connect() as client:
                if not await client.pause_run() and not await client.is_paused():
                    raise RolecallError("none of its roles is working in a start call or a main routine.")
            self.state = "paused"
        except RolecallError as error:
            self.state = "running"
            self.problem = f"The run could not be paused: {error}"

    async def resume(self) -> None:
        """Continue the run, also if it has not paused yet."""
        await self.cancel()
        async with self._connect() as client:
            await client.resume_run()
        self.state = "running"

    async def stop(self) -> None:
        """Stop the run as Ctrl-C does, keeping its results."""
        await self.cancel()
        async with self._connect() as client:
            await client.stop("the dashboard")

    async def move(self, role: str, to: str) -> str:
        """Move a role to a node, and return the name of that node."""
        async with self._connect() as client:
            return str((await client.move(role, to, _MOVE_S))["node"])

    async def cancel(self) -> None:
        """End what runs in the background; roles that have not paused yet keep working."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _require_live(self) -> None:
        if self._run.entry is None and self._run.mirror is None:
            raise ConfigError(self._run.path.name, "only a live run on this machine can be steered, and no simulation")

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Client]:
        from rolecall.control.client import connect_to_entry

        self._require_live()
        if self._run.mirror is not None:
            connection = self._run.mirror.connect()
        else:
            assert self._run.entry is not None
            connection = connect_to_entry(self._run.entry)
        async with connection as client:
            yield client
