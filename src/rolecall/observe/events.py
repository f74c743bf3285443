"""Output as text or JSON lines: the event stream of a run, the results of a command, and a thread that writes.

| event         | when                             | keys beside `event`                                     |
|---------------|----------------------------------|---------------------------------------------------------|
| `started`     | first                            | name, architecture, engine, seed, nodes, roles, ...     |
| `status`      | a role enters a status           | time_s, role, status                                    |
| `metric`      | a role logs numbers              | time_s, role, and the numbers under their own names     |
| `log`         | a line of text                   | time_s, level, source, text                             |
| `dead-letter` | a message could not be delivered | time_s, kind, role, channel, reason                     |
| `finished`    | last, of a run with a result     | terminal, status, accuracy, wall_s, digest, returned... |
| `failed`      | last, of a run without           | terminal, status, error, error_type, exit_code, ...     |

Exactly one line has `"terminal": true`: the last. A metric that a role logs under the name `event`, `role` or
`time_s` appears with an underscore after it. Numbers that JSON cannot express (nan, infinities) are null.

Writing to a terminal, a pipe or a disk can block, and the event loop must not. So the loop puts records into a bounded
queue, and one thread passes them to the sinks.
"""

from __future__ import annotations

import json
import math
import queue
import re
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from types import TracebackType
from typing import Any, Literal, Protocol, TextIO

import msgspec

from rolecall.core.ids import RoleId
from rolecall.core.records import Audited, Metric, Observer, Record, RoleFailure

_RESERVED = ("event", "role", "time_s", "terminal")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_TIMES = ("time_s", "wall_s")


def printable(text: str) -> str:
    """Return a text with its control characters written out, so that a terminal shows them and does not obey them."""
    return _CONTROL.sub(lambda found: f"\\x{ord(found[0]):02x}", text)


def event_of(record: Record) -> dict[str, Any]:
    """Return the object for a record in the event stream."""
    if isinstance(record, Metric):
        values = {f"{name}_" if name in _RESERVED else name: value for name, value in record.values.items()}
        return {"event": "metric", "role": record.role, "time_s": record.time_s, **values}
    facts = msgspec.structs.asdict(record)
    facts.pop("printed", None)  # of interest only to the terminal of the run
    return {"event": str(type(record).__struct_config__.tag), **facts}


def metric_of(event: Mapping[str, Any]) -> Metric:
    """Return the metric that `event_of` made an event from; null stands for NaN."""
    values = {
        name[:-1] if name[:-1] in _RESERVED and name.endswith("_") else name: math.nan if value is None else value
        for name, value in event.items()
        if name not in _RESERVED
    }
    return Metric(float(event["time_s"]), RoleId(event["role"]), values)


def line_of(event: Mapping[str, Any]) -> str:
    """Return an event as one line of ASCII JSON, newline included; raise `TypeError` for what JSON lacks."""
    return json.dumps({key: _plain(key, value) for key, value in event.items()}, allow_nan=False) + "\n"


