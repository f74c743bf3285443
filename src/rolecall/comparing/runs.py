"""The finished runs of a comparison."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.comparing.meter import Measured, Point
from rolecall.comparing.points import choose_metric
from rolecall.comparing.workload import read_varied
from rolecall.core.decoding import decode_unicode
from rolecall.core.errors import DataError
from rolecall.core.tensors import Tensors
from rolecall.learn.data.sources import read_content

T = TypeVar("T")
_LIMIT_BYTES: Final = 1 << 30  # millions of points


class ComparedRun(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a comparison.

    Attributes:
        name: the contender with its varied options, such as `fedavg lr=0.1`; all seeds of it have this name.
        contender: the name of the builder.
        options: the varied options, as numbers or text.
        points: its evaluations, in order. The last uses all test data.
        error: why it failed, if it did; then it has no points.
        wall_s: its wall-clock time in seconds.
        unprotected: `secure` and `privacy`, if they were given for all contenders and this one ran without them.
        main_metric: the main metric with its direction, such as `max f1`, if one was named.
        models: with `keep_models=True`, the models of the last point by role: the server's, or each peer's, or each
            client's personal one. `Comparison.save` omits them.
        on_clients: whether its scores are those on the clients' held-out data; None if an earlier release has saved it.
    """

    name: str
    contender: str
    seed: int
    options: dict[str, Any] = {}
    points: list[Point] = []
    error: str | None = None
    wall_s: float = 0.0
    unprotected: tuple[str, ...] = ()
    main_metric: str | None = None
    models: dict[str, Tensors] = {}
    on_clients: bool | None = None

    def reach(self, target: float) -> Point | None:
        """Return the first point whose main metric is at least as good as `target`, or None."""
        metric = choose_metric(self.points, self.main_metric)
        return next((point for point in self.points if point.has_reached(target, metric)), None)


def mark_unprotected(name: str, missing: str) -> str:
    """Return a name for a table or a figure, with the shared protections that its runs lack."""
    return f"{name} (WITHOUT {missing})" if missing else name


def align_seeds(
    runs: Sequence[ComparedRun], over: str, metric: str
) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return common x values, and a row of interpolated y values for each run; nothing is extrapolated.

    Curves that have no range in common, such as single points, are reduced to their last points at the mean x.
    There are no values if a run that has not failed has none, as after it has diverged.
    """
    pairs = ([(getattr(point, over), point.scores.get(metric)) for point in run.points] for run in runs)
    curves = [np.array(known, float) for each in pairs if (known := [pair for pair in each if None not in pair])]
    if not curves or len(curves) < sum(bool(run.points) for run in runs):
        return np.empty(0), np.empty((0, 0))
    if len(curves) == 1:
        return curves[0][:, 0], curves[0][None, :, 1]
    low, high = max(curve[0, 0] for curve in curves), min(curve[-1, 0] for curve in curves)
    if low > high:
        return np.array([np.mean([curve[-1, 0] for curve in curves])]), np.array([curve[-1:, 1] for curve in curves])
    xs = np.unique(np.concatenate([curve[:, 0] for curve in curves]))
    xs = xs[(xs >= low) & (xs <= high)]
    return xs, np.array([np.interp(xs, curve[:, 0], curve[:, 1]) for curve in curves])


class _StoredSpec(msgspec.Struct):
    label: str
    architecture: str
    seed: int
    contender: str | None = None
    unprotected: tuple[str, ...] = ()
    main_metric: str | None = None
    overrides: tuple[str, ...] = ()
    varied: tuple[str, ...] = ()
    work: Any = None
    amount: Any = None


class _StoredRun(msgspec.Struct):
    """What the result files of every release have."""

    spec: _StoredSpec
    measured: Measured


def read_json(path: Path, kind: type[T], what: str, hint: str) -> T:
    """Return the content of a JSON file of results; raise `DataError` with `hint` if it is not `what` it should be."""
    content = read_content(path, _LIMIT_BYTES, hint)
    try:
        return msgspec.json.decode(decode_unicode(content), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise DataError(path, f"this is not {what} ({error})", hint) from None


def read_runs(directory: Path) -> list[ComparedRun]:
    """Return the runs in the result files of `rolecall compare`; raise `DataError` unless they are one comparison."""
    runs, is_mixed = [], False
    settings: dict[str, object] = {}
    for path in sorted(directory.glob("*-seed*-*.json")):
        stored = read_json(path, _StoredRun, "a result file", "Remove it")
        spec, measured = stored.spec, stored.measured
        own = (spec.overrides, spec.work, spec.amount)
        is_mixed |= settings.setdefault(spec.label, own) != own
        names: dict[str, Any] = {"name": spec.label, "contender": spec.contender or spec.architecture}
        names |= {"seed": spec.seed, "main_metric": spec.main_metric}
        names["options"] = read_varied(spec.overrides, spec.varied) if spec.varied else {}
        names["on_clients"] = spec.amount.get("on_clients") if isinstance(spec.amount, dict) else None
        runs.append(ComparedRun(**names, points=measured.points, wall_s=measured.wall_s, unprotected=spec.unprotected))
    if not runs:
        raise DataError(directory, "there are no results of rolecall compare in it")
    if is_mixed or len({(run.name, run.seed) for run in runs}) < len(runs):
        hint = "Move the files of each comparison into a directory of their own"
        raise DataError(directory, "it holds the results of several comparisons", hint=hint)
    return runs
