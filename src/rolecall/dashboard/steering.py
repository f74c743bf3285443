"""Pause, continue and stop a live run, and move its roles, through its control service."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from rolecall.core.errors import ConfigError, RolecallError
from rolecall.core.ids import RoleId, matches
from rolecall.dashboard.watching import WatchedRun

if TYPE_CHECKING:
    from rolecall.control.client import Client

_ANSWER_S = 5.0
_MOVE_S = 120.0


class Steering:
    """The controls of one run. Its methods raise `RolecallError` with a message for the page."""

    def __init__(self, run: WatchedRun) -> None:
        self._run = run
        self._pausing: asyncio.Task[None] | None = None
        self.state = ""
        """Either "pausing" or "paused" after `pause`, and otherwise empty."""
        self.problem = ""
        """Why the last pause failed."""

    async def pause(self) -> None:
        """Begin to pause the run; that takes until the end of the round, which may be long.

        Only the roles of the start calls are paused, if there are any. Pausing their clients too would keep the round
        from ending, and make the clients miss its deadline.
        """
        self._require_live()
        if not self.state:
            self.state = "pausing"
            self.problem = ""
            self._pausing = asyncio.create_task(self._pause_roles())

    async def _pause_roles(self) -> None:
        try:
            started = await asyncio.to_thread(self._read_started_roles)
            async with self._connect() as client:
                calls = [
                    client.call(f"{node}/node", "pause", {"role": role})
                    for role, node in (await _find_roles(client, "ready")).items()
                    if not started or any(matches(pattern, role) for pattern in started)
                ]
                results = await asyncio.gather(*calls, return_exceptions=True)
            errors = [result for result in results if isinstance(result, BaseException)]
            if errors:
                self.problem = f"{len(errors):,} of {len(results):,} roles could not be paused: {errors[0]}"
            self.state = "" if errors and len(errors) == len(results) else "paused"
        except RolecallError as error:
            self.state = ""
            self.problem = f"The run could not be paused: {error}"

    def _read_started_roles(self) -> list[str]:
        from rolecall.app.files import load
        from rolecall.app.structure import calls

        return [call.role for call in calls(load(self._run.path / "app.yaml"))]

    async def resume(self) -> None:
        """Continue every paused role, whoever paused it."""
        await self.cancel_pause()
        async with self._connect() as client:
            for role, node in (await _find_roles(client, "paused")).items():
                await client.call(f"{node}/node", "resume", {"role": role}, timeout_s=_ANSWER_S)
        self.state = self.problem = ""

    async def cancel_pause(self) -> None:
        """Stop waiting for roles to pause; those that have not yet paused keep working."""
        if self._pausing is not None:
            self._pausing.cancel()
            await asyncio.wait([self._pausing])

    async def stop(self) -> None:
        """Stop the run as Ctrl-C does, keeping its results."""
        await self.cancel_pause()
        async with self._connect() as client:
            await client.stop("the dashboard")
        self.state = self.problem = ""

    async def move(self, role: str, to: str) -> str:
        """Move a role to a node, and return the name of that node."""
        if "/" not in role:
            raise ConfigError(f"role {role!r}", "roles are named NODE/ROLE, such as client1/trainer")
        source = next((node for node, roles in list(self._run.reader.nodes.items()) if role in roles), None)
        if source is None:
            raise ConfigError(f"role {role!r}", "this run has no such role")
        async with self._connect() as client:
            moved = await client.call(f"{source}/node", "move", {"role": role, "to": to, "timeout_s": _MOVE_S})
        return str(moved["node"])

    def _require_live(self) -> None:
        if self._run.entry is None:
            raise ConfigError(self._run.path.name, "only a live run on this machine can be steered, and no simulation")

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Client]:
        from rolecall.control.client import connect_to_entry

        self._require_live()
        assert self._run.entry is not None
        async with connect_to_entry(self._run.entry) as client:
            yield client


async def _find_roles(client: Client, status: str) -> dict[RoleId, str]:
    """Return the roles that have a status, each with its node. A lost node must not keep the others from a pause."""
    found: dict[RoleId, str] = {}

    async def ask(node: str) -> None:
        with suppress(RolecallError):
            for info in await client.call(f"{node}/node", "roles", timeout_s=_ANSWER_S):
                role = RoleId(info["role"])
                if role.name != "node" and info["status"] == status:
                    found[role] = node

    await asyncio.gather(*map(ask, await client.nodes_to_ask()))
    return found
