"""Read a run directory, also while the run is writing it, after it was killed, and from earlier releases."""

from __future__ import annotations

import codecs
import os
import re
import time
from bisect import bisect_right
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

import msgspec

from rolecall.core.errors import DataError, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.observe.events import metric_of
from rolecall.observe.trace_format import (
    TRACE_FILE,
    TRACE_FORMAT,
    Incident,
    Span,
    Trace,
    TraceBatch,
    TraceHeader,
    Traffic,
    describe_graph,
)

Participation: TypeAlias = Literal["selected", "late", "excluded"]

READ_BYTES: Final = 16 << 20
"""How much of `metrics.jsonl` or `log.txt` one call reads."""
_FILES: Final = (TRACE_FILE, "metrics.jsonl", "log.txt", "run.json", "summary.json")
_PREFIX_BYTES: Final = 40  # of the trace: up to and including its generation
_COMPARED_BYTES: Final = 4096  # two runs of one application begin alike, so the end of what was read is compared too
_METRIC: Final = msgspec.json.Decoder(dict[str, bool | int | float | str | None])
_BATCH: Final = msgspec.json.Decoder(TraceBatch)
_DAMAGE: Final = (ValueError, KeyError, TypeError, OverflowError, RecursionError)
_LOGGED_STATUS: Final = re.compile(r" *(\d+\.\d+)  status   (([^/\s]+)/\S+) is (failed|moved)$")
_LOGGED_LOSS: Final = re.compile(r" *(\d+\.\d+)  (?:error|info) +(\S+): the node is lost: (.*)")


def find_run(path: Path) -> Path:
    """Return the newest run in a directory of runs such as `runs`; return any other path as it is."""
    try:
        if _is_run(path):
            return path
        runs = [found for found in path.iterdir() if _is_run(found)]
        return max(runs, key=_date_run, default=path)
    except OSError, ValueError:  # `RunReader` explains it
        return path


def _date_run(run: Path) -> tuple[str, float]:
    """Return the time in the name that a command gave; for a name that a script gave, that of the last change."""
    changed_s, named = run.stat().st_mtime, re.match(r"\d{8}-\d{6}", run.name)
    return named[0] if named else time.strftime("%Y%m%d-%H%M%S", time.localtime(changed_s)), changed_s


def _is_run(path: Path) -> bool:
    return any((path / name).is_file() for name in _FILES)


