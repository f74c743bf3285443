"""Writes a run of a comparison as a run directory, for the dashboard."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path

from msgspec import structs

from rolecall.app.spec import App, with_fields
from rolecall.comparing.points import Point
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, Record
from rolecall.core.scores import RUN_MODEL
from rolecall.core.tensors import Tensors
from rolecall.engines.history import History
from rolecall.engines.recording import Recording, describe_run
from rolecall.observe.events import absences
from rolecall.observe.failures import failure_of
from rolecall.observe.run_directory import RunDirectory, clean_name
from rolecall.observe.trace_recorder import TraceRecorder, default_trace_directory
from rolecall.runtime.messaging.tracing import TraceBuffer

logger = logging.getLogger(__name__)


class ComparedRecording:
    """A context manager that records one run in `parent/NAME-seedN`.

    It writes no `app.yaml`: without the comparison's budget and tests, the application would not repeat the run.
    The results are in memory, so a failed write is only a warning, unless the directory of the first run is refused.
    """

    def __init__(self, parent: Path, name: str, app: App, *, is_first: bool) -> None:
        self._is_first = is_first
        self._recording: Recording | None = None
        self._app = with_fields(app, name=name)
        self._absences: list[Metric] = []
        stem = clean_name(name, also="=")
        if len(encoded := stem.encode()) > 100:  # the names of a sweep differ at their end
            stem = (encoded[:30] + b"-" + encoded[-69:]).decode(errors="ignore")
        self._path = parent / f"{stem}-seed{app.seed}"
        self._trace = ExitStack()
        self.timeline: TraceBuffer | None = None

    def __enter__(self) -> ComparedRecording:
        with nullcontext() if self._is_first else self._writing():
            self._open(RunDirectory.claim(self._path))
        return self

    def _open(self, directory: RunDirectory) -> None:
        info = describe_run(self._app, self._app.name, "sim", directory.path)
        self._recording = Recording(directory, info, logger.warning)
        if default_trace_directory(directory.path) is not None:
            recorder = TraceRecorder(directory.path, self._app, "sim")
            recorder.start()
            self._trace.callback(recorder.close)
            self.timeline = recorder.buffer

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except (ConfigError, DataError) as error:
            logger.warning("compare: %s The comparison goes on without this run's directory.", error)
            self._close()

    def _close(self) -> None:
        if self._recording is not None:
            self._recording.directory.close()
            self._recording = None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._trace.close()
        try:
            if self._recording is not None and isinstance(error, Exception | KeyboardInterrupt):
                self._recording.fail(failure_of(error))
        finally:
            self._close()

    def record(self, record: Record) -> None:
        """Write one record of the application."""
        if isinstance(record, Metric) and "left_out" in record.values:
            self._absences.append(record)
        if self._recording is not None:
            with self._writing():
                self._recording.record(record)

    def finish(self, points: Sequence[Point], models: Mapping[str, Tensors], wall_s: float) -> None:
        """Write the points as metrics of the first role that has a model, that model, and the summary."""
        self._trace.close()
        role, final = next(iter(models.items()))
        names = dict.fromkeys(name for point in points for name, value in point.scores.items() if value is not None)
        # Readers average the values of one round, so points that share a round are placed by their time instead.
        has_rounds = len({point.round for point in points} - {None}) == len(points)
        for point in points:
            values = {name: math.nan if (value := point.scores.get(name)) is None else value for name in names}
            clock = {"round": point.round or 0} if has_rounds else {}
            counts = {**clock, "samples": point.samples}
            self.record(Metric(point.time_s, RoleId(role), {**values, **counts, RUN_MODEL: True}))
        history = History(
            app=self._app, status="ok", metrics=[], returned={}, states={}, final=None, digest="", wall_s=wall_s
        )
        facts = {"epsilon": points[-1].epsilon if points else None, "left_out": absences(self._absences)}
        if self._recording is not None:
            with self._writing():
                self._recording.directory.save_model(final)
                self._recording.finish(
                    history, is_submitted=False, amend=lambda made, _: structs.replace(made, **facts)
                )
