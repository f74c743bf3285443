"""Records a run in its run directory, for the commands and for `rc.run(run_dir=...)`."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import anyio
import anyio.to_thread
from msgspec import structs

from rolecall.app import importing
from rolecall.app.main_metric import find_metric_name
from rolecall.app.name_patterns import list_templates
from rolecall.app.resolution import Deployment
from rolecall.app.spec import App, with_fields
from rolecall.app.structure import role_ids
from rolecall.core.errors import ApplicationFailed, ConfigError, DataError, MissingDependency, summary_of
from rolecall.core.records import Observer, Record, sound_text
from rolecall.engines.history import History
from rolecall.engines.recovery.checkpoint_file import Checkpoint, read_checkpoint, write_checkpoint
from rolecall.engines.recovery.checkpoints import find_checkpoint, stateless
from rolecall.observe.curve import Series, save_curves
from rolecall.observe.events import Failure, RunInfo, Summary, WriterThread, absences
from rolecall.observe.failures import failure_of
from rolecall.observe.run_directory import RunDirectory, RunOptions, for_storage
from rolecall.observe.trace_recorder import default_trace_directory
from rolecall.wire.serialization.inspection import as_json

logger = logging.getLogger(__name__)


class Recording:
    """Writes one run: `begin`, each `record`, and then `finish` or `fail`. All methods block."""

    def __init__(self, directory: RunDirectory, info: RunInfo, notify: Callable[[str], object]) -> None:
        self.directory: RunDirectory = directory
        self.failed_history: History | None = None
        self._lacks_records = False
        self._info, self._notify, self._series = info, notify, Series((), info.main_metric, info.model_role)

    def begin(self, app: App, options: RunOptions, resumed: Checkpoint | None) -> None:
        """Write the application, the options, and the checkpoint that the run resumes from."""
        self.directory.save_app(app)
        if resumed is not None:
            metrics = resumed.metrics()
            self.directory.save_earlier(metrics, lambda path: write_checkpoint(path, resumed))
            for metric in metrics:
                self._series.add(metric)
        # After the others: `--resume last` ignores a directory without this file, so a kill until here loses nothing.
        self.directory.save_options(options)

    def record(self, record: Record) -> None:
        """Write one record."""
        self.directory.record(record)
        self._series.add(record)

    def note_failed_record(self, error: Exception) -> None:
        """Warn that no more records are written; the metrics are written again at the end."""
        self._lacks_records = True
        problem = str(error) if isinstance(error, ConfigError) else f"the run cannot be recorded: {summary_of(error)}"
        self._warn(f"{problem.rstrip('.')}. Its logs may end here; the results are saved at the end, if possible.")

    def finish(
        self, history: History, *, is_submitted: bool, amend: Callable[[Summary, History], Summary] | None = None
    ) -> Summary:
        """Write the results, and return their summary; raise `ConfigError` if the run could not be recorded."""
        self._recreate_directory()
        if history.final is not None:  # first, since the disk may have room for little else
            self.directory.save_model(history.final)
        self._save_best(history)
        if is_submitted or history.failures or self._lacks_records:
            self._replace_metrics(history)
        summary = _summary(history, self._info, self._series)
        if amend is not None:
            summary = amend(summary, history)
        self._draw()
        self.directory.finish(summary, None)
        return summary

    def fail(self, failure: Failure) -> Failure:
        """Write as much of a failed run as possible; return the failure, with the facts of the run added."""
        failure = structs.replace(failure, architecture=self._info.architecture, run_dir=self._info.run_dir)
        if (history := self.failed_history) is not None:
            failure = structs.replace(failure, lost_nodes=history.lost_nodes, failures=history.failures)
            self._try_writing(self._recreate_directory)
            if history.final is not None:
                self._try_writing(partial(self.directory.save_model, history.final))
                self._try_writing(partial(self._save_best, history))
            if history.failures or self._lacks_records:
                self._try_writing(partial(self._replace_metrics, history))
        if (model := self.directory.path / "model.safetensors").exists():  # it may be that of a checkpoint
            failure = structs.replace(failure, model=sound_text(str(model)))
        if failure.status != "aborted":
            self._draw()
        is_logged = self._try_writing(partial(self.directory.fail, failure))
        return failure if is_logged else structs.replace(failure, traceback="")

    def _recreate_directory(self) -> None:
        if self.directory.recreate():
            self._lacks_records = True
            self._warn(f"{self.directory.path}: files were removed during the run. Only its results are saved again.")

    def _warn(self, text: str) -> None:
        self._notify(f"warning: {text}")

    def _replace_metrics(self, history: History) -> None:
        """Write the metrics anew, since a restarted conductor or role may have repeated rounds differently."""
        self.directory.replace_metrics(history.metrics)
        self._series = Series(history.metrics, self._info.main_metric, self._info.model_role)

    def _save_best(self, history: History) -> None:
        """Write the best model and the preprocessing of a run without checkpoints."""
        if history.preprocessing is not None:
            self.directory.save_preprocessing(history.preprocessing)
        if history.best is not None and "best-model.safetensors" not in self.directory.files():
            self.directory.save_best_model(history.best)

    def _draw(self) -> None:
        draw = partial(save_curves, series=self._series, title=self._info.name)
        self._try_writing(partial(self.directory.save_curve, draw))

    def _try_writing(self, write: Callable[[], object]) -> bool:
        try:
            write()
        except (ConfigError, DataError, MissingDependency) as error:
            self._notify(str(error) if isinstance(error, MissingDependency) else f"warning: {error}")
            return False
        return True


async def record_script(
    execute: Callable[[str | Path | None, Path | None, Observer], Awaitable[History]],
    deployed: Deployment,
    run_dir: Path,
    options: RunOptions,
    checkpoints: str | Path | None,
    resume: str | Path | None,
) -> History:
    """Record `execute(checkpoints, trace, observer)` in a new run directory.

    Unlike a command, a script has its results in memory, so a write that fails during the run is only logged.
    """
    app, stack = deployed.app, ExitStack()
    is_asked = resume is not None or options.checkpoint_every is not None
    if options.engine == "slurm" and is_asked and checkpoints is None:
        problem = "a requeued job gets a new run directory, so it would not find its checkpoints"
        raise ConfigError("run_dir", problem, hint='Also give checkpoints="another/directory"')
    is_usual = options.engine not in ("sim", "slurm") and stateless(deployed) is None

    def begin() -> tuple[Recording, WriterThread]:
        if checkpoints is not None and Path(checkpoints).resolve() == run_dir.resolve():
            problem = f"{checkpoints} is also the run_dir, which a later run must not change"
            raise ConfigError("checkpoints", problem, hint="Omit it, or give another directory")
        resumed = None if resume is None else read_checkpoint(find_checkpoint(resume, checkpoints))
        directory = RunDirectory.claim(run_dir)
        stack.callback(directory.close)
        directory.checkpoint_every, directory.has_checkpoints = options.checkpoint_every, checkpoints is not None
        made = Recording(directory, describe_run(app, app.name, options.engine, directory.path), logger.warning)
        made.begin(
            _locate_script(app), for_storage(structs.replace(options, runs_dir=str(directory.path.parent))), resumed
        )
        return made, WriterThread(made.record, on_error=made.note_failed_record).__enter__()

    def end(outcome: History | BaseException) -> None:
        writer.__exit__(None, None, None)
        try:
            if isinstance(outcome, History):
                outcome.run_dir = path
                recording.finish(outcome, is_submitted=options.engine == "kubernetes")
                return
            if isinstance(outcome, ApplicationFailed) and outcome.history is not None:
                outcome.history.run_dir = path
                recording.failed_history = outcome.history
            is_error = isinstance(outcome, Exception)
            recording.fail(failure_of(outcome if is_error else KeyboardInterrupt("the run was interrupted")))
        except (ConfigError, DataError, OSError) as error:
            logger.error("run_dir: %s", error)

    with stack:
        recording, writer = await anyio.to_thread.run_sync(begin)
        path = recording.directory.path
        kept = path if checkpoints is None and (is_asked or is_usual) else checkpoints
        outcome: History | BaseException
        try:
            outcome = await execute(kept, default_trace_directory(path), writer)
            return outcome
        except BaseException as error:
            outcome = error
            raise
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.to_thread.run_sync(end, outcome)


def _locate_script(app: App) -> App:
    """Return an application that finds the script's classes, and the modules beside it, from any directory."""
    if app.import_from or (name := importing.script()) is None or (file := importing.own_file(name)) is None:
        return app
    return with_fields(app, import_from=[str(importing.home_of(file)[0])])


