"""What an offloading policy sees, and the constraints that every move must satisfy."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from rolecall.core.errors import nearest
from rolecall.core.ids import RoleId
from rolecall.engines.placement.loads import NodeLoad, RoleLoad
from rolecall.engines.placement.memory import why_no_room

_ACTIVE: Final = 0.05


class PlannedMove(msgspec.Struct, frozen=True):
    """A move that a policy proposes.

    Attributes:
        role: the role to move.
        to: the target node.
        reason: a phrase for the log, with the figures that led to the move.
    """

    role: RoleId
    to: str
    reason: str


class ClusterLoad:
    """The load of all nodes, averaged over the policy's `window_s`.

    Attributes:
        nodes: the running nodes that have been measured for a whole window, by name. A role that must stay, for
            whatever reason, has that reason in `RoleLoad.pinned`.
        spares: the nodes with `join: later` and no roles that have not been started, by name.
    """

    def __init__(
        self,
        nodes: Iterable[NodeLoad],
        spares: Iterable[NodeLoad] = (),
        *,
        why_excluded: Callable[[RoleId, str], str] = lambda role, node: "",
        report: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.nodes: Mapping[str, NodeLoad] = {node.node: node for node in nodes}
        self.spares: Mapping[str, NodeLoad] = {node.node: node for node in spares}
        self._why_excluded = why_excluded
        self._report = report
        self._roles = {role.role: (role, node) for node in self.nodes.values() for role in node.roles}
        self._reserved_bytes = Counter[str]()
        self._moved: dict[RoleId, str] = {}

    def movable(self, node: NodeLoad) -> list[RoleLoad]:
        """Return the roles of a node that may move now, the busiest first."""
        roles = (role for role in node.roles if not role.pinned and role.role not in self._moved)
        return sorted(roles, key=lambda role: -role.cpu)

    def targets(self, *roles: RoleLoad) -> list[NodeLoad]:
        """Return the nodes and spares that may take all these roles of one node.

        A target is allowed, is in another process, has enough memory, and has not just been given the roles of another
        node. Its `slowdown` is at least that of the other active nodes on its machine, since an idle node on a crowded
        machine only looks fast.
        """
        source = self._roles[roles[0].role][1]
        taken = {to for role, to in self._moved.items() if self._roles[role][1] is not source}
        crowding = self._measure_crowding(source)
        return [
            msgspec.structs.replace(node, slowdown=max(node.slowdown, crowding.get(node.machine, 1.0)))
            for node in (*self.nodes.values(), *self.spares.values())
            if node.node not in taken and not self._why_unfit(roles, source, node)
        ]

    def report(self, text: str) -> None:
        """Log a warning, such as why an overloaded node keeps its roles. The same text is logged once."""
        self._report(text)

    def _measure_crowding(self, source: NodeLoad) -> dict[str, float]:
        """Return the median slowdown of the active processes on each machine, without that of `source`."""
        slowdowns: dict[str, dict[str, float]] = {}
        for node in self.nodes.values():
            if node.process != source.process and node.busy >= _ACTIVE:
                slowdowns.setdefault(node.machine, {})[node.process] = node.slowdown
        return {machine: statistics.median(found.values()) for machine, found in slowdowns.items()}

    def _why_unfit(self, roles: Sequence[RoleLoad], source: NodeLoad, target: NodeLoad) -> str:
        if target.process == source.process:
            return "it is already there" if target.node == source.node else "the two nodes share one process"
        for role in roles:
            if why := self._why_excluded(role.role, target.node):
                return why
        size_bytes = sum(role.memory_bytes for role in roles)
        return why_no_room(size_bytes, target.free_bytes, target.total_bytes, self._reserved_bytes[target.node])

    def why_refused(self, move: PlannedMove) -> str:
        """Return why the planner would refuse a move, or an empty string."""
        if move.role not in self._roles:
            return f"no measured node has this role.{nearest(move.role, self._roles)}".removesuffix(".")
        role, source = self._roles[move.role]
        target = self.nodes.get(move.to) or self.spares.get(move.to)
        if target is None:
            return f"it is not a measured node or a spare.{nearest(move.to, [*self.nodes, *self.spares])}".rstrip(".")
        if move.role in self._moved:
            return "the plan already moves this role"
        return role.pinned or self._why_unfit([role], source, target)

    def reserve(self, move: PlannedMove) -> str:
        """Reserve the target's memory for an accepted move, and return the role's present node. For the planner."""
        role, source = self._roles[move.role]
        self._moved[move.role] = move.to
        self._reserved_bytes[move.to] += role.memory_bytes
        return source.node
