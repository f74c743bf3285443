"""The file of a checkpoint: its content, its format version and its checksum.

It is a safetensors file, laid out as `rolecall.wire.save_value` lays out values.

| format | differences                                                                                   |
|--------|-----------------------------------------------------------------------------------------------|
| 1      | no version and no checksum; metrics, parameters and the best model are in the files beside it |
| 2      | the header has `rolecall.format`, and `rolecall.checksum`: the CRC-32 of all of the content   |
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable, Mapping
from itertools import accumulate, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
import numpy as np

from rolecall.app.conversion import leaves, read
from rolecall.app.spec import dotted
from rolecall.core.errors import ConfigError, DataError, RolecallError
from rolecall.core.files import write_whole
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, MetricValue
from rolecall.core.tensor_buffers import Array, read_safetensors, safetensors_header
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModel, ScoredRound
from rolecall.engines.node.models import HeldModel
from rolecall.engines.node.reports import Legend, TypedValue
from rolecall.observe.run_directory import read_metrics
from rolecall.wire import WireLimits, decode, encode

if TYPE_CHECKING:
    from typing_extensions import Buffer

FORMAT: Final = 2

_VALUE, _FORMAT, _CHECKSUM = "rolecall.value", "rolecall.format", "rolecall.checksum"
_LIMITS: Final = WireLimits(message_bytes=1 << 62, segments=1 << 30, tensors=1 << 30)
_DAMAGED_HINT: Final = "Copy it again, or resume from another checkpoint"
_Rows = list[tuple[float, str, dict[str, MetricValue]]]


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a run needs to resume.

    Attributes:
        application, seed: those of the run.
        round: how many rounds had been done.
        score: the accuracy of the model after that round, or else minus its loss; None where it was not tested.
        best: the highest score of all checkpoints of the run so far.
        best_model: the best tested round so far, which need not have a checkpoint.
        data: what the data of each role was made of.
        parameters: those of the application, see `describe_parameters`.
        packed_metrics: all metrics so far, see `pack_metrics`.
        frozen: the checksums of the model's entries that no state has; None in format 1.
        legends: how the data of one role of each name numbered their features and classes.
        criterion: what the scores are of, see `EarlyStopping.criterion`; None without early stopping.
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

    def metrics(self) -> list[Metric]:
        """Return what was logged up to this checkpoint, by time."""
        rows = [] if self.packed_metrics is None else msgspec.msgpack.decode(self.packed_metrics.data, type=_Rows)
        return [Metric(time_s, RoleId(role), values) for time_s, role, values in sorted(rows, key=lambda row: row[0])]


def pack_metrics(metrics: Iterable[Metric]) -> Array:
    """Return metrics as an array of bytes: the header of a safetensors file is limited in size, its arrays are not."""
    rows = [(metric.time_s, metric.role, metric.values) for metric in metrics]
    return np.frombuffer(msgspec.msgpack.encode(rows, enc_hook=str.__str__), np.uint8)


def describe_parameters(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Return the numbers and texts among an application's parameters, as text by dotted name."""
    found = leaves(dict(parameters), ())
    return {dotted(path): repr(value) for path, value in found if isinstance(value, str | int | float | None)}


def write_checkpoint(file: Path, checkpoint: Checkpoint) -> None:
    """Write a checkpoint atomically; raises `OSError`."""
    segments = encode(checkpoint, where=str(file))
    head, *arrays = segments
    spans = pairwise(accumulate(map(len, arrays), initial=0))
    entries = {
        str(number): {"dtype": "U8", "shape": [end - start], "data_offsets": [start, end]}
        for number, (start, end) in enumerate(spans, 1)
    }
    metadata = {_FORMAT: str(FORMAT), _CHECKSUM: _checksum(segments), _VALUE: base64.b64encode(head).decode()}
    write_whole(file, [safetensors_header(metadata, entries), *arrays])


def read_checkpoint(file: Path) -> Checkpoint:
    """Return the checkpoint in a file of any released format.

    Raises:
        DataError: it is damaged, is no checkpoint, or was written by a newer version.
    """
    checkpoint, version = _read(file)
    return checkpoint if version == FORMAT else _upgrade(checkpoint, file.parent)


def _read(file: Path) -> tuple[Checkpoint, int]:
    metadata, entries = read_safetensors(file)
    has_checksum = _FORMAT in metadata or _CHECKSUM in metadata
    version = metadata.get(_FORMAT, "")
    if version.isdecimal() and len(version) < 10 and int(version) > FORMAT:
        problem = f"this checkpoint has format {version}, and this version of rolecall reads formats up to {FORMAT}"
        raise DataError(file, problem, "Upgrade rolecall")
    if not has_checksum and _VALUE not in metadata:
        raise DataError(file, "this is not a checkpoint", "Name the directory, or last-checkpoint.safetensors in it")
    try:
        arrays = [entries[str(number)]["data"] for number in range(1, len(entries) + 1)]
        segments = [base64.b64decode(metadata[_VALUE]), *arrays]
        if has_checksum and (version != str(FORMAT) or metadata.get(_CHECKSUM) != _checksum(segments)):
            raise ValueError("its checksum does not match its content")
        checkpoint = decode(segments, Checkpoint, limits=_LIMITS, where="its content")
    except (KeyError, ValueError, RolecallError) as error:
        raise DataError(file, f"the checkpoint is damaged: {error}", _DAMAGED_HINT) from error
    return checkpoint, FORMAT if has_checksum else 1


def _checksum(segments: Iterable[Buffer]) -> str:
    crc = 0
    for segment in segments:
        crc = zlib.crc32(segment, crc)
    return f"crc32:{crc:08x}"


# ------------------------------------------------------------------------------------------------------------- format 1


def _upgrade(checkpoint: Checkpoint, directory: Path) -> Checkpoint:
    """Complete a checkpoint of format 1 from the files beside it, as far as they exist."""
    metrics = [metric for metric in read_metrics(directory) if not is_after(metric, checkpoint.round)]
    return msgspec.structs.replace(
        checkpoint,
        best_model=_best_beside(directory, checkpoint.round),
        parameters=_parameters_beside(directory),
        packed_metrics=pack_metrics(metrics),
    )


def is_after(metric: Metric, round: int) -> bool:
    """Return whether a metric belongs to a later round."""
    own = metric.values.get("round")
    return isinstance(own, int) and own > round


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
    except (OSError, UnicodeDecodeError, ConfigError):  # only a run directory has it, and resuming does not need it
        return {}
    parameters = tree.get("parameters") if isinstance(tree, dict) else None
    return describe_parameters(parameters) if isinstance(parameters, dict) else {}
