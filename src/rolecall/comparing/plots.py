"""Figures of a comparison. Nothing of matplotlib's global state is used."""

from __future__ import annotations

import io
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import numpy as np

from rolecall.comparing.runs import ComparedRun, align_seeds, mark_unprotected
from rolecall.core.errors import CallerError, ConfigError, list_some
from rolecall.core.files import write_whole
from rolecall.core.imports import require_package
from rolecall.observe.curve import use_whole_ticks
from rolecall.observe.events import printable
from rolecall.observe.notebook import render_png

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Spread: TypeAlias = Literal["range", "std"] | None
RunsByName: TypeAlias = Mapping[str, Sequence[ComparedRun]]

FORMATS: Final = (".png", ".pdf", ".svg")

_AXES: Final = {
    "round": ("rounds", 1.0),
    "samples": ("samples trained (thousands)", 1e3),
    "time_s": ("virtual time (s)", 1.0),
    "bytes": ("data sent (MB)", 1e6),
    "messages": ("messages sent", 1.0),
}
# The palette of Okabe and Ito without its yellow. Markers and dashes repeat what the colours say.
_COLOURS: Final = ("#0072B2", "#D55E00", "#009E73", "#000000", "#CC79A7", "#E69F00", "#56B4E9")
_MARKERS: Final = "osD^vPX"
_DASHES: Final = ("-", "--", "-.", ":")
_BANDS: Final = {"range": "band: lowest to highest seed", "std": "band: ± 1 standard deviation over the seeds"}


def require_format(path: str | Path) -> None:
    """Raise `ConfigError` unless a figure can be saved under this name."""
    if Path(path).suffix.lower() not in FORMATS:
        raise ConfigError(str(path), "this format is not supported", hint=f"End it with one of {', '.join(FORMATS)}")


def plot_curves(
    all_runs: RunsByName,
    path: str | Path | None,
    *,
    target: float | None,
    over: Sequence[str],
    metric: str,
    log: Sequence[str],
    spread: Spread,
    title: str | None,
) -> Figure:
    """Draw a panel for each x axis. Many curves are split into rows, each with the others in grey behind its own."""
    by_name = _label_runs(all_runs, metric)
    rows = [list(names) for names in np.array_split(list(by_name), math.ceil(len(by_name) / len(_COLOURS)))]
    legend_width = 0.9 + 0.075 * max(map(len, by_name))
    figure = _new_figure(path, 3.5 * len(over) + legend_width, 0.9 + 2.5 * len(rows))
    grid = figure.subplots(len(rows), len(over), sharex="col", sharey=True, squeeze=False)
    for column, axis in enumerate(over):
        label, unit = _AXES[axis]
        curves = {name: align_seeds(runs, axis, metric) for name, runs in by_name.items()}
        curves = {name: (xs / unit, ys) for name, (xs, ys) in curves.items()}
        for names, axes in zip(rows, grid[:, column], strict=True):
            _draw_panel(axes, curves, names, spread)
            axes.set(xscale="log" if axis in log else "linear", yscale="log" if metric in log else "linear")
            if target is not None:
                axes.axhline(target, color="0.4", linewidth=0.8, linestyle=(0, (6, 3)))
            if axis == "round" and axis not in log:
                use_whole_ticks(axes)
            elif axis not in log:
                axes.locator_params(axis="x", nbins=5)  # small values have long labels
            _style(axes)
        grid[-1, column].set_xlabel(label)
    for names, panels in zip(rows, grid, strict=True):
        panels[0].set_ylabel(printable(f"test {metric}"), parse_math=False)
        lines = [line for line in panels[-1].lines if line.get_gid()]
        labels = [printable(name) for name in names]
        legend = panels[-1].legend(lines, labels, frameon=False, loc="center left", bbox_to_anchor=(1.02, 0.5))
        for text in legend.get_texts():
            text.set_parse_math(False)
    seeds = _count_seeds(by_name)
    notes = [f"line: mean of {seeds} seeds", *([_BANDS[spread]] if spread else [])] if seeds != "1" else ["one seed"]
    notes += ["grey: the curves of the other rows"] if len(rows) > 1 else []
    notes += [f"dashed level: target {target:g}"] if target is not None else []
    return _finish(figure, path, title, notes + _note_failed(all_runs))


