"""The file of a checkpoint: its content, its format version and its checksum.

It is a safetensors file. Formats 1 and 2 have one tensor for each array, and all other content in the header.

| format | differences                                                                                   |
|--------|-----------------------------------------------------------------------------------------------|
| 1      | no version and no checksum; metrics, parameters and the best model are in the files beside it |
| 2      | the header has `rolecall.format`, and `rolecall.checksum`: the CRC-32 of all of the content   |
| 3      | the header has no content, which may thus have any size; see `segment_files`                  |
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np

from rolecall.app.conversion import leaves, read
from rolecall.app.spec import dotted
from rolecall.core.errors import ConfigError, DataError, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, MetricValue
from rolecall.core.tensor_buffers import CHECKPOINT_FORMAT_KEY, Array, read_safetensors
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModel, ScoredRound
from rolecall.engines.node.models import HeldModel
from rolecall.engines.node.reports import Legend, TypedValue
from rolecall.observe.run_directory import read_metrics
from rolecall.wire import Segment, decode, encode
from rolecall.wire.serialization.limits import ANY_SIZE
from rolecall.wire.serialization.segment_files import (
    CHECKSUM,
    SEGMENTS,
    compute_checksum,
    read_metadata,
    read_segments,
    write_segments,
)

FORMAT: Final = 3

_VALUE, _FORMAT = "rolecall.value", CHECKPOINT_FORMAT_KEY
_DAMAGED_HINT: Final = "Copy it again, or resume from another checkpoint"
_BLOCK: Final = 1024
_Rows = list[tuple[float, str, dict[str, MetricValue]]]
START_FROM_WEIGHTS: Final = "To start from the weights only, load model.safetensors into your model, and omit resume"


class UnsentLayers(msgspec.Struct, frozen=True):
    """The entries of a role's model beside its parameters, with their checksums; None for those that it has trained."""

    role: RoleId
    checksums: dict[str, int | None]


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a run needs to resume.

    Attributes:
        application, seed: those of the run.
        round: how many rounds had been done.
        score: the main metric after that round, negated if it should fall; None where it was not tested.
        best: the highest score of all checkpoints of the run so far.
        best_model: the best tested round so far, which need not have a checkpoint.
        data: what the data of each role was made of.
        parameters: those of the application, see `describe_parameters`.
        packed_metrics: all metrics so far, see `MetricPacker`.
        frozen: the checksums of the model's entries that no state has; None in format 1.
        unsent: the frozen and personal layers of the saved model; None before version 0.4.
        legends: how the data of one role of each name numbered their features and classes.
        criterion: what the scores are of, `main max NAME` or an `EarlyStopping.criterion`; None for the default.
        preprocessing: that of the run's `SiteTable`, as JSON.
        held_out: the fingerprint of the held-out data of clients.
        ledger: the privacy ledger, see `Ledger.pack`; None without one, and before version 0.4.
        job: identifies the run within its Slurm job, which resumes it after a requeue.
        absent: the roles whose states are those of an earlier checkpoint, since they were lost.
    """

    application: str
    seed: int
    round: int
    roles: dict[RoleId, TypedValue]
    score: float | None = None
    best: float | None = None
    data: dict[RoleId, str] = {}
    best_model: BestModel | None = None
    parameters: dict[str, str] = {}
    packed_metrics: Array | None = None
    frozen: dict[str, int] | None = None
    legends: dict[RoleId, Legend] = {}
    criterion: str | None = None
    ledger: Array | None = None
    preprocessing: str | None = None
    held_out: dict[RoleId, str] = {}
    job: str | None = None
    unsent: UnsentLayers | None = None
    absent: list[RoleId] = []

    def metrics(self) -> list[Metric]:
        """Return what was logged up to this checkpoint, by time."""
        rows = [] if self.packed_metrics is None else msgspec.msgpack.decode(self.packed_metrics.data, type=_Rows)
        return [Metric(time_s, RoleId(role), values) for time_s, role, values in sorted(rows, key=lambda row: row[0])]


class MetricPacker:
    """Packs the metrics for one checkpoint after another, and reuses the blocks that have not changed.

    Times continue from the last of the `earlier` metrics, which come first.
    """

    def __init__(self, earlier: Sequence[Metric] = ()) -> None:
        self._earlier, self._earlier_s = earlier, earlier[-1].time_s if earlier else 0.0
        self._first: bytes | None = None
        self._blocks: dict[int, tuple[list[Metric], bytes]] = {}

    def pack(self, metrics: list[Metric]) -> Array:
        """Return a MessagePack array of rows, as bytes: the header of a safetensors file is limited in size."""
        if self._first is None:
            self._first = _pack_rows(self._earlier, 0.0)
        parts = [_array_header(len(self._earlier) + len(metrics)), self._first]
        for start in range(0, len(metrics), _BLOCK):
            block = metrics[start : start + _BLOCK]
            if start not in self._blocks or self._blocks[start][0] != block:
                self._blocks[start] = block, _pack_rows(block, self._earlier_s)
            parts.append(self._blocks[start][1])
        return np.frombuffer(b"".join(parts), np.uint8)


def _pack_rows(metrics: Sequence[Metric], earlier_s: float) -> bytes:
    encode_row = msgspec.msgpack.Encoder(enc_hook=str.__str__).encode
    rows = b"".join(encode_row((earlier_s + metric.time_s, metric.role, metric.values)) for metric in metrics)
    msgspec.msgpack.decode(_array_header(len(metrics)) + rows, type=_Rows)  # or a resume would find the fault
    return rows


def _array_header(count: int) -> bytes:
    return b"\xdd" + count.to_bytes(4)


def describe_parameters(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Return the numbers and texts among an application's parameters, as text by dotted name."""
    found = leaves(dict(parameters), ())
    return {dotted(path): repr(value) for path, value in found if isinstance(value, str | int | float | None)}