def describe_run(app: App, architecture: str, engine: str, run_dir: Path) -> RunInfo:
    """Return what is known of a run before it begins."""
    templates = list_templates(app)
    rounds = app.parameters.get("rounds")
    counts = Counter(role.rpartition("/")[2] for role in role_ids(app))
    counts -= Counter(name for node in templates for name in app.roles.get(node, ()))
    return RunInfo(
        name=app.name,
        architecture=architecture,
        engine=engine,
        seed=app.seed,
        nodes=len(app.nodes) - len(templates),
        roles=counts.total(),
        rounds=rounds if isinstance(rounds, int) and not isinstance(rounds, bool) else None,
        run_dir=sound_text(str(run_dir)),
        main_metric=find_metric_name(app),
        model_role=app.model,
        role_counts=dict(counts),
    )


def _summary(history: History, info: RunInfo, series: Series) -> Summary:
    points = series.points()
    rounds = int(points[-1][0]) if points and series.clock == "round" else None
    epsilon = history.last("epsilon")
    # A resumed run also has the stops that it has continued from, and asynchronous peers stop in different rounds.
    first = min(rounds or 0, (history.resumed_round or 0) + 1)
    stops = [metric.values.get("round") for metric in history.metrics if metric.values.get("stopped_early")]
    return Summary(
        status="stopped" if history.status == "stopped" else "ok",
        architecture=info.architecture,
        rounds=rounds,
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
        main_metric=series.named or series.main_metric,
        main_value=series.main_value if series.named in (None, series.main_metric) else None,
        epsilon=epsilon if isinstance(epsilon, float) else None,
        stopped_early=any(isinstance(stop, int) and stop >= first for stop in stops),
        best_round=history.best_round,
        resumed_round=history.resumed_round,
        lost_nodes=history.lost_nodes,
        failures=history.failures,
    )
