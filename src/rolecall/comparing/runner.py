"""Carry out the runs of a comparison, each in a process of its own, and print the results.

A worker process reads a `RunSpec` from stdin, writes the points it reaches to stdout as lines of JSON, and saves its
result in the directory. It ends when nobody reads its output.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from types import FrameType
from typing import Any, TextIO

import anyio
from anyio.abc import Process
from anyio.streams.text import TextReceiveStream
from msgspec import convert, json, structs

from rolecall.comparing.comparison import Result, Row, RunSpec, Store, execute, save_figure, save_points, summarize
from rolecall.comparing.measuring import Point
from rolecall.core.errors import MissingDependency, RolecallError
from rolecall.observe.events import Failure, Printer
from rolecall.observe.failures import failure_of
from rolecall.runtime.hosting.event_loop import handled

_LAST_CHARACTERS = 2_000


class RunFailed(RolecallError):
    """Raised when a run of a comparison has failed."""

    def __init__(self, spec: RunSpec, failure: Failure) -> None:
        self.failure = failure
        super().__init__(f"{spec.label}, seed {spec.seed}: {failure.error}")
        self.add_note(failure.traceback)


class ComparisonRunner:
    """Carries out the runs of a comparison that have no stored result, `jobs` at a time, and prints all results."""

    def __init__(self, specs: Sequence[RunSpec], directory: Path, jobs: int, printer: Printer) -> None:
        self._specs, self._jobs, self._printer = specs, jobs, printer
        self._store = Store(directory)
        self._done = 0
        self._interrupted = False

    def run(self) -> bool:
        """Return whether a signal has stopped the comparison before its end.

        Raises:
            RunFailed: a run has failed; the results of finished runs are stored.
            BrokenPipeError: nobody reads the output any more.
        """
        missing = [spec for spec in self._specs if self._store.find(spec) is None]
        total, self._done = len(self._specs), len(self._specs) - len(missing)
        stored = f", {self._done} of them done before" if self._done else ""
        self._printer.event(
            "started", {"runs": total, "done": self._done, "out": str(self._store.directory)},
            f"{total} runs of {self._specs[0].amount.budget:,} samples each{stored}",
        )  # fmt: skip
        try:
            anyio.run(self._run, missing)
        except BaseExceptionGroup as group:
            raise _first(group) from group
        self._print_results([result for spec in self._specs if (result := self._store.find(spec)) is not None])
        return self._interrupted

    async def _run(self, missing: Sequence[RunSpec]) -> None:
        places = anyio.Semaphore(self._jobs)

        async def one(spec: RunSpec) -> None:
            try:
                await self._run_worker(spec)
            finally:
                places.release()

        loop = asyncio.get_running_loop()

        def on_signal(number: int, frame: FrameType | None) -> None:
            loop.call_soon_threadsafe(self._stop, workers.cancel_scope)

        # Python's handlers, since the event loops of Windows have none.
        workers = anyio.create_task_group()
        with handled(dict.fromkeys((signal.SIGINT, signal.SIGTERM), on_signal)):
            async with workers:
                for spec in missing:
                    await places.acquire()
                    workers.start_soon(one, spec)

    def _stop(self, scope: anyio.CancelScope) -> None:
        if not self._interrupted:
            self._interrupted = True
            _warn("Stopping; what is done is kept, and the same command goes on from there.")
            scope.cancel()

    async def _run_worker(self, spec: RunSpec) -> None:
        command = [sys.executable, "-m", "rolecall.comparing.runner", str(self._store.directory)]
        # In a session of its own, so that Ctrl-C reaches this process alone, which ends the worker.
        process = await anyio.open_process(command, stderr=subprocess.PIPE, start_new_session=True)
        try:
            await _follow(process, spec, self._on_point)
        finally:
            with anyio.CancelScope(shield=True):
                if process.returncode is None:
                    process.kill()
                await process.aclose()
        self._done += 1
        facts = {"name": spec.label, "seed": spec.seed, "done": self._done, "runs": len(self._specs)}
        text = f"{spec.label}, seed {spec.seed}: done; {self._done} of {len(self._specs)} runs"
        self._printer.event("done", facts, text)

    def _on_point(self, spec: RunSpec, point: Point) -> None:
        reached = f"{point.samples:,} of {spec.amount.budget:,} samples, accuracy {point.accuracy:.3f}"
        text = f"{spec.label}, seed {spec.seed}: {reached}, {point.time_s:,.0f} virtual s"
        self._printer.event("point", {"name": spec.label, "seed": spec.seed, **structs.asdict(point)}, text)

    def _print_results(self, results: Sequence[Result]) -> None:
        for row in summarize(results):
            self._printer.row("compared", structs.asdict(row), _columns(row))
        figure = self._save_points(results)
        text = "" if figure is None else f"figure: {figure}\n"
        status = "stopped" if self._interrupted else "ok"
        self._printer.finish(text, status=status, runs=len(results), figure=figure)

    def _save_points(self, results: Sequence[Result]) -> str | None:
        """Write the points as a table and as a figure; return the path of the figure."""
        path, work = self._store.directory / "comparison.png", self._specs[0].work
        save_points(path.with_suffix(".csv"), results)
        try:
            title = f"{work.dataset}, {work.clients} clients, {work.model}"
            return str(path) if save_figure(path, results, title=title) else None
        except MissingDependency as error:
            _warn(str(error))
            return None


def _columns(row: Row) -> dict[str, str]:
    return {
        "name": row.name,
        "runs": str(row.runs),
        "accuracy": f"{row.accuracy:.4f}",
        "spread": f"{row.spread:.4f}" if row.runs > 1 else "-",
        "best": f"{row.best:.4f}",
        "samples": f"{row.samples:,.0f}",
        "virtual s": f"{row.virtual_s:,.0f}",
        "MB sent": f"{row.bytes / 1e6:,.1f}",
        "messages": f"{row.messages:,.0f}",
        "wall s": f"{row.wall_s:,.0f}",
    }


async def _follow(process: Process, spec: RunSpec, on_point: Callable[[RunSpec, Point], None]) -> None:
    """Send a worker its run, and pass on its points; raise `RunFailed` if it fails."""
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None
    errors, failure = [""], None

    async def read_errors() -> None:
        async for text in TextReceiveStream(process.stderr, errors="replace"):  # type: ignore[arg-type]
            errors[0] = (errors[0] + text)[-_LAST_CHARACTERS:]

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(read_errors)
        await process.stdin.send(json.encode(spec))
        await process.stdin.aclose()
        rest = ""
        async for text in TextReceiveStream(process.stdout):
            *lines, rest = (rest + text).split("\n")
            for kind, facts in map(json.decode, lines):
                if kind == "point":
                    on_point(spec, convert(facts, Point))
                else:
                    failure = convert(facts, Failure)
        code = await process.wait()
    if failure is None and code:
        error = f"its process ended with code {code}. {errors[0].strip()}".strip()
        failure = Failure(status="failed", error=error, error_type="ProcessEnded", exit_code=1)
    if failure is not None:
        raise RunFailed(spec, failure)


def _first(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _warn(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


# -------------------------------------------------------------------------------------------------------------- worker


def work(spec: RunSpec, store: Store, out: TextIO) -> int:
    """Carry out a run in this process, and save its result; return the exit code."""

    def write(kind: str, facts: Any) -> None:
        out.write(json.encode([kind, facts]).decode() + "\n")
        out.flush()

    try:
        with redirect_stdout(sys.stderr):
            store.save(execute(spec, lambda point: write("point", point)))
    except BrokenPipeError:
        return 1
    except Exception as error:
        failure = failure_of(error)
        write("failed", failure)
        return failure.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(work(json.decode(sys.stdin.buffer.read(), type=RunSpec), Store(Path(sys.argv[1])), sys.stdout))
