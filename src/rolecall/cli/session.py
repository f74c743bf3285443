"""Run one application from the command line: run directory, progress or events, signals, exit code."""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TextIO, cast

import typer
from msgspec import structs

from rolecall.cli.data import use_data_dir
from rolecall.cli.options import discard, notify, report_errors, report_failure, report_lost_output
from rolecall.core.errors import Aborted, ApplicationFailed, ConfigError
from rolecall.core.files import remove_unfinished
from rolecall.observe.events import Failure, Format, Summary
from rolecall.observe.failures import ExitCode, failure_of
from rolecall.observe.warning_relay import relayed_warnings

if TYPE_CHECKING:
    import anyio

    from rolecall.app.resolution import Deployment
    from rolecall.app.spec import App, OnFailure
    from rolecall.cli.last_run import LastRun
    from rolecall.control.server import OnEntry
    from rolecall.core.records import LogLine, Observer, Record
    from rolecall.engines.handle import ControlHandle, OnControl
    from rolecall.engines.recording import Recording
    from rolecall.engines.recovery.checkpoint_file import Checkpoint
    from rolecall.engines.run import History
    from rolecall.observe.events import Reporter
    from rolecall.observe.run_directory import RunOptions

_PACKAGED = re.compile(r"rolecall\.architectures\.(?!base\b)(\w+)")  # roles that architectures share name none


@dataclass(frozen=True, kw_only=True)
class RunSettings:
    """The options of a run.

    With `live`, a terminal shows a progress bar. `on_directory` is called with the run directory before the run begins,
    `on_entry` with its entry in the registry once it has one, or with None if it runs without.
    """

    engine: str = "local"
    overrides: tuple[str, ...] = ()
    earlier_overrides: int = 0  # how many of them, from the first, are kept from the run that is resumed
    seed: int | None = None
    format: Format = Format.TEXT
    runs_dir: Path = Path("runs")
    data_dir: Path | None = None
    check: bool = False
    heartbeat_timeout_s: float | None = None
    on_failure: str | None = None
    workers: int | str | None = None
    checkpoint_every: int | None = None
    has_checkpoints: bool = False  # also without `checkpoint_every`, as the script that is replayed
    resume: Path | None = None
    resumes_last: bool = False
    last_run: LastRun | None = None  # what `--resume last` has found
    min_nodes: int | None = None
    wait_for_nodes_s: float | None = None
    recorded: RunOptions | None = None  # for `run.json`
    tensorboard: str | None = None
    mlflow: str | None = None
    wandb: str | None = None
    offload: str | None = None
    monitor: bool = False  # write `load.jsonl`; `offload` implies it
    debug: bool = False
    verbose: bool = False  # show all log lines, not only warnings
    evaluate: bool = False  # test the final models
    live: bool = True
    on_directory: Callable[[Path], None] = lambda directory: None
    on_entry: OnEntry = lambda entry: None
    dry_run: bool = False  # print the manifests for Kubernetes
    detaches_job: bool = False  # leave the run to its Job on Kubernetes
    observers: tuple[Observer, ...] = ()  # called in the thread that writes the run directory
    conduct: Callable[..., Awaitable[History]] | None = None  # replaces `rolecall.run` in the conductor's pod

    @property
    def is_submitted(self) -> bool:
        """Whether the conductor is in a pod, and not in this process."""
        return self.engine == "kubernetes" and self.conduct is None

    @property
    def is_monitored(self) -> bool:
        """Whether `load.jsonl` is written."""
        return self.monitor or self.offload not in (None, "off")


def run_application(load: Callable[[], App], settings: RunSettings) -> None:
    """Run the application that `load` returns, and show it; raise `typer.Exit` with the exit code."""
    out = sys.stdout
    session = _Session(_reporter(settings, out), settings)
    with ExitStack() as stack:
        if settings.format is Format.JSONL:
            stack.enter_context(redirect_stdout(sys.stderr))  # the output of roles must not get among the events
        stack.callback(session.close)
        stack.callback(lambda: discard(out) if session.output_closed else None)
        stack.enter_context(report_errors(settings.debug, session.failed))
        code = session.run(load)
    raise typer.Exit(int(ExitCode.OUTPUT_CLOSED if session.output_closed else code))


