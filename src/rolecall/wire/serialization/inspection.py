"""Encoded values outside of links: their sizes, fingerprints, a view as JSON, and files."""

from __future__ import annotations

import base64
import hashlib
import math
import os
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar, overload

import msgspec
import numpy as np

from rolecall.core.annotations import type_name
from rolecall.core.errors import DataError, RolecallError, WrongType
from rolecall.core.files import write_whole
from rolecall.core.signatures import accepted_classes
from rolecall.core.tensor_buffers import DTYPES, SAFETENSORS, read_safetensors, safetensors_header
from rolecall.core.tensors import Tensors
from rolecall.wire.serialization.codec import decode, encode, pack
from rolecall.wire.serialization.explain import not_encodable
from rolecall.wire.serialization.extensions import Segment, enc_hook, is_torch, outgoing
from rolecall.wire.serialization.limits import ANY_SIZE, Malformed
from rolecall.wire.serialization.segment_files import SEGMENTS, read_metadata, read_segments, write_segments

_sorted_packer = msgspec.msgpack.Encoder(enc_hook=enc_hook, order="deterministic")


def fingerprint(value: Any, *, where: str = "value") -> bytes:
    """Return 16 bytes that are equal for equal content, and differ after any change of it.

    Neither the order of a dict or set nor the identity of objects counts. The arrays in it are read, not
    copied (CRC-32, which never misses a change of up to 32 adjacent bits; other changes go unnoticed once in
    4 billion). It guards against mistakes, not against forgery. Raises `NotEncodable` as `encode` does.
    """
    try:
        return _digest(pack(value, _sorted_packer))
    except Exception:
        pass
    try:
        return _digest(pack(_sortable(value)))
    except Exception:
        raise not_encodable(value, where.__add__, pack) from None


def _digest(segments: list[Segment]) -> bytes:
    digest = hashlib.blake2b(segments[0], digest_size=16)
    for segment in segments[1:]:
        digest.update(zlib.crc32(segment).to_bytes(4))
    return digest.digest()


def _sortable(value: Any) -> Any:
    """Return `value` with each dict and set as a sorted list, which msgspec can do only for keys of text."""
    if isinstance(value, Tensors):
        return value
    if isinstance(value, Mapping):
        return sorted(((_key(key), _sortable(item)) for key, item in value.items()), key=lambda pair: pair[0])
    if isinstance(value, set | frozenset):
        return sorted(map(_key, value))
    if isinstance(value, list | tuple):
        return [_sortable(item) for item in value]
    fields = getattr(value, "__struct_fields__", None) or getattr(value, "__dataclass_fields__", None)
    if fields and not isinstance(value, type):
        return [_sortable(getattr(value, name)) for name in fields]
    return value


def _key(key: Any) -> bytes:
    return b"".join(pack(key))


# -------------------------------------------------------------------------------------------------------------- sizes

_SMALL = 16  # a number, a flag, None
_SAMPLE = 16  # items of a long collection that are looked at
_LEVELS = 4  # of collections inside one another


def size_bytes(value: Any) -> int:
    """Estimate the size of `value` in bytes without encoding it. The result is exact for arrays and `Tensors`.

    Only the first items of a long collection and the first levels of nesting are inspected, so this takes microseconds.
    """
    return _MEASURES.get(type(value), _other)(value, _LEVELS)


def _size(value: Any, levels: int) -> int:
    return _MEASURES.get(type(value), _other)(value, levels)


def _small(value: Any, levels: int) -> int:
    return _SMALL


def _sized(value: Any, levels: int) -> int:
    return _SMALL + len(value)


def _array(value: Any, levels: int) -> int:
    return _SMALL + int(value.nbytes)


def _items(value: Any, levels: int) -> int:
    if not levels or not value:
        return _SMALL
    sample = [_size(item, levels - 1) for item in islice(value, _SAMPLE)]
    return _SMALL + sum(sample) * len(value) // len(sample)


