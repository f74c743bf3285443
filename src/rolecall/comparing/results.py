"""The results of a comparison: records, summaries over the seeds, and the best of each sweep."""

from __future__ import annotations

import csv
import io
import logging
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from numbers import Number
from pathlib import Path
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import json, structs

from rolecall.comparing.plots import Spread, plot_curves, plot_summary
from rolecall.comparing.points import Point, choose_metric
from rolecall.comparing.runs import ComparedRun, align_seeds, read_json, read_runs
from rolecall.comparing.tables import drop_repeated, format_row, format_table
from rolecall.core.errors import CallerError, ConfigError, nearest
from rolecall.core.file_formats import names_other_format
from rolecall.core.files import write_whole
from rolecall.core.scores import MEASURES, MainMetric
from rolecall.observe.notebook import render_block, render_figure, render_table, render_text

if TYPE_CHECKING:
    from matplotlib.figure import Figure

COSTS: Final = ("samples", "time_s", "bytes", "messages")
AXES: Final = ("round", *COSTS)
_SEPARATORS: Final = {".csv": ",", ".tsv": "\t"}


class Comparison:
    """The results of `rc.compare`. Printing it shows the summary as a table, and `+` joins two comparisons.

    `+` treats runs of one name as seeds of one experiment and does not compare their fixed settings, so give
    contenders with different settings different names.

    Attributes:
        runs: one for each contender, combination of varied options, and seed.
        target: the value of the main metric to which `summary` reports the cost, if any.
    """

    def __init__(self, runs: Iterable[ComparedRun], target: float | None = None) -> None:
        self.runs = list(runs)
        self.target = target

    @property
    def main_metric(self) -> str:
        """The name of the metric that the table, the target, `best` and the plots follow."""
        return self._main.name

    @property
    def metrics(self) -> list[str]:
        """The names of all metrics that have a value, the main one first."""
        scores = (item for run in self.runs for point in run.points for item in point.scores.items())
        return list(dict.fromkeys((self.main_metric, *(name for name, value in scores if value is not None))))

    @property
    def _main(self) -> MainMetric:
        named = next((run.main_metric for run in self.runs if run.main_metric), None)
        return choose_metric((point for run in self.runs for point in run.points), named)

    def with_main_metric(self, main_metric: str, target: float | None = None) -> Comparison:
        """Return the same results with another main metric, such as `"max f1"`, and a target for it."""
        metric = MainMetric.parse(main_metric)
        _require("with_main_metric", metric.name, self.metrics)
        return Comparison((structs.replace(run, main_metric=str(metric)) for run in self.runs), target)

    def __add__(self, other: Comparison) -> Comparison:
        if self._main != other._main and all(any(run.points for run in each.runs) for each in (self, other)):
            problem = f"their main metrics differ: {self._main} and {other._main}"
            raise ConfigError("Comparison + Comparison", problem, hint="Change one with with_main_metric()")
        if {run.on_clients for run in (*self.runs, *other.runs)} >= {True, False}:
            text = "compare: scores on the clients' held-out data and on the test data are not comparable. %s."
            logging.getLogger(__name__).warning(text, "Run these contenders in one comparison")
        runs: dict[tuple[str, int], ComparedRun] = {}
        for run in (*self.runs, *other.runs):
            if runs.setdefault((run.name, run.seed), run).points != run.points:
                problem = f"both have a run {run.name!r} with seed {run.seed}, and the results differ"
                raise ConfigError("Comparison + Comparison", problem, hint="Give the contenders different names")
        other._warn_of_better_target(self.target)
        return Comparison(runs.values(), other.target if self.target is None else self.target)

    def by_name(self) -> dict[str, list[ComparedRun]]:
        """Return the runs of each name, one for each seed."""
        found: dict[str, list[ComparedRun]] = {}
        for run in self.runs:
            found.setdefault(run.name, []).append(run)
        return found

    def records(self) -> list[dict[str, Any]]:
        """Return a dict for each point of each run, for `pandas.DataFrame`.

        The keys are `name`, `seed`, the costs and metrics of `Point`, `contender`, and each varied option; see
        `summary` for `unprotected`.
        """
        is_marked = any(run.unprotected for run in self.runs)
        return [
            _with_options({"name": run.name, "seed": run.seed, **point.as_dict()}, run, is_marked)
            for run in self.runs
            for point in run.points
        ]

    def summary(self, target: float | None = None) -> list[dict[str, Any]]:
        """Return a dict for each name, with means over the seeds whose runs did not fail.

        Each metric, `samples`, `time_s`, `bytes` and `messages` are those of the last point. `spread` is the
        sample standard deviation of the main metric, and `best` the mean of each run's best value. With a target,
        `reached` counts the runs that have reached it, and `time_s_to_target`, `bytes_to_target`, `messages_to_target`
        and `samples_to_target` are the means at their first such point; they are None unless all seeds reached it.
        If any run has differential privacy, all rows have `epsilon`: its seeds' highest, or None for those without.
        If any lacks a shared `secure` or `privacy`, all have `unprotected`, which names what is missing or is empty.
        """
        self._warn_of_better_target(target)
        target = self.target if target is None else target
        is_private = any(point.epsilon is not None for run in self.runs for point in run.points)
        is_marked = any(run.unprotected for run in self.runs)
        main, metrics, groups = self._main, self.metrics, self.by_name().values()
        return [
            _with_options(_summarize(runs, main, metrics, target, is_private), runs[0], is_marked) for runs in groups
        ]

    def best(self, by: str | None = None, target: float | None = None) -> Comparison:
        """Return the best combination of varied options of each contender.

        Args:
            by: a metric of the last point, such as `loss` or `max f1`, by default the main one; or the lowest cost to
                the target: `time_s`, `bytes`, `messages` or `samples`. Among combinations that miss the target with
                some seed, the main metric decides.

        A combination with a failed run is chosen only if all have one.
        """
        order = [self._main, MainMetric.parse("loss")]
        if by in COSTS:
            order.insert(0, MainMetric(f"{by}_to_target", should_fall=True))
        elif by is not None and by != self.main_metric:
            known = dict.fromkeys((*MEASURES, *self.metrics, *COSTS))
            _require("best", by.removeprefix("max ").removeprefix("min "), list(known))
            order.insert(0, MainMetric.parse(by, "Comparison.best"))
        target = self.target if target is None else target
        if by in COSTS and target is None:
            raise CallerError(f"Comparison.best: by={by!r} is the cost to a target {self.main_metric}. Give target=.")

        if by not in COSTS:
            self._warn_of_stopped()
        self._warn_of_missing_seeds()

        def rank(row: dict[str, Any]) -> tuple[float, ...]:
            return row["failed"], *(math.inf if row[one.name] is None else -one.score(row[one.name]) for one in order)

        winners: dict[str, str] = {}
        for row in sorted(self.summary(target), key=rank):
            winners.setdefault(row["contender"], row["name"])
        return Comparison((run for run in self.runs if winners[run.contender] == run.name), target)

    def _warn_of_missing_seeds(self) -> None:
        """Warn of a sweep that has ended early: the run that is missing may be the one that diverged."""
        seeds: dict[str, set[int]] = {}
        for run in self.runs:
            seeds.setdefault(run.contender, set()).add(run.seed)
        for name, runs in self.by_name().items():
            if missing := seeds[runs[0].contender] - {run.seed for run in runs}:
                text = "Comparison.best: %r has no run with seed %d, so means over other seeds are compared. %s."
                logging.getLogger(__name__).warning(text, name, min(missing), "Complete the comparison first")
                return

    def _list_stopped(self) -> list[ComparedRun]:
        """Return the runs that have reached the target, if all of them end there, as with `stop_at_target`."""
        reached = [(run, point) for run in self.runs if self.target is not None and (point := run.reach(self.target))]
        return [run for run, _ in reached] if all(point is run.points[-1] for run, point in reached) else []

    def _warn_of_better_target(self, target: float | None) -> None:
        if target is not None and (run := next((run for run in self._list_stopped() if not run.reach(target)), None)):
            text = "Comparison: %r ends where it reaches %g, and might have reached %g later. %s."
            cure = "If it ran with stop_at_target, repeat it with that target"
            logging.getLogger(__name__).warning(text, run.name, self.target, target, cure)

    def _warn_of_stopped(self) -> None:
        """Warn of a sweep whose runs end at the target: their last values only tell how far they overshot it."""
        stopped = {run.name: run.contender for run in self._list_stopped()}
        for contender, count in Counter(stopped.values()).items():
            if count > 1:
                problem = f"the runs of {contender!r} end where they reach the target, so their last values say little"
                logging.getLogger(__name__).warning("Comparison.best: %s. Choose by 'samples' or 'time_s'.", problem)

    def curve(self, name: str, over: str = "samples", metric: str | None = None) -> list[tuple[float, float]]:
        """Return the mean over the seeds of a metric or the main one, over `round`, `samples`, `time_s` or `bytes`.

        Seeds are tested at different moments, so their curves are interpolated, over the range that all of them cover.
        """
        runs = self.by_name()
        _require("curve", name, list(runs))
        _require("curve", over, AXES)
        metric = metric or self.main_metric
        _require("curve", metric, list(dict.fromkeys((*MEASURES, *self.metrics))))
        xs, ys = align_seeds(runs[name], over, metric)
        return [(float(x), float(y)) for x, y in zip(xs, ys.mean(axis=0), strict=True)] if len(xs) else []

    def plot(
        self,
        path: str | Path | None = None,
        *,
        over: str | Sequence[str] = ("samples", "time_s", "bytes"),
        metric: str | None = None,
        log: str | Sequence[str] = (),
        spread: Spread = "range",
        title: str | None = None,
    ) -> Figure:
        """Plot the curves, and return the matplotlib figure.

        Args:
            path: a file to save it to: `.png`, `.pdf` or `.svg`.
            over: the x axis of each panel: `round`, `samples`, `time_s`, `bytes` or `messages`.
            metric: one of `metrics`; by default the main one.
            log: the axes with a logarithmic scale, such as `("bytes", "loss")`.
            spread: the band around the mean: the `range` of the seeds, one standard deviation (`std`), or None.
        """
        over, log = ([names] if isinstance(names, str) else list(names) for names in (over, log))
        for name in over or [""]:
            _require("plot", name, AXES)
        metric = metric or self.main_metric
        _require("plot", metric, self.metrics)
        for name in log:
            _require("plot", name, (*over, metric))
        _require("plot", spread, ("range", "std", None))
        target = self.target if metric == self.main_metric else None
        return plot_curves(
            self.by_name(), path, target=target, over=over, metric=metric, log=log, spread=spread, title=title
        )

    def plot_summary(
        self, path: str | Path | None = None, *, target: float | None = None, title: str | None = None
    ) -> Figure:
        """Plot a row for each name: its final main metric, and its time, bytes and messages; return the figure.

        With a target, these are the costs to reach it; without, those of the whole run.
        """
        self._warn_of_better_target(target)
        target = self.target if target is None else target
        return plot_summary(self.by_name(), path, metric=self.main_metric, target=target, title=title)

    def save(self, path: str | Path) -> None:
        """Write the points to a `.csv` or `.tsv` file, or everything to a JSON file for `Comparison.load`.

        In a table, text that a spreadsheet would evaluate, such as `+momentum`, gets a leading apostrophe.

        Raises:
            ConfigError: the suffix is that of another format, such as `.xlsx`.
        """
        path = Path(path)
        if names_other_format(path, ".json", *_SEPARATORS):
            hint = "Use .csv or .tsv for a spreadsheet, .json for Comparison.load, or Comparison.plot for a figure"
            raise ConfigError(str(path), f"a comparison cannot be saved as {path.suffix}", hint=hint)
        if (separator := _SEPARATORS.get(path.suffix.lower())) is None:
            runs = [structs.replace(run, models={}, options=_spell_non_finite(run.options)) for run in self.runs]
            write_whole(path, [json.encode(_Stored(runs, self.target)), b"\n"])
            return
        records = self.records()
        fields = (field for field in Point.__struct_fields__ if field != "metrics")
        columns = dict.fromkeys(("name", "seed", *fields, *(key for row in records for key in row)))
        rows: list[list[Any]] = [list(columns), *([row.get(key) for key in columns] for row in records)]
        text = io.StringIO()
        csv.writer(text, delimiter=separator).writerows(map(_escape_formula, row) for row in rows)
        write_whole(path, [text.getvalue().encode()])

    @classmethod
    def load(cls, path: str | Path) -> Comparison:
        """Read the JSON file of `save`, or the directory `--out` of `rolecall compare`.

        A directory without `comparison.json`, as after a kill, has only the runs that succeeded, and no target.

        Raises:
            DataError: it holds no results.
        """
        path = Path(path)
        if path.is_dir() and not (path / "comparison.json").exists():
            return cls(read_runs(path))
        file = path / "comparison.json" if path.is_dir() else path
        hint = "Give a JSON file written by Comparison.save, or the output directory of rolecall compare"
        stored = read_json(file, _Stored, "a saved comparison", hint)
        return cls([structs.replace(run, options=_read_non_finite(run.options)) for run in stored.runs], stored.target)

    def __repr__(self) -> str:
        return format_table(self.summary(), self.metrics) if self.runs else "no runs"

    def _repr_html_(self) -> str:
        """Return the summary table and the curves, for notebooks."""
        metrics = drop_repeated(summary := self.summary(), self.metrics)
        rows = [{key: cell for part in format_row(row, metrics) for key, cell in part.items()} for row in summary]
        if not rows:
            return render_block(render_text("The comparison has no runs."))
        table = render_table(list(rows[0]), [list(row.values()) for row in rows])
        try:
            plot = render_figure(self.plot(), f"test {metrics[0]} by samples, time and bytes")
        except CallerError as error:  # no run has finished, or matplotlib is missing
            plot = render_text(str(error))
        return render_block(table, plot)


