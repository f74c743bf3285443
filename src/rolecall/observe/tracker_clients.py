"""One run in TensorBoard, MLflow, or Weights & Biases, each through its own library."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec

from rolecall.app.spec import App
from rolecall.core.imports import require_package
from rolecall.observe.events import Status

_SERVER_PATIENCE_S: Final = 15.0
"""How long a run waits for an MLflow server; its library alone would retry for a quarter of an hour."""
_REFUSED: Final = re.compile(r"[^\w. /-]" if os.name == "nt" else r"[^\w. :/-]")
"""The characters that MLflow refuses in a name."""
_NAME_BYTES: Final = 250
_TEXT_CHARACTERS: Final = 5_000


class TrackedValues(msgspec.Struct, frozen=True):
    """What one role logged at once.

    `position` is the exact place on the x axis, and `step` the whole number that stands for it. `wall_time_s` is in
    seconds since 1970.
    """

    role: str
    numbers: dict[str, float]
    texts: dict[str, str]
    position: float
    step: int
    wall_time_s: float

    def __len__(self) -> int:
        return len(self.numbers) + len(self.texts)


class Tracker(Protocol):
    """A run in a tracker. Its constructor imports the library; its methods may block."""

    patience_s: float | None
    """How long to wait while it makes no progress; None where it needs no network, or limits the time itself."""
    batch_values: int
    """How many values to gather for one call of `log`, if they are waiting already."""

    def begin(self, name: str, app: App) -> None:
        """Create the run."""

    def log(self, batch: Sequence[TrackedValues]) -> None:
        """Log metrics, in their order."""

    def close(self, status: Status) -> None:
        """End the run."""


class _TensorBoard:
    patience_s: float | None = None
    batch_values = 1

    def __init__(self, where: str) -> None:
        with require_package("tensorboard", needed_for=f"tensorboard={where}", extra="tensorboard"):
            from tensorboard.compat.proto import event_pb2, summary_pb2
            from tensorboard.plugins.text.metadata import create_summary_metadata
            from tensorboard.summary.writer.event_file_writer import EventFileWriter
            from tensorboard.util.tensor_util import make_tensor_proto
        self._where = where
        self._event = event_pb2.Event
        self._summary = summary_pb2.Summary
        self._writer_class = EventFileWriter
        self._make_tensor = make_tensor_proto
        self._text_metadata = create_summary_metadata(display_name="", description="")

    def begin(self, name: str, app: App) -> None:
        # Not a `Path`, which would turn s3://bucket into s3:/bucket.
        self._writer = self._writer_class(os.path.join(self._where, name))

    def log(self, batch: Sequence[TrackedValues]) -> None:
        for values in batch:
            self._add_event(values)

    def _add_event(self, values: TrackedValues) -> None:
        summary = self._summary()
        for name, number in values.numbers.items():
            summary.value.add(tag=name, simple_value=number)
        for name, text in values.texts.items():
            # The suffix is that of torch's `add_text`; a tag cannot hold both numbers and text.
            summary.value.add(tag=f"{name}/text_summary", tensor=self._make_tensor(text), metadata=self._text_metadata)
        self._writer.add_event(self._event(wall_time=values.wall_time_s, step=values.step, summary=summary))

    def close(self, status: Status) -> None:
        self._writer.close()


class _MLflowNames:
    """Gives each name one that MLflow accepts and that no other name has.

    With `are_files`, names become paths of files, so that `loss` and `loss/train` cannot both stay as they are.
    """

    def __init__(self, are_files: bool) -> None:
        self._are_files = are_files
        self._given: dict[str, str] = {}
        self._taken: set[str] = set()
        self._directories: set[str] = set()

    def rename(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values under their names in MLflow."""
        new = [name for name in values if name not in self._given]
        for name in sorted(new, key=lambda name: self._clean(name) != name):  # valid names choose first
            self._given[name] = chosen = self._choose(self._clean(name))
            self._taken.add(chosen)
            if self._are_files:
                self._directories.update(self._parents(chosen))
        return {self._given[name]: value for name, value in values.items()}

    def _clean(self, name: str, size_bytes: int = _NAME_BYTES) -> str:
        short = _REFUSED.sub("_", name).encode()[:size_bytes].decode(errors="ignore")
        parts = (part if part.strip(".") else "_" for part in short.split("/"))
        cleaned = re.sub(r"^\.\.", "__", "/".join(parts))
        return cleaned[:size_bytes]

    def _choose(self, name: str) -> str:
        while self._are_files and (file := next(filter(self._taken.__contains__, self._parents(name)), None)):
            name = f"{file}_{name[len(file) + 1 :]}"
        numbered = (f"{self._clean(name, _NAME_BYTES - 10)}_{number}" for number in itertools.count(2))
        candidates = itertools.chain([name], numbered)
        return next(found for found in candidates if found not in self._taken and found not in self._directories)

    def _parents(self, name: str) -> Iterable[str]:
        return (name[: slash.start()] for slash in re.finditer("/", name))


