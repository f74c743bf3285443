"""The CPU and memory use of a container, from Docker's statistics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from rolecall.engines.launchers.docker.client import read_statistics
from rolecall.engines.placement.usage import ContainerUsage

if TYPE_CHECKING:
    import aiodocker

_DEFAULT_PERIOD_US: Final = 100_000


async def read_usage(docker: aiodocker.Docker, container: str) -> ContainerUsage | None:
    """Return the counters of a container, or None if it is not running. The engine may take a second to answer."""
    details = await docker.containers.container(container).show()  # each time: `docker update` changes the limits
    sample = await read_statistics(docker, container)
    return parse_usage(sample or {}, details["HostConfig"])


def parse_usage(sample: Mapping[str, Any], host_config: Mapping[str, Any]) -> ContainerUsage | None:
    """Return the counters in a sample of Docker's statistics, or None if it is the empty one of a stopped container."""
    cpu = sample.get("cpu_stats") or {}
    if not (used_ns := (cpu.get("cpu_usage") or {}).get("total_usage")):
        return None
    memory = sample.get("memory_stats") or {}
    details = memory.get("stats") or {}
    cache = details.get("total_inactive_file", details.get("inactive_file", 0))  # cgroups v1, v2; as `docker stats`
    return ContainerUsage(
        cpu_s=used_ns / 1e9,
        throttled_s=(cpu.get("throttling_data") or {}).get("throttled_time", 0) / 1e9,
        cores=_cpu_limit(host_config),
        memory_bytes=max(0, memory.get("usage", 0) - cache),
        memory_limit_bytes=host_config.get("Memory") or None,
    )


def _cpu_limit(host_config: Mapping[str, Any]) -> float | None:
    """Return the limit in cores, which is set either directly or as a quota for each period."""
    if nano_cpus := host_config.get("NanoCpus"):
        return float(nano_cpus) / 1e9
    quota_us = host_config.get("CpuQuota") or 0
    return quota_us / (host_config.get("CpuPeriod") or _DEFAULT_PERIOD_US) if quota_us > 0 else None
