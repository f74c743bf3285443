"""Runs an application in the tasks of a Slurm job, and requeues the job before its time limit."""

from __future__ import annotations

import asyncio
import atexit
import math
import os
import signal
from collections.abc import Callable
from typing import Final

import anyio
import anyio.to_thread

from rolecall.core.errors import ConfigError
from rolecall.core.files import write_whole
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import OnControl
from rolecall.engines.launchers.slurm import requeuing
from rolecall.engines.launchers.slurm.allocation import read_allocation
from rolecall.engines.launchers.slurm.launcher import SlurmLauncher
from rolecall.engines.launchers.workers import Launcher, WorkerEngine
from rolecall.observe.failures import ExitCode
from rolecall.observe.run_directory import read_options
from rolecall.runtime.hosting.event_loop import ProgramExit, handled

_WIND_UP_S: Final = 60.0
"""Reserved before the time limit to write the checkpoint, end the hosts and requeue; at most half of the time left."""


class SlurmEngine(WorkerEngine):
    """Runs one application inside a Slurm allocation, with one host for each task."""

    def __init__(self, run: RunState, on_control: OnControl | None = None, *, workers: int | str | None = None) -> None:
        if workers is not None:
            hint = "Omit it, and set the job's --ntasks"
            raise ConfigError("workers", "the engine 'slurm' starts one worker for each task of the job", hint=hint)
        self._slots = read_allocation(os.environ)
        self._stop_request = run.stop_request = run.stop
        run.stop = anyio.Event()
        super().__init__(run, on_control, workers=len(self._slots))
        self._signalled = asyncio.Event()
        self._is_terminated = False

    def _launchers(self) -> dict[str, Launcher]:
        return dict.fromkeys(self._app.nodes, SlurmLauncher(self._slots, self._note_signal))

    def _plan_workers(self) -> list[tuple[str, list[str], int | None]]:
        """Leave the default number of threads to the launcher, which knows the CPUs of each task."""
        return [(name, nodes, self._app.limits.compute_threads) for name, nodes, _ in super()._plan_workers()]

    async def run(self) -> RunResult:
        """See `WorkerEngine`. In a script whose job is to be requeued, raise `SystemExit`."""
        loop = asyncio.get_running_loop()
        handlers: dict[int, Callable[..., object]] = {
            signal.SIGUSR1: lambda *_: loop.call_soon_threadsafe(self._note_signal, "SIGUSR1")
        }
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:  # a script would die before it has deleted its keys
            handlers[signal.SIGTERM] = lambda *_: loop.call_soon_threadsafe(self._terminate)
        with handled(handlers):
            is_resumable = await anyio.to_thread.run_sync(self._mark_run)
            stopping = asyncio.create_task(self._stop_at_signal()), asyncio.create_task(self._stop_at_request())
            try:
                result = await super().run()
            finally:
                for task in stopping:
                    task.cancel()
                if self._is_terminated:
                    raise ProgramExit(128 + signal.SIGTERM)
        requeuing.attempt.has_progress |= self._run.saved_round > self._resumed_round
        if requeuing.attempt.is_signalled and result.status == "stopped" and not self._stop_request.is_set():
            self._requeue(is_resumable, is_ending=await anyio.to_thread.run_sync(requeuing.is_ending))
        return result

    @property
    def _resumed_round(self) -> int:
        kept = self._run.checkpoints
        return 0 if kept is None or kept.resumed is None else kept.resumed.round

    def _note_signal(self, name: str) -> None:
        if name == "SIGTERM":
            self._run.disruption = "the tasks have received SIGTERM, which ends the processes that roles have started"
        else:
            requeuing.attempt.is_signalled = True
            self._signalled.set()

    def _terminate(self) -> None:
        self._is_terminated = True
        self._run.stop.set()

    def _mark_run(self) -> bool:
        """Mark the run as this job's; return whether the same command would resume it."""
        if (kept := self._run.checkpoints) is None:
            return False
        self._run.job = requeuing.identify_command()
        requeuing.attempt.directories.add(kept.directory.resolve())
        if self._run.is_script or (options := read_options(kept.directory)) is None:
            return True
        write_whole(kept.directory / requeuing.JOB_FILE, [requeuing.identify_command().encode()])
        return options.application is not None  # `rolecall demo` always starts anew

    async def _stop_at_request(self) -> None:
        await self._stop_request.wait()
        self._run.stop.set()

    async def _stop_at_signal(self) -> None:
        if not requeuing.attempt.is_signalled:  # it may have come in the last round of the previous run
            await self._signalled.wait()
        left_s = await anyio.to_thread.run_sync(requeuing.read_time_left, abandon_on_cancel=True)
        if not self._run.stop.is_set():
            self._run.last_round_s = math.inf if left_s is None else max(left_s - _WIND_UP_S, left_s / 2)
            self._run.log("warning", "slurm", "received SIGUSR1: stopping after this round, before the time limit")
            self._run.stop.set()

    def _requeue(self, is_resumable: bool, *, is_ending: bool) -> None:
        run, kept = self._run, self._run.checkpoints
        if kept is None or not is_resumable:
            why = "this run cannot be resumed. Use `rolecall run` with roles that keep a state, or pass `checkpoints=`"
        elif not requeuing.attempt.has_progress:
            why = "it has saved no new round. Raise its --time, or send the --signal earlier"
        elif requeuing.count_restarts() >= requeuing.MAX_RESTARTS:
            why = f"it has been restarted {requeuing.MAX_RESTARTS} times. Resume from {kept.directory} in a new job"
        else:
            if not is_ending:
                round = max(run.saved_round, self._resumed_round)
                run.log("warning", "slurm", f"requeuing the job, which will resume after round {round}")
                atexit.register(requeuing.requeue)  # not now: Slurm would end this process before it has saved all
            if run.is_script:  # the rest of the script would take the result for the final one
                raise ProgramExit(int(ExitCode.STOPPED))
            return
        run.log("error", "slurm", f"the job is not requeued: {why}")
