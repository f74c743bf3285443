"""The curve of a run: found among its metrics, and drawn in a terminal or as a PNG file.

The *primary metric* is the run's main metric, as `core.scores` chooses it. If roles of several kinds log it
(a coordinator the accuracy of the global model, every trainer that of its own), the curve is that of the kind with the
fewest members; if several roles of that kind log it for the same round (the peers of gossip learning), their mean,
which is NaN if any of them is. A role that marks its scores as those of the run's model comes first, and among
kinds of one size, that of the role `App.model`.
"""

from __future__ import annotations

import math
import textwrap
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TypeGuard

from rolecall.core.ids import RoleId
from rolecall.core.imports import require_package
from rolecall.core.records import Metric, Record
from rolecall.core.scores import (
    HELD_OUT,
    MEASURES,
    RUN_MODEL,
    SCORED_METRICS,
    UNRANKED,
    group_of,
    rank_group,
    rank_metric,
    weight_of,
)
from rolecall.observe.events import printable

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

CLOCKS = ("round", "step", "epoch", "iteration")
"""Names of values that can be the x axis of a metric, best first; without any, it is the time in seconds."""

_POINTS_PER_TRACK = 8192


def clock_of(values: Mapping[str, object]) -> str:
    """Return the name of the x axis of a metric: one of `CLOCKS`, or "time_s"."""
    return next((name for name in CLOCKS if _is_number(at := values.get(name)) and isfinite(at)), "time_s")


class _Track:
    """One metric of one kind of role: its mean over the roles, by round (or step, or time).

    Of a long run every second, fourth, ... point is kept, and always the newest.
    """

    def __init__(self, clock: str) -> None:
        self.roles: dict[RoleId, tuple[float | None, float, float]] = {}
        """For each role, the round or step (or None), the value and the weight of its last record."""
        self.has_number = False
        """Whether anything but NaN was logged."""
        self._ends_counted = False
        self._begin(clock)

    def _begin(self, clock: str) -> None:
        self.clock = clock
        self.sums: dict[float, tuple[float, float]] = {}
        self._seen = 0
        self._stride = 1
        self._newest = 0.0

    def add(self, role: RoleId, clock: str, x: float, value: float, weight: float) -> None:
        self.has_number |= not math.isnan(value)
        if self.clock == "time_s" and clock != "time_s":  # as after a test of the untrained model
            self._begin(clock)
        self._ends_counted = clock == self.clock and clock != "time_s"
        before = self.roles.get(role, (None,))[0]
        is_older = clock == self.clock == "round" and before is not None and x < before  # only steps may begin again
        if not is_older:
            self.roles[role] = x if self._ends_counted else None, value, weight
        if clock != self.clock:
            return
        if x not in self.sums:
            self._make_room(x)
        total, count = self.sums.get(x, (0.0, 0))
        self.sums[x] = (total + value * weight, count + weight)

    def _make_room(self, x: float) -> None:
        if self._seen and (self._seen - 1) % self._stride:
            self.sums.pop(self._newest, None)
        if len(self.sums) >= _POINTS_PER_TRACK:
            self.sums = dict(list(self.sums.items())[::2])
            self._stride *= 2
        self._newest = x
        self._seen += 1

    def points(self) -> list[tuple[float, float]]:
        return sorted((x, total / count) for x, (total, count) in self.sums.items())

    def last(self) -> float:
        """Return the mean of the roles' last values; if these have rounds or steps, of the roles that got furthest."""
        found = self.list_furthest()
        return sum(value * weight for value, weight in found) / sum(weight for _, weight in found)

    def list_furthest(self) -> list[tuple[float, float]]:
        newest = max((x for x, _, _ in self.roles.values() if x is not None and self._ends_counted), default=None)
        return [(value, weight) for x, value, weight in self.roles.values() if x == newest]