def _plain(key: str, value: Any) -> Any:
    """Return a value that JSON can express: Python's numbers for numpy's, null for nan, times in microseconds."""
    if isinstance(value, Mapping):
        return {name: _plain(str(name), item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain("", item) for item in value]
    value = value.item() if hasattr(value, "item") else value
    if isinstance(value, float):
        if not math.isfinite(value):
            return None
        return round(value, 6) if key in _TIMES else value
    return value


class OutputFailed(BrokenPipeError):
    """Raised when the output of a command cannot be written, which ends it as the loss of its reader does."""


def _write_output(out: TextIO, text: str) -> None:
    try:
        out.write(text)
        out.flush()
    except OSError as error:
        raise OutputFailed(error.errno, error.strerror) from error


class EventStream:
    """Writes the events of a run to a text stream as they happen; safe to use from several threads."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._lock = threading.Lock()
        self._ended = False

    def started(self, plan: RunInfo) -> None:
        """Write the first event."""
        self._write({"event": "started", **msgspec.structs.asdict(plan)})

    def record(self, record: Record) -> None:
        """Write a metric, a change of status, a log line or a dead letter, but no audit records."""
        if not isinstance(record, Audited):
            self._write(event_of(record))

    def finished(self, summary: Summary) -> None:
        """Write the terminal event of a run with a result."""
        self._write({"event": "finished", "terminal": True, **msgspec.to_builtins(summary)}, last=True)

    def failed(self, failure: Failure) -> None:
        """Write the terminal event of a run without a result."""
        facts = msgspec.to_builtins(failure)
        del facts["traceback"], facts["user_traceback"]
        self._write({"event": "failed", "terminal": True, **facts}, last=True)

    def _write(self, event: Mapping[str, Any], *, last: bool = False) -> None:
        line = line_of(event)
        with self._lock:
            if self._ended:
                return  # another thread has written the terminal event
            self._ended = last
            _write_output(self._out, line)


# ------------------------------------------------------------------------------------------------------------- printer


class Printer:
    """Prints the results of a command as they come; `finish` is last.

    As text, rows are kept until then, so that their columns can be aligned. As JSON lines, each result is an object
    with its kind as `event`, and the last has `"terminal": true`.
    """

    def __init__(self, format: Format, out: TextIO) -> None:
        self._is_json, self._out = format is Format.JSONL, out
        self._rows: list[Mapping[str, Any]] = []
        self._finished = False

    def event(self, event: str, facts: Mapping[str, Any], text: str) -> None:
        """Print a result: `facts` to programs, `text` to people."""
        self._write(line_of({"event": event, **facts}) if self._is_json else f"{text}\n")

    def text(self, text: str) -> None:
        """Print text to people only."""
        if not self._is_json:
            self._write(text)

    def row(self, event: str, facts: Mapping[str, Any], columns: Mapping[str, Any] | None = None) -> None:
        """Print a row of a table: `facts` to programs, `columns` under their names to people, unless it is empty."""
        if self._is_json:
            self.event(event, facts, "")
        elif columns != {}:
            self._rows.append(facts if columns is None else columns)

    def finish(self, text: str = "", **ending: Any) -> None:
        """Print the table and `text`, or the terminal event with the facts of `ending`; only the first call counts."""
        if self._finished:
            return
        self._finished = True
        if self._is_json:
            self._write(line_of({"event": "finished", "terminal": True, "status": "ok", **ending}))
            return
        if self._rows:
            cells = [[_cell(value) for value in row.values()] for row in self._rows]
            self._write(aligned([list(self._rows[0]), *cells]))
        self._write(text)

    def _write(self, text: str) -> None:
        _write_output(self._out, printable(text))


def _cell(value: object) -> str:
    match value:
        case None | "":
            return "-"
        case bool():
            return "yes" if value else "no"
        case int():
            return f"{value:,}"
        case _:
            return printable(str(value))


def aligned(rows: Sequence[Sequence[str]]) -> str:
    """Return rows of cells as text, with columns as wide as their widest cell; the last column is not padded."""
    widths = [max(len(cell) for cell in column) for column in zip(*rows, strict=True)]
    widths[-1] = 0
    return "".join(
        "  ".join(f"{cell:<{width}}" for cell, width in zip(cells, widths, strict=True)).rstrip() + "\n"
        for cells in rows
    )


# -------------------------------------------------------------------------------------------------------------- writer

_RECORDS_WAITING = 100_000


class WriterThread:
    """An observer that passes every record to `sinks`, in order, in a thread of its own.

    Use it as a context manager; leaving it waits until everything is written. A sink that raises gets no more records,
    and `on_error` is called with the error in the writer's thread. A full queue of 100,000 records blocks the event
    loop, so that no record is lost.
    """

    def __init__(self, *sinks: Observer, on_error: Callable[[Exception], None]) -> None:
        self._sinks = list(sinks)
        self._on_error = on_error
        self._waiting: queue.Queue[Record | None] = queue.Queue(_RECORDS_WAITING)
        self._thread = threading.Thread(target=self._carry, name="rolecall-records", daemon=True)

    def __call__(self, record: Record) -> None:
        """Queue a record."""
        self._waiting.put(record)

    def __enter__(self) -> WriterThread:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._waiting.put(None)
        self._thread.join()

    def _carry(self) -> None:
        while (record := self._waiting.get()) is not None:
            for sink in tuple(self._sinks):
                self._give(sink, record)

    def _give(self, sink: Observer, record: Record) -> None:
        try:
            sink(record)
        except Exception as error:  # reported below
            self._sinks.remove(sink)
            self._on_error(error)


# -------------------------------------------------------------------------------------------------------------- summary


_LOST = ("NodeLost", "RoleLost")


class Format(StrEnum):
    """How a command prints: for people, or one JSON object a line for programs."""

    TEXT = "text"
    JSONL = "jsonl"


class Absence(msgspec.Struct, frozen=True):
    """The number of rounds without a role, the last of them, and the reason in that one."""

    rounds: int
    last: int
    why: str

    def told(self, role: str, rounds: int | None) -> str:
        """Return the sentence for the end of a run of so many rounds."""
        why = self.why.partition("\n")[0]
        if why.startswith(_LOST):
            return f"{role} lost in round {self.last}: {why}"
        of = f" of {rounds}" if rounds is not None and rounds >= self.rounds else ""
        return f"{role} excluded from {self.rounds}{of} {'round' if self.rounds == 1 and not of else 'rounds'}: {why}"


def absences(metrics: Iterable[Metric]) -> dict[str, Absence]:
    """Return the absences of each role that was excluded from a round, in order of first absence."""
    found: dict[str, dict[int, str]] = {}
    for metric in metrics:
        who, round = metric.values.get("left_out"), metric.values.get("round")
        if who is not None and isinstance(round, int):
            found.setdefault(str(who), {})[round] = str(metric.values.get("why", ""))
    return {who: Absence(len(rounds), last := max(rounds), rounds[last]) for who, rounds in found.items()}


# ------------------------------------------------------------------------------------------------------------- summary

Status = Literal["ok", "stopped", "failed", "aborted"]


class RunInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A run about to begin; `rounds` is None if the application does not set them."""

    name: str
    architecture: str
    engine: str
    seed: int | None
    nodes: int
    roles: int
    rounds: int | None = None
    run_dir: str | None = None
    main_metric: str | None = None
    model_role: str | None = None
    role_counts: dict[str, int] = {}
    has_personal_models: bool = False


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """A run that has ended with a result. `digest` is a hash of the final parameters, None without any.

    `returned` has the result of each start call as JSON, by its name (`server/coordinator.run`). After a
    run without a server, `consensus`, `local_only` and `accuracy` are those of `rolecall.comparing.measuring.outcome`.
    `left_out` has the roles that were absent from rounds; `best_round` is that of `best-model.safetensors`.
    `lost_nodes` has the reason for each node that was lost, and `failures` what was done about each role that failed.
    `main_metric` is the name of the run's main metric, and `main_value` its last value.
    `epsilon` is the privacy spent; `stopped_early` says that its budget or early stopping ended the run.
    After a resume, `resumed_round` is the round of the checkpoint, and `wall_s` counts from there.
    """

    status: Status
    architecture: str
    rounds: int | None
    accuracy: float | None
    wall_s: float
    digest: str | None
    loss: float | None = None
    main_metric: str | None = None
    main_value: float | None = None
    epsilon: float | None = None
    stopped_early: bool = False
    consensus: float | None = None
    local_only: float | None = None
    solo: float | None = None  # the deprecated name of `local_only`
    name: str = ""
    engine: str = "local"
    seed: int | None = None
    run_dir: str | None = None
    returned: dict[str, Any] = {}
    left_out: dict[str, Absence] = {}
    best_round: int | None = None
    resumed_round: int | None = None
    lost_nodes: dict[str, str] = {}
    failures: list[RoleFailure] = []


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """A run that has ended with an error.

    `exit_code` is that of the process; `model` is the file with the last parameters, if any. `traceback` has
    all frames, `user_traceback` those from the user's code on.
    """

    status: Status
    error: str
    error_type: str
    exit_code: int
    architecture: str | None = None
    run_dir: str | None = None
    model: str | None = None
    traceback: str = ""
    user_traceback: str = ""
    lost_nodes: dict[str, str] = {}
    failures: list[RoleFailure] = []


# ------------------------------------------------------------------------------------------------------------ reporter


class Reporter(Protocol):
    """Shows one run: `started` first, then records as they come, in the end `finished` or `failed`, once."""

    def started(self, plan: RunInfo) -> None:
        """Show that the run begins."""

    def record(self, record: Record) -> None:
        """Show one record of the run, or ignore it."""

    def finished(self, summary: Summary) -> None:
        """Show how the run ended."""

    def failed(self, failure: Failure) -> None:
        """Show that the run ended without a result."""