def _pairs(value: Any, levels: int) -> int:
    if not levels or not value:
        return _SMALL
    sample = [_size(k, levels - 1) + _size(v, levels - 1) for k, v in islice(value.items(), _SAMPLE)]
    return _SMALL + sum(sample) * len(value) // len(sample)


def _fields(value: Any, levels: int) -> int:
    if not levels:
        return _SMALL
    kind: Any = type(value)
    names: Iterable[str] = getattr(kind, "__struct_fields__", getattr(kind, "__dataclass_fields__", ()))
    return _SMALL + sum(_size(getattr(value, name, None), levels - 1) for name in names)


_Measure = Callable[[Any, int], int]

_MEASURES: dict[type, _Measure] = {
    **dict.fromkeys((type(None), bool, int, float), _small),
    **dict.fromkeys((str, bytes, bytearray, memoryview), _sized),
    **dict.fromkeys((Tensors, np.ndarray), _array),
    **dict.fromkeys((tuple, list, set, frozenset), _items),
    dict: _pairs,
}

_BASES: tuple[tuple[type, _Measure], ...] = (
    (msgspec.Struct, _fields),
    (str, _sized),
    (bytes, _sized),
    (Tensors, _array),
    (np.ndarray, _array),
    (np.generic, _array),
    (Mapping, _pairs),
    (Sequence, _items),
    (Set, _items),
)


def _other(value: Any, levels: int) -> int:
    """Measure what is not exactly of one of the common types, such as a role id or a struct."""
    for base, measure in _BASES:
        if isinstance(value, base):
            return measure(value, levels)
    return (_array if is_torch(value) else _fields)(value, levels)


# -------------------------------------------------------------------------------------------------------------- plain

ARRAY_MAX = 64
"""Arrays with more values than these are described, not listed."""


def as_json(value: Any) -> Any:
    """Return a value that could travel between nodes as None, bool, int, float, str, list or dict.

    Structs become dicts; `Tensors` and large arrays become descriptions, such as "float32 [784, 10]". What cannot
    travel becomes its `repr`.
    """
    try:
        return _plain(decode(encode(value)))
    except RolecallError:
        return repr(value)


def _plain(value: Any) -> Any:
    match value:
        case None | bool() | int() | str():
            return value
        case float():
            return value if math.isfinite(value) else None
        case Tensors():
            return {spec.name: str(spec) for spec in value.spec}
        case Mapping():
            return {str(key): _plain(item) for key, item in value.items()}
        case list() | tuple():
            return [_plain(item) for item in value]
        case _:
            return _json_array(value) if hasattr(value, "dtype") else msgspec.to_builtins(value)


def _json_array(value: Any) -> Any:
    if value.size > ARRAY_MAX:
        return f"{value.dtype} {list(value.shape)}"
    return _plain(value.tolist())


T = TypeVar("T")

_VALUE = "rolecall.value"
_ATTACHMENT = "rolecall.attachment"
_HEADER_BYTES = 16 << 20
_ENTRY_BYTES = 128
"""What an array adds to a header at most."""