class Series:
    """Collects metrics, and finds the primary one; `named` is the user's choice, and `holder` has the run's model."""

    def __init__(self, metrics: Iterable[Metric] = (), named: str | None = None, holder: str | None = None) -> None:
        self.named: str | None = named
        self.holder: str | None = holder
        self._tracks: dict[tuple[str, str], _Track] = {}
        self._secondary: dict[str, _Track] = {}
        self._primary: dict[tuple[str | None, str | None], tuple[str, str] | None] = {}
        """The key of the primary metric by `named` and `holder`, until something changes that `_place` reads."""
        for metric in metrics:
            self.add(metric)

    def add(self, record: Record) -> float | None:
        """Add a record; return its place on the x axis if it belongs to the primary metric, else None."""
        if not isinstance(record, Metric):
            return None
        clock = clock_of(record.values)
        x = float(record.time_s if clock == "time_s" else record.values[clock])
        kind = group_of(record.role, record.values)
        for name, value in record.values.items():
            if name not in CLOCKS and name not in HELD_OUT and _is_number(value):
                if (track := self._tracks.get((kind, name))) is None:
                    track = self._tracks[kind, name] = _Track(clock)
                before = len(track.roles), track.has_number, self._secondary.get(name)
                if record.values.get(RUN_MODEL) is False:
                    self._secondary[name] = track
                track.add(record.role, clock, x, float(value), weight_of(name, record.values))
                if before != (len(track.roles), track.has_number, self._secondary.get(name)):
                    self._primary.clear()
        key = self._primary_key()
        return x if key and key[0] == kind and key[1] in record.values and self._tracks[key].clock == clock else None

    @property
    def primary(self) -> str | None:
        """The name of the primary metric, or None if no number was logged yet."""
        key = self._primary_key()
        return key[1] if key else None

    @property
    def kind(self) -> str | None:
        """The name of the roles that log the primary metric, or the id of the one that holds the run's model."""
        key = self._primary_key()
        return key[0] if key else None

    @property
    def main_metric(self) -> str | None:
        """The primary metric if it rates a model, unlike the arbitrary number that is drawn for lack of such a one."""
        return name if (name := self.primary) == self.named or name in SCORED_METRICS else None

    @property
    def main_value(self) -> float | None:
        """The latest value of `main_metric`."""
        return None if self.main_metric is None else self.last()

    @property
    def clock(self) -> str:
        """The x axis of the primary metric: "round", "step", ..., or "time_s"."""
        key = self._primary_key()
        return self._tracks[key].clock if key else "time_s"

    def names(self) -> list[str]:
        """Return all metrics of the roles that log the primary metric, that one first."""
        key = self._primary_key()
        if key is None:
            return []
        names = [name for (kind, name), track in self._tracks.items() if kind == key[0] and track.has_number]
        return sorted(names, key=lambda name: rank_metric(name, self.named))

    def names_on_clock(self) -> list[str]:
        """Return those of `names()` that share the x axis of the primary metric."""
        key = self._primary_key()
        return [name for name in self.names() if key and self._tracks[key[0], name].clock == self._tracks[key].clock]

    def describe_gaps(self, name: str) -> str:
        """Return how many points of a metric cannot be drawn because they are not finite, or an empty string."""
        gaps = [x for x, y in self.points(name) if not isfinite(y)]
        return f"{len(gaps):,} NaN or infinite, from {self.clock} {gaps[0]:.10g}" if gaps else ""

    def reporters(self) -> int:
        """Return how many roles have logged the primary metric."""
        key = self._primary_key()
        return len(self._tracks[key].roles) if key else 0

    def count_furthest(self) -> int:
        """Return how many of the `reporters` are in the mean that `last` returns."""
        key = self._primary_key()
        return len(self._tracks[key].list_furthest()) if key else 0

    def points(self, name: str | None = None) -> list[tuple[float, float]]:
        """Return `(x, y)` pairs in order of x, for the primary metric or another of `names()`."""
        key = self._primary_key()
        if key is None:
            return []
        track = self._tracks.get((key[0], name or key[1]))
        return track.points() if track else []

    def at(self, x: float) -> dict[str, float]:
        """Return the value of each of `names()` at `x`, where there is one."""
        key = self._primary_key()
        found = {name: self._tracks[key[0], name].sums.get(x) for name in self.names()} if key else {}
        return {name: total[0] / total[1] for name, total in found.items() if total}

    def last(self, name: str | None = None) -> float | None:
        """Return the latest value of the primary metric or of another of `names()`; None when there is none."""
        key = self._primary_key()
        track = self._tracks.get((key[0], name or key[1])) if key else None
        return track.last() if track else None

    def tested(self, measure: str) -> float | None:
        """Return the latest accuracy or loss on the test data, or else on the held-out data of clients."""
        if measure in self._secondary:
            return self._secondary[measure].last()
        keys = [key for key in (self._primary_key(), self._choose_key(None)) if key]  # clients may log the named metric
        keys = [key for key in keys if self._rates_model(key)] or keys
        key = min(keys, key=lambda key: rank_group(key[0], self._tracks[key].roles, self.holder), default=None)
        if key is None:
            return None
        tracks = (self._tracks.get((key[0], name)) for name in (measure, f"client_{measure}"))
        return next((track.last() for track in tracks if track is not None and track.has_number), None)

    def _rates_model(self, key: tuple[str, str]) -> bool:
        """Return whether a group holds the run's model, marks its scores as that model's, or tests a model."""
        kind, names = key[0], (prefix + measure for measure in MEASURES for prefix in ("", "client_"))
        is_own = "/" in kind or self.holder in self._tracks[key].roles
        return is_own or any((kind, name) in self._tracks for name in names)

    def _primary_key(self) -> tuple[str, str] | None:
        return self._choose_key(self.named)

    def _choose_key(self, named: str | None) -> tuple[str, str] | None:
        if (choice := (named, self.holder)) not in self._primary:
            keys = (key for key, track in self._tracks.items() if track.has_number)
            self._primary[choice] = min(keys, key=lambda key: self._place(key, named), default=None)
        return self._primary[choice]

    def _place(self, key: tuple[str, str], named: str | None) -> tuple[int, int, bool]:
        rank = rank_metric(key[1], named, is_secondary=self._secondary.get(key[1]) is self._tracks[key])
        return (
            (rank, 0, False) if rank == UNRANKED else (rank, *rank_group(key[0], self._tracks[key].roles, self.holder))
        )


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


