"""Cumulative resource counters, as nodes and container engines report them."""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

import msgspec

from rolecall.core.ids import RoleId


class HostUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The counters of the process that hosts a node, or of a simulated device.

    Attributes:
        clock_s: when they were read, on a clock of the host.
        cpu_s: CPU time used.
        stalled_s: time for which threads were ready to run but got no CPU.
        slowdown: how much longer a computation would take now; only a simulated device knows this.
    """

    machine: str
    process: str
    clock_s: float
    cpu_s: float
    stalled_s: float
    cores: float
    memory_bytes: int
    free_bytes: int | None
    total_bytes: int | None
    speed: float = 1.0
    slowdown: float | None = None


class RoleUsage(msgspec.Struct, frozen=True):
    """The time that a role has spent in `compute`, its estimated size, and why it cannot move, if it cannot."""

    role: RoleId
    computing_s: float
    memory_bytes: int
    pinned: str


class NodeUsage(msgspec.Struct, frozen=True):
    """The counters of a node and its roles. Two readings give a `NodeLoad`."""

    node: str
    incarnation: int
    host: HostUsage
    roles: list[RoleUsage]


class ContainerUsage(msgspec.Struct, frozen=True, kw_only=True):
    """Docker's statistics of one container.

    Attributes:
        cpu_s: CPU time used since the container started.
        throttled_s: time for which its CPU limit has kept it from running, since it started.
        cores: its CPU limit, if it has one.
        memory_bytes: memory in use, without the page cache.
        memory_limit_bytes: its memory limit, if it has one.
    """

    cpu_s: float
    throttled_s: float
    memory_bytes: int
    cores: float | None = None
    memory_limit_bytes: int | None = None


@runtime_checkable
class ContainerStatistics(Protocol):
    """A launcher whose workers are containers."""

    async def usage(self, worker: Any) -> ContainerUsage | None:
        """Return the statistics of a worker's container, or None if they are not available."""