def save_value(path: str | os.PathLike[str], value: Any, *, attachment: Any = None) -> None:
    """Write any encodable value to a safetensors file, atomically.

    `Tensors` keep their names and shapes. The arrays of other values become one-dimensional tensors named `1`, `2`,
    and so on. Other programs can read both. An `attachment` is a second value, which `load_value` ignores. A
    value whose other content is too large for the file's header is stored as one tensor of bytes.

    Raises:
        NotEncodable: the value cannot be encoded.
        DataError: the file cannot be written.
    """
    try:
        if isinstance(value, Tensors) and attachment is None:
            value.save(path)
            return
        metadata: dict[str, str] = {}
        entries: dict[str, Any] = {}
        arrays: list[Segment] = []

        def add(name: str, raw: Segment, dtype: str) -> None:
            stored, width = (SAFETENSORS[dtype], DTYPES[dtype].itemsize) if dtype in SAFETENSORS else ("U8", 1)
            start = next(reversed(entries.values()))["data_offsets"][1] if entries else 0
            entries[name] = {"dtype": stored, "shape": [len(raw) // width], "data_offsets": [start, start + len(raw)]}
            arrays.append(raw)

        segments, dtypes = _encoded(value, str(path))
        attached = [] if attachment is None else encode(attachment, where=str(path))
        if len(segments[0]) + _ENTRY_BYTES * (len(segments) + len(attached)) > _HEADER_BYTES:
            write_segments(Path(path), {SEGMENTS: str(len(segments))}, [*segments, *attached])
            return
        metadata[_VALUE] = base64.b64encode(segments[0]).decode()
        for number, (raw, dtype) in enumerate(zip(segments[1:], dtypes, strict=True), 1):
            add(str(number), raw, dtype)
        if attached:
            metadata[_ATTACHMENT] = str(len(attached))
            for number, raw in enumerate(attached):
                add(f"{_ATTACHMENT}.{number}", raw, "uint8")
        write_whole(Path(path), [safetensors_header(metadata, entries), *arrays])
    except OSError as error:
        raise DataError(path, f"cannot be written: {error.strerror or error}") from error


def load_attachment(path: str | os.PathLike[str], type: type[T]) -> T | None:
    """Return the attachment of a file that `save_value` wrote, or None; raises as `load_value` does."""
    metadata = read_metadata(Path(path))
    if _ATTACHMENT not in metadata and SEGMENTS not in metadata:
        return None
    try:
        if SEGMENTS in metadata:
            segments = read_segments(Path(path))[int(metadata[SEGMENTS]) :]
            return decode(segments, type, limits=ANY_SIZE, where=str(path)) if segments else None
        _, entries = read_safetensors(Path(path))
        segments = [entries[f"{_ATTACHMENT}.{number}"]["data"] for number in range(int(metadata[_ATTACHMENT]))]
        return decode(segments, type, limits=ANY_SIZE, where=str(path))
    except (KeyError, ValueError, Malformed) as error:
        raise DataError(path, f"the file is damaged: {error}") from error


@overload
def load_value(path: str | os.PathLike[str], type: type[T]) -> T: ...
@overload
def load_value(path: str | os.PathLike[str], type: Any = ...) -> Any: ...
def load_value(path: str | os.PathLike[str], type: Any = Any) -> Any:
    """Return the value of declared type `type` that `save_value` wrote, or `Tensors` from any safetensors file.

    Raises `DataError` for a file that is missing, damaged or of another format, and `WrongType`, which says where,
    for a value of another type.
    """
    metadata = read_metadata(Path(path))
    if _VALUE not in metadata and SEGMENTS not in metadata:
        return _as(type, Tensors.load(path), str(path))
    try:
        if SEGMENTS in metadata:
            segments = read_segments(Path(path))[: int(metadata[SEGMENTS])]
            return decode(segments, type, limits=ANY_SIZE, where=str(path))
        _, entries = read_safetensors(Path(path))
        arrays = [entries[str(i)]["data"] for i in range(1, len(entries) - int(metadata.get(_ATTACHMENT, 0)) + 1)]
        return decode([base64.b64decode(metadata[_VALUE]), *arrays], type, limits=ANY_SIZE, where=str(path))
    except (KeyError, ValueError, Malformed) as error:
        raise DataError(path, f"does not hold a complete value saved by rolecall: {error}") from error


# ---------------------------------------------------------------------------------------------- writing


def _encoded(value: Any, where: str) -> tuple[list[Segment], list[str]]:
    dtypes: list[str] = []
    outgoing.dtypes = dtypes
    try:
        return encode(value, where=where), dtypes
    finally:
        outgoing.dtypes = None


# ---------------------------------------------------------------------------------------------- reading


def _as(type: Any, tensors: Tensors, where: str) -> Tensors:
    if type is not Any and not issubclass(Tensors, accepted_classes(type)):
        raise WrongType(where, type_name(type), "Tensors")
    return tensors