class _MLflow:
    batch_values = 500  # each call is a request, which may have 1,000

    def __init__(self, where: str) -> None:
        with require_package("mlflow", needed_for=f"mlflow={where}", extra="mlflow"):
            from mlflow import MlflowClient, entities
        self._where = where
        self._client_class = MlflowClient
        self._entities = entities
        is_server = where.lower().startswith(("http:", "https:", "databricks:")) or where == "databricks"
        self.patience_s = _SERVER_PATIENCE_S if is_server else None
        self._are_files = not is_server and (where.startswith("file:") or "://" not in where)
        self._metric_names = _MLflowNames(self._are_files)
        self._tag_names = _MLflowNames(self._are_files)

    def begin(self, name: str, app: App) -> None:
        self._client = self._client_class(tracking_uri=self._where)
        experiment = self._find_experiment(os.environ.get("MLFLOW_EXPERIMENT_NAME") or app.name)
        self._run = self._client.create_run(experiment, run_name=name).info.run_id
        facts = _MLflowNames(self._are_files).rename(_facts(app))
        params = [self._entities.Param(key, str(value)[:_TEXT_CHARACTERS]) for key, value in facts.items()]
        self._client.log_batch(self._run, params=params)

    def _find_experiment(self, name: str) -> Any:
        """Return the id of an experiment, which is created if there is none."""
        known = self._client.get_experiment_by_name(name)
        if known is None:
            try:
                return self._client.create_experiment(name)
            except Exception:  # another run of a sweep may have been quicker
                known = self._client.get_experiment_by_name(name)
                if known is None:
                    raise
        return known.experiment_id

    def log(self, batch: Sequence[TrackedValues]) -> None:
        metrics = [
            self._entities.Metric(name, number, int(values.wall_time_s * 1000), values.step)
            for values in batch
            for name, number in self._metric_names.rename(values.numbers).items()
        ]
        texts = {name: text for values in batch for name, text in self._tag_names.rename(values.texts).items()}
        tags = [self._entities.RunTag(name, text[:_TEXT_CHARACTERS]) for name, text in texts.items()]
        self._client.log_batch(self._run, metrics=metrics, tags=tags)

    def close(self, status: Status) -> None:
        self._client.set_terminated(self._run, {"ok": "FINISHED", "failed": "FAILED"}.get(status, "KILLED"))


class _WandB:
    patience_s: float | None = None
    batch_values = 1

    def __init__(self, where: str) -> None:
        with require_package("wandb", needed_for=f"wandb={where}", extra="wandb"):
            from wandb import init
        self._where = where
        self._init = init

    def begin(self, name: str, app: App) -> None:
        entity, _, project = self._where.rpartition("/")
        self._run = self._init(
            entity=entity or None, project=project, name=name, config=_facts(app), reinit="create_new"
        )
        self._run.define_metric("*", step_metric="step")  # roles do not log in the order of their rounds

    def log(self, batch: Sequence[TrackedValues]) -> None:
        for values in batch:
            self._run.log({**values.numbers, **values.texts, "step": values.position})

    def close(self, status: Status) -> None:
        self._run.finish(exit_code=0 if status in ("ok", "stopped") else 1)


TRACKERS: Final[Mapping[str, Callable[[str], Tracker]]] = {
    "tensorboard": _TensorBoard,
    "mlflow": _MLflow,
    "wandb": _WandB,
}


def _facts(app: App) -> dict[str, Any]:
    return {**app.parameters, "seed": app.seed}
