"""Offloading policies: each decides from the load of the nodes which roles should move, and where to."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from rolecall.core.ids import RoleId
from rolecall.core.options import check_number
from rolecall.engines.placement.cluster import ClusterLoad, PlannedMove
from rolecall.engines.placement.loads import NodeLoad, RoleLoad

_TARGETS_TRIED: Final = 8


class OffloadPolicy(ABC):
    """Base class of offloading policies. Subclasses implement `plan`.

    Attributes:
        window_s: the period over which the load is averaged. It should cover at least one round.
    """

    window_s: float = 8.0

    def reset(self) -> None:  # noqa: B027 - optional
        """Forget any state from an earlier run. Called once at the start of each run."""

    @abstractmethod
    def plan(self, cluster: ClusterLoad) -> Iterable[PlannedMove]:
        """Yield the moves to make now. Called after each sample while no move is in progress; must not block.

        The planner refuses moves that violate a constraint, and makes the others concurrently.
        """


class Thresholds(OffloadPolicy):
    """Moves roles off nodes that are starved of CPU or short of memory. A busy node that gets its CPU keeps its roles.

    Args:
        high: a node is overloaded once its `pressure` exceeds this.
        low: it remains overloaded until its pressure falls below this. A target must be below it too.
        memory: above this fraction of memory in use, the largest roles leave until the excess is gone.
        speedup: the target of a starved node's roles must compute at least this many times faster.
        window_s: the period over which the load is averaged; a spike shorter than `high * window_s` is ignored.
    """

    def __init__(
        self, high: float = 0.3, low: float = 0.1, memory: float = 0.95, speedup: float = 2.0, window_s: float = 8.0
    ) -> None:
        self.high = check_number("Thresholds", "high", high, minimum=0, maximum=1)
        self.low = check_number("Thresholds", "low", low, minimum=0, maximum=self.high)
        self.memory = check_number("Thresholds", "memory", memory, minimum=0, maximum=1)
        self.speedup = check_number("Thresholds", "speedup", speedup, minimum=1)
        self.window_s = check_number("Thresholds", "window_s", window_s, minimum=0)
        self._starved: set[str] = set()

    def reset(self) -> None:
        self._starved = set()

    def plan(self, cluster: ClusterLoad) -> Iterator[PlannedMove]:
        for node in cluster.nodes.values():
            if node.pressure > self.high:
                self._starved.add(node.node)
            elif node.pressure < self.low:
                self._starved.discard(node.node)
        for node in sorted(cluster.nodes.values(), key=lambda node: -node.pressure):
            if node.node in self._starved:
                yield from self._relieve_cpu(cluster, node)
            if node.memory > self.memory:
                yield from self._relieve_memory(cluster, node)

    def _relieve_cpu(self, cluster: ClusterLoad, node: NodeLoad) -> Iterator[PlannedMove]:
        """Move all movable roles, together if possible: even a role that hardly computes answers slowly there."""
        roles = cluster.movable(node)
        if not roles:
            return
        reason = (
            f"{node.node} is starved of CPU: pressure {node.pressure:.0%} over {self.window_s:g} s "
            f"(high {self.high:.0%}, low {self.low:.0%}), slowdown {node.slowdown:.1f}x"
        )
        common = self._choose_target(cluster, node, roles, self.speedup)
        for role in roles:
            target = common or self._choose_target(cluster, node, [role], self.speedup)
            if target is not None:
                yield PlannedMove(role.role, target.node, reason)
            else:
                cluster.report(f"{node.node} is starved of CPU, but no faster node can take {role.role}")

    def _relieve_memory(self, cluster: ClusterLoad, node: NodeLoad) -> Iterator[PlannedMove]:
        excess_bytes = (node.memory - self.memory) * (node.total_bytes or 0)
        reason = f"{node.node} is short of memory: {node.memory:.0%} in use (limit {self.memory:.0%})"
        for role in sorted(cluster.movable(node), key=lambda role: -role.memory_bytes):
            if excess_bytes <= 0:
                return
            target = self._choose_target(cluster, node, [role], speedup=0.0)
            if target is not None:
                excess_bytes -= role.memory_bytes
                yield PlannedMove(role.role, target.node, reason)
            else:
                cluster.report(f"{node.node} is short of memory, but no other node can take {role.role}")

    def _choose_target(
        self, cluster: ClusterLoad, source: NodeLoad, roles: list[RoleLoad], speedup: float
    ) -> NodeLoad | None:
        """Return the healthy target with the shortest expected computations, among those of the best `_rank`."""
        healthy = [
            node
            for node in cluster.targets(*roles)
            if node.node not in self._starved
            and node.pressure < self.low
            and node.memory < self.memory
            and node.time_relative_to(source) * speedup <= 1
        ]
        return min(
            healthy, key=lambda node: (_rank(node), node.time_relative_to(source) * (1 + node.busy)), default=None
        )


def _rank(target: NodeLoad) -> tuple[bool, bool]:
    """Order targets: an idle node, then a spare that has to be started, then a node with roles."""
    return bool(target.roles), not target.started


class LeastLoaded(OffloadPolicy):
    """Balances the load: moves one role at a time from a busy node to the node that would then be least busy.

    Args:
        high: a node gives roles away if its `busy` fraction exceeds this, or if its `pressure` exceeds `margin`.
        margin: after the move, the load of both nodes must be this much below that of the source now. The load is
            the larger of `busy` and `pressure`.
        window_s: the period over which the load is averaged.
    """

    def __init__(self, high: float = 0.8, margin: float = 0.2, window_s: float = 20.0) -> None:
        self.high = check_number("LeastLoaded", "high", high, minimum=0, maximum=1)
        self.margin = check_number("LeastLoaded", "margin", margin, minimum=0.01, maximum=1)
        self.window_s = check_number("LeastLoaded", "window_s", window_s, minimum=0)

    def plan(self, cluster: ClusterLoad) -> Iterator[PlannedMove]:
        for source in sorted(cluster.nodes.values(), key=lambda node: -_load_of(node)):
            if source.busy <= self.high and source.pressure <= self.margin:
                continue
            load = _load_of(source)
            options = [
                (max(_load_without(role, source), after), _rank(target), after, role, target)
                for role in cluster.movable(source)
                for target in cluster.targets(role)
                for after in [_load_with(role, source, target)]
            ]
            options = [option for option in options if option[0] <= load - self.margin]
            if options:
                _, _, after, role, target = min(options, key=lambda option: option[:3])
                reason = f"{source.node} is {load:.0%} busy, and {target.node} will be {after:.0%} busy"
                yield PlannedMove(role.role, target.node, reason)
                return


def _load_of(node: NodeLoad) -> float:
    """Return the larger of `busy` and `pressure`: one starved role leaves most cores of a node idle."""
    return max(node.busy, node.pressure)


def _load_without(role: RoleLoad, source: NodeLoad) -> float:
    return max(source.busy - _busy_with(role, source, source), source.pressure - _pressure_with(role, source, source))


def _load_with(role: RoleLoad, source: NodeLoad, target: NodeLoad) -> float:
    return max(target.busy + _busy_with(role, source, target), target.pressure + _pressure_with(role, source, target))


def _pressure_with(role: RoleLoad, source: NodeLoad, node: NodeLoad) -> float:
    """Return the fraction of time for which a role of `source` would wait for a CPU on a node."""
    return role.cpu * source.speed / node.speed * (node.slowdown - 1)


def _busy_with(role: RoleLoad, source: NodeLoad, node: NodeLoad) -> float:
    """Return the fraction of a node's cores that the work of a role of `source` would occupy."""
    return role.cpu * source.speed / node.speed * node.slowdown / node.cores


