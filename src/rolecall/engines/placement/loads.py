"""The load of a node over a period, computed from two readings of its counters."""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from rolecall.core.ids import RoleId
from rolecall.engines.placement.usage import ContainerUsage, NodeUsage

MEASURABLE_S: Final = 0.05
"""The slowdown is measured over at least this much runnable time; an idle node keeps its last value."""
SLOWDOWN_MAX: Final = 1000.0


class RoleLoad(msgspec.Struct, frozen=True):
    """The load of one role.

    Attributes:
        role: its id.
        cpu: the mean number of cores that its `compute` calls have used.
        memory_bytes: the estimated size of its state and elements.
        pinned: why it cannot be moved automatically; empty if it can.
    """

    role: RoleId
    cpu: float
    memory_bytes: int
    pinned: str = ""


class NodeLoad(msgspec.Struct, frozen=True, kw_only=True):
    """The mean load of a node over a period. Nodes that share a process report the figures of that process.

    Attributes:
        time_s: the end of the period, in seconds since the run began.
        node: the name of the node.
        cpu: the fraction of its cores that it has used.
        pressure: the fraction of the period in which it was ready to compute but got no CPU. This shows starvation.
        slowdown: how many times longer its computations take than on free cores.
        cores: the cores that it may use; a container's limit can be fractional.
        speed: operations per second and core of a simulated device. Real machines all have 1.
        memory_bytes: the memory that it uses.
        free_bytes: the memory that it could still allocate, if known.
        total_bytes: the memory of its machine, or the limit of its container, if known.
        machine: equal for nodes on the same machine.
        process: equal for nodes in the same process.
        started: False for a spare node that is started when the first role moves there.
        roles: the roles on it.
    """

    time_s: float
    node: str
    cpu: float = 0.0
    pressure: float = 0.0
    slowdown: float = 1.0
    cores: float = 1.0
    speed: float = 1.0
    memory_bytes: int = 0
    free_bytes: int | None = None
    total_bytes: int | None = None
    machine: str = ""
    process: str = ""
    started: bool = True
    roles: tuple[RoleLoad, ...] = ()

    @property
    def memory(self) -> float:
        """The fraction of `total_bytes` that is in use; 0 if unknown."""
        return 0.0 if self.free_bytes is None or not self.total_bytes else 1 - self.free_bytes / self.total_bytes

    @property
    def busy(self) -> float:
        """The fraction of its cores that computes or waits for a CPU."""
        return min(self.cpu * self.slowdown, 1.0)

    def time_relative_to(self, other: NodeLoad) -> float:
        """Return how long a computation takes here, as a multiple of its time on another node."""
        return (self.slowdown / self.speed) / (other.slowdown / other.speed)


class _Reading(msgspec.Struct, frozen=True):
    time_s: float
    usage: NodeUsage
    container: ContainerUsage | None


class LoadHistory:
    """The readings of one node during the last `keep_s` seconds."""

    def __init__(self, keep_s: float = 0.0) -> None:
        self._keep_s = keep_s
        self._readings: deque[_Reading] = deque()
        self._slowdown = 1.0
        self._slowdown_since: _Reading | None = None

    def add(self, time_s: float, usage: NodeUsage | None, container: ContainerUsage | None = None) -> bool:
        """Add a reading; return False if there is nothing to add.

        `usage` is None for a node that has not answered in time. Docker's statistics then stand in for it.
        """
        readings = self._readings
        if usage is None:
            if container is None or not readings:
                return False
            usage = readings[-1].usage
        elif readings and readings[-1].usage.incarnation != usage.incarnation:  # its counters have restarted
            self.clear()
        readings.append(_Reading(time_s, usage, container))
        while len(readings) > 2 and time_s - readings[1].time_s >= self._keep_s:
            readings.popleft()
        self._update_slowdown(readings[-1])
        return True

    def clear(self) -> None:
        """Forget the readings, because they no longer describe the node."""
        self._readings.clear()
        self._slowdown_since = None

    def _update_slowdown(self, reading: _Reading) -> None:
        since = self._slowdown_since = self._slowdown_since or reading
        if (measured := _measure_slowdown(since, reading)) is not None:
            self._slowdown = measured
            self._slowdown_since = reading

    def mean(self, window_s: float = 0.0) -> NodeLoad | None:
        """Return the load over the last `window_s` seconds, or None if the readings do not cover them yet."""
        if len(self._readings) < 2:
            return None
        *earlier, last = self._readings
        covering = (each for each in reversed(earlier) if last.time_s - each.time_s >= 0.95 * window_s)  # timers jitter
        first = next(covering, None)
        if first is None:
            return None
        return _load_between(first, last, _measure_slowdown(first, last) or self._slowdown)


def _cpu_times(first: _Reading, last: _Reading) -> tuple[float, float]:
    """Return the CPU time used between two readings, and the time spent waiting for a CPU."""
    cpu_s = last.usage.host.cpu_s - first.usage.host.cpu_s
    stalled_s = last.usage.host.stalled_s - first.usage.host.stalled_s
    if first.container is not None and last.container is not None:
        cpu_s = max(cpu_s, last.container.cpu_s - first.container.cpu_s)
        stalled_s = max(stalled_s, last.container.throttled_s - first.container.throttled_s)
    return max(cpu_s, 0.0), max(stalled_s, 0.0)


def _measure_slowdown(first: _Reading, last: _Reading) -> float | None:
    cpu_s, stalled_s = _cpu_times(first, last)
    if cpu_s + stalled_s < MEASURABLE_S:
        return None
    return SLOWDOWN_MAX if cpu_s == 0 else min(1 + stalled_s / cpu_s, SLOWDOWN_MAX)


def _load_between(first: _Reading, last: _Reading, slowdown: float) -> NodeLoad:
    host, container = last.usage.host, last.container
    period_s = max(last.time_s - first.time_s, 1e-9)
    cpu_s, stalled_s = _cpu_times(first, last)
    cores, memory_bytes, free_bytes, total_bytes = host.cores, host.memory_bytes, host.free_bytes, host.total_bytes
    if container is not None:
        cores = container.cores or cores
        memory_bytes = container.memory_bytes
        if (limit := container.memory_limit_bytes) is not None and limit <= (total_bytes or limit):
            free_bytes = max(min(limit - memory_bytes, limit if free_bytes is None else free_bytes), 0)
            total_bytes = limit
    # An idle node shows no delays, but its device model or its CPU limit tells what they would be.
    slowdown = max(host.slowdown or slowdown, 1 / cores)

    before = {role.role: role.computing_s for role in first.usage.roles}
    computing_s = {role.role: max(role.computing_s - before.get(role.role, 0.0), 0.0) for role in last.usage.roles}
    total_s = sum(computing_s.values())
    cpu_per_s = min(cpu_s / total_s, 1.0) if total_s else 0.0  # time in `compute` includes waiting for a core
    roles = tuple(
        RoleLoad(role.role, computing_s[role.role] * cpu_per_s / period_s, role.memory_bytes, role.pinned)
        for role in last.usage.roles
    )
    return NodeLoad(
        time_s=last.time_s,
        node=last.usage.node,
        cpu=min(cpu_s / period_s / cores, 1.0),
        pressure=min(stalled_s / period_s, 1.0),
        slowdown=slowdown,
        cores=cores,
        speed=host.speed,
        memory_bytes=memory_bytes,
        free_bytes=free_bytes,
        total_bytes=total_bytes,
        machine=host.machine,
        process=host.process,
        roles=roles,
    )
