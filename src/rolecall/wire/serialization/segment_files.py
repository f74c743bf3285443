"""Safetensors files that hold any number of segments of any size.

Safetensors reads no header above 100 MB, so nothing that grows is in the header. There are two tensors: `sizes`, with
the size of each segment, and `content`, with their bytes. The header has the CRC-32 of both.

Many roles may hold the same model. So a segment that repeats an earlier one has no content, and its entry in `sizes`
is `2**63` plus the index of that one.
"""

from __future__ import annotations

import os
import zlib
from collections import Counter
from collections.abc import Buffer, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec
import numpy as np

from rolecall.core.errors import DataError
from rolecall.core.files import write_whole
from rolecall.core.tensor_buffers import safetensors_header
from rolecall.wire.serialization.extensions import Segment

CHECKSUM: Final = "rolecall.checksum"
SEGMENTS: Final = "rolecall.segments"
"""How many of the segments encode the file's value; the others are its attachment."""
HEADER_BYTES: Final = 100_000_000
"""The largest header that safetensors reads."""
_SIZE: Final = np.dtype("<u8")
_BLOCK_BYTES: Final = 4 << 20
_REPEAT: Final = 1 << 63
_REPEATED_BYTES: Final = 1024
"""The size from which a segment is worth comparing with others."""


class _Header(msgspec.Struct):
    metadata: dict[str, str] | None = msgspec.field(default=None, name="__metadata__")
    sizes: Any = None


def compute_checksum(segments: Iterable[Buffer]) -> str:
    """Return the CRC-32 of the bytes of all segments, as it stands in a header."""
    crc = 0
    for segment in segments:
        crc = zlib.crc32(segment, crc)
    return f"crc32:{crc:08x}"


def write_segments(path: Path, metadata: Mapping[str, str], segments: Sequence[Segment]) -> None:
    """Write segments atomically; the file replaces the old one only after it has been read back.

    Raises:
        OSError: it cannot be written.
        DataError: it cannot be read back.
    """
    repeats = _find_repeats(segments)
    table = [_REPEAT + repeats[index] if index in repeats else len(each) for index, each in enumerate(segments)]
    sizes, stored = np.array(table, _SIZE).tobytes(), [each for at, each in enumerate(segments) if at not in repeats]
    total, checksum = sum(map(len, stored)), compute_checksum([sizes, *stored])
    entries = {
        "sizes": {"dtype": "U64", "shape": [len(segments)], "data_offsets": [0, len(sizes)]},
        "content": {"dtype": "U8", "shape": [total], "data_offsets": [len(sizes), len(sizes) + total]},
    }
    header = safetensors_header({**metadata, CHECKSUM: checksum}, entries)

    def verify(written: Path) -> None:
        with written.open("rb") as file:
            blocks = iter(lambda: file.read(_BLOCK_BYTES), b"")
            if file.read(len(header)) != header or compute_checksum(blocks) != checksum:
                raise DataError(path, "what was written cannot be read back", "Check the disk")

    write_whole(path, [header, sizes, *stored], verify=verify)


def _find_repeats(segments: Sequence[Segment]) -> dict[int, int]:
    """Return the index of the first equal segment for each that repeats one."""
    counts, firsts, repeats = Counter(map(len, segments)), dict[tuple[int, int], int](), dict[int, int]()
    for index, segment in enumerate(segments):
        if len(segment) >= _REPEATED_BYTES and counts[len(segment)] > 1:
            first = firsts.setdefault((len(segment), zlib.crc32(segment)), index)
            if first != index and _are_equal(memoryview(segments[first]), memoryview(segment)):
                repeats[index] = first
    return repeats


def _are_equal(first: memoryview, second: memoryview) -> bool:
    """Compare two segments of one size in blocks; `==` of memoryviews is many times slower."""
    blocks = (slice(start, start + _BLOCK_BYTES) for start in range(0, len(first), _BLOCK_BYTES))
    return all(bytes(first[block]) == bytes(second[block]) for block in blocks)


def read_metadata(path: Path) -> dict[str, str]:
    """Return the metadata of any safetensors file without reading its tensors; raises `DataError`."""
    with _opened(path) as (_, header):
        return header.metadata or {}


def read_segments(path: Path) -> list[Segment]:
    """Return what `write_segments` wrote, with repeats as one object; raise `DataError` if it is damaged."""
    with _opened(path) as (file, header):
        left = os.fstat(file.fileno()).st_size - file.tell()
        match header.sizes:
            case {"shape": [int(count)]} if 0 <= count * _SIZE.itemsize <= left:
                table = file.read(count * _SIZE.itemsize)
            case _:
                raise ValueError("it has no table of sizes")
        sizes = np.frombuffer(table, _SIZE).tolist()
        if (expected := len(table) + sum(size for size in sizes if size < _REPEAT)) != left:
            raise ValueError(f"its content should have {expected:,} bytes, and has {left:,}")
        segments: list[Segment] = []
        for index, size in enumerate(sizes):
            if size - _REPEAT >= index:
                raise ValueError(f"segment {index} refers to one that does not precede it")
            segments.append(file.read(size) if size < _REPEAT else segments[size - _REPEAT])
    stored = (segment for segment, size in zip(segments, sizes, strict=True) if size < _REPEAT)
    if compute_checksum([table, *stored]) != (header.metadata or {}).get(CHECKSUM):
        hint = "Copy it again, or use another file"
        raise DataError(path, "the file is damaged: its checksum does not match its content", hint)
    return segments


@contextmanager
def _opened(path: Path) -> Iterator[tuple[BinaryIO, _Header]]:
    """Open a file and read its header; a `ValueError` of the body means that the file is incomplete."""
    try:
        with path.open("rb") as file:
            size = int.from_bytes(file.read(8), "little")
            if size > min(HEADER_BYTES, os.fstat(file.fileno()).st_size):
                raise ValueError(f"its header would have {size:,} bytes")
            yield file, msgspec.json.decode(file.read(size), type=_Header)
    except OSError as error:
        raise DataError(path, f"cannot be read: {error.strerror}") from error
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise DataError(path, f"is not a complete safetensors file: {error}") from error