class _Stored(msgspec.Struct):
    runs: list[ComparedRun]
    target: float | None = None


def _spell_non_finite(options: dict[str, Any]) -> dict[str, Any]:
    """Return options with `{"float": "inf"}` and the like for the numbers that JSON would turn into None."""
    return {k: {"float": str(x)} if isinstance(x, float) and not math.isfinite(x) else x for k, x in options.items()}


def _read_non_finite(options: dict[str, Any]) -> dict[str, Any]:
    spelled = [{"float": text} for text in ("inf", "-inf", "nan")]
    return {key: float(x["float"]) if x in spelled else x for key, x in options.items()}


def _escape_formula(cell: object) -> object:
    """Return a cell that a spreadsheet shows as it is; numbers stay numbers."""
    is_formula = not isinstance(cell, Number) and str(cell).lstrip().startswith(("=", "+", "-", "@"))
    return f"'{cell}" if is_formula else cell


def _require(method: str, value: Any, known: Sequence[Any]) -> None:
    if value not in known:
        listed = ", ".join(map(repr, known))
        near = nearest(str(value), [str(each) for each in known])
        raise CallerError(f"Comparison.{method}: found {value!r}, expected one of {listed}.{near}")


def _with_options(row: dict[str, Any], run: ComparedRun, is_marked: bool) -> dict[str, Any]:
    row = {**row, "contender": run.contender}
    if is_marked:
        row["unprotected"] = ", ".join(run.unprotected)
    return row | {f"option_{key}" if key in row else key: value for key, value in run.options.items()}


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known and len(known) == len(values) else None


