"""The sizes of the roles that "reassign" may move, and the nodes that have no room for them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from rolecall.core.ids import RoleId
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.conductor.snapshots import SnapshotKeeper
from rolecall.engines.node.agent import Agent
from rolecall.engines.placement.memory import why_no_room
from rolecall.engines.recovery.migration import RolePlaces

MEASURE_S: Final = 2.0
"""How long nodes may take to report their memory; that of a silent one counts as unknown."""


class RoleSizes:
    """Keeps the monitor's estimate of each role, because its node cannot be asked once it is lost."""

    def __init__(self, run: RunState, members: Membership, places: RolePlaces, snapshots: SnapshotKeeper) -> None:
        self._run = run
        self._members = members
        self._places = places
        self._snapshots = snapshots
        self._measured_bytes: dict[RoleId, int] = {}

    async def measure(self, roles: Iterable[RoleId]) -> None:
        """Ask for the sizes of those of some ready roles that have not been measured."""
        new = {role for role in roles if role not in self._measured_bytes}
        if nodes := [node for node, there in self._places.roles.items() if not new.isdisjoint(there)]:
            usages, _ = await self._members.call(Agent.usage, nodes=nodes, deadline_s=MEASURE_S)
            for usage in usages.values():
                self._measured_bytes |= {each.role: each.memory_bytes for each in usage.roles if each.role in new}

    async def find_full(self, nodes: Iterable[str], roles: Collection[RoleId]) -> dict[str, str]:
        """Return those of some nodes that are running and have no room for some roles, with the reasons."""
        running = [node for node in nodes if node in self._places.roles]
        usages, _ = await self._members.call(Agent.usage, nodes=running, deadline_s=MEASURE_S)
        size_bytes = self._add_up(roles)
        full = {}
        for node, usage in usages.items():
            arriving = [role for role in self._places.roles.get(node, ()) if role in self._run.recovering]
            if why := why_no_room(size_bytes, usage.host.free_bytes, usage.host.total_bytes, self._add_up(arriving)):
                full[node] = why
        return full

    def _add_up(self, roles: Iterable[RoleId]) -> int:
        """Return the size of some roles; the snapshot of one shows how much it has grown since it was measured."""
        return sum(max(self._measured_bytes.get(role, 0), self._snapshots.size_of(role)) for role in roles)
