"""The run directory, which holds all output of a run.

| file                | content                                                                            |
|---------------------|------------------------------------------------------------------------------------|
| `run.json`          | the format version of the directory, and the options of the command                |
| `app.yaml`          | the expanded application; `rolecall run app.yaml` repeats the run, result included |
| `metrics.jsonl`     | every metric since the first round, one JSON object a line, as in the event stream |
| `log.txt`           | statuses, dead letters, what is logged and printed, the traceback of what failed   |
| `model.safetensors` | the last parameters, when the application has any, also of a run that has failed   |
| `trace.jsonl`       | the timeline and traffic of the nodes; see `observe.trace_format`                  |
| `curve.png`         | the curves of accuracy and loss, when matplotlib is installed                      |
| `summary.json`      | how the run ended; written last, so that the other files are complete by then      |

It also has the files of `engines.recovery.checkpoints`, and a resumed run keeps the checkpoint that it started from
for `rolecall replay`. A directory without `run.json` has format 1.
"""

from __future__ import annotations

import json
import os
import platform
import re
import sys
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TextIO

import msgspec

from rolecall import __version__
from rolecall.app.files import save
from rolecall.app.population import compact
from rolecall.app.spec import App
from rolecall.core.data_layout import PREPROCESSING_FILE
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.files import into_place, new_directory
from rolecall.core.records import Audited, DeadLetter, LogLine, Metric, Record, StatusChange
from rolecall.observe.events import Failure, Summary, event_of, line_of, metric_of, printable
from rolecall.runtime.hosting.context import audit_line

FORMAT = 2
RESUMED = "resumed-checkpoint.safetensors"
_NAME_LENGTH = 60
_PATHS = ("application", "runs_dir", "data_dir", "certs", "secret_file", "tensorboard")
_PASSWORD = re.compile(r"(?<=://)([^/:@]*):[^/]*@")