def _summarize(
    all_runs: Sequence[ComparedRun], main: MainMetric, metrics: Sequence[str], target: float | None, is_private: bool
) -> dict[str, Any]:
    runs = [run for run in all_runs if run.points]
    finals = [run.points[-1] for run in runs]
    lasts = [value for final in finals if (value := final.scores.get(main.name)) is not None]
    curves = ([point.scores.get(main.name) for point in run.points] for run in runs)
    peaks = [max((value for value in curve if value is not None), key=main.score, default=None) for curve in curves]
    row: dict[str, Any] = {
        "name": all_runs[0].name,
        "runs": len(runs),
        "failed": len(all_runs) - len(runs),
        "accuracy": _mean([final.accuracy for final in finals]),
        "spread": stdev(lasts) if len(lasts) == len(finals) > 1 else None,
        "best": _mean(peaks),
        **{key: _mean([getattr(final, key) for final in finals]) for key in ("loss", *COSTS)},
        "wall_s": _mean([run.wall_s for run in runs]),
        **{name: _mean([final.scores.get(name) for final in finals]) for name in metrics},
    }
    if is_private:
        spent = [final.epsilon for final in finals if final.epsilon is not None]
        row["epsilon"] = max(spent) if spent and len(spent) == len(finals) else None
    if target is not None:
        reached = [run.reach(target) for run in all_runs]
        row["reached"] = sum(point is not None for point in reached)
        row |= {f"{key}_to_target": _mean([getattr(point, key, None) for point in reached]) for key in COSTS}
    return row
