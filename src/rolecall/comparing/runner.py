"""Carry out the runs of `rolecall compare` in worker processes, and print the results.

A worker reads a `RunSpec` and its key from each line of stdin, writes its points and warnings to stdout as lines of
JSON, and saves the result in the directory. It ends with its input, or when nobody reads its output.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, TextIO

import anyio
from anyio.abc import Process
from anyio.streams.text import TextReceiveStream
from msgspec import DecodeError, convert, json, structs

from rolecall.comparing.comparison import RunSpec, Store, execute, run_of
from rolecall.comparing.contenders import search_current_directory
from rolecall.comparing.meter import UNIT_NAMES, Point
from rolecall.comparing.plots import Spread
from rolecall.comparing.points import choose_metric
from rolecall.comparing.results import Comparison
from rolecall.comparing.runs import ComparedRun
from rolecall.core.errors import ApplicationFailed, ConfigError, DataError, MissingDependency, RolecallError
from rolecall.observe.events import Failure, Printer
from rolecall.observe.failures import failure_of
from rolecall.observe.warning_relay import relayed_warnings
from rolecall.runtime.hosting.event_loop import handled, list_stop_signals

_LAST_CHARACTERS = 2_000
_SUMMARY_FILES = ("comparison.csv", "comparison.json")


class RunFailed(RolecallError):
    """Raised when a run of a comparison has failed."""

    def __init__(self, spec: RunSpec, failure: Failure) -> None:
        self.failure = failure
        super().__init__(f"{spec.label}, seed {spec.seed}: {failure.error}")
        self.add_note(failure.traceback)


@dataclass(frozen=True, kw_only=True)
class ReportSettings:
    """What the command makes of its results; `plots` and `summary_plots` are further files for the two figures."""

    target: float | None = None
    best: str | None = None
    keep_going: bool = False
    over: Sequence[str] = ("samples", "time_s", "bytes")
    log: Sequence[str] = ()
    spread: Spread = "range"
    plots: Sequence[Path] = ()
    summary_plots: Sequence[Path] = ()


class ComparisonRunner:
    """Carries out the runs of a comparison that have no stored result, `jobs` at a time, and prints all results."""

    def __init__(
        self,
        specs: Sequence[RunSpec],
        directory: Path,
        jobs: int,
        printer: Printer,
        report: ReportSettings,
        notify: Callable[[str], None],
    ) -> None:
        self._specs, self._jobs, self._printer = specs, jobs, printer
        self._report, self._notify = report, notify
        self._store = Store(directory)
        self._runs: dict[RunSpec, ComparedRun] = {}
        """Those that have finished or failed; their files may be deleted while others run."""
        self._warned: set[tuple[str, str]] = set()
        self._interrupted = False

    def run(self) -> bool:
        """Return whether a signal has stopped the comparison before its end.

        Raises:
            RunFailed: a run has failed; the results of finished runs are stored.
            BrokenPipeError: nobody reads the output any more.
        """
        missing = deque(spec for spec in self._specs if not self._read_result(spec))
        total, done = len(self._specs), len(self._runs)
        stored = f", {done} of them already finished" if done else ""
        facts = {"runs": total, "done": done, "out": str(self._store.directory)}
        self._printer.event("started", facts, f"{total} runs of {_budget(self._specs[0])} each{stored}")
        for name in (
            *_SUMMARY_FILES,
            "comparison.png",
        ):  # after a failure, they would pass for the results of this command
            (self._store.directory / name).unlink(missing_ok=True)
        try:
            anyio.run(self._run, missing)
        except BaseExceptionGroup as group:
            with suppress(RolecallError, OSError):
                self._save_results()
            raise _first(group) from group
        self._print_results()
        return self._interrupted

    def _read_result(self, spec: RunSpec) -> bool:
        if (result := self._store.find(spec)) is not None:
            self._runs[spec] = result.as_run()
        return result is not None

    async def _run(self, missing: deque[RunSpec]) -> None:
        loop = asyncio.get_running_loop()

        def on_signal(number: int, frame: FrameType | None) -> None:
            loop.call_soon_threadsafe(self._stop, workers.cancel_scope)

        # Python's handlers, since the event loops of Windows have none.
        workers = anyio.create_task_group()
        with handled(dict.fromkeys(list_stop_signals(), on_signal)):
            async with workers:
                for _ in range(min(self._jobs, len(missing))):
                    workers.start_soon(self._run_worker, missing)

    def _stop(self, scope: anyio.CancelScope) -> None:
        if not self._interrupted:
            self._interrupted = True
            scope.cancel()  # first, since writing fails on a closed terminal
            self._notify("Stopping. Finished runs are kept, and the same command resumes from there.")

    async def _run_worker(self, missing: deque[RunSpec]) -> None:
        while missing:
            await self._run_process(missing)

    async def _run_process(self, missing: deque[RunSpec]) -> None:
        """Let one process carry out run after run: starting it takes longer than a small run."""
        command = [sys.executable, "-P", "-m", "rolecall.comparing.runner", str(self._store.directory)]
        # In a session of its own, so that Ctrl-C reaches this process alone, which ends the worker.
        process = await anyio.open_process(command, stderr=subprocess.PIPE, start_new_session=True)
        try:
            async with anyio.create_task_group() as tasks:
                worker = _Worker(process)
                tasks.start_soon(worker.read_errors)
                tasks.start_soon(worker.end_orphans)
                while missing and process.returncode is None:
                    await self._run_one(worker, missing.popleft())
                tasks.cancel_scope.cancel()
        finally:
            with anyio.CancelScope(shield=True):
                if process.returncode is None:
                    process.kill()
                await process.aclose()

    async def _run_one(self, worker: _Worker, spec: RunSpec) -> None:
        await worker.send(spec, self._store.key(spec))
        kind, facts = await worker.receive()
        while kind in ("point", "warning"):
            if kind == "point":
                self._on_point(spec, convert(facts, Point))
            elif (spec.label, facts) not in self._warned:
                self._warned.add((spec.label, facts))
                self._notify(f"warning: {spec.label}, seed {spec.seed}: {facts}")
            kind, facts = await worker.receive()
        if kind != "done":
            failure = convert(facts, Failure)
            if kind != "failed" or not self._report.keep_going:
                raise RunFailed(spec, failure)
            self._runs[spec] = run_of(spec, error=failure.error)
            self._notify(f"warning: {spec.label}, seed {spec.seed}: {failure.error}")
        elif not self._read_result(spec):
            raise DataError(
                self._store.directory, "a result was deleted as soon as it was saved", "Run the command again"
            )
        facts = {"name": spec.label, "seed": spec.seed, "done": len(self._runs), "runs": len(self._specs)}
        text = f"{spec.label}, seed {spec.seed}: {kind}; {len(self._runs)} of {len(self._specs)} runs"
        self._printer.event(kind, facts, text)

    def _on_point(self, spec: RunSpec, point: Point) -> None:
        spent = getattr(point, spec.amount.unit)
        name = choose_metric([point], spec.main_metric).name
        score = "" if (value := point.scores.get(name)) is None else f", {name} {value:.3f}"
        text = f"{spec.label}, seed {spec.seed}: {spent:,.{1 if isinstance(spent, float) else 0}f} of {_budget(spec)}"
        facts = {"name": spec.label, "seed": spec.seed, **point.as_dict()}
        self._printer.event("point", facts, text + score)

    def _save_results(self) -> Comparison:
        for spec in self._specs:
            if spec not in self._runs:  # its worker may have saved it just before it was ended
                self._read_result(spec)
        comparison = Comparison([self._runs[spec] for spec in self._specs if spec in self._runs], self._report.target)
        for name in _SUMMARY_FILES:
            comparison.save(self._store.directory / name)
        return comparison

    def _print_results(self) -> None:
        comparison = self._save_results()
        if 0 < len(runs := comparison.runs) < len(self._specs):
            cover = f"the table, the files and the figures cover only {len(runs)} of the {len(self._specs)} runs"
            self._notify(f"warning: {cover}, so their means may be over different seeds.")
        shown = comparison if self._report.best is None else comparison.best(self._report.best)
        for row in shown.summary():
            facts = {**row, "spread": row["spread"] or 0.0, "virtual_s": row["time_s"]}
            self._printer.row("compared", facts, {})
        self._printer.text(f"{shown}\n" if runs else "")  # before the figures, which may fail
        figures = self._save_figures(shown) if any(run.points for run in runs) else []
        status = "stopped" if self._interrupted else "ok"
        text = "".join(f"figure: {figure}\n" for figure in figures)
        self._printer.finish(text, status=status, runs=len(runs), figure=next(iter(figures), None))

    def _save_figures(self, comparison: Comparison) -> list[str]:
        """Draw the figures, and return their paths."""
        report, work = self._report, self._specs[0].work
        title = f"{work.dataset}, {work.model}, {work.clients} clients, devices {work.device}, network {work.network}"
        title += f" (server {work.server_network})" if work.server_network else ""
        title += f", {_budget(self._specs[0])} each"
        plots = [self._store.directory / "comparison.png", *report.plots]
        try:
            for path in plots:
                comparison.plot(path, over=report.over, log=report.log, spread=report.spread, title=title)
            for path in report.summary_plots:
                comparison.plot_summary(path, title=title)
        except MissingDependency as error:
            self._notify(str(error))
            return []
        except OSError as error:
            hint = "The results are saved; run the command again with another file"
            problem = f"the figure cannot be written ({error.strerror})"
            raise ConfigError(str(error.filename), problem, hint=hint) from error
        return [str(path) for path in (*plots, *report.summary_plots)]


def _budget(spec: RunSpec) -> str:
    return f"{spec.amount.budget:,.15g} {UNIT_NAMES[spec.amount.unit]}"


class _Worker:
    """The pipes to a worker process."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._errors = ""
        self._errors_read = anyio.Event()
        self._lines = self._read_lines()

    async def read_errors(self) -> None:
        """Keep the end of what the process writes to stderr."""
        async for text in TextReceiveStream(self._process.stderr, errors="replace"):  # type: ignore[arg-type]
            self._errors = (self._errors + text)[-_LAST_CHARACTERS:]
        self._errors_read.set()

    async def end_orphans(self) -> None:
        """If the process dies, end its children. They keep its pipes open, for which even `wait` would wait."""
        while self._process.returncode is None:  # noqa: ASYNC110
            await anyio.sleep(0.5)
        if sys.platform != "win32":
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)

    async def _read_lines(self) -> AsyncIterator[str]:
        rest = ""
        async for text in TextReceiveStream(self._process.stdout):  # type: ignore[arg-type]
            *lines, rest = (rest + text).split("\n")
            for line in lines:
                yield line

    async def send(self, spec: RunSpec, key: str) -> None:
        """Start a run."""
        assert self._process.stdin is not None
        with suppress(anyio.BrokenResourceError, BrokenPipeError):  # `receive` reports the end of the process
            await self._process.stdin.send(json.encode([spec, key]) + b"\n")

    async def receive(self) -> tuple[str, Any]:
        """Return the next message: `point`, `warning`, `done`, `failed` if the run or its process has, or `error`."""
        async for line in self._lines:
            with suppress(DecodeError):  # what a library of the user's has printed past `sys.stdout`
                return json.decode(line, type=tuple[str, Any])
        code = await self._process.wait()
        await self._errors_read.wait()
        cause = (
            " It was killed, perhaps for lack of memory; lower --jobs, and repeat the command." if code == -9 else ""
        )
        error = f"its process ended with code {code}.{cause} {self._errors.strip()}".strip()
        return "failed", structs.asdict(Failure(status="failed", error=error, error_type="ProcessEnded", exit_code=1))


def _first(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


# -------------------------------------------------------------------------------------------------------------- worker


def work(spec: RunSpec, key: str, store: Store, out: TextIO) -> None:
    """Carry out a run in this process, save its result, and say how it has ended."""

    def write(kind: str, facts: Any) -> None:
        out.write(json.encode([kind, facts]).decode() + "\n")
        out.flush()

    try:
        with redirect_stdout(sys.stderr):
            store.save(execute(spec, key, partial(write, "point"), relayed_warnings(partial(write, "warning"))))
    except BrokenPipeError:
        sys.exit(1)
    except Exception as error:
        write("failed" if isinstance(error, ApplicationFailed) else "error", failure_of(error))
    else:
        write("done", None)


if __name__ == "__main__":
    search_current_directory()  # only now, so that a user's random.py cannot break the imports above
    for request in sys.stdin.buffer:
        work(*json.decode(request, type=tuple[RunSpec, str]), Store(Path(sys.argv[1])), sys.stdout)
