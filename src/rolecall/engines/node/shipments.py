"""Values of any size on their way to another node, in parts that messages can hold."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.wire import Segment, decode, encode
from rolecall.wire.serialization.limits import ANY_SIZE, Malformed, WireLimits

PART_BYTES: Final = 64 << 20
"""Bytes of one part, and ..."""
PART_PIECES: Final = 1_024
"""... the pieces in it."""
_SIZE: Final = np.dtype("<u8")


Pieces: TypeAlias = list[npt.NDArray[np.uint8]]
"""Pieces of a shipment, none of which is of two segments."""


class ShippedValue(msgspec.Struct, frozen=True):
    """A value of a shipment: the numbers of its segments, or within a process the value itself."""

    first: int = 0
    end: int = 0
    local: Any = None

    def opened(self, segments: Sequence[Segment], hint: Any, where: str) -> Any:
        """Return the value as one of its declared type."""
        if self.end == 0:
            return self.local
        return decode(segments[self.first : self.end], hint, where=where, limits=ANY_SIZE)


class Shipment:
    """Values for another node; one in this process gets them as they are."""

    def __init__(self, *, local: bool) -> None:
        self._local = local
        self.segments: list[Segment] = []

    def add(self, value: Any, hint: Any, where: str) -> ShippedValue:
        """Add a value of a declared type; raise `NotEncodable` if it cannot travel."""
        if self._local:
            return ShippedValue(local=value)
        first = len(self.segments)
        self.segments += encode(value, hint, where=where)
        return ShippedValue(first, len(self.segments))


def split_segments(segments: Sequence[Segment], limits: WireLimits, part_bytes: int | None = None) -> Iterator[Pieces]:
    """Yield the number of segments, their sizes and their bytes, in parts that share memory with the segments."""
    most_bytes = min(part_bytes or PART_BYTES, limits.message_bytes // 4)
    most_pieces = min(PART_PIECES, limits.tensors)
    sizes = np.fromiter(map(len, segments), _SIZE, len(segments))
    part: Pieces = []
    room = most_bytes
    for segment in (np.array(len(sizes), _SIZE).tobytes(), sizes.tobytes(), *segments):
        rest = memoryview(segment)
        while rest:
            part.append(np.frombuffer(rest[:room], np.uint8))
            room, rest = room - len(part[-1]), rest[room:]
            if room == 0 or len(part) == most_pieces:
                yield part
                part, room = [], most_bytes
    if part:
        yield part


class SegmentCollector:
    """Joins what `split_segments` has yielded as it arrives; a segment that comes in one piece is not copied."""

    def __init__(self, limits: WireLimits = ANY_SIZE) -> None:
        self._limits = limits
        self._sizes = deque([_SIZE.itemsize])
        """The sizes of the segments that are still to come."""
        self._segments: list[Segment] = []
        self._whole: npt.NDArray[np.uint8] | None = None
        self._filled = 0

    def add(self, pieces: Pieces) -> None:
        """Take the next part; raise `Malformed` if it does not fit the announced sizes."""
        for piece in pieces:
            if not self._sizes or piece.ndim != 1 or not 0 < len(piece) <= self._sizes[0] - self._filled:
                raise Malformed(f"Received a piece of {piece.size:,} bytes that its transfer has not announced.")
            if len(piece) == self._sizes[0]:
                self._complete(piece.data)
                continue
            if self._whole is None:
                try:
                    self._whole = np.empty(self._sizes[0], np.uint8)
                except MemoryError, ValueError:
                    raise Malformed(f"There is no memory for an array of {self._sizes[0]:,} bytes.") from None
            self._whole[self._filled : self._filled + len(piece)] = piece
            self._filled += len(piece)
            if self._filled == len(self._whole):
                self._complete(self._whole.data.toreadonly())

    def _complete(self, segment: Segment) -> None:
        self._whole, self._filled = None, 0
        while True:
            self._sizes.popleft()
            self._segments.append(segment)
            if len(self._segments) == 1:
                self._limits.check("segments", count := int.from_bytes(segment, "little"))
                self._sizes.append(count * _SIZE.itemsize)
            elif len(self._segments) == 2:
                self._sizes.extend(np.frombuffer(segment, _SIZE).tolist())
                self._limits.check("message_bytes", sum(self._sizes))
            if not self._sizes or self._sizes[0]:
                return
            segment = b""  # an empty segment has no piece

    def take(self) -> list[Segment]:
        """Return the segments, and be ready for another transfer; raise `Malformed` if parts are missing."""
        if self._sizes:
            raise Malformed(f"A transfer has ended while {sum(self._sizes) - self._filled:,} bytes were missing.")
        found, self._segments = self._segments[2:], []
        self._sizes.append(_SIZE.itemsize)
        return found
