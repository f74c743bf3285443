"""A run directory that the dashboard follows, with the indexes that its views need."""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from rolecall.control.registry import RunEntry, entries
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.records import Metric
from rolecall.dashboard.curves import CurveIndex
from rolecall.dashboard.load import LoadIndex
from rolecall.observe.run_reader import RunReader, find_run

_QUIET_S = 30.0
"""A run that is not in the registry, such as a simulation, counts as running until it writes nothing for this long."""
_MAX_PROBLEMS = 8


def locate_run(given: str) -> Path:
    """Return the directory of a run, given itself, a directory of runs for the newest, or a name of `rolecall ps`."""
    if Path(given).is_dir():
        return find_run(Path(given)).resolve()
    live = [entry for entry in entries() if entry.run_dir is not None]
    for entry in reversed(live):
        if given in (entry.id, entry.name) and entry.run_dir is not None:
            return Path(entry.run_dir)
    problem = f"this is neither a run directory nor a live run.{nearest(given, [entry.id for entry in live])}"
    raise ConfigError(given, problem, hint="Start a run with `rolecall demo`, or name the directory of an earlier one")


class WatchedRun:
    """What is known of one run. Its methods read files and are not thread-safe."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.reader = RunReader(path)
        self.load = LoadIndex(path)
        self.entry: RunEntry | None = None
        """How to reach the run while it is live."""
        self._version = 0
        self._reset_indexes()

    def _reset_indexes(self) -> None:
        self.curves = CurveIndex()
        self.metrics_of: defaultdict[str, list[Metric]] = defaultdict(list)
        self.round_ends: dict[int, float] = {}
        self.outcome_times: dict[tuple[int, str], float] = {}
        """When a role first reported a round, or was left out of it."""
        self._metrics = self.reader.metrics
        self._indexed = 0

    def refresh(self, live: dict[str | None, RunEntry]) -> None:
        """Read what the run has written since the last call; `live` has the live runs by their directories."""
        self.entry = live.get(str(self.path))
        if any([self.reader.refresh(), self.load.refresh()]):
            self._version += 1
        if self.reader.metrics is not self._metrics:  # the file was replaced
            self._reset_indexes()
        for metric in self.reader.metrics[self._indexed :]:
            self._index(metric)
        self._indexed = len(self.reader.metrics)

    def _index(self, metric: Metric) -> None:
        self.curves.add(metric)
        self.metrics_of[metric.role].append(metric)
        round = metric.values.get("round")
        if isinstance(round, int):
            self.round_ends[round] = metric.time_s
            absent = metric.values.get("left_out") or metric.values.get("dropped")
            if absent is not None:
                self.outcome_times[round, str(absent)] = metric.time_s
            else:
                self.outcome_times.setdefault((round, metric.role), metric.time_s)

    def describe(self) -> dict[str, Any]:
        """Return the state of the run and its headline facts; `version` changes whenever there is more to show."""
        reader, state = self.reader, self._state()
        problems = [*reader.problems, *self.load.problems]
        if len(problems) > _MAX_PROBLEMS:
            problems[_MAX_PROBLEMS:] = [f"There are {len(problems) - _MAX_PROBLEMS:,} more problems."]
        if state == "unfinished":
            problems.append("This run has no readable summary.json: it was killed, or it is running elsewhere.")
        if not self.path.is_dir():
            problems = [f"{self.path} has been moved or deleted. This is what was read before."]
        if reader.summary is not None and reader.summary.get("error"):
            problems.insert(0, f"The run ended with an error: {reader.summary['error']}")
        return {
            "name": reader.name,
            "directory": self.path.name,
            "path": str(self.path),
            "engine": reader.engine,
            "state": state,
            "steerable": self.entry is not None and reader.summary is None,
            "nodes": len(reader.nodes),
            "round": max(self.round_ends, default=None),
            "end_s": reader.end_s,
            "bytes": reader.bytes_at(reader.end_s),
            "metrics": self.curves.names(),
            "problems": problems,
            "loading": reader.has_more,
            "version": self._version,
        }

    def _state(self) -> str:
        if self.reader.summary is not None:
            status = self.reader.summary.get("status")
            return status if status in ("stopped", "failed", "aborted") else "finished"
        if self.entry is not None:
            return "running"
        if (self.path / "summary.json").exists():
            return "unfinished"
        for name in ("metrics.jsonl", "log.txt"):
            with suppress(OSError):
                if time.time() - (self.path / name).stat().st_mtime < _QUIET_S:
                    return "running"
        return "unfinished"
