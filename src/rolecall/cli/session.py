"""Run one application from the command line: run directory, progress or events, signals, exit code."""

from __future__ import annotations

import asyncio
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
from rolecall.cli.options import discard, notify, report_errors, report_failure
from rolecall.core.errors import Aborted, ApplicationFailed, ConfigError, MissingDependency
from rolecall.observe.events import Failure, Format, RunInfo, Summary
from rolecall.observe.failures import ExitCode, failure_of

if TYPE_CHECKING:
    import anyio

    from rolecall.app.resolution import Deployment
    from rolecall.app.spec import App, OnFailure
    from rolecall.cli.last_run import LastRun
    from rolecall.control.server import OnEntry
    from rolecall.core.records import LogLine, Observer, Record
    from rolecall.engines.handle import ControlHandle, OnControl
    from rolecall.engines.recovery.checkpoint_file import Checkpoint
    from rolecall.engines.run import History
    from rolecall.observe.curve import Series
    from rolecall.observe.events import Reporter
    from rolecall.observe.run_directory import RunDirectory, RunOptions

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
        from rolecall.observe.curve import Series
        from rolecall.runtime.hosting.event_loop import Interrupts

        self.output_closed = False
        self._reporter, self._out = reporter, sys.stdout
        self._settings = settings
        self._series = Series()
        self._directory: RunDirectory | None = None
        self._info: RunInfo | None = None
        self._model: str | None = None
        self._failed_history: History | None = None
        self._write_error: Exception | None = None
        self._interrupts = Interrupts(notice=notify, last_words=self._last_words)

    def run(self, load: Callable[[], App]) -> ExitCode:
        """Validate and run the application; write and show its summary."""
        from rolecall.cli.resuming import still_applicable
        from rolecall.engines.run import check_membership, prepare, require_engine
        from rolecall.observe.run_directory import RunDirectory, RunOptions

        use_data_dir(self._settings.data_dir)
        settings = self._settings
        require_engine(settings.engine)  # before there is a run directory
        resumed = None if settings.resume is None else _checkpoint(settings.resume)
        seed = resumed.seed if resumed is not None and settings.seed is None else settings.seed
        loaded, last = load(), settings.last_run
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
        directory = self._directory = RunDirectory.create(self._settings.runs_dir, app.name, now=datetime.now())
        directory.save_app(app)
        if resumed is not None:
            self._keep_earlier(directory, resumed)
        elif last is not None:
            last.hand_over_account(directory.path)
        # After the others: `--resume last` ignores a directory without this file, so a kill until here loses nothing.
        directory.save_options(settings.recorded or RunOptions(engine=settings.engine))
        del resumed  # the run reads it again, and it may be large
        directory.checkpoint_every = settings.checkpoint_every
        self._settings.on_directory(directory.path)
        info = self._info = _run_info(app, self._settings.engine, directory.path)
        self._show(lambda: self._reporter.started(info))
        try:
            history = self._run(deployed, directory)
        except ApplicationFailed as failure:
            self._failed_history = failure.history
            self._save_failed(directory, failure.history)
            raise
        if isinstance(self._write_error, ConfigError):
            raise self._write_error
        if self._write_error is not None:
            raise ConfigError(
                str(directory.path), f"the run could not be recorded ({self._write_error})"
            ) from self._write_error
        if settings.is_submitted:
            self._correct_metrics(directory, history)
        summary = _summary(history, info, self._series)
        if self._settings.evaluate:
            summary = _evaluated(summary, history)
        self._draw(directory, info)
        self._save_best(directory, history)
        directory.finish(summary, history.final)
        self._show(lambda: self._reporter.finished(summary))
        return ExitCode.STOPPED if summary.status == "stopped" and app.until != "stopped" else ExitCode.OK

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

    def _correct_metrics(self, directory: RunDirectory, history: History) -> None:
        """Keep the metrics that count: a replaced conductor may have repeated rounds, with other results."""
        from rolecall.observe.curve import Series

        directory.replace_metrics(history.metrics)
        self._series = Series()
        for metric in history.metrics:
            self._series.add(metric)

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
        notify("resume last: that run has finished. To continue it, raise its rounds; to start anew, omit --resume")
        self._settings.on_directory(directory)
        self._settings.on_entry(None)
        self._show(lambda: self._reporter.started(_run_info(app, summary.engine, directory)))
        self._show(lambda: self._reporter.finished(summary))
        return ExitCode.OK

    def _keep_earlier(self, directory: RunDirectory, resumed: Checkpoint) -> None:
        from rolecall.engines.recovery.checkpoint_file import write_checkpoint

        metrics = resumed.metrics()
        directory.save_earlier(metrics, lambda path: write_checkpoint(path, resumed))
        for metric in metrics:
            self._series.add(metric)

    def _save_best(self, directory: RunDirectory, history: History) -> None:
        """Write the best model and the preprocessing of a run without checkpoints."""
        if history.preprocessing is not None:
            directory.save_preprocessing(history.preprocessing)
        if history.best is not None and "best-model.safetensors" not in directory.files():
            directory.save_best_model(history.best)

    def _save_failed(self, directory: RunDirectory, history: History | None) -> None:
        """Write the parameters of a failed run; those of its last checkpoint are there already."""
        try:
            if history is not None and history.final is not None and self._write_error is None:
                directory.save_model(history.final)
                self._save_best(directory, history)
        except ConfigError as error:
            notify(f"warning: {error}")
        if (model := directory.path / "model.safetensors").exists():
            self._model = str(model)

    def failed(self, failure: Failure) -> None:
        """Write and show the failure of the run."""
        if self._info is not None:
            failure = structs.replace(
                failure, architecture=self._info.architecture, run_dir=self._info.run_dir, model=self._model
            )
        if (history := self._failed_history) is not None:
            failure = structs.replace(failure, lost_nodes=history.lost_nodes, failures=history.failures)
        try:
            self._record_failure(failure)
        except ConfigError as error:
            notify(f"warning: {error}")
        self._show(lambda: self._reporter.failed(failure))

    def _record_failure(self, failure: Failure) -> None:
        if self._directory is None or self._write_error is not None:
            return
        if failure.status != "aborted" and self._info is not None:
            self._draw(self._directory, self._info)
        self._directory.fail(failure)

    def close(self) -> None:
        """Close the files of the run directory."""
        if self._directory is not None:
            self._directory.close()

    def _run(self, deployed: Deployment, directory: RunDirectory) -> History:
        from rolecall.control.server import control_server
        from rolecall.engines.handle import COMMAND_OPTIONS, FORWARDED_CONTROL
        from rolecall.engines.node.output import captured
        from rolecall.engines.recovery.checkpoints import stateless
        from rolecall.engines.run import run
        from rolecall.observe.events import WriterThread
        from rolecall.observe.trace_recorder import default_trace_directory
        from rolecall.runtime.hosting.event_loop import run_on_loop

        settings = self._settings
        asked = settings.checkpoint_every is not None or settings.resume is not None or settings.resumes_last
        usual = settings.engine != "sim" and stateless(deployed) is None
        is_controlled = settings.engine != "sim" and not settings.is_submitted
        sinks: list[Observer] = [directory.record, self._collect, self._reporter.record, *settings.observers]
        if settings.engine == "sim":  # it runs in virtual time, so that it cannot be controlled from outside
            sinks.append(_at_first(lambda: settings.on_entry(None)))
        with WriterThread(*sinks, on_error=self._sink_failed) as writer, self._interrupts:

            async def body(stop: anyio.Event) -> History:
                log, run_dir = _RunLog(writer), str(directory.path.resolve())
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
                            checkpoints=directory.path if asked or usual else None,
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

    def _collect(self, record: Record) -> None:
        self._series.add(record)

    def _sink_failed(self, error: Exception) -> None:
        """Stop the run, in the writer's thread, since its records cannot be written."""
        from rolecall.runtime.hosting.event_loop import is_output_closed

        if is_output_closed(error):
            self.output_closed = True
        else:
            self._write_error = error
        self._interrupts.stop()

    def _show(self, show: Callable[[], None]) -> None:
        """Call the reporter, unless the output has lost its reader."""
        from rolecall.runtime.hosting.event_loop import is_output_closed

        try:
            if not self.output_closed:
                show()
        except OSError as error:
            if not is_output_closed(error):
                raise
            self.output_closed = True

    def _draw(self, directory: RunDirectory, info: RunInfo) -> None:
        from rolecall.observe.curve import save_curves

        try:
            directory.save_curve(lambda path: save_curves(path, self._series, title=info.name))
        except (ConfigError, MissingDependency) as error:
            notify(f"warning: {error}" if isinstance(error, ConfigError) else str(error))

    def _last_words(self, exit_code: int) -> None:
        failure = failure_of(Aborted(exit_code - 128))
        self.failed(failure)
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