def write_checkpoint(file: Path, checkpoint: Checkpoint) -> None:
    """Write a checkpoint atomically; it replaces the old file only if it can be read back.

    Raises:
        OSError: it cannot be written.
        RolecallError: it cannot be encoded, or read back.
    """
    segments = encode(checkpoint, where=str(file))
    decode(segments, Checkpoint, limits=ANY_SIZE, where=str(file))  # `write_segments` checks only the bytes
    write_segments(file, {_FORMAT: str(FORMAT), SEGMENTS: str(len(segments))}, segments)


def read_checkpoint(file: Path) -> Checkpoint:
    """Return the checkpoint in a file of any released format.

    Raises:
        DataError: it is damaged, is no checkpoint, or was written by a newer version.
    """
    checkpoint, version = _read(file)
    return _upgrade(checkpoint, file.parent) if version == 1 else checkpoint


def _read(file: Path) -> tuple[Checkpoint, int]:
    metadata = read_metadata(file)
    has_checksum = _FORMAT in metadata or CHECKSUM in metadata
    version = metadata.get(_FORMAT, "")
    if version.isdecimal() and len(version) < 10 and int(version) > FORMAT:
        problem = f"this checkpoint has format {version}, and this version of rolecall reads formats up to {FORMAT}"
        raise DataError(file, problem, "Upgrade rolecall")
    if not has_checksum and _VALUE not in metadata:
        hint = f"Name the directory, or last-checkpoint.safetensors in it. {START_FROM_WEIGHTS}"
        raise DataError(file, "this is not a checkpoint", hint)
    try:
        segments = read_segments(file) if version == str(FORMAT) else _read_older(file, has_checksum)
        checkpoint = decode(segments, Checkpoint, limits=ANY_SIZE, where="its content")
    except DataError:
        raise
    except (KeyError, ValueError, RolecallError) as error:
        raise DataError(file, f"the checkpoint is damaged: {error}", _DAMAGED_HINT) from error
    return checkpoint, int(version) if has_checksum else 1


def _read_older(file: Path, has_checksum: bool) -> list[Segment]:
    """Return the segments in a file of format 2 or, without a checksum, of format 1."""
    metadata, entries = read_safetensors(file)
    arrays = [entries[str(number)]["data"] for number in range(1, len(entries) + 1)]
    segments = [base64.b64decode(metadata[_VALUE]), *arrays]
    if has_checksum and (metadata.get(_FORMAT) != "2" or metadata.get(CHECKSUM) != compute_checksum(segments)):
        raise ValueError("its checksum does not match its content")
    return segments


# ------------------------------------------------------------------------------------------------------------- format 1


def _upgrade(checkpoint: Checkpoint, directory: Path) -> Checkpoint:
    """Complete a checkpoint of format 1 from the files beside it, as far as they exist."""
    metrics = [metric for metric in read_metrics(directory) if not is_after(metric, checkpoint.round)]
    return msgspec.structs.replace(
        checkpoint,
        best_model=_best_beside(directory, checkpoint.round),
        parameters=_parameters_beside(directory),
        packed_metrics=MetricPacker().pack(metrics),
    )


def is_after(metric: Metric, round: int) -> bool:
    """Return whether a metric belongs to a later round."""
    own = metric.values.get("round")
    return isinstance(own, int) and own > round


def list_until(metrics: Sequence[Metric], leader: RoleId, round: int) -> list[Metric]:
    """Return the metrics until the end of a role's round, by time.

    Other roles may count several steps as rounds in one of its own, so all stay that precede its results of that round.
    """
    ordered = sorted(metrics, key=lambda metric: metric.time_s)
    results = (
        index
        for index, metric in enumerate(ordered)
        if metric.role == leader and metric.values.get("round") == round
        if any(name != "round" and not isinstance(value, str) for name, value in metric.values.items())
    )
    end = next(results, 0)
    return [metric for index, metric in enumerate(ordered) if index < end or not is_after(metric, round)]


def _best_beside(directory: Path, last_round: int) -> BestModel | None:
    saved, model = directory / "best-checkpoint.safetensors", directory / "best-model.safetensors"
    if not saved.exists() or not model.exists():
        return None
    best, version = _read(saved)
    if version != 1 or best.score is None or best.round > last_round:
        return None
    return BestModel(ScoredRound(best.round, best.score), HeldModel(Tensors.load(model)))


def _parameters_beside(directory: Path) -> dict[str, str]:
    file = directory / "app.yaml"
    try:
        tree = read(file.read_text(encoding="utf-8"), str(file)).tree
    except OSError, UnicodeDecodeError, ConfigError:  # only a run directory has it, and resuming does not need it
        return {}
    parameters = tree.get("parameters") if isinstance(tree, dict) else None
    return describe_parameters(parameters) if isinstance(parameters, dict) else {}