class _GrowingFile:
    """A file that is read line by line as it grows."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0
        self.lines_read = 0
        self.has_more = False
        self.has_partial_line = False
        self._prefix = b""
        self._last_read = b""

    def read(self, limit: int = -1) -> tuple[list[bytes], bool]:
        """Return the new complete lines, and whether the file was replaced, so that they start at its first line."""
        self.has_more = False
        if not self.path.is_file():
            return [], False
        with self.path.open("rb") as file:
            prefix = file.read(_PREFIX_BYTES)
            file.seek(self.offset - len(self._last_read))
            is_replaced = not prefix.startswith(self._prefix) or file.read(len(self._last_read)) != self._last_read
            if is_replaced:
                self.offset = self.lines_read = 0
                self._last_read = b""
            self._prefix = prefix
            file.seek(self.offset)
            data = file.read(limit)
            if len(data) == limit:
                data += file.readline()
                self.has_more = data.endswith(b"\n") and bool(file.read(1))
        *lines, rest = data.split(b"\n")
        if lines and not self.offset:
            lines[0] = lines[0].removeprefix(codecs.BOM_UTF8)
        self.has_partial_line = bool(rest)
        size = len(data) - len(rest)
        self.offset += size
        self._last_read = data[max(0, size - _COMPARED_BYTES) : size] or self._last_read
        self.lines_read += len(lines)
        return lines, is_replaced


class RunReader:
    """The contents of a run directory. Call `refresh` to read it, and again to read what a live run has added.

    It blocks, and it is not thread-safe. Damaged parts are skipped and described in `problems`. Times are seconds since
    the run began, in virtual time on the engine `sim`.

    Attributes:
        summary: the contents of `summary.json`; None while the run is live, or if it was killed.
        metrics: everything that roles have logged, in the order of the file.
        nodes: the roles that each node has now.
        edges: the configured relationships, as (node, node, name).
        rounds: for each round, the roles that took part ("selected"), were "late", or were "excluded" after a failure.
        reasons: why a role was late or excluded, by round and role.
        outcome_times: when a role first reported a round, or was late or excluded, by round and role.
        round_ends: the time of each round's last metric.
        incidents: lost and joining nodes, and failed, restarted and moved roles, in order of time.
        end_s: the latest time in the metrics and the trace.
        trace_end_s: the latest time in the trace, which is written later than the metrics.

    Raises:
        DataError: the path is not a run directory.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        try:
            is_run = _is_run(self.path)
        except (OSError, ValueError) as error:
            raise DataError(path, f"the directory cannot be read ({error})") from error
        if not is_run:
            problem = "this is not a run directory" if self.path.exists() else "there is no such directory"
            raise DataError(path, problem, "Give a directory that `rolecall run` has written, such as one in runs/")
        self._reset()

    def _reset(self) -> None:
        self._stamps: dict[str, tuple[int, int, int]] = {}
        self.name = self.path.resolve().name
        self.engine = ""
        self.summary: dict[str, Any] | None = None
        self._reset_metrics()
        self.nodes: dict[str, list[str]] = {}
        self.edges: list[tuple[str, str, str]] = []
        self.incidents: list[Incident] = []
        self.end_s = 0.0
        self.trace_end_s = 0.0
        self._problems: dict[str, str] = {}
        self._header: TraceHeader | None = None
        self._configured: TraceHeader | None = None  # from app.yaml, for a run without a trace
        self._trace = Trace()
        self._logged_incidents: list[Incident] = []
        self._sent: tuple[list[float], list[int]] | None = None
        self._metrics_file = _GrowingFile(self.path / "metrics.jsonl")
        self._trace_file = _GrowingFile(self.path / TRACE_FILE)
        self._log_file = _GrowingFile(self.path / "log.txt")

    def _reset_metrics(self) -> None:
        self.metrics: list[Metric] = []
        self.rounds: dict[int, dict[str, Participation]] = {}
        self.reasons: dict[tuple[int, str], str] = {}
        self.outcome_times: dict[tuple[int, str], float] = {}
        self.round_ends: dict[int, float] = {}
        self._roles: dict[str, RoleId] = {}

    @property
    def problems(self) -> list[str]:
        """Messages about files that are missing, damaged or incomplete."""
        return list(self._problems.values())

    @property
    def main_metric(self) -> str | None:
        """The name of the run's main metric, if its trace or its summary has one."""
        name = (self._header.main_metric if self._header else None) or (self.summary or {}).get("main_metric")
        return name if isinstance(name, str) else None

    @property
    def model_role(self) -> str | None:
        """The role that has the run's model, as the trace names it, or without a trace, `app.yaml`."""
        return (self._header or self._configured or TraceHeader()).model_role

    @property
    def has_more(self) -> bool:
        """Whether the last `refresh` stopped before the end of a large file."""
        return self._metrics_file.has_more or self._log_file.has_more

    @property
    def has_trace(self) -> bool:
        """Whether the run has a readable trace, without which there are no spans, traffic or labels."""
        return self._header is not None

    @property
    def resumed_s(self) -> float:
        """The time at which the run was resumed, or 0. Spans, traffic and incidents begin there; metrics do not."""
        return 0.0 if self._header is None else self._header.begin_s

    @property
    def is_trace_only(self) -> bool:
        """Whether the directory has a trace and no other file of a run, as after `rc.run(app, trace=...)`."""
        return self.has_trace and not any(os.path.exists(self.path / name) for name in _FILES if name != TRACE_FILE)

    @property
    def is_trace_complete(self) -> bool:
        """Whether the trace goes up to the end of the run, whatever its outcome."""
        return self._trace.is_complete

    @property
    def spans(self) -> list[Span]:
        """When nodes were computing, sending and waiting, in no particular order."""
        return self._trace.spans

    @property
    def traffic(self) -> dict[tuple[str, str], Traffic]:
        """What was sent, by source and target node."""
        return self._trace.traffic

    @property
    def labels(self) -> dict[str, dict[str, int]]:
        """The number of training samples of each label, by role."""
        return {role: counts for role, counts in self._trace.labels.items() if counts is not None}

    @property
    def labels_withheld(self) -> bool:
        """Whether label counts stayed on the nodes because the run uses privacy or secure aggregation."""
        return (self._header is not None and self._header.labels_withheld) or None in self._trace.labels.values()

    def bytes_at(self, time_s: float) -> int | None:
        """Return the bytes that all nodes had sent from `resumed_s` to a time, or None if the run has no trace."""
        if self._header is None:
            return None
        if self._sent is None:
            points = sorted(self._trace.sent)
            self._sent = [at_s for at_s, _ in points], [0, *accumulate(size for _, size in points)]
        times, totals = self._sent
        return totals[bisect_right(times, time_s)]

    def log(self, node: str | None = None, limit: int = 200) -> list[str]:
        """Return the last lines of `log.txt`, or the last of those that name a node, from its last 16 MB."""
        path = self._log_file.path
        try:
            if not path.is_file():
                return []
            with path.open("rb") as file:
                start = file.seek(max(0, file.seek(0, 2) - READ_BYTES))
                lines = file.read().decode(errors="replace").splitlines()[1 if start else 0 :]
        except OSError as error:
            return [f"log.txt cannot be read: {error.strerror}"]
        if node is not None:
            named = re.compile(rf"(?<![\w-]){re.escape(node)}(?![\w-])")
            lines = [line for line in lines if node in line and named.search(line, 12)]
        return lines[max(0, len(lines) - limit) :]

    def refresh(self) -> bool:
        """Read what has been added since the last call; return whether anything has changed."""
        before = self.problems
        has_changed = self._reset_if_reused()
        # The summary is written last and read first, so that the other files are complete once it is there.
        for read in (self._read_summary, self._read_trace, self._read_metrics, self._read_without_trace):
            try:
                has_changed |= read()
                self._problems.pop(read.__name__, None)
            except OSError as error:
                self._problems[read.__name__] = f"{error.filename} cannot be read: {error.strerror}."
        for file in (self._trace_file, self._metrics_file):
            if file.has_partial_line and self.summary is not None:
                self._problems[f"end of {file.path}"] = f"The last line of {file.path.name} is incomplete."
            else:
                self._problems.pop(f"end of {file.path}", None)
        if has_changed:
            self._place_roles()
        return has_changed or self.problems != before

    # ------------------------------------------------------------------------------------------ files

    def _reset_if_reused(self) -> bool:
        """Start again if a file that a run writes once has changed; what was read of a deleted run is kept."""
        stamps = {}
        for name in _FILES:
            with suppress(OSError):
                status = (self.path / name).stat()
                stamps[name] = status.st_ino, status.st_mtime_ns, status.st_size
        if not stamps:
            return False
        is_reused = any(stamps.get(name) != stamp for name, stamp in self._stamps.items())
        if is_reused:
            self._reset()
        self._stamps = {name: stamps[name] for name in ("run.json", "summary.json") if name in stamps}
        return is_reused

    def _read_summary(self) -> bool:
        file = self.path / "summary.json"
        if self.summary is not None or not file.is_file():
            return False
        try:
            self.summary = msgspec.json.decode(file.read_bytes().removeprefix(codecs.BOM_UTF8), type=dict[str, Any])
        except _DAMAGE as error:
            self._problems["summary"] = f"summary.json is damaged ({error}), so the result of the run is unknown."
            return False
        self._problems.pop("summary", None)
        self.engine = self.engine or str(self.summary.get("engine", ""))
        return True

    def _read_trace(self) -> bool:
        lines, is_replaced = self._trace_file.read()
        if is_replaced:
            self._trace = Trace()
            self._header = None
            self.trace_end_s = 0.0
            self.end_s = max((metric.time_s for metric in self.metrics), default=0.0)
            self._problems.pop(TRACE_FILE, None)
        for number, line in enumerate(lines, self._trace_file.lines_read - len(lines) + 1):
            try:
                if number == 1:
                    self._read_header(line)
                elif "format" not in self._problems:
                    self._add_batch(_BATCH.decode(line))
            except _DAMAGE:
                self._note_damage(TRACE_FILE, number)
        if lines or is_replaced:
            self._sent = None
        return bool(lines) or is_replaced

    def _read_header(self, line: bytes) -> None:
        version = msgspec.json.decode(line, type=_Versioned).format
        if version > TRACE_FORMAT:
            problem = f"{TRACE_FILE} has format {version}, and this version reads up to {TRACE_FORMAT}."
            self._problems["format"] = f"{problem} Upgrade rolecall to see the timeline."
            return
        self._header = msgspec.json.decode(line, type=TraceHeader)
        self.name = self._header.name
        self.engine = self._header.engine

    def _add_batch(self, batch: TraceBatch) -> None:
        if not all(0 <= span.begin_s <= span.end_s < 1e12 and 0 <= span.busy_s < 1e12 for span in batch.spans):
            raise ValueError("a span has impossible times")
        self._trace.add(batch)
        times = [span.end_s for span in batch.spans] + [incident.time_s for incident in batch.incidents]
        times += [time_s for time_s, _ in batch.sent if time_s < 1e12]
        self.trace_end_s = max(self.trace_end_s, max(times, default=0.0))
        self.end_s = max(self.end_s, self.trace_end_s)

    def _read_metrics(self) -> bool:
        lines, is_replaced = self._metrics_file.read(READ_BYTES)
        if is_replaced:
            self._reset_metrics()
            self.end_s = self.trace_end_s
            self._problems.pop("metrics.jsonl", None)
        for number, line in enumerate(lines, self._metrics_file.lines_read - len(lines) + 1):
            try:
                metric = self._parse_metric(line)
            except _DAMAGE:
                if line.strip():
                    self._note_damage("metrics.jsonl", number)
                continue
            self.metrics.append(metric)
            self.end_s = max(self.end_s, metric.time_s)
            self._note_participation(metric)
        return bool(lines) or is_replaced

    def _parse_metric(self, line: bytes) -> Metric:
        event: dict[str, Any] = _METRIC.decode(line)
        if not 0 <= event["time_s"] < 1e12:
            raise ValueError("the time is impossible")
        role = self._roles.get(event["role"])
        if role is None:
            if not isinstance(event["role"], str):
                raise TypeError("the role is not a string")
            role = self._roles[event["role"]] = RoleId(event["role"])
        if b"null" in line or b'_"' in line:  # NaN, or a metric under a reserved name
            return metric_of(event)
        del event["role"]
        event.pop("event", None)
        return Metric(float(event.pop("time_s")), role, event)

    def _note_participation(self, metric: Metric) -> None:
        values = metric.values
        round = values.get("round")
        if not isinstance(round, int):
            return
        self.round_ends[round] = max(metric.time_s, self.round_ends.get(round, 0.0))
        if "trained" in values:
            self.rounds.setdefault(round, {}).setdefault(metric.role, "selected")
        if isinstance(role := values.get("left_out"), str):
            why = self.reasons[round, role] = str(values.get("why", ""))
            self.rounds.setdefault(round, {})[role] = "late" if why.startswith("DeadlineExceeded") else "excluded"
        elif isinstance(role := values.get("dropped"), str):
            self.reasons[round, role] = "its update was too stale"
            self.rounds.setdefault(round, {})[role] = "late"
        else:
            self.outcome_times.setdefault((round, metric.role), metric.time_s)
            return
        self.outcome_times[round, role] = metric.time_s

    def _read_without_trace(self) -> bool:
        """Take the graph from `app.yaml` and the incidents from `log.txt`, unless the trace has them."""
        if self._header is not None:
            self._problems.pop("no trace", None)
            self._problems.pop("app", None)
            self._log_file.has_more = False
            return False
        if not self._trace_file.path.exists():
            self._problems["no trace"] = (
                "This run has no trace, so its timeline, traffic and label counts are unknown. "
                "It was recorded by an earlier release or with ROLECALL_TRACE=0."
            )
        elif not self._trace_file.lines_read:
            self._problems["no trace"] = f"{TRACE_FILE} is empty or cut off, so the timeline is unknown."
        has_changed = self._configured is None and self._read_application()
        lines, is_replaced = self._log_file.read(READ_BYTES)
        if is_replaced:
            self._logged_incidents = []
        for line in lines:
            text = line.decode(errors="replace").rstrip()
            if found := _LOGGED_STATUS.match(text):
                kind: Literal["failed", "moved"] = "failed" if found[4] == "failed" else "moved"
                self._logged_incidents.append(Incident(float(found[1]), kind, found[3], found[2]))
            elif found := _LOGGED_LOSS.match(text):
                self._logged_incidents.append(Incident(float(found[1]), "lost", found[2], why=found[3]))
        return has_changed or bool(lines)

    def _read_application(self) -> bool:
        file = self.path / "app.yaml"
        if not file.is_file():
            return False
        from rolecall.app.expansion import expand  # slow to import, and a run with a trace does not need them
        from rolecall.app.files import load

        self._configured = TraceHeader()
        try:
            app = expand(load(file))
            self._configured.nodes, self._configured.edges = describe_graph(app)
            self.name, self._configured.model_role = app.name, app.model
        except (RolecallError, *_DAMAGE) as error:
            self._problems["app"] = f"app.yaml cannot be read, so the graph has no relationships: {error}"
        return True

    def _note_damage(self, name: str, number: int) -> None:
        self._problems.setdefault(name, f"{name} is damaged, first in line {number}. Damaged lines are skipped.")

    def _place_roles(self) -> None:
        """Compute where each role is now, from the application and the incidents."""
        graph = self._header or self._configured or TraceHeader()
        incidents = self._trace.incidents or ([] if self._header else self._logged_incidents)
        self.incidents = sorted(incidents, key=lambda incident: incident.time_s)
        places = {role: node for node, roles in graph.nodes.items() for role in roles}
        for logged in self._roles.values():
            if logged not in places and logged.home.rstrip("_") != "conductor":  # it logs failures, but is no node
                places[logged] = logged.home
        self.nodes = {node: [] for node in graph.nodes}
        for incident in self.incidents:
            self.nodes.setdefault(incident.node, [])
            if incident.kind in ("started", "restarted") or incident.to:
                places[incident.role] = incident.to or incident.node
        for role, node in places.items():
            self.nodes.setdefault(node, []).append(role)
        self.edges = graph.edges


class _Versioned(msgspec.Struct):
    format: int
