"""The curves of a run, with their spread over clients, built up as its metrics arrive.

As in `curve.png`, the line of a metric is the mean over the kind of role with the fewest members that log it. The band
reaches from the lowest to the highest value of the kind with the most members. Without such a kind, the
band is one standard deviation to either side, provided that `NAME_std` is logged with the line.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import fmean

import msgspec

from rolecall.core.privacy_account import is_epsilon_correction
from rolecall.core.records import Metric
from rolecall.core.scores import HELD_OUT, RUN_MODEL, group_of, rank_group, rank_metric, weight_of
from rolecall.observe.curve import CLOCKS, clock_of

MAX_POINTS = 600
_LARGEST = 1e100  # sums and axis ranges of larger values overflow


class PlottedCurve(msgspec.Struct):
    """One metric of one run. `clock` is the unit of `x`; `note` says what is missing, and why."""

    clock: str = ""
    x: list[float] = []
    y: list[float | None] = []
    low: list[float | None] = []
    high: list[float | None] = []
    spread: str = ""
    note: str = ""


@dataclass(slots=True)
class _Point:
    time_s: float = 0.0
    total: float = 0.0
    count: float = 0
    roles: int = 0
    low: float = math.inf
    high: float = -math.inf
    is_finite: bool = True
    samples: int | None = None
    """Those that a comparison has counted; other nodes may have reported more at the same virtual time."""


@dataclass(slots=True)
class _Track:
    """One metric of one kind of role, by round, step or time."""

    kind: str
    clock: str
    roles: set[str] = field(default_factory=set)
    points: dict[float, _Point] = field(default_factory=dict)
    last_x: dict[str, float] = field(default_factory=dict)
    not_finite: int = 0
    is_secondary: bool = False

    def add(self, metric: Metric, x: float, value: float, weight: float) -> None:
        self.roles.add(metric.role)
        point = self.points.get(x)
        if point is None:
            point = self.points[x] = _Point()
        point.time_s = max(point.time_s, metric.time_s)
        point.roles += self.last_x.get(metric.role) != x
        self.last_x[metric.role] = x
        point.samples = _read_counted_samples(metric)
        if not abs(value) < _LARGEST:
            self.not_finite += 1
            point.is_finite = False  # the mean of the others would hide that one role has diverged
            return
        point.total += value * weight
        point.count += weight
        point.low = min(point.low, value)
        point.high = max(point.high, value)

    def list_settled(self) -> list[float]:
        """Return the rounds to draw over time; those that only fast roles have reached would be out of order."""
        settled, complete_s = [], 0.0
        for x, point in sorted(self.points.items()):
            if point.roles >= len(self.roles):
                complete_s = max(complete_s, point.time_s)
            elif point.time_s < complete_s:
                continue
            settled.append(x)
        return settled

    def mean_at(self, x: float) -> float | None:
        point = self.points.get(x)
        return point.total / point.count if point is not None and point.is_finite else None

    def range_at(self, x: float) -> tuple[float, float] | None:
        point = self.points.get(x)
        return (point.low, point.high) if point is not None and point.count else None


class CurveIndex:
    """The numbers that the roles of a run have logged, by name."""

    def __init__(self) -> None:
        self.holder: str | None = None
        """The role that has the run's model."""
        self._tracks: dict[str, dict[tuple[str, str], _Track]] = {}
        self._trained = Counter[float]()  # samples, by the time of their report
        self._last_rounds: dict[str, int] = {}  # by the name of the roles

    def add(self, metric: Metric) -> None:
        """Add the numbers of one record."""
        clock = clock_of(metric.values)
        x = float(metric.time_s if clock == "time_s" else metric.values[clock])
        key = (group_of(metric.role, metric.values), clock)
        if clock == "round":
            role_name = metric.role.rpartition("/")[2]
            self._last_rounds[role_name] = max(int(x), self._last_rounds.get(role_name, 0))
        if isinstance(trained := metric.values.get("trained"), int) and 0 < trained < _LARGEST:
            self._trained[metric.time_s] += trained
        for name, value in metric.values.items():
            if name == "samples" and _read_counted_samples(metric) is not None:
                continue
            if name in CLOCKS or name in HELD_OUT or isinstance(value, bool) or not isinstance(value, int | float):
                continue
            tracks = self._tracks.setdefault(name, {})
            if (track := tracks.get((key[0], "round"))) and is_epsilon_correction(metric.values):
                del track.points[last := max(track.points)]
                track.add(metric, last, value, 1)
                continue
            if key not in tracks:
                tracks[key] = _Track(*key)
            tracks[key].add(metric, x, value, weight_of(name, metric.values))
            tracks[key].is_secondary |= metric.values.get(RUN_MODEL) is False

    def names(self, main_metric: str | None = None) -> list[str]:
        """Return the names of the metrics: the main one first, and last those that never had a finite value."""

        def rank(name: str) -> tuple[bool, int]:
            points = (point for track in self._tracks[name].values() for point in track.points.values())
            is_empty = not any(point.count for point in points)
            is_secondary = all(track.is_secondary for track in self._tracks[name].values())
            return is_empty, rank_metric(name, main_metric, is_secondary=is_secondary)

        return sorted(self._tracks, key=rank)

    def find_last_round(self, name: str) -> int | None:
        """Return the last round of the roles that give a metric its line; in a tree, each layer counts its own."""
        return self._last_rounds.get(self._choose_line(name).kind.rpartition("/")[2])

    def curve(
        self, name: str, axis: str, bytes_at: Callable[[float], int | None], traced: tuple[float, float]
    ) -> PlottedCurve:
        """Return a metric over the `axis` "round" (or step, as it was logged), "samples", "time" or "bytes".

        Bytes are known only between the two times of `traced`, so other points are not on that axis.
        """
        if not self._tracks.get(name):
            return PlottedCurve(note="This metric was not logged.")
        line = self._choose_line(name)
        if axis == "round" and line.clock == "time_s":
            return PlottedCurve(note="This metric has no rounds. Plot it over time.")
        if axis == "samples" and not self._trained:
            return PlottedCurve(note="No role has logged its samples as `trained`.")
        count_at = self._sum_samples() if axis == "samples" else bytes_at
        xs = list(line.points) if axis == "round" else line.list_settled()
        is_uneven = len(xs) < len(line.points)
        begin_s, end_s = traced
        if axis == "bytes":
            xs = [x for x in xs if (not begin_s or begin_s < line.points[x].time_s) and line.points[x].time_s <= end_s]
            if not xs or not bytes_at(max(line.points[x].time_s for x in xs)):
                return PlottedCurve(note="No traffic was recorded.")
        spread, band_at = self._band(name, line)
        curve = PlottedCurve(clock=line.clock if axis == "round" else axis, spread=spread)
        groups = _group(sorted(xs, key=lambda x: x if axis == "round" else line.points[x].time_s))
        notes = ["Rounds that only the faster roles have reached are not drawn."] if is_uneven else []
        if axis == "bytes" and begin_s:
            notes.append("Bytes are counted since the resume, and earlier rounds are not drawn.")
        if len(groups[0]) > 1:
            notes.append(f"Each point is the mean of {len(groups[0]):,}.")
            if not spread:  # so that a spike keeps its height
                curve.spread = "lowest to highest value in each point"
                band_at = line.range_at
        if line.not_finite:
            notes.append(f"Values that are NaN or infinite are not drawn: {line.not_finite:,}.")
        curve.note = " ".join(notes)

        def position(x: float) -> float:
            time_s, samples = line.points[x].time_s, line.points[x].samples
            if axis == "samples" and samples is not None:
                return samples
            return x if axis == "round" else time_s if axis == "time" else count_at(time_s) or 0

        for group in groups:
            means = [mean for x in group if (mean := line.mean_at(x)) is not None]
            bands = [band for x in group if (band := band_at(x)) is not None]
            curve.x.append(position(group[-1]))
            curve.y.append(fmean(means) if means else None)
            curve.low.append(min((low for low, _ in bands), default=None))
            curve.high.append(max((high for _, high in bands), default=None))
        return curve

    def _choose_line(self, name: str) -> _Track:
        def place(track: _Track) -> tuple[bool, tuple[int, bool], bool]:
            return track.is_secondary, rank_group(track.kind, track.roles, self.holder), track.clock == "time_s"

        return min(self._tracks[name].values(), key=place)

    def _sum_samples(self) -> Callable[[float], int | None]:
        """Return a function that counts the samples that all roles have trained on until a time."""
        times = sorted(self._trained)
        totals = [0, *accumulate(self._trained[time_s] for time_s in times)]
        return lambda time_s: totals[bisect_right(times, time_s)]

    def _band(self, name: str, line: _Track) -> tuple[str, Callable[[float], tuple[float, float] | None]]:
        """Return what the band around a line means, and a function that returns its edges."""
        comparable = (track for track in self._tracks[name].values() if track.clock == line.clock)
        widest = max(comparable, key=lambda track: len(track.roles))
        if len(widest.roles) > 1 and (widest is line or _surrounds(widest, line)):
            return f"lowest to highest {widest.kind}", widest.range_at
        deviations = self._tracks.get(f"{name}_std", {}).get((line.kind, line.clock))
        if deviations is None:
            is_repeated = len(line.roles) == 1 and any(point.low < point.high for point in line.points.values())
            return ("lowest to highest value in each point", line.range_at) if is_repeated else ("", lambda x: None)

        def around_mean(x: float) -> tuple[float, float] | None:
            mean, deviation = line.mean_at(x), deviations.mean_at(x)
            return None if mean is None or deviation is None else (mean - deviation, mean + deviation)

        return "± one standard deviation over clients", around_mean


def _read_counted_samples(metric: Metric) -> int | None:
    samples = metric.values.get("samples") if metric.values.get(RUN_MODEL) is True else None
    return samples if isinstance(samples, int) and 0 <= samples < _LARGEST else None


def _surrounds(band: _Track, line: _Track) -> bool:
    """Return whether most of a line is within a band. In a hierarchy it is not: each level counts its own rounds."""
    pairs = ((line.mean_at(x), band.range_at(x)) for x in line.points)
    within = [edges[0] <= mean <= edges[1] for mean, edges in pairs if mean is not None and edges is not None]
    return 2 * sum(within) > len(within)


def _group(xs: Sequence[float]) -> list[Sequence[float]]:
    """Split positions into about `MAX_POINTS` groups of neighbours; the last stays alone, to show the final value."""
    size = math.ceil(len(xs) / MAX_POINTS)
    earlier = xs[:-1]
    return [*(earlier[start : start + size] for start in range(0, len(earlier), size)), xs[-1:]]