class RunOptions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options of `rolecall run` that a resumed run keeps; the seed is in the checkpoint."""

    application: str | None = None
    engine: str = "local"
    overrides: list[str] = []
    runs_dir: str = "runs"
    data_dir: str | None = None
    certs: str | None = None
    secret_file: str | None = None
    listen: str | None = None
    heartbeat_timeout_s: float | None = None
    on_failure: str | None = None
    workers: str | None = None
    checkpoint_every: int | None = None
    tensorboard: str | None = None
    mlflow: str | None = None
    wandb: str | None = None
    check: bool = False
    offload: str | None = None
    has_offload_object: bool = False  # a script gave one, which cannot be stored
    monitor: bool = False
    min_nodes: int | None = None
    wait_for_nodes_s: float | None = None


def for_storage(options: RunOptions) -> RunOptions:
    """Return options that mean the same from any working directory, without the password of a tracker."""
    paths = {name: path for name in _PATHS if (path := getattr(options, name)) and "://" not in path}
    changes: dict[str, Any] = {name: str(Path(path).absolute()) for name, path in paths.items()}
    if options.mlflow:
        database = options.mlflow.removeprefix("sqlite:///")
        is_file = database != options.mlflow
        changes["mlflow"] = f"sqlite:///{Path(database).absolute()}" if is_file else _PASSWORD.sub(r"\1@", database)
    return msgspec.structs.replace(options, **changes)


class _Manifest(msgspec.Struct):
    format: int
    options: Any = {}


def read_options(directory: Path) -> RunOptions | None:
    """Return the options of the run in a directory; None if it has format 1, or holds only checkpoints.

    Raises:
        DataError: `run.json` is damaged, or of a newer format.
    """
    file = directory / "run.json"
    if not file.is_file():
        return None
    try:
        manifest = msgspec.convert(json.loads(file.read_bytes()), _Manifest)  # msgspec refuses undecodable paths
        if manifest.format > FORMAT:
            problem = f"this run has format {manifest.format}, and this version of rolecall reads up to {FORMAT}"
            raise DataError(file, problem, "Upgrade rolecall")
        return msgspec.convert(manifest.options, RunOptions)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise DataError(file, f"the file is damaged: {error}", "Delete it, and give the options again") from error


def clean_name(name: str, also: str = "") -> str:
    """Return a name for a directory: letters and digits of any script, `_.-`, and the characters in `also`."""
    cleaned = re.sub(rf"[^\w.{re.escape(also)}-]+", "-", unicodedata.normalize("NFC", name)).strip("-.") or "run"
    encoding = sys.getfilesystemencoding()  # which is ASCII in a locale without UTF-8
    return cleaned.encode(encoding, "replace").decode(encoding).replace("?", "-")


class Saveable(Protocol):
    """What can write itself to a file: tensors."""

    def save(self, path: Path, /) -> object: ...


class RunDirectory:
    """The directory of one run; open from the moment it is created until `close`.

    On a full disk, methods raise a `ConfigError` that names the directory. Files are written whole or not at all,
    except the logs.

    Args:
        path: an empty directory.
        charge: called with the size of each write, and may raise `OSError`: in a simulation,
            `sim.disk("server").charge` puts the directory on a disk that may be full.
    """

    def __init__(self, path: Path, charge: Callable[[int], None] = lambda size: None) -> None:
        self.path, self._charge = path, charge
        self.checkpoint_every: int | None = None
        """The option of the run, which `summary.json` has too: in virtual time it decides what happens when."""
        self.has_checkpoints = False
        """Whether they were asked for without that option; the summary then has it as null."""
        self._metrics: TextIO = (path / "metrics.jsonl").open("w", encoding="utf-8")
        self._log: TextIO = (path / "log.txt").open("w", encoding="utf-8", errors="backslashreplace")
        self._audit: TextIO | None = None
        self._earlier_s = 0.0

    @classmethod
    def create(cls, runs_dir: Path, name: str, *, now: datetime) -> RunDirectory:
        """Create `<runs_dir>/<time>-<name>/` and return it; raise `ConfigError` where nothing can be written.

        Runs of one name begun in the same second are numbered: `...-fedavg`, `...-fedavg-2`.
        """
        stem = f"{now:%Y%m%d-%H%M%S}-{clean_name(name)[:_NAME_LENGTH]}"
        try:
            runs_dir.mkdir(parents=True, exist_ok=True)
            return cls(new_directory(runs_dir, stem))
        except OSError as error:
            raise ConfigError(
                f"--runs-dir {runs_dir}",
                f"the run directory cannot be created ({error.strerror or error})",
                hint="Choose a writable directory, such as --runs-dir /tmp/runs",
            ) from error

    @classmethod
    def claim(cls, path: Path) -> RunDirectory:
        """Open a new or empty directory; if it holds another run, create `<path>-2`, `<path>-3` and so on."""
        path, hint = Path(os.path.abspath(path)), 'Give a new directory, such as run_dir="runs/first"'
        try:
            path.mkdir(parents=True, exist_ok=True)
            if any(path.iterdir()) and not (path / "metrics.jsonl").exists():
                raise ConfigError("run_dir", f"{path} has other files, which the run might overwrite", hint=hint)
            try:
                (path / "metrics.jsonl").touch(exist_ok=False)  # atomic, for runs that start together
            except FileExistsError:
                path = new_directory(path.parent, path.name)
            return cls(path)
        except OSError as error:
            raise ConfigError("run_dir", f"{path} cannot be created ({error.strerror or error})", hint=hint) from error

    def recreate(self) -> bool:
        """Create the directory again if it has been removed; return whether its metrics are gone."""
        with self._recording():
            self.path.mkdir(parents=True, exist_ok=True)
            return not (self.path / "metrics.jsonl").exists()

    def save_app(self, app: App) -> None:
        """Write the expanded application; one of thousands of nodes keeps its ranges."""
        self._keep("app.yaml", partial(save, compact(app)))

    def save_options(self, options: RunOptions) -> None:
        """Write the format version and the options of the command."""
        content = json.dumps({"format": FORMAT, "options": msgspec.to_builtins(options)}, indent=2) + "\n"
        self._keep("run.json", lambda path: path.write_text(content, encoding="utf-8"))

    def save_earlier(self, metrics: Sequence[Metric], write_checkpoint: Callable[[Path], object]) -> None:
        """Write the metrics and the checkpoint that the run resumes from; the time of later metrics continues."""
        self._keep(RESUMED, write_checkpoint)
        self._write(self._metrics, "".join(line_of(event_of(metric)) for metric in metrics))
        self._earlier_s = metrics[-1].time_s if metrics else 0.0

    def replace_metrics(self, metrics: Sequence[Metric]) -> None:
        """Write all metrics of an ended run anew."""
        with suppress(OSError):  # of lines that did not fit
            self._metrics.close()
        text = "".join(line_of(event_of(metric)) for metric in metrics)
        self._keep("metrics.jsonl", lambda path: path.write_text(text, encoding="utf-8"))

    def save_best_model(self, params: Saveable) -> None:
        """Write the parameters of the best round."""
        self._keep("best-model.safetensors", params.save)

    def save_model(self, params: Saveable) -> Path:
        """Write the last parameters, and return their file."""
        self._keep("model.safetensors", params.save)
        return self.path / "model.safetensors"

    def save_preprocessing(self, preprocessing: Saveable) -> None:
        """Write how the rows of a `SiteTable` become the inputs of the model."""
        self._keep(PREPROCESSING_FILE, preprocessing.save)

    def save_curve(self, draw: Callable[[Path], object]) -> None:
        """Call `draw` with the file for the curve; it may write nothing."""
        self._keep("curve.png", draw)

    def record(self, record: Record) -> None:
        """Write one record to `metrics.jsonl`, `log.txt` or `audit.jsonl`, without buffering."""
        if isinstance(record, Metric):
            self._write(self._metrics, line_of({**event_of(record), "time_s": self._earlier_s + record.time_s}))
        elif isinstance(record, Audited):
            self._write(self._audit_log(), audit_line(record.node, record.what, record.facts))
        else:
            self.log(record)

    def log(self, record: StatusChange | DeadLetter | LogLine) -> None:
        """Write one record to `log.txt`."""
        self._write(self._log, f"{record.time_s:12.6f}  {printable(_log_text(record))}\n")

    def _audit_log(self) -> TextIO:
        """Open the audit log at the first audit record."""
        if self._audit is None:
            with self._recording():
                self._audit = (self.path / "audit.jsonl").open("w", encoding="utf-8")
        return self._audit

    def _write(self, file: TextIO, text: str) -> None:
        with self._recording():
            self._charge(len(text.encode(errors="backslashreplace")))
            file.write(text)
            file.flush()

    def _keep(self, name: str, save: Callable[[Path], object]) -> None:
        """Write a file, whole or not at all."""
        with self._recording(), into_place(self.path / name) as unfinished:
            save(unfinished)
            if unfinished.exists():
                self._charge(unfinished.stat().st_size)

    @contextmanager
    def _recording(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise ConfigError(
                str(self.path), f"the run cannot be recorded ({error.strerror or error})",
                hint="Free some disk space, or choose another directory with --runs-dir or run_dir=",
            ) from error  # fmt: skip

    def finish(self, summary: Summary, final: Saveable | None) -> None:
        """Write the final parameters, and how the run ended."""
        if final is not None:
            self.save_model(final)
        with suppress(ConfigError):  # the summary may still fit
            self._write(self._log, f"{summary.wall_s:12.6f}  info     {summary.name} ended: {summary.status}\n")
        self._summarise(summary)

    def fail(self, failure: Failure) -> None:
        """Write how the run failed, with the traceback."""
        try:
            self._write(self._log, printable(f"{failure.status}: {failure.error}\n{failure.traceback}"))
        finally:
            self._summarise(failure)

    def close(self) -> None:
        """Close the files; safe to call twice, and where something could not be written."""
        for file in (self._metrics, self._log, self._audit):
            with suppress(OSError):  # a full disk, which was reported before
                if file is not None:
                    file.close()

    def files(self) -> list[str]:
        """Return the names of the files written so far, sorted."""
        return sorted(path.name for path in self.path.iterdir())

    def _summarise(self, outcome: Summary | Failure) -> None:
        facts = {key: value for key, value in msgspec.structs.asdict(outcome).items() if not key.endswith("traceback")}
        if self.checkpoint_every is not None or self.has_checkpoints:
            facts["checkpoint_every"] = self.checkpoint_every
        content = msgspec.json.format(msgspec.json.encode({**facts, "versions": versions()}), indent=2)
        self._keep("summary.json", lambda path: path.write_bytes(content + b"\n"))


def read_metrics(directory: Path) -> list[Metric]:
    """Return the metrics in a run directory, if it has any; a run that was killed may have left half of a last line."""
    file = directory / "metrics.jsonl"
    lines = file.read_bytes().splitlines(keepends=True) if file.is_file() else []
    metrics = []
    for number, line in enumerate(lines, 1):
        try:
            metrics.append(metric_of(json.loads(line)))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            if line.endswith(b"\n"):
                raise DataError(f"{file}:{number}", "this line is not a metric", "Repair or remove it") from error
    return metrics


def versions() -> dict[str, str]:
    """Return the versions of Python, rolecall, numpy and torch, on which a result may depend."""
    found = {"python": platform.python_version(), "rolecall": __version__}
    found.update({name: str(sys.modules[name].__version__) for name in ("numpy", "torch") if name in sys.modules})
    return found


def _log_text(record: StatusChange | DeadLetter | LogLine) -> str:
    match record:
        case StatusChange():
            return f"status   {record.role} is {record.status}"
        case DeadLetter():
            return f"dead     {record.kind} to {record.role}.{record.channel}: {record.reason}"
        case LogLine():
            return f"{record.level:<7}  {record.source}: {record.text}"
