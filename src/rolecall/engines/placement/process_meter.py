"""Reads the CPU and memory counters of this process.

A starved process uses little CPU, so its CPU time does not show starvation. Linux also counts how long each thread
was ready to run but did not, whether other processes had the cores or the quota of its container was used up.
"""

from __future__ import annotations

import os
import platform
import threading
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import psutil

from rolecall.engines.placement.usage import HostUsage
from rolecall.runtime.hosting.computing import usable_cores

REUSE_S: Final = 0.1
"""The nodes of one process share a reading that is no older than this."""
_TASKS: Final = "/proc/self/task"
_CGROUP: Final = Path("/sys/fs/cgroup")
_MEMORY_FILES: Final = (
    ("memory.max", "memory.current", "memory.stat", "inactive_file"),
    ("memory/memory.limit_in_bytes", "memory/memory.usage_in_bytes", "memory/memory.stat", "total_inactive_file"),
)


class ProcessMeter:
    """The counters of this process."""

    def __init__(self) -> None:
        self._process = psutil.Process()
        self._machine = _identify_machine()
        self._name = f"{platform.node()}:{os.getpid()}"
        self._has_schedstat = os.path.exists("/proc/self/schedstat")
        self._delays_ns: dict[str, int] = {}
        self._stalled_s = 0.0
        self._last: HostUsage | None = None
        self._lock = threading.Lock()

    def read(self) -> HostUsage:
        """Return the current counters. It reads files, so call it in a worker thread."""
        with self._lock:
            return self._read()

    def _read(self) -> HostUsage:
        now_s = time.monotonic()
        if self._last is not None and now_s - self._last.clock_s < REUSE_S:
            return self._last
        cpu_s = time.process_time()
        self._stalled_s += self._read_new_delays_s() if self._has_schedstat else self._estimate_new_delays_s(cpu_s)
        memory = psutil.virtual_memory()
        free_bytes, total_bytes = memory.available, memory.total
        if (limited := read_cgroup_memory(_CGROUP)) is not None and limited[1] < total_bytes:
            free_bytes, total_bytes = min(free_bytes, limited[0]), limited[1]
        self._last = HostUsage(
            machine=self._machine,
            process=self._name,
            clock_s=now_s,
            cpu_s=cpu_s,
            stalled_s=self._stalled_s,
            cores=min(float(usable_cores()), read_cgroup_cores(_CGROUP) or float("inf")),
            memory_bytes=self._process.memory_info().rss,
            free_bytes=free_bytes,
            total_bytes=total_bytes,
        )
        return self._last

    def _read_new_delays_s(self) -> float:
        """Return the run-queue delay since the last call. Threads come and go, so each is counted separately."""
        before, self._delays_ns = self._delays_ns, {}
        for thread in os.listdir(_TASKS):
            with suppress(OSError, IndexError), open(f"{_TASKS}/{thread}/schedstat", "rb", buffering=0) as file:
                self._delays_ns[thread] = int(file.read(128).split()[1])
        return sum(max(delay - before.get(thread, 0), 0) for thread, delay in self._delays_ns.items()) / 1e9

    def _estimate_new_delays_s(self, cpu_s: float) -> float:
        """Estimate the delay from the load average, on systems that do not count it."""
        used_s = 0.0 if self._last is None else cpu_s - self._last.cpu_s
        return used_s * max(psutil.getloadavg()[0] / usable_cores() - 1, 0.0)


def read_process_usage() -> HostUsage:
    """Return the counters of this process."""
    return _meter_of(os.getpid()).read()


@cache
def _meter_of(pid: int) -> ProcessMeter:
    """Return the meter of a process; a forked child gets its own."""
    return ProcessMeter()


def _identify_machine() -> str:
    """Return a name that all processes and containers on this kernel share."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return platform.node()


def read_cgroup_cores(root: Path) -> float | None:
    """Return the CPU limit of this container in cores, or None. psutil reports only the machine."""
    for names in (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us")):
        with suppress(OSError, ValueError):  # "max" means no limit
            quota, period = (int(word) for name in names for word in (root / name).read_text().split())
            return quota / period if quota > 0 else None
    return None


def read_cgroup_memory(root: Path) -> tuple[int, int] | None:
    """Return the free memory and the memory limit of this container, or None. Reclaimable cache counts as free."""
    for limit_file, usage_file, statistics_file, cache_key in _MEMORY_FILES:
        with suppress(OSError, ValueError):
            limit = int((root / limit_file).read_text())
            statistics = dict(line.split() for line in (root / statistics_file).read_text().splitlines())
            used = int((root / usage_file).read_text()) - int(statistics.get(cache_key, 0))
            return max(limit - used, 0), limit
    return None
