"""Values of any size that move to another node with a role, in parts that messages can hold."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.wire import Segment, decode, encode
from rolecall.wire.serialization.limits import Malformed, WireLimits

PART_BYTES: Final = 64 << 20
"""Bytes of one part, and ..."""
PART_PIECES: Final = 1_024
"""... the pieces in it."""
_ANY_SIZE: Final = WireLimits(message_bytes=1 << 62, segments=1 << 30, tensors=1 << 30)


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
        return decode(segments[self.first : self.end], hint, where=where, limits=_ANY_SIZE)


class Shipment:
    """Values for another node; one in this process gets them as they are."""

    def __init__(self, *, local: bool) -> None:
        self._local = local
        self.segments: list[Segment] = []

    @property
    def sizes(self) -> list[int]:
        """The sizes of all segments."""
        return [len(segment) for segment in self.segments]

    def add(self, value: Any, hint: Any, where: str) -> ShippedValue:
        """Add a value of a declared type; raise `NotEncodable` if it cannot travel."""
        if self._local:
            return ShippedValue(local=value)
        first = len(self.segments)
        self.segments += encode(value, hint, where=where)
        return ShippedValue(first, len(self.segments))

    def parts(self) -> Iterator[Pieces]:
        """Yield the bytes of all segments in order, as they lie in memory."""
        part: Pieces = []
        room = PART_BYTES
        for segment in self.segments:
            rest = memoryview(segment)
            while rest:
                part.append(np.frombuffer(rest[:room], np.uint8))
                room, rest = room - len(part[-1]), rest[room:]
                if room == 0 or len(part) == PART_PIECES:
                    yield part
                    part, room = [], PART_BYTES
        if part:
            yield part


def segments_of(pieces: Pieces, sizes: Sequence[int]) -> list[Segment]:
    """Return the segments of a shipment from its parts, one after another; a segment in one piece is not copied."""
    if sum(map(len, pieces)) != sum(sizes):
        raise Malformed(f"Received {sum(map(len, pieces)):,} bytes of a transfer of {sum(sizes):,}.")
    found: list[Segment] = []
    rest = pieces[::-1]
    pieces.clear()  # each is dropped once it has been copied: they may be most of the memory that there is
    for size in sizes:
        if not size or len(rest[-1]) == size:
            found.append(rest.pop().data if size else b"")
            continue
        whole, filled = np.empty(size, np.uint8), 0
        while filled < size:
            piece = rest.pop()
            whole[filled : filled + len(piece)] = piece
            filled += len(piece)
        found.append(whole.data)
    return found