class _Session:
    """One run of the command line, with its directory, reporter and signal handlers."""

    def __init__(self, reporter: Reporter, settings: RunSettings) -> None:
        from rolecall.runtime.hosting.event_loop import Interrupts

        self.output_closed = False
        self._reporter, self._out = reporter, sys.stdout
        self._settings = settings
        self._recording: Recording | None = None
        self._load_warnings: list[str] = []
        self._interrupts = Interrupts(notice=notify, last_words=self._last_words)
        self._handling = ExitStack()

    def run(self, load: Callable[[], App]) -> ExitCode:
        """Validate and run the application; write and show its summary."""
        from rolecall.cli.resuming import still_applicable
        from rolecall.engines.recording import Recording, describe_run
        from rolecall.engines.recovery.checkpoints import CHECKPOINT_FILES, warn_of_replaced_seed
        from rolecall.engines.run import check_membership, prepare, require_engine
        from rolecall.observe.run_directory import RunDirectory, RunOptions

        use_data_dir(self._settings.data_dir)
        settings = self._settings
        require_engine(settings.engine)  # before there is a run directory
        resumed = None if settings.resume is None else _checkpoint(settings.resume)
        seed = resumed.seed if resumed is not None and settings.seed is None else settings.seed
        with relayed_warnings(self._keep_warning):
            loaded, last = load(), settings.last_run
            if resumed is not None and settings.seed is None:
                warn_of_replaced_seed(loaded, resumed.seed)
        if last is not None and seed is None:
            seed = last.read_seed()
        earlier, new = (
            settings.overrides[: settings.earlier_overrides],
            settings.overrides[settings.earlier_overrides :],
        )
        overrides = [*still_applicable(loaded, earlier), *new]
        policy = cast("OnFailure | None", settings.on_failure)  # checked by `prepare`
        deployed = prepare(loaded, overrides, seed, settings.heartbeat_timeout_s, policy)
        app = deployed.app
        check_membership(app, settings.engine, settings.min_nodes, settings.wait_for_nodes_s)
        if settings.dry_run:
            return self._submit(deployed)
        if last is not None and resumed is not None and (final := last.read_final_summary(app, resumed)) is not None:
            return self._show_finished(app, last.directory, final)
        if settings.offload is not None:  # before there is a run directory
            from rolecall.engines.placement.settings import read_offloading

            read_offloading(settings.offload, app)
        if settings.detaches_job:
            return self._submit(deployed)
        if settings.is_submitted:
            from rolecall.engines.launchers.kubernetes.pod_spec import check_settings

            check_settings(app)
        directory = RunDirectory.create(settings.runs_dir, app.name, now=datetime.now())
        info = describe_run(app, _architecture(app), settings.engine, directory.path)
        if any(getattr(each.role_class, "has_personal_model", False) for each in deployed.samples()):
            info = structs.replace(info, has_personal_models=True)
        recording = self._recording = Recording(directory, info, notify)
        if last is not None:
            remove_unfinished(last.directory, CHECKPOINT_FILES)
            if resumed is None:
                last.hand_over_account(directory.path)
        recording.begin(app, settings.recorded or RunOptions(engine=settings.engine), resumed)
        del resumed  # the run reads it again, and it may be large
        directory.checkpoint_every, directory.has_checkpoints = settings.checkpoint_every, settings.has_checkpoints
        settings.on_directory(directory.path)
        self._show(lambda: self._reporter.started(info))
        self._handling.enter_context(self._interrupts)  # until the results are saved, also those of a failed run
        try:
            history = self._run(deployed, recording)
        except Aborted:
            self._handling.close()  # or its timer would record the abort a second time
            raise
        except ApplicationFailed as failure:
            recording.failed_history = failure.history
            raise
        summary = recording.finish(
            history, is_submitted=settings.is_submitted, amend=_evaluated if settings.evaluate else None
        )
        self._handling.close()  # printing may block, and an abort would now replace the summary
        self._show(lambda: self._reporter.finished(summary))
        return ExitCode.STOPPED if summary.status == "stopped" and app.until != "stopped" else ExitCode.OK

    def _keep_warning(self, text: str) -> None:
        """Show a warning of a builder now, unless the file has set up logging, and keep it for the log of the run."""
        if not any(getattr(handler, "stream", None) in (sys.stdout, sys.stderr) for handler in logging.root.handlers):
            notify(f"warning: {text}")
        self._load_warnings.append(text)

    def _submit(self, deployed: Deployment) -> ExitCode:
        """Print or submit a Job that this process does not follow."""
        from rolecall.cli.submitting import print_manifests, submit_detached
        from rolecall.engines.launchers.kubernetes.exchange import JobOptions
        from rolecall.engines.run import engine_for
        from rolecall.observe.trace_recorder import default_trace_directory

        settings = self._settings
        engine_for(deployed.app, settings.engine, settings.workers)
        options = JobOptions(
            workers=settings.workers,
            verify_messages=settings.check,
            offload=settings.offload,
            monitor=settings.is_monitored,
            trace=default_trace_directory(Path()) is not None,
            is_detached=True,
            recorded=settings.recorded,
        )
        if settings.dry_run:
            self._show(lambda: print_manifests(deployed, options, settings.format, self._out))
            return ExitCode.OK
        return submit_detached(
            deployed,
            options,
            settings.format,
            self._out,
            checkpoint_every=settings.checkpoint_every,
            resume=settings.resume,
            last=settings.last_run,
        )

    @contextmanager
    def _publish(self, app: App, run_dir: str, address: str, secret: bytes) -> Iterator[None]:
        """Let the commands of this machine find a run on Kubernetes."""
        from rolecall.control.registry import RunEntry, publish

        entry = RunEntry(
            kind="run",
            name=app.name,
            address=address,
            secret=secret,
            nodes=tuple(app.nodes),
            engine="kubernetes",
            run_dir=run_dir,
        )
        with ExitStack() as stack:
            try:
                stack.enter_context(publish(entry))
            except (ConfigError, OSError) as error:
                notify(f"warning: only `rolecall ps k8s:` lists this run: {error}")
            yield

    def _show_finished(self, app: App, directory: Path, summary: Summary) -> ExitCode:
        """Show the result of an earlier run, without waiting for nodes that may have left since."""
        from rolecall.engines.recording import describe_run

        notify("resume last: that run has finished. To continue it, raise its rounds; to start anew, omit --resume")
        self._settings.on_directory(directory)
        self._settings.on_entry(None)
        self._show(lambda: self._reporter.started(describe_run(app, summary.architecture, summary.engine, directory)))
        self._show(lambda: self._reporter.finished(summary))
        return ExitCode.OK

    def failed(self, failure: Failure, *, is_in_timer: bool = False) -> None:
        """Write and show the failure of the run."""
        if self._recording is not None:
            failure = self._recording.fail(failure)
        if not is_in_timer:  # only the main thread may change signal handlers
            self._handling.close()
        self._show(lambda: self._reporter.failed(failure))

    def close(self) -> None:
        """Give the signals back, and close the files of the run directory."""
        self._handling.close()
        if self._recording is not None:
            self._recording.directory.close()

    def _run(self, deployed: Deployment, recording: Recording) -> History:
        from rolecall.control.server import control_server
        from rolecall.core.records import LogLine
        from rolecall.engines.handle import COMMAND_OPTIONS, FORWARDED_CONTROL
        from rolecall.engines.node.output import captured
        from rolecall.engines.recovery.checkpoints import stateless
        from rolecall.engines.run import run
        from rolecall.observe.events import WriterThread
        from rolecall.observe.trace_recorder import default_trace_directory
        from rolecall.runtime.hosting.event_loop import run_on_loop

        settings, directory = self._settings, recording.directory
        asked = settings.checkpoint_every is not None or settings.resume is not None or settings.resumes_last
        usual = settings.engine != "sim" and stateless(deployed) is None
        is_controlled = settings.engine != "sim" and not settings.is_submitted
        sinks: list[Observer] = [recording.record, self._reporter.record, *settings.observers]
        if settings.engine == "sim":  # it runs in virtual time, so that it cannot be controlled from outside
            sinks.append(_at_first(lambda: settings.on_entry(None)))
        with WriterThread(*sinks, on_error=partial(self._sink_failed, recording)) as writer:

            async def body(stop: anyio.Event) -> History:
                log, run_dir = _RunLog(writer), str(directory.path.resolve())
                for text in self._load_warnings:
                    log.record(LogLine(0.0, "warning", "rolecall", text, printed=True))
                COMMAND_OPTIONS.set(settings.recorded)
                FORWARDED_CONTROL.set(partial(self._publish, deployed.app, run_dir))
                unfinished = getattr(self._reporter, "unfinished", None)
                with captured(log.record, log.clock, unfinished):
                    async with control_server(deployed.app.name, settings.engine, run_dir, settings.on_entry) as begin:
                        return await (settings.conduct or run)(
                            deployed,
                            engine=settings.engine,
                            observers=(writer,),
                            verify_messages=settings.check,
                            workers=settings.workers,
                            checkpoints=directory.path if asked or usual or settings.has_checkpoints else None,
                            checkpoint_every=settings.checkpoint_every,
                            resume=settings.resume or ("last" if settings.last_run else None),
                            min_nodes=settings.min_nodes,
                            wait_for_nodes_s=settings.wait_for_nodes_s,
                            tensorboard=settings.tensorboard,
                            mlflow=settings.mlflow,
                            wandb=settings.wandb,
                            offload=settings.offload,
                            monitor=directory.path / "load.jsonl" if settings.is_monitored else None,
                            trace=default_trace_directory(directory.path),
                            stop=stop,
                            states=() if settings.is_submitted and not settings.evaluate else ("*/*",),
                            on_control=log.on_control(begin) if is_controlled else None,
                        )

            return run_on_loop(self._interrupts.run, body)

    def _sink_failed(self, recording: Recording, error: Exception) -> None:
        """Stop the run, in the writer's thread, since its records cannot be written."""
        if isinstance(error, OSError):  # the run directory raises `ConfigError`
            self._close_output(error)
        else:
            recording.note_failed_record(error)
        self._interrupts.stop()

    def _show(self, show: Callable[[], None]) -> None:
        """Call the reporter, unless the output has failed."""
        try:
            if not self.output_closed:
                show()
        except OSError as error:
            self._close_output(error)

    def _close_output(self, error: OSError) -> None:
        if not self.output_closed:
            report_lost_output(error)
        self.output_closed = True

    def _last_words(self, exit_code: int) -> None:
        failure = failure_of(Aborted(exit_code - 128))
        self.failed(failure, is_in_timer=True)
        report_failure(failure, debug=False)


