"""Segments on a gRPC stream: the protobuf message `Chunk`, compression, and messages cut from the bytes that arrive.

`Chunk` of `protos/rolecall/v1/link.proto` has one field that counts, `repeated bytes segments = 1`. It is written and
read by hand, since a general protobuf library takes a hundred times longer for it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Final

from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import DEFAULT_LIMITS, LimitExceeded, Malformed, WireLimits

_SEGMENT_TAG = 0x0A  # field 1, wire type 2
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_VARINT_BYTES_MAX = 10
_TAG_MAX = (1 << 32) - 1

_ALIGNMENT = 16  # as much as memory allocators give to the chunk itself
_ALIGNED_FROM = 64  # bytes; what is smaller is cheaper to copy
_PADDING_TAG = 0x7A  # field 15, wire type 2


def chunk_encode(segments: Iterable[bytes | memoryview]) -> bytes:
    """Return the `Chunk` that carries `segments`, in one piece."""
    return b"".join(chunk_pieces(segments)[0])


def chunk_pieces(segments: Iterable[bytes | memoryview]) -> tuple[list[bytes | memoryview], int]:
    """Return the `Chunk` that carries `segments` in pieces, which share memory with them, and its size in bytes.

    Padding before each segment that may hold an array, which the first never does, aligns it, so that the receiver
    need not copy the array.
    """
    pieces: list[bytes | memoryview] = []
    position = 0
    for segment in segments:
        size = len(segment)
        head = _SHORT[size] if size < 0x80 else _long_head(size)
        if size >= _ALIGNED_FROM and pieces:
            head = _PADDING[-(position + len(head)) % _ALIGNMENT] + head
        pieces.append(head)
        pieces.append(segment)
        position += len(head) + size
    return pieces, position


def chunk_decode(buffer: bytes | bytearray | memoryview, limits: WireLimits = DEFAULT_LIMITS) -> list[memoryview]:
    """Return the segments of a `Chunk` as views of `buffer`, without a copy, skipping unknown fields.

    The views are read-only, but `buffer` must not be written to as long as they live. Raises `Malformed` for
    an invalid `Chunk`, and `LimitExceeded` for one larger than `limits`.
    """
    view = memoryview(buffer).toreadonly()
    segments: list[memoryview] = []
    position, end, most = 0, len(view), limits.segments
    if end > limits.frame_bytes:
        limits.check("frame_bytes", end)
    while position < end:
        start = position + 2
        if start < end and view[position] == _SEGMENT_TAG and view[start - 1] < 0x80:  # as most are
            position = start + view[start - 1]
            if position > end:
                _extent(view, start - 1)  # which raises
        elif start < end and view[position] == _PADDING_TAG and view[start - 1] < min(0x80, end - start):
            position = start + view[start - 1]
            continue
        else:
            tag, start = _read_tag(view, position)
            if tag != _SEGMENT_TAG:
                position = _skip(view, tag, start)
                continue
            start, position = _extent(view, start)
        segments.append(view[start:position])
        if len(segments) > most:
            limits.check("segments", len(segments))
    return segments


@lru_cache(maxsize=256)  # a model has the same sizes in every message
def _long_head(size: int) -> bytes:
    return b"\x0a" + _varint(size)


def _varint(number: int) -> bytes:
    written = bytearray()
    while number > 0x7F:
        written.append(number & 0x7F | 0x80)
        number >>= 7
    written.append(number)
    return bytes(written)


def _padding(size: int) -> bytes:
    if size == 1:
        size += _ALIGNMENT  # a field takes two bytes at least
    return bytes([_PADDING_TAG, size - 2]) + bytes(size - 2) if size else b""


_SHORT = [bytes([_SEGMENT_TAG, size]) for size in range(0x80)]
_PADDING = [_padding(size) for size in range(_ALIGNMENT)]


def _read_varint(view: memoryview, position: int) -> tuple[int, int]:
    number = 0
    for i, byte in enumerate(view[position : position + _VARINT_BYTES_MAX]):
        number |= (byte & 0x7F) << (7 * i)
        if byte < 0x80:
            return number, position + i + 1
    raise Malformed(f"Chunk: the number at byte {position} has no end within {_VARINT_BYTES_MAX} bytes.")


def _read_tag(view: memoryview, position: int) -> tuple[int, int]:
    if view[position] == _SEGMENT_TAG:
        return _SEGMENT_TAG, position + 1
    tag, start = _read_varint(view, position)
    if tag >> 3 == 0 or tag > _TAG_MAX:
        raise Malformed(f"Chunk: byte {position} starts a field with the impossible tag {tag}.")
    return tag, start


def _extent(view: memoryview, position: int) -> tuple[int, int]:
    """Return where the bytes announced at `position` start and end."""
    if position < len(view) and view[position] < 0x80:
        size, start = view[position], position + 1
    elif position + 1 < len(view) and view[position + 1] < 0x80:
        size, start = view[position] & 0x7F | view[position + 1] << 7, position + 2
    else:
        size, start = _read_varint(view, position)
    if size > len(view) - start:
        raise Malformed(f"Chunk: byte {position} announces {size:,} bytes, but {len(view) - start:,} follow.")
    return start, start + size


def _skip(view: memoryview, tag: int, start: int) -> int:
    """Return the position after the field of that tag."""
    wire_type = tag & 7
    if wire_type == _VARINT:
        return _read_varint(view, start)[1]
    if wire_type == _BYTES:
        return _extent(view, start)[1]
    size = {_FIXED64: 8, _FIXED32: 4}.get(wire_type)
    if size is None:
        raise Malformed(f"Chunk: the field with tag {tag} has wire type {wire_type}, which is not supported.")
    if start + size > len(view):
        raise Malformed(f"Chunk: it ends inside the field with tag {tag}.")
    return start + size


_WORTH_BYTES = 128
_LEVEL = 3


def compress_segments(segments: Sequence[Segment]) -> tuple[list[Segment], list[int]]:
    """Return the segments compressed with zstd, and the size each had, or 0 where it is left as it was.

    It takes 2 to 6 ms a megabyte, in the thread that calls it; `WireLimits.packed_bytes` bounds it.
    """
    import zstandard

    packed: list[Segment] = []
    sizes: list[int] = []
    compressor = zstandard.ZstdCompressor(level=_LEVEL)
    for segment in segments:
        smaller = compressor.compress(segment) if len(segment) >= _WORTH_BYTES else segment
        worth = len(smaller) < len(segment)
        packed.append(smaller if worth else segment)
        sizes.append(len(segment) if worth else 0)
    return packed, sizes if any(sizes) else []


def decompress_segments(segments: Sequence[memoryview], sizes: Sequence[int], limits: WireLimits) -> list[memoryview]:
    """Return what `compress_segments` was given; the sizes are checked before memory is taken for them."""
    if len(segments) != len(sizes):
        raise Malformed(f"A message has {len(segments)} segments, and the unpacked sizes of {len(sizes)}.")
    limits.check("message_bytes", sum(size or len(part) for part, size in zip(segments, sizes, strict=True)))
    limits.check("packed_bytes", sum(sizes))
    return [_decompress(part, size) if size else part for part, size in zip(segments, sizes, strict=True)]


def _decompress(packed: memoryview, size: int) -> memoryview:
    import zstandard

    try:
        announced = zstandard.frame_content_size(packed)
        if announced != size:
            raise Malformed(f"A compressed segment should unpack to {size:,} bytes, and says {announced:,}.")
        unpacked = zstandard.ZstdDecompressor().decompress(packed, max_output_size=size, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise Malformed(f"A compressed segment is damaged: {error}.") from None
    return memoryview(unpacked)


READ_BYTES: Final = 4 << 20
"""The largest message of the administrative service, and of a handshake."""
_ACKNOWLEDGE_BYTES: Final = 256 << 10
_PREFIX_BYTES: Final = 5
_SMALL_BYTES: Final = 32 << 10


class InboundBuffer:
    """Stands where grpclib has its `Buffer`, which takes whatever length a peer announces.

    What nobody has asked for is not acknowledged, so that a peer can fill no more than its window.
    """

    def __init__(self, acknowledge: Callable[[int], None]) -> None:
        self._acknowledge = acknowledge
        self._pieces: deque[memoryview] = deque()
        self._held_bytes = 0
        self._owed_bytes = 0
        self._ended = False
        self._failed: str | None = None
        self._reader: asyncio.Future[None] | None = None
        self._sink: Callable[[memoryview], None] | None = None
        self._on_end: Callable[[], None] | None = None

    # ------------------------------------------------------------------------------------- what grpclib calls

    def add(self, data: bytes | memoryview, ack_size: int) -> None:
        """Take what has arrived; its memory may be used for something else afterwards."""
        self._owed_bytes += ack_size
        if self._sink is not None:
            self._sink(memoryview(data))
            if self._owed_bytes > _ACKNOWLEDGE_BYTES:
                self._settle()
            return
        self._pieces.append(memoryview(bytes(data)))
        self._held_bytes += len(data)
        self._wake()

    def eof(self) -> None:
        """Take note that nothing more will come."""
        self._ended = True
        self._wake()
        if self._on_end is not None:
            self._on_end()

    def fail(self, reason: str) -> None:
        """Have whoever reads get `StreamTerminatedError`."""
        self._failed = reason
        self._wake()

    def unacked_size(self) -> int:
        """Return, once, how much has not been acknowledged."""
        owed, self._owed_bytes = self._owed_bytes, 0
        return owed

    async def read(self, size: int) -> bytes:
        """Return exactly `size` bytes, or none at the regular end; raise `GRPCError` for too many, or too few."""
        from grpclib.const import Status  # here: whoever encodes chunks alone, as simulations do, needs no gRPC
        from grpclib.exceptions import GRPCError, StreamTerminatedError

        if size > READ_BYTES:
            raise GRPCError(Status.RESOURCE_EXHAUSTED, f"A message of {size:,} bytes; {READ_BYTES:,} are allowed.")
        while self._held_bytes < size and not self._ended and self._failed is None:
            self._settle()
            self._reader = asyncio.get_running_loop().create_future()
            await self._reader
        if self._held_bytes < size:
            if self._failed is not None:
                raise StreamTerminatedError(self._failed)
            if not self._held_bytes:
                return b""
            raise GRPCError(Status.INVALID_ARGUMENT, f"The stream ended {size - self._held_bytes:,} bytes too early.")
        taken = self._take(size)
        if not self._held_bytes:
            self._settle()
        return taken

    # ---------------------------------------------------------------------------------------------------------

    def hand_on(self, sink: Callable[[memoryview], None], on_end: Callable[[], None]) -> None:
        """From now on call `sink` with whatever has arrived, what is here already included."""
        pieces, self._pieces, self._held_bytes = self._pieces, deque(), 0
        self._sink, self._on_end = sink, on_end
        for piece in pieces:
            sink(piece)
        self._settle()
        if self._ended:
            on_end()

    def _take(self, size: int) -> bytes:
        self._held_bytes -= size
        taken: list[memoryview] = []
        while size:
            piece = self._pieces.popleft()
            if len(piece) > size:
                self._pieces.appendleft(piece[size:])
                piece = piece[:size]
            taken.append(piece)
            size -= len(piece)
        return b"".join(taken)

    def _settle(self) -> None:
        """Let the peer send as much again as was taken."""
        if self._owed_bytes:
            owed, self._owed_bytes = self._owed_bytes, 0
            self._acknowledge(owed)

    def _wake(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


class MessageCutter:
    """Puts gRPC messages together: one byte of flags, four of length, and the body; sans-IO.

    `on_message` gets each body, in memory of its own.
    """

    def __init__(self, on_message: Callable[[bytes | memoryview], None], limit_bytes: int) -> None:
        self._on_message, self._limit = on_message, limit_bytes
        self._prefix = b""
        self._body: bytearray | None = None  # with the bytes that have come, if not all have
        self._size = self._filled = 0

    def feed(self, view: memoryview) -> None:
        """Take the next bytes; raise `Malformed` or `LimitExceeded` before any memory is taken for a body.

        The bytes may change afterwards.
        """
        position, end = 0, len(view)
        while position < end:
            if self._body is not None:
                position = self._fill(self._body, view, position, end)
                continue
            taken = min(_PREFIX_BYTES - len(self._prefix), end - position)
            self._prefix += view[position : position + taken]
            position += taken
            if len(self._prefix) == _PREFIX_BYTES:
                position = self._begin(view, position, end)

    def _begin(self, view: memoryview, position: int, end: int) -> int:
        flags, size = self._prefix[0], int.from_bytes(self._prefix[1:], "big")
        self._prefix = b""
        if flags:
            raise Malformed(f"Received a gRPC message with flags {flags:#04x}; links do not compress whole messages.")
        if size > self._limit:
            raise LimitExceeded("frame_bytes", size, self._limit)
        if size <= end - position and size <= _SMALL_BYTES:
            self._on_message(bytes(view[position : position + size]))
            return position + size
        self._body, self._size, self._filled = bytearray(size), size, 0
        return position

    def _fill(self, body: bytearray, view: memoryview, position: int, end: int) -> int:
        taken = min(self._size - self._filled, end - position)
        with memoryview(body) as target:  # assigning to the bytearray itself would make another copy first
            target[self._filled : self._filled + taken] = view[position : position + taken]
        self._filled += taken
        if self._filled == self._size:
            self._body = None
            self._on_message(memoryview(body)[: self._size])
        return position + taken
