"""Cumulative resource counters, as nodes and container engines report them."""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

import msgspec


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