def _checkpoint(resume: Path) -> Checkpoint:
    from rolecall.engines.recovery.checkpoint_file import read_checkpoint
    from rolecall.engines.recovery.checkpoints import find_checkpoint

    return read_checkpoint(find_checkpoint(resume))


def _at_first(act: Callable[[], None]) -> Observer:
    """Return an observer that calls `act` at the first record."""
    pending = [act]

    def observe(record: Record) -> None:
        if pending:
            pending.pop()()

    return observe


def _reporter(settings: RunSettings, out: TextIO) -> Reporter:
    from rolecall.observe.events import EventStream
    from rolecall.observe.progress import PlainProgress, progress_for

    if settings.format is Format.JSONL:
        return EventStream(out)
    return progress_for(out, settings.verbose) if settings.live else PlainProgress(out, settings.verbose)


class _RunLog:
    """Passes lines of this process to the observers of the run: before it has begun, to `observer` alone."""

    def __init__(self, observer: Observer) -> None:
        self._observers, self._began_s = [observer], time.monotonic()

    def on_control(self, begin: OnControl) -> OnControl:
        """Return a callback for the run's control handle, which also calls `begin`."""

        def begun(handle: ControlHandle) -> None:
            self._observers, self._began_s = handle.observers, time.monotonic() - handle.time_s
            begin(handle)

        return begun

    def clock(self) -> float:
        """Return the time of a line, in any thread: that of the simulation within one."""
        from rolecall.runtime.hosting.event_loop import is_virtual_time

        return asyncio.get_running_loop().time() if is_virtual_time() else time.monotonic() - self._began_s

    def record(self, line: LogLine) -> None:
        for observer in self._observers:
            observer(line)


def _architecture(app: App) -> str:
    """Return the name of the packaged architecture, by the application's name or its roles; else the application's."""
    from rolecall.app.population import sample_roles
    from rolecall.architectures import CATALOGUE

    if app.name in CATALOGUE:
        return app.name
    for roles in sample_roles(app).values():
        for spec in roles.values():
            named = spec.class_ if isinstance(spec.class_, str) else spec.class_.__module__
            if found := _PACKAGED.match(named):
                return found[1]
    return app.name


def _evaluated(summary: Summary, history: History) -> Summary:
    """Add a test of the final models."""
    from rolecall.comparing.measuring import outcome

    found = outcome(history)
    if found.accuracy is not None:
        main_value = found.accuracy if summary.main_metric == "accuracy" else summary.main_value
        summary = structs.replace(summary, accuracy=found.accuracy, main_value=main_value)
    return structs.replace(summary, consensus=found.consensus, local_only=found.local_only, solo=found.local_only)