def _run_info(app: App, engine: str, run_dir: Path) -> RunInfo:
    from rolecall.app.name_patterns import list_templates
    from rolecall.app.structure import role_ids

    templates = list_templates(app)
    rounds = app.parameters.get("rounds")
    return RunInfo(
        name=app.name,
        architecture=_architecture(app),
        engine=engine,
        seed=app.seed,
        nodes=len(app.nodes) - len(templates),
        roles=len(role_ids(app)) - sum(len(app.roles.get(node, ())) for node in templates),
        rounds=rounds if isinstance(rounds, int) and not isinstance(rounds, bool) else None,
        run_dir=str(run_dir),
    )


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
    accuracy = summary.accuracy if found.accuracy is None else found.accuracy
    return structs.replace(
        summary, accuracy=accuracy, consensus=found.consensus, local_only=found.local_only, solo=found.local_only
    )


def _summary(history: History, info: RunInfo, series: Series) -> Summary:
    from rolecall.observe.events import absences
    from rolecall.wire.serialization.inspection import as_json

    points = series.points()
    return Summary(
        status="stopped" if history.status == "stopped" else "ok",
        architecture=info.architecture,
        rounds=int(points[-1][0]) if points and series.clock == "round" else None,
        accuracy=series.tested("accuracy"),
        wall_s=history.wall_s,
        digest=history.digest if history.final is not None else None,
        loss=series.tested("loss"),
        name=info.name,
        engine=info.engine,
        seed=info.seed,
        run_dir=info.run_dir,
        returned={name: as_json(result) for name, result in history.returned.items()},
        left_out=absences(history.metrics),
        best_round=history.best_round,
        lost_nodes=history.lost_nodes,
        failures=history.failures,
    )