class ShortestRound(OffloadPolicy):
    """Makes the move that shortens the expected round most, also from a slow device to a fast one.

    The estimate assumes that roles of the same name work in parallel, so that the slowest counts, that roles of
    different names take turns, and that the time spent outside `compute` does not change.

    Args:
        gain: the fraction by which a move must shorten the expected round.
        window_s: the period over which the load is averaged.
    """

    def __init__(self, gain: float = 0.2, window_s: float = 10.0) -> None:
        self.gain = check_number("ShortestRound", "gain", gain, minimum=0.01, maximum=1)
        self.window_s = check_number("ShortestRound", "window_s", window_s, minimum=0)

    def plan(self, cluster: ClusterLoad) -> Iterator[PlannedMove]:
        work = {role.role: role.cpu * node.speed for node in cluster.nodes.values() for role in node.roles}
        places = {role.role: node for node in cluster.nodes.values() for role in node.roles}
        slowest = _find_slowest(work, places)
        computing = sum(time for time, _ in slowest.values())
        whole = max(computing, 1.0)  # times are fractions of the window, and the rest of it is communication
        options: list[tuple[float, tuple[bool, bool], list[RoleLoad], NodeLoad, NodeLoad]] = []
        for source in {places[role].node: places[role] for _, role in slowest.values()}.values():
            movable = [role for role in cluster.movable(source) if role.cpu > 0]
            for roles in [*([role] for role in movable), *([movable] if len(movable) > 1 else [])]:
                targets = sorted(cluster.targets(*roles), key=_promise)
                for target in targets[:_TARGETS_TRIED]:
                    after = _find_slowest(work, places | {role.role: target for role in roles})
                    saved = (computing - sum(time for time, _ in after.values())) / whole
                    options.append((round(saved, 2), _rank(target), roles, source, target))
        if options:
            saved, _, roles, source, target = min(options, key=lambda option: (-option[0], option[1]))
            if saved >= self.gain:
                reason = f"rounds are expected to be {saved:.0%} shorter on {target.node} than on {source.node}"
                yield from (PlannedMove(role.role, target.node, reason) for role in roles)


def _promise(target: NodeLoad) -> tuple[float, tuple[bool, bool], float]:
    """Order targets by their speed, so that only the first few need an estimate."""
    return target.slowdown / target.speed, _rank(target), target.busy


def _find_slowest(work: Mapping[RoleId, float], places: Mapping[RoleId, NodeLoad]) -> dict[str, tuple[float, RoleId]]:
    """Return, for each role name, the longest computing time under a placement, and the role that has it."""
    sharing = Counter((role.name, node.process) for role, node in places.items())
    slowest: dict[str, tuple[float, RoleId]] = {}
    for role, node in places.items():
        time = work[role] * node.slowdown / node.speed * max(sharing[role.name, node.process] / max(node.cores, 1), 1)
        if role.name not in slowest or time > slowest[role.name][0]:
            slowest[role.name] = time, role
    return slowest