# ---------------------------------------------------------------------------------------------------------------- text

_BRAILLE = 0x2800
_BRAILLE_BITS = ((0x01, 0x02, 0x04, 0x40), (0x08, 0x10, 0x20, 0x80))
_LIMIT = 1e15  # beyond it, neighbouring floats are more than 0.1 apart


@dataclass(frozen=True)
class _Style:
    """The characters a curve is drawn with; `dots` is how many points fit across and down one character."""

    dots: tuple[int, int]
    wall: str
    wall_tick: str
    floor: str
    floor_tick: str
    corner: str


_UNICODE = _Style((2, 4), "│", "┤", "─", "┬", "└")
_ASCII = _Style((1, 1), "|", "+", "-", "+", "+")


@dataclass(frozen=True)
class _Scale:
    """Maps values between `low` and `high` onto the dots 0..`size - 1`."""

    low: float
    high: float
    size: int

    def dot(self, value: float) -> int:
        share = (value - self.low) / (self.high - self.low)
        return min(self.size - 1, max(0, round(share * (self.size - 1))))

    def row(self, value: float, style: _Style) -> int:
        """Return the row of text, counted from the top, that `value` is in."""
        return (self.size - 1 - self.dot(value)) // style.dots[1]


def draw(
    points: Sequence[tuple[float, float]],
    *,
    x_label: str,
    y_label: str,
    width: int = 80,
    height: int = 14,
    unicode: bool = True,
    x_until: float | None = None,
) -> str:
    """Return the curve through `points` as text without colour codes, at most `width` characters a line.

    `height` counts the rows between title and axis. With `unicode=False` only ASCII is used. The x axis
    extends at least to `x_until`, to leave room for later points. Points that are not finite are skipped;
    if none remains, the text says so. The last value is written beside its end of the curve.
    """
    finite = drawable(points)
    if not finite:
        return f"{y_label} by {x_label}: no points to draw\n"
    style = _UNICODE if unicode else _ASCII
    y_ticks = _ticks(*_widened(y for _, y in finite), wanted=max(2, height // 3))
    labels = [_number(tick, y_ticks) for tick in y_ticks]
    ending = _short(finite[-1][1])
    margin = max(map(len, labels)) + 2
    columns = max(10, width - margin - max(len(ending), len(x_label)) - 1)
    whole = all(x == int(x) for x, _ in finite)
    xs = [*(x for x, _ in finite), *([] if x_until is None else [x_until])]
    x_scale = _Scale(*_widened(xs, room=1.0 if whole else None), columns * style.dots[0])
    y_scale = _Scale(y_ticks[0], y_ticks[-1], height * style.dots[1])
    names = {y_scale.row(tick, style): name for tick, name in zip(y_ticks, labels, strict=True)}
    endings = {y_scale.row(finite[-1][1], style): f" {ending}"}
    lines = [f"{' ' * margin}{y_label}"]
    for index, row in enumerate(_plotted(finite, x_scale, y_scale, style)):
        wall = style.wall_tick if index in names else style.wall
        lines.append(f"{names.get(index, ''):>{margin - 2}} {wall}{row}{endings.get(index, '')}".rstrip())
    lines += _x_axis(x_scale, columns, margin, x_label, style, least=1.0 if whole else 0.0)
    return "\n".join(lines) + "\n"


def drawable(points: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the points that fit on axes: neither nan nor infinite nor huge."""
    return [(x, y) for x, y in points if abs(x) < _LIMIT and abs(y) < _LIMIT]  # false for nan too


def _plotted(points: Sequence[tuple[float, float]], x_scale: _Scale, y_scale: _Scale, style: _Style) -> list[str]:
    """Return the rows of the plot, top first: the points joined by straight lines."""
    dots = [(x_scale.dot(x), y_scale.dot(y)) for x, y in points]
    marked = set(dots)
    for (x0, y0), (x1, y1) in pairwise(dots):
        steps = max(abs(x1 - x0), abs(y1 - y0), 1)
        marked.update((round(x0 + (x1 - x0) * i / steps), round(y0 + (y1 - y0) * i / steps)) for i in range(steps))
    across, down = style.dots
    columns, height = x_scale.size // across, y_scale.size // down
    cells = [[0] * columns for _ in range(height)]
    for x, y in marked:
        bit = _BRAILLE_BITS[x % across][down - 1 - y % down] if across > 1 else 1
        cells[height - 1 - y // down][x // across] |= bit
    return ["".join(_cell(bits, across) for bits in row) for row in cells]


def _cell(bits: int, across: int) -> str:
    if not bits:
        return " "
    return chr(_BRAILLE + bits) if across > 1 else "*"


def _x_axis(scale: _Scale, columns: int, margin: int, label: str, style: _Style, *, least: float) -> list[str]:
    """Return the two lines below the plot: the axis with its ticks, their numbers followed by the label."""
    ticks = _ticks(scale.low, scale.high, wanted=max(2, columns // 12), least=least)
    ticks = [scale.low, *(tick for tick in ticks if scale.low < tick <= scale.high)]
    axis, numbers = [style.floor] * columns, [" "] * columns
    free_from = 0
    for tick in ticks:
        column = scale.dot(tick) // style.dots[0]
        text = _number(tick, ticks)
        begin = min(max(0, column - len(text) // 2), columns - len(text))
        if begin >= free_from:
            axis[column] = style.floor_tick
            numbers[begin : begin + len(text)] = text
            free_from = begin + len(text) + 1
    pad = " " * (margin - 1)
    return [f"{pad}{style.corner}{''.join(axis)}", f"{pad} {''.join(numbers)} {label}"]


def _widened(values: Iterable[float], room: float | None = None) -> tuple[float, float]:
    """Return lowest and highest value, moved `room` apart where they are equal, to scale by."""
    listed = list(values)
    low, high = min(listed), max(listed)
    if high - low > 1e-9 * max(abs(low), abs(high), 1e-300):
        return low, high
    room = room or abs(low) * 0.1 or 1.0
    return low - room, high + room


def _ticks(low: float, high: float, wanted: int, least: float = 0.0) -> list[float]:
    """Return about `wanted` round numbers, evenly spaced by at least `least`.

    The first is at or below `low`, the last at or above `high`.
    """
    rough = max((high - low) / wanted, least)
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * nice for nice in (1, 2, 2.5, 5, 10, 20) if power * nice >= rough * 0.999)
    if least and step % least:
        step *= 2  # 2.5 is no number of rounds
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    return [index * step for index in range(first, last + 1)]


def _number(value: float, among: Sequence[float]) -> str:
    """Write `value` with just the decimals that tell it from its neighbours among the ticks."""
    evenly = among[1:] if len(among) > 2 else among  # the first tick of an x axis may be an odd one
    step = min((abs(b - a) for a, b in pairwise(evenly)), default=abs(value) or 1.0)
    largest = max(abs(tick) for tick in among)
    if largest >= 1e6 or (0 < step < 1e-4):
        return f"{value:.3g}"
    decimals = max(0, -math.floor(math.log10(step) + 1e-9))
    if decimals and round(step * 10**decimals, 6) % 1:
        decimals += 1  # steps of 0.25 need two
    elif not decimals and step % 1:
        decimals = 1  # steps of 2.5 need one
    return f"{value + 0.0:.{decimals}f}"


def _short(value: float) -> str:
    return f"{value:.3f}" if 1e-3 <= abs(value) < 1000 or value == 0 else f"{value:.3g}"


# ----------------------------------------------------------------------------------------------------------------- png

_PANELS = 2
_LINE_COLOURS = ("#1f6feb", "#d1581f")


def save_curves(path: Path, series: Series, *, title: str) -> bool:
    """Write the primary metric of `series`, and the loss or next metric beneath it, to the PNG file `path`.

    Return False, and write nothing, when there is no point to draw. Raise `MissingDependency` without
    matplotlib, and `OSError` when the file cannot be written. Nothing of matplotlib's global state is used.
    """
    figure = plot_series(series, title=title, needed_for=f"the plot {path.name}")
    if figure is not None:
        save_png(figure, path, dpi=120)
    return figure is not None


def plot_series(series: Series, *, title: str, needed_for: str = "a plot") -> Figure | None:
    """Return the figure that `save_curves` writes, or None if there is no point to draw."""
    curves = {name: points for name in _panels(series) if (points := drawable(series.points(name)))}
    if not curves:
        return None
    with require_package("matplotlib", needed_for=needed_for, extra="plots"):
        import matplotlib.figure

    figure = matplotlib.figure.Figure(figsize=(7.0, 2.0 + 2.2 * len(curves)), dpi=120, layout="constrained")
    panels: list[Axes] = list(figure.subplots(len(curves), 1, sharex=True, squeeze=False)[:, 0])
    for axes, (name, points), colour in zip(panels, curves.items(), _LINE_COLOURS, strict=False):
        _draw(axes, points, name, colour)
        axes.set_title(series.describe_gaps(name), loc="right", size=9)
    panels[-1].set_xlabel("seconds" if series.clock == "time_s" else series.clock)
    if all(x.is_integer() for points in curves.values() for x, _ in points):
        use_whole_ticks(panels[-1])
    panels[0].set_title(textwrap.fill(title, 50), loc="left", parse_math=False)
    return figure


def use_whole_ticks(axes: Axes) -> None:
    """Put the ticks of an x axis that counts, such as rounds, on whole numbers."""
    from matplotlib.ticker import MaxNLocator

    axes.xaxis.set_major_locator(MaxNLocator("auto", steps=[1, 2, 5, 10], integer=True, min_n_ticks=1))


def save_png(figure: Figure, file: Path | BinaryIO, *, dpi: int) -> None:
    """Write a figure as a PNG image. Characters that the font lacks are drawn as boxes, without a warning."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")
        figure.savefig(file, format="png", dpi=dpi)


def _panels(series: Series) -> list[str]:
    """Return the names of the metrics to draw: the primary metric, then the loss or another metric."""
    names = series.names_on_clock()
    rest = sorted(names[1:], key=lambda name: name != "loss")
    return [*names[:1], *rest][:_PANELS]


def _draw(axes: Axes, points: Sequence[tuple[float, float]], name: str, colour: str) -> None:
    marker = "o" if len(points) <= 40 else ""
    axes.plot([x for x, _ in points], [y for _, y in points], color=colour, marker=marker, markersize=3, linewidth=1.5)
    axes.annotate(f" {points[-1][1]:.3g}", points[-1], va="center", annotation_clip=False)
    axes.set_ylabel(printable(name), parse_math=False)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
