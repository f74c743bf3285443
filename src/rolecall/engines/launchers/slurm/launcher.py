"""Starts each host as a job step of its own, so that one can be restarted without the others."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

import anyio
import anyio.to_thread
import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.python_internals import list_interpreter_flags
from rolecall.engines.launchers.slurm.allocation import WHERE, TaskSlot, list_machines
from rolecall.engines.launchers.slurm.task import SIGNAL_LINES
from rolecall.engines.launchers.workers import WorkerHost
from rolecall.engines.node.output import Output
from rolecall.engines.node.process import WorkerConfig

_MAIN: Final = (
    "import signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]); "
    "signal.signal(signal.SIGUSR1, signal.SIG_IGN); sys.path[:] = {path!r}; "
    "from rolecall.engines.launchers.slurm.task import main; main()"
)
# Each step sees all that the job has on its machine, and the task takes its share. Steps with exact resources would
# wait for each other, depending on how the job spells its memory and GPUs, and leave no room for a node that joins.
_SRUN: Final = (
    "srun", "--nodes=1", "--ntasks=1", "--overlap", "--whole", "--mem=0", "--cpu-bind=none", "--mpi=none",
    "--export=ALL", "--quiet",
)  # fmt: skip
_STEP_OPTIONS: Final = re.compile(
    r"(SLURM|SRUN)_(NTASKS.*|NPROCS|(CPUS|MEM|TRES)_PER_.*|GPUS|GPUS_PER_.*|(CPU|GPU|TRES)_BIND.*|DISTRIBUTION|HINT"
    r"|THREADS_PER_CORE|EXACT|EXCLUSIVE|LABELIO|UNBUFFEREDIO|STD(IN|OUT|ERR)MODE|INPUT|OUTPUT|ERROR)"
)
"""Variables that `srun` would read as options for the step."""


class SlurmLauncher:
    """Starts workers with `srun`; see `Launcher`. `on_signal` gets the name of a signal that a task receives."""

    kind, replacements = "task", 0
    host = "0.0.0.0"  # Slurm tells each task the address of this machine

    def __init__(self, slots: list[TaskSlot], on_signal: Callable[[str], None]) -> None:
        self._slots, self._on_signal = slots, on_signal
        self._running: dict[WorkerHost, asyncio.subprocess.Process] = {}
        self._followers: list[asyncio.Task[None]] = []
        self._slot_of: dict[WorkerHost, TaskSlot] = {}

    async def __aenter__(self) -> Self:
        self._machines = await anyio.to_thread.run_sync(list_machines)
        return self

    async def __aexit__(self, *error: object) -> None:
        for process in self._running.values():
            with suppress(ProcessLookupError):
                process.kill()
        with anyio.CancelScope(shield=True):
            await asyncio.gather(*self._followers)

    def _choose_slot(self, worker: WorkerHost) -> TaskSlot:
        """Return the slot with the fewest workers; of those, the one that a restarted worker had."""
        used = Counter(slot for other, slot in self._slot_of.items() if not other.over.is_set())
        before = {slot for other, slot in self._slot_of.items() if other.name == worker.name}
        return min(self._slots, key=lambda slot: (used[slot], slot not in before))

    async def start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        """See `Launcher`."""
        slot = self._slot_of[worker] = self._choose_slot(worker)
        machine, gpus = self._machines[slot.machine]
        options = [f"--nodelist={machine}", f"--job-name={worker.name}"]
        if gpus:  # a job with --gpus refuses steps with --gres, and not every cluster supports --gpus
            options.append(f"--gpus={gpus}" if "SLURM_GPUS" in os.environ else f"--gres=gpu:{gpus}")
        files = await anyio.to_thread.run_sync(config.read_certificates)
        threads = config.compute_threads or (slot.cpus if len(worker.nodes) > 1 else None)
        config = msgspec.structs.replace(config, listen="0.0.0.0", files=files, compute_threads=threads)
        python = [sys.executable, *list_interpreter_flags(), "-u", "-c", _MAIN.format(path=sys.path)]
        environment = {name: value for name, value in os.environ.items() if not _STEP_OPTIONS.fullmatch(name)}
        worker.output = _TaskOutput(worker, self._on_signal)
        out, err = await worker.output.open()
        try:
            with anyio.CancelScope(shield=True):
                process = await asyncio.create_subprocess_exec(
                    *_SRUN, *options, *python,
                    stdin=asyncio.subprocess.PIPE, stdout=out, stderr=err, env=environment,
                    start_new_session=True,  # Ctrl-C is for the conductor
                )  # fmt: skip
        except OSError as error:
            raise ConfigError(WHERE, f"srun could not be started: {error}", hint="Check the job's PATH") from error
        finally:
            os.close(out)
            os.close(err)
        worker.id, self._running[worker] = f"on {machine}", process
        self._followers.append(asyncio.create_task(self._follow(worker, msgspec.msgpack.encode((slot, config)))))

    async def _follow(self, worker: WorkerHost, config: bytes) -> None:
        process = self._running[worker]
        with suppress(RuntimeError):  # uvloop's error if srun has ended already
            await process.communicate(config)
        code = await process.wait()
        try:
            worker.end = f"was killed by {signal.Signals(-code if code < 0 else code - 128).name}"
        except ValueError:
            worker.end = f"ended with exit code {code}"
        del self._running[worker]
        worker.over.set()

    async def kill(self, worker: WorkerHost) -> None:
        """See `Launcher`."""
        with suppress(KeyError, ProcessLookupError):
            self._running[worker].terminate()  # srun then kills its task


class _TaskOutput(Output):
    """The output of a task, without the lines that report signals."""

    def __init__(self, worker: WorkerHost, on_signal: Callable[[str], None]) -> None:
        super().__init__(worker.name, worker.nodes, worker.host or "")
        self._on_signal = on_signal

    def write(self, stream: str, line: bytes, *, whole: bool = True) -> None:
        """See `Output`."""
        if name := next((name for name, end in SIGNAL_LINES.items() if line.endswith(end)), None):
            self._on_signal(name)
        elif not line.endswith(b"lacks support for cpu binding"):  # srun's remark on --cpu-bind=none
            super().write(stream, line, whole=whole)