def _draw_panel(axes: Axes, curves: Mapping[str, tuple[Any, Any]], names: Sequence[str], spread: Spread) -> None:
    for name, (xs, ys) in curves.items():
        if name not in names and len(xs):
            axes.plot(xs, ys.mean(axis=0), color="0.88", linewidth=0.7, zorder=1)
    for index, name in enumerate(names):
        xs, ys = curves[name]
        mean = ys.mean(axis=0) if len(xs) else xs
        step = max(1, len(xs) // 5)
        axes.plot(
            xs,
            mean,
            color=_COLOURS[index],
            linestyle=_DASHES[index % len(_DASHES)],
            linewidth=1.4,
            marker=_MARKERS[index],
            markersize=4,
            markevery=(index % step, step),
            gid=f"curve-{axes.get_subplotspec().num1}-{index}",  # type: ignore[union-attr]
            zorder=3,
        )
        if spread is not None and len(ys) > 1:
            deviation = ys.std(axis=0, ddof=1)
            low, high = (ys.min(axis=0), ys.max(axis=0)) if spread == "range" else (mean - deviation, mean + deviation)
            axes.fill_between(xs, low, high, color=_COLOURS[index], alpha=0.13, linewidth=0, zorder=2)


def plot_summary(
    all_runs: RunsByName, path: str | Path | None, *, metric: str, target: float | None, title: str | None
) -> Figure:
    """Draw a row for each name, with a dot for the mean of each measure and a bar over the range of the seeds."""
    by_name = _label_runs(all_runs, metric)
    figure = _new_figure(path, 9.0 + 0.075 * max(map(len, by_name)), 1.5 + 0.23 * len(by_name))
    panels, is_hollow = figure.subplots(1, 4, sharey=True), False
    for axes, key in zip(panels, (metric, "time_s", "bytes", "messages"), strict=True):
        label, unit = _AXES.get(key, (f"final test {metric}", 1.0))
        is_to_target = target is not None and key != metric
        for row, runs in enumerate(by_name.values()):
            points = [run.reach(target or 0) if is_to_target else run.points[-1] for run in runs if run.points]
            values = [value / unit for point in points if point and (value := point.as_dict().get(key)) is not None]
            if row % 2:
                axes.axhspan(row - 0.5, row + 0.5, color="0.95", linewidth=0, zorder=0)
            if values:
                fill = _COLOURS[0] if len(values) == len(runs) else "white"
                is_hollow |= len(values) < len(runs)
                axes.plot([min(values), max(values)], [row, row], color=_COLOURS[0], linewidth=1.2)
                axes.plot(np.mean(values), row, "o", color=_COLOURS[0], markerfacecolor=fill, markersize=5)
            elif is_to_target:
                place = axes.get_yaxis_transform()
                axes.text(0.98, row, "not reached", transform=place, ha="right", va="center", size=8, color="0.35")
        if key != metric and axes.dataLim.x1 > 10 * axes.dataLim.minposx:
            axes.set_xscale("log")
        else:
            axes.locator_params(axis="x", nbins=4)  # the panels are narrow, and small values have long labels
        axes.set_xlabel(printable(f"{label}\nto {metric} {target:g}" if is_to_target else label), parse_math=False)
        _style(axes)
        axes.grid(False, axis="y")
        axes.tick_params(axis="y", length=0)
    panels[0].set_yticks(range(len(by_name)), [printable(name) for name in by_name], parse_math=False)
    panels[0].set_ylim(len(by_name) - 0.5, -0.5)
    seeds = _count_seeds(by_name)
    notes = [f"dot: mean of {seeds} seeds", "bar: lowest to highest seed"] if seeds != "1" else ["one seed"]
    if is_hollow:
        notes.append(f"hollow: without the seeds that have no value{'' if target is None else ' or miss the target'}")
    return _finish(figure, path, title, notes + _note_failed(all_runs))


def _label_runs(all_runs: RunsByName, metric: str) -> RunsByName:
    """Return the runs of each name that has a finished one, by a label that counts the seeds which its means lack."""
    found = {}
    for name, runs in all_runs.items():
        if finals := [run.points[-1].scores.get(metric) for run in runs if run.points]:
            counts = {"failed": len(runs) - len(finals), f"without final {metric}": finals.count(None)}
            lacks = ", ".join(f"{count} {why}" for why, count in counts.items() if count)
            found[mark_unprotected(name, ", ".join(runs[0].unprotected)) + (lacks and f" ({lacks})")] = runs
    if not found:
        raise CallerError("Comparison.plot: no run has finished, so there is nothing to plot.")
    return found


def _note_failed(all_runs: RunsByName) -> list[str]:
    names = [name for name, runs in all_runs.items() if not any(run.points for run in runs)]
    return [f"all runs failed: {list_some(names, 5)}"] if names else []


def _count_seeds(by_name: RunsByName) -> str:
    counts = sorted({sum(bool(run.points) for run in runs) for runs in by_name.values()})
    return str(counts[0]) if len(counts) == 1 else f"{counts[0]} to {counts[-1]}"


def _new_figure(path: str | Path | None, width: float, height: float) -> Figure:
    if path is not None:
        require_format(path)
    with require_package("matplotlib", needed_for=f"the plot {Path(path or 'of a comparison').name}", extra="plots"):
        import matplotlib.figure

    figure = matplotlib.figure.Figure(figsize=(width, height), layout="constrained")
    # A notebook only learns to display figures once pyplot has been used.
    vars(figure)["_repr_png_"] = partial(render_png, figure)
    return figure


def _style(axes: Axes) -> None:
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    for axis in (axes.xaxis, axes.yaxis):
        if axis.get_scale() == "log":  # plain numbers, and enough of them within one power of ten
            low, high = axis.get_minpos(), max(axis.get_data_interval())
            axis.set_major_locator(LogLocator(subs=(1.0,) if high > 60 * low else (1.0, 2.0, 5.0)))
            axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
            axis.set_minor_formatter(NullFormatter())


def _finish(figure: Figure, path: str | Path | None, title: str | None, notes: Sequence[str]) -> Figure:
    import matplotlib

    if title:
        figure.suptitle(printable(title), x=0.01, ha="left", parse_math=False, wrap=True)
    figure.supxlabel(printable("; ".join(notes)), x=0.01, ha="left", size=8.5, color="0.3", wrap=True, parse_math=False)
    if path is not None:
        file = Path(path) if Path(path).suffix else Path(f"{path}.{matplotlib.rcParams['savefig.format']}")
        undated = {".svg": {"Date": None}, ".pdf": {"CreationDate": None}}.get(file.suffix.lower())
        # Text stays text, and TrueType is what publishers ask for. The same results give the same file.
        with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "rolecall", "pdf.fonttype": 42}):
            figure.savefig(content := io.BytesIO(), format=file.suffix[1:].lower(), dpi=200, metadata=undated)
        write_whole(file, [content.getbuffer()])
    return figure
