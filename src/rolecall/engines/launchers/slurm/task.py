"""The process that `srun` starts: it takes its share of the machine, and runs a host."""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from rolecall.engines.launchers.slurm.allocation import TaskSlot
from rolecall.runtime.hosting.event_loop import handled

SIGNAL_LINES: Final = {name: f"\x1erolecall: {name}".encode() for name in ("SIGUSR1", "SIGTERM")}
"""The lines by which a task passes on the signals that Slurm may send only to tasks."""
_GPU_LISTS: Final = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "GPU_DEVICE_ORDINAL")

T = TypeVar("T")


def main() -> None:
    """Run the host whose slot and configuration come by standard input."""
    faulthandler.enable()
    # SIGTERM announces a preemption or a cancellation. The conductor needs its hosts for a last checkpoint.
    with handled({signal.SIGTERM: lambda *_: os.write(2, SIGNAL_LINES["SIGTERM"] + b"\n")}):
        threading.Thread(target=_report_sigusr1, name="rolecall-sigusr1", daemon=True).start()
        slot, config = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[TaskSlot, msgspec.Raw])
        _bind_cpus(slot)
        _bind_gpus(slot)
        _run_host(config)


def _report_sigusr1() -> None:
    """Wait for the signal, which the launcher has blocked and ignored.

    Slurm also sends it to child processes, such as a DataLoader's workers. They inherit this protection, not a handler.
    """
    while signal.sigwait([signal.SIGUSR1]):
        os.write(2, SIGNAL_LINES["SIGUSR1"] + b"\n")


def take_share(items: list[T], slot: TaskSlot) -> list[T]:
    """Return a task's part of the machine's CPUs or GPUs; tasks share one only if there are too few."""
    start, end = (rank * len(items) // slot.tasks for rank in (slot.rank, slot.rank + 1))
    return items[start : max(end, start + 1)]


def _bind_cpus(slot: TaskSlot) -> None:
    def find_core(cpu: int) -> tuple[int, int]:
        file = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        return int(file.read_text().replace("-", ",").split(",")[0]) if file.exists() else cpu, cpu

    if sys.platform == "linux":
        cpus = os.sched_getaffinity(0)
        if len(cpus) <= slot.machine_cpus:  # otherwise Slurm does not confine jobs, and any CPU may be another's
            os.sched_setaffinity(0, take_share(sorted(cpus, key=find_core), slot))


def _bind_gpus(slot: TaskSlot) -> None:
    shares = {name: take_share(os.environ[name].split(","), slot) for name in _GPU_LISTS if os.environ.get(name)}
    if "CUDA_VISIBLE_DEVICES" in shares:  # ROCm reads it too, as indices into what its own variable leaves
        shares.pop("ROCR_VISIBLE_DEVICES", None)
    os.environ.update({name: ",".join(share) for name, share in shares.items()})


def _run_host(encoded: msgspec.Raw) -> None:
    from rolecall.engines.node import process  # after binding, since libraries size their thread pools at import
    from rolecall.wire.transport.sockets import format_address, is_wildcard, parse_address, raise_limit

    raise_limit()
    config = msgspec.msgpack.decode(encoded, type=process.WorkerConfig)
    host, port = parse_address(config.address)
    address = format_address(os.environ["SLURM_LAUNCH_NODE_IPADDR"] if is_wildcard(host) else host, port)
    with tempfile.TemporaryDirectory(prefix="rolecall-certs-") as certs, ExitStack() as files:
        for name, content in config.files.items():
            file = files.enter_context(tempfile.TemporaryFile())  # has no name, so a killed task leaves no key
            Path(certs, name).symlink_to(f"/proc/self/fd/{file.fileno()}")
            Path(certs, name).write_bytes(content)
        process.main(msgspec.msgpack.encode(msgspec.structs.replace(config, address=address, certs=certs, files={})))
