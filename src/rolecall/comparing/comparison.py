"""Comparisons: specifications of their runs, stored results, their summary over the seeds, and a figure."""

from __future__ import annotations

import csv
import hashlib
import importlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
from msgspec import json

from rolecall.app.expansion import expand
from rolecall.app.files import written
from rolecall.app.importing import modules, sources
from rolecall.app.spec import App
from rolecall.app.validation import validate
from rolecall.comparing.measuring import Measured, Point, measure
from rolecall.comparing.workload import Workload, application, model_of
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.files import write_whole
from rolecall.core.imports import require_package
from rolecall.learn import test_set
from rolecall.observe.run_directory import versions

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class Amount(msgspec.Struct, frozen=True, kw_only=True):
    """Training budget in samples; the model is tested after `every` so many, on so many samples of the test data."""

    budget: int
    every: int
    test_samples: int


class RunSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a comparison; runs that differ only in their seed have the same `label`."""

    label: str
    architecture: str
    overrides: tuple[str, ...]
    seed: int
    work: Workload
    amount: Amount

    def app(self) -> App:
        """Return the expanded application."""
        return expand(application(self.architecture, self.work, self.overrides), seed=self.seed)

    @property
    def key(self) -> str:
        """A hash of everything that determines the result: the expanded application, the workload and the amount."""
        app = self.app()
        tree = {
            key: value for key, value in written(app).items() if key != "import_from"
        }  # a directory of this machine
        decides = [tree, msgspec.to_builtins(self.work), msgspec.to_builtins(self.amount)]
        if own := sources(modules(tree)):  # the file of the user's model, which may change
            decides.append(own)
        return hashlib.blake2b(json.encode(decides, order="sorted"), digest_size=8).hexdigest()


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Stored result of one run."""

    key: str
    spec: RunSpec
    measured: Measured
    versions: dict[str, str]


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """Means over the runs of one label; `spread` is the standard deviation of their accuracy.

    `bytes` and `messages` count arguments, results and events that roles sent to other nodes. `virtual_s` is the time
    in the simulation, `wall_s` the real time of a run.
    """

    name: str
    runs: int
    accuracy: float
    spread: float
    best: float
    samples: float
    virtual_s: float
    bytes: float
    messages: float
    wall_s: float


class Store:
    """Results in a directory, one file each."""

    def __init__(self, directory: Path) -> None:
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            problem = f"the directory cannot be created ({error.strerror or error})"
            raise ConfigError(f"--out {directory}", problem, hint="Name one you may write to") from error
        self.directory = directory

    def path(self, spec: RunSpec, key: str) -> Path:
        """Return the file of a result."""
        return self.directory / f"{spec.architecture}-seed{spec.seed}-{key}.json"

    def find(self, spec: RunSpec) -> Result | None:
        """Return the stored result of a run, or None; raise `DataError` for an invalid file."""
        key = spec.key
        path = self.path(spec, key)
        try:
            result = json.decode(path.read_bytes(), type=Result)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise DataError(path, f"this is no result ({error})", hint="Remove it, and it is made again") from None
        if result.key != key:
            raise DataError(path, "this is the result of other settings", hint="Remove it, and it is made again")
        return msgspec.structs.replace(result, spec=spec)  # the label may differ in another comparison

    def save(self, result: Result) -> None:
        """Write a result, whole or not at all."""
        content = json.format(json.encode(result), indent=1) + b"\n"
        write_whole(self.path(result.spec, result.key), [content])


def execute(spec: RunSpec, on_point: Callable[[Point], None] = lambda point: None) -> Result:
    """Carry out a run in this process; see `measure` for the errors."""
    app = spec.app()
    validate(app)
    element = model_of(spec.work)
    make: Any = element.class_ or element.factory
    model = make(**element.options)
    amount = msgspec.structs.asdict(spec.amount)
    measured = measure(app, model=model, test=test_set(spec.work.dataset), on_point=on_point, **amount)
    return Result(key=spec.key, spec=spec, measured=measured, versions=versions())


def _by_label(results: Iterable[Result]) -> dict[str, list[Measured]]:
    labels: dict[str, list[Measured]] = {}
    for result in results:
        labels.setdefault(result.spec.label, []).append(result.measured)
    return labels


def summarize(results: Iterable[Result]) -> list[Row]:
    """Return a row for each label, in the order of their first results."""
    rows = []
    for label, runs in _by_label(results).items():
        finals = [run.final for run in runs]
        accuracies = [final.accuracy for final in finals]
        rows.append(
            Row(
                name=label,
                runs=len(runs),
                accuracy=fmean(accuracies),
                spread=stdev(accuracies) if len(runs) > 1 else 0.0,
                best=fmean(run.best for run in runs),
                samples=fmean(final.samples for final in finals),
                virtual_s=fmean(final.time_s for final in finals),
                bytes=fmean(final.bytes for final in finals),
                messages=fmean(final.messages for final in finals),
                wall_s=fmean(run.wall_s for run in runs),
            )
        )
    return rows


# -------------------------------------------------------------------------------------------------------------- points


def save_points(path: Path, results: Iterable[Result]) -> None:
    """Write every point of every run to a CSV file."""
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(("name", "seed", *Point.__struct_fields__))
        for result in results:
            for point in result.measured.points:
                writer.writerow((result.spec.label, result.spec.seed, *msgspec.structs.astuple(point)))


_PANELS: tuple[tuple[str, Callable[[Point], float]], ...] = (
    ("thousand samples trained", lambda point: point.samples / 1e3),
    ("megabytes sent", lambda point: point.bytes / 1e6),
    ("virtual seconds", lambda point: point.time_s),
)


def save_figure(path: Path, results: Sequence[Result], *, title: str) -> bool:
    """Plot accuracy against samples, bytes and time to a file (`.png` or `.svg`); return False without results.

    A line is the mean over the seeds; the band around it goes from the lowest to the highest. Raise
    `MissingDependency` without matplotlib, and `OSError` when the file cannot be written.
    """
    if not results:
        return False
    with require_package("matplotlib", needed_for=f"the plot {path.name}", extra="plots"):
        importlib.import_module("matplotlib.figure")
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12.0, 3.8), dpi=100, layout="constrained")
    panels: list[Axes] = list(figure.subplots(1, len(_PANELS), sharey=True))
    for axes, (what, of) in zip(panels, _PANELS, strict=True):
        for label, runs in _by_label(results).items():
            _plot(axes, label, runs, of)
        axes.set_xlabel(what)
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("accuracy")
    for text in panels[-1].legend(frameon=False, loc="lower right").get_texts():
        text.set_parse_math(False)
    figure.suptitle(title, x=0.01, ha="left", parse_math=False)
    figure.savefig(path)
    return True


def _plot(axes: Axes, label: str, runs: Sequence[Measured], of: Callable[[Point], float]) -> None:
    count = min(len(run.points) for run in runs)
    x = np.array([[of(point) for point in run.points[:count]] for run in runs])
    y = np.array([[point.accuracy for point in run.points[:count]] for run in runs])
    (line,) = axes.plot(x.mean(axis=0), y.mean(axis=0), label=label, linewidth=1.5, marker="." if count < 40 else "")
    if len(runs) > 1:
        axes.fill_between(x.mean(axis=0), y.min(axis=0), y.max(axis=0), color=line.get_color(), alpha=0.15, linewidth=0)
