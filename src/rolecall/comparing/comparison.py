"""The runs of `rolecall compare`: their specifications, and their stored results."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import json

from rolecall.app.files import written
from rolecall.app.importing import modules, sources
from rolecall.app.spec import App, with_fields
from rolecall.app.validation import validate
from rolecall.comparing.api import measure_application
from rolecall.comparing.contenders import OptionText, builder_file, find_contender
from rolecall.comparing.fingerprints import Fingerprint, SharedParts
from rolecall.comparing.meter import BudgetUnit, Measured, Point
from rolecall.comparing.runs import ComparedRun
from rolecall.comparing.workload import Workload, application, apply_dataset, read_overrides, read_varied, shared_work
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.files import write_whole
from rolecall.learn.data.loading import about, load
from rolecall.learn.data.sources import ENVIRONMENT
from rolecall.observe.run_directory import versions

METHOD: Final = 2
"""Part of each key. It changes with the way of measuring, so that older results are not mixed with new ones."""


class Amount(msgspec.Struct, frozen=True, kw_only=True):
    """The budget of a run, and how it is tested; see `rolecall.comparing.meter.measure`."""

    budget: int | float
    every: int | float
    test_samples: int
    unit: BudgetUnit = "samples"
    stop_at: float | None = None
    on_clients: bool = False


class RunSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a comparison; runs that differ only in their seed have the same `label`.

    `architecture` names the builder, `contender` is its name in the comparison, and `varied` are the keys of the
    overrides that a sweep has set. `unprotected` and `main_metric` are those of `ComparedRun`.
    """

    label: str
    architecture: str
    overrides: tuple[str, ...]
    seed: int
    work: Workload
    amount: Amount
    contender: str | None = None
    varied: tuple[str, ...] = ()
    unprotected: tuple[str, ...] = ()
    main_metric: str | None = None

    def app(self) -> App:
        """Return the expanded application."""
        app = application(self.architecture, self.work, self.overrides, self.seed)
        return with_fields(app, main_metric=self.main_metric or app.main_metric)

    @property
    def key(self) -> str:
        """A hash of everything that determines the result, including the user's own source files."""
        builder = find_contender(self.architecture, self.architecture).builder
        own = [getattr(builder, "func", builder).__module__, self.work.model.partition(":")[0]]
        own += OptionText(self.architecture).modules
        own += [module for text in read_overrides(self.overrides).values() for module in text.modules]
        objects = Fingerprint()

        def describe_object(value: object) -> Any:
            return [objects.reference(value, inline=False), self.architecture, self.overrides]

        tree = {key: value for key, value in written(self.app(), describe_object).items() if key != "import_from"}
        own += [*modules(tree), *objects.modules]
        parts = [METHOD, tree, msgspec.to_builtins(self.work), msgspec.to_builtins(self.amount), sources(own)]
        if objects.table:  # other applications keep their keys
            parts.append(objects.digest())
        if (data_dir := os.environ.get(ENVIRONMENT)) and (
            data := _hash_data(apply_dataset(self.work, self.overrides)[0].dataset, data_dir)
        ):
            parts.append(data)
        if file := builder_file(self.architecture):
            parts.append(file.read_bytes())
        return hashlib.blake2b(json.encode(parts, order="sorted"), digest_size=8).hexdigest()


@cache
def _hash_data(name: str, data_dir: str) -> str | None:
    """Return a hash of a dataset's contents if its files are in `data_dir`, which can hold a variant of it."""
    if (found := about(name).found()) is None or not found.resolve().is_relative_to(Path(data_dir).resolve()):
        return None
    hashed = hashlib.blake2b(digest_size=8)
    for data in load(name), load(name, "test"):
        for array in data.x, data.y:
            hashed.update(np.ascontiguousarray(array).data)
    return hashed.hexdigest()


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The stored result of one run."""

    key: str
    spec: RunSpec
    measured: Measured
    versions: dict[str, str]

    def as_run(self) -> ComparedRun:
        """Return it as a run of a `Comparison`."""
        return run_of(self.spec, points=self.measured.points, wall_s=self.measured.wall_s)


def run_of(spec: RunSpec, **outcome: Any) -> ComparedRun:
    """Return the run of a specification with its points, or its error."""
    contender = spec.contender or spec.architecture
    return ComparedRun(
        name=spec.label,
        contender=contender,
        seed=spec.seed,
        options=read_varied(spec.overrides, spec.varied),
        unprotected=spec.unprotected,
        main_metric=spec.main_metric,
        on_clients=spec.amount.on_clients,
        **outcome,
    )


class Store:
    """Results in a directory, one file each."""

    def __init__(self, directory: Path) -> None:
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            problem = f"the directory cannot be created ({error.strerror or error})"
            raise ConfigError(f"--out {directory}", problem, hint="Choose a writable directory") from error
        self.directory = directory
        self._keys: dict[RunSpec, str] = {}

    def path(self, spec: RunSpec, key: str) -> Path:
        """Return the file of a result."""
        name = re.sub(r"[^\w-]+", "_", spec.architecture)[-60:]
        return self.directory / f"{name}-seed{spec.seed}-{key}.json"

    def key(self, spec: RunSpec) -> str:
        """Return the key of a run, which is computed once."""
        if spec not in self._keys:
            self._keys[spec] = spec.key
        return self._keys[spec]

    def find(self, spec: RunSpec) -> Result | None:
        """Return the stored result of a run, or None; raise `DataError` for an invalid file."""
        path = self.path(spec, self.key(spec))
        try:
            result = json.decode(path.read_bytes(), type=Result)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise DataError(path, f"this is not a result file ({error})", hint="Delete it to run it again") from None
        if result.key != self.key(spec):
            raise DataError(path, "this result was computed with other settings", hint="Delete it to run it again")
        return msgspec.structs.replace(result, spec=spec)  # the label may differ in another comparison

    def save(self, result: Result) -> None:
        """Write a result, whole or not at all."""
        content = json.format(json.encode(result), indent=1) + b"\n"
        write_whole(self.path(result.spec, result.key), [content])


def execute(
    spec: RunSpec,
    key: str,
    on_point: Callable[[Point], None] = lambda point: None,
    relay: AbstractContextManager[None] | None = None,
) -> Result:
    """Carry out a run in this process; see `measure` for the errors."""
    app = spec.app()
    validate(app)
    work = shared_work(apply_dataset(spec.work, spec.overrides)[0])
    # The relay begins only here, since the command has shown the warnings of the builder.
    with relay or nullcontext(), SharedParts().watch(app):
        measured = measure_application(app, work, on_point, **msgspec.structs.asdict(spec.amount))
    return Result(key=key, spec=spec, measured=measured, versions=versions())
