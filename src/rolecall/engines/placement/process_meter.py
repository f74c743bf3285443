"""Reads the CPU and memory counters of this process.

A starved process uses little CPU, so its CPU time does not show starvation. Linux also counts how long each thread
was ready to run but did not, whether other processes had the cores or the quota of its container was used up.
"""

from __future__ import annotations

import os
import platform
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final

import psutil

from rolecall.engines.placement.usage import HostUsage
from rolecall.runtime.hosting.computing import usable_cores

REUSE_S: Final = 0.1
"""The nodes of one process share a reading that is no older than this."""
_TASKS: Final = "/proc/self/task"
_CGROUP: Final = Path("/sys/fs/cgroup")
_MEMBERSHIP: Final = Path("/proc/self/cgroup")
# By controller, which is "" in version 2 of cgroups.
_CPU_FILES: Final = {"": ("cpu.max",), "cpu": ("cpu.cfs_quota_us", "cpu.cfs_period_us")}
_MEMORY_FILES: Final = {
    "": ("memory.max", "memory.current", "inactive_file"),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
}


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
        membership = _read_membership()
        if (limited := read_cgroup_memory(_CGROUP, membership)) is not None and limited[1] < total_bytes:
            free_bytes, total_bytes = min(free_bytes, limited[0]), limited[1]
        self._last = HostUsage(
            machine=self._machine,
            process=self._name,
            clock_s=now_s,
            cpu_s=cpu_s,
            stalled_s=self._stalled_s,
            cores=min(float(usable_cores()), read_cgroup_cores(_CGROUP, membership) or float("inf")),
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


def _read_membership() -> str:
    try:
        return _MEMBERSHIP.read_text(errors="surrogateescape")
    except OSError:
        return ""


def _list_cgroups(root: Path, membership: str, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and of its ancestors, any of which may have a limit.

    Slurm and systemd limit a cgroup below the root. In a container, the root is the container's own cgroup, and the
    other folders may not exist.
    """
    lines = (line.split(":", 2) for line in membership.splitlines() if line.count(":") >= 2)
    own = next((PurePosixPath(path.lstrip("/")) for _, names, path in lines if controller in names.split(",")), None)
    if own is None or ".." in own.parts:  # outside of the cgroup namespace
        own = PurePosixPath()
    return (root / controller / path for path in (own, *own.parents))


def read_cgroup_cores(root: Path, membership: str = "") -> float | None:
    """Return the lowest CPU limit of this process in cores, or None. psutil reports only the machine.

    `membership` is the text of /proc/self/cgroup.
    """
    limits = []
    for controller, names in _CPU_FILES.items():
        for folder in _list_cgroups(root, membership, controller):
            with suppress(OSError, ValueError):  # "max" means no limit, and so does -1
                quota, period = (int(word) for name in names for word in (folder / name).read_text().split())
                limits += [quota / period] if quota > 0 else []
    return min(limits, default=None)


def read_cgroup_memory(root: Path, membership: str = "") -> tuple[int, int] | None:
    """Return the least free memory and the lowest limit of this process, or None. Reclaimable cache counts as free."""
    found = []
    for controller, (limit_file, usage_file, cache_key) in _MEMORY_FILES.items():
        for folder in _list_cgroups(root, membership, controller):
            with suppress(OSError, ValueError):
                limit = int((folder / limit_file).read_text())
                statistics = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
                used = int((folder / usage_file).read_text()) - int(statistics.get(cache_key, 0))
                found.append((max(limit - used, 0), limit))
    return (min(free for free, _ in found), min(limit for _, limit in found)) if found else None
