"""A run directory that the dashboard follows, with the indexes that its views need."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.records import Metric
from rolecall.dashboard.curves import CurveIndex, PlottedCurve
from rolecall.dashboard.load import LoadIndex
from rolecall.observe.run_reader import RunReader, find_run
from rolecall.observe.trace_format import TRACE_FILE

if TYPE_CHECKING:
    from rolecall.control.registry import RunEntry
    from rolecall.dashboard.mirror import RunMirror

_QUIET_S = 30.0
"""A run that is not in the registry, such as a simulation, counts as running until it writes nothing for this long."""
_REPORT_S = 1.0
"""How much later than others a node in another process may report its trace."""
_SETTLED_S = 3.0
"""The trace has caught up with metrics that are this old."""
_ROUNDING_S = 1.5e-6  # recorded times have six decimals
_MAX_PROBLEMS = 8


def list_live_runs() -> list[RunEntry]:
    """Return the entries of the registry, which is slow to import and of no use for finished runs."""
    from rolecall.control.registry import entries

    return entries()


def locate_run(given: str) -> Path:
    """Return the directory of a run, given itself, a directory of runs for the newest, or a name of `rolecall ps`."""
    if Path(given).is_dir():
        return find_run(Path(given)).resolve()
    live = [entry for entry in list_live_runs() if entry.run_dir is not None]
    for entry in reversed(live):
        if given in (entry.id, entry.name) and entry.run_dir is not None:
            return Path(entry.run_dir)
    problem = f"this is neither a run directory nor a live run.{nearest(given, [entry.id for entry in live])}"
    raise ConfigError(given, problem, hint="Start a run with `rolecall demo`, or name the directory of an earlier one")


class _Overrides(msgspec.Struct, frozen=True):
    overrides: list[str] = []


class _RunFile(msgspec.Struct):
    options: _Overrides = _Overrides()


class WatchedRun:
    """What is known of one run. Its methods read files and are not thread-safe."""

    def __init__(self, path: Path, mirror: RunMirror | None = None) -> None:
        self.path, self.mirror = path, mirror
        self.reader = RunReader(path)
        self.entry: RunEntry | None = None
        """How to reach the run while it is live."""
        self.traced_s = 0.0
        """The time up to which the trace is known for all nodes."""
        self.version = 0
        """Changes whenever there is more to show."""
        self._reset_indexes()

    @property
    def is_reachable(self) -> bool:
        """Whether the run is live and takes commands."""
        return self.entry is not None if self.mirror is None else not self.mirror.problem

    def _reset_indexes(self) -> None:
        self.curves = CurveIndex()
        self.load = LoadIndex(self.path)
        self._overrides: list[str] | None = None
        self.metrics_of: defaultdict[str, list[Metric]] = defaultdict(list)
        self._metrics = self.reader.metrics
        self._indexed = 0

    def refresh(self, live: dict[str | None, RunEntry]) -> None:
        """Read what the run has written since the last call; `live` has the live runs by their directories."""
        self.entry = live.get(str(self.path))
        has_changed = self.reader.refresh()
        if self.reader.metrics is not self._metrics:  # the file or the whole run was replaced
            self._reset_indexes()
        self.curves.holder = self.reader.model_role
        has_changed |= self.load.refresh()
        traced_s = self._find_traced_time()
        if has_changed or traced_s != self.traced_s:
            self.version += 1
        self.traced_s = traced_s
        for metric in self.reader.metrics[self._indexed :]:
            self.curves.add(metric)
            self.metrics_of[metric.role].append(metric)
        self._indexed = len(self.reader.metrics)

    def _find_traced_time(self) -> float:
        reader = self.reader
        if not reader.has_trace or reader.is_trace_complete or reader.summary is not None:
            return reader.end_s
        if self._state() != "running":
            return max(reader.resumed_s, reader.trace_end_s)
        if self._read_age_s("metrics.jsonl") > _SETTLED_S:
            return reader.end_s
        return max(reader.resumed_s, reader.trace_end_s - (0 if reader.engine in ("local", "sim") else _REPORT_S))

    def _read_age_s(self, name: str) -> float:
        try:
            return time.time() - (self.path / name).stat().st_mtime
        except OSError:
            return math.inf

    def curve(self, metric: str, axis: str) -> PlottedCurve:
        """Return a metric over "round", "time" or "bytes"."""

        def bytes_before(time_s: float) -> int | None:
            # In a simulation, the next round's messages leave at the very time of this round's last metric.
            return self.reader.bytes_at(time_s - _ROUNDING_S)

        return self.curves.curve(metric, axis, bytes_before, (self.reader.resumed_s, self.traced_s))

    def describe(self) -> dict[str, Any]:
        """Return the state of the run and its headline facts."""
        reader, state = self.reader, self._state()
        problems = [*reader.problems, *self.load.problems]
        if len(problems) > _MAX_PROBLEMS:
            problems[_MAX_PROBLEMS:] = [f"There are {len(problems) - _MAX_PROBLEMS:,} more problems."]
        if reader.resumed_s:
            problems.append(
                f"This run was resumed at {reader.resumed_s:,.2f} s. Its timeline, traffic, load, failures and moves "
                "begin there; the directory of the earlier run has the rest."
            )
        if reader.is_trace_only:
            problems.append("This directory has only a trace, so there are no curves. `run_dir=` records both.")
        elif self.mirror is not None and self.mirror.problem:
            problems.append(self.mirror.problem)
        elif state == "unfinished":
            problems.append("This run has no readable summary.json: it was killed, or it is running elsewhere.")
        if not self.path.is_dir():
            problems = [f"{self.path} has been moved or deleted. This is what was read before."]
        if reader.summary is not None and reader.summary.get("error"):
            problems.insert(0, f"The run ended with an error: {reader.summary['error']}")
        names = self.curves.names(reader.main_metric)
        last_round = self.curves.find_last_round(names[0]) if names else None
        return {
            "name": reader.name,
            "directory": self.path.name if self.mirror is None else self.mirror.run,
            "path": str(self.path) if self.mirror is None else self.mirror.address,
            "settings": self._list_settings(),
            "engine": reader.engine,
            "state": state,
            "steerable": self.is_reachable and reader.summary is None,
            "nodes": len(reader.nodes),
            "round": max(reader.round_ends, default=None) if last_round is None else last_round,
            "resumed_s": reader.resumed_s,
            "end_s": reader.end_s,
            "bytes": reader.bytes_at(reader.end_s),
            "metrics": names,
            "problems": problems,
            "loading": reader.has_more,
            "version": self.version,
        }

    def _list_settings(self) -> list[str]:
        """Return what tells runs of one application apart: the values of `--set`, and the seed."""
        if self._overrides is None:
            with suppress(OSError, ValueError, RecursionError):
                manifest = msgspec.json.decode((self.path / "run.json").read_bytes(), type=_RunFile)
                self._overrides = manifest.options.overrides
        seed = (self.reader.summary or {}).get("seed")
        return [*(self._overrides or ()), *([] if seed is None else [f"seed {seed}"])]

    def _state(self) -> str:
        if self.reader.summary is not None:
            status = self.reader.summary.get("status")
            return status if status in ("stopped", "failed", "aborted") else "finished"
        if self.is_reachable:
            return "running"
        if self.mirror is not None:
            return "disconnected"
        if (self.path / "summary.json").exists():
            return "unfinished"
        if self.reader.is_trace_complete and self.reader.is_trace_only:
            return "ended"
        is_active = min(map(self._read_age_s, ("metrics.jsonl", "log.txt", TRACE_FILE))) < _QUIET_S
        return "running" if is_active else "unfinished"
