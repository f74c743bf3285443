"""The receiving side of a session: reassembles large messages in pooled memory, and drops duplicates.

Clearing memory takes the kernel a third of the time of receiving. A model comes again every round, and its last buffer
is free by then, so that buffers are used again.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, Final, TypeAlias, get_args

import numpy as np
import numpy.typing as npt

from rolecall.wire.link.chunk_header import ChunkHeader, EntryHeader, SharedHeader
from rolecall.wire.link.frames import FailedFrame, Frame, SubscribeFrame, check_free_form
from rolecall.wire.link.shared_lane import SharedLane
from rolecall.wire.serialization.limits import Malformed, WireLimits
from rolecall.wire.transport.chunk import decompress_segments

WORTH_BYTES: Final = 1 << 20
"""What is smaller comes from the memory that the process has anyway."""
KEPT: Final = 2
"""How many buffers are kept: one is read while the other is filled."""
KEPT_S: Final = 10.0
"""How long they are kept that nobody has any more, at most twice."""
_SLACK: Final = 1.25


class BufferPool:
    """Gives out memory for messages to arrive in, and uses its last buffers again when nobody has them any more.

    Who gets a piece has it as long as any view of it lives, and fills it before showing it to anyone: what was there
    before is still in it.
    """

    __slots__ = ("_kept", "_most_bytes", "_since_s", "_used")

    def __init__(self, most_bytes: int | None = None) -> None:
        self._most_bytes = most_bytes
        self._kept: tuple[_Buffer, ...] = ()
        self._used = False
        self._since_s = 0.0

    @property
    def kept_bytes(self) -> int:
        """How much is known, in use or not."""
        return sum(buffer.size for buffer in self._kept)

    def take(self, size: int) -> memoryview[Any]:
        """Return so many bytes to be filled."""
        if size < WORTH_BYTES or (self._most_bytes is not None and size > self._most_bytes):
            return np.empty(size, np.uint8).data
        self._used = True
        for buffer in self._kept:
            if size <= buffer.size <= size * _SLACK and buffer.free:
                return buffer.lend(size)
        self.forget_free()  # before there is more
        buffer = _Buffer(size)
        self._kept = (*self._kept, buffer)[-KEPT:]
        return buffer.lend(size)

    def trim(self, now_s: float) -> None:
        """Give back what nobody has and nothing has arrived in for long."""
        if self._used:
            self._used, self._since_s = False, now_s
        elif self._kept and now_s - self._since_s > KEPT_S:
            self._kept = ()

    def clear(self) -> None:
        """Give back all buffers; those that are lent stay with their users."""
        self._kept = ()

    def forget_free(self) -> None:
        """Give back what nobody has."""
        self._kept = tuple(buffer for buffer in self._kept if not buffer.free)


class _Buffer:
    """Memory that is lent to one message at a time."""

    __slots__ = ("_lent", "_memory", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self._memory = np.empty(size, np.uint8)  # not touched before it is filled, unlike a bytearray
        self._lent: weakref.ref[npt.NDArray[np.uint8]] | None = None

    @property
    def free(self) -> bool:
        """Whether no view of what was lent is left.

        Each view, and each array made of one, holds the buffer protocol's exporter: the array that `lend` makes for
        one message. Once that is gone, nobody can look at the memory.
        """
        return self._lent is None or self._lent() is None

    def lend(self, size: int) -> memoryview[Any]:
        """Return the first bytes; only while it is free."""
        exporter = self._memory[:size]
        self._lent = weakref.ref(exporter)
        return exporter.data


class Reassembler:
    """The buffers for a payload whose segments have `sizes`; raises `LimitExceeded` before they are allocated.

    They are separate, so that a role that keeps one array of a message does not keep the others.
    """

    __slots__ = ("_buffers", "_filled", "_index", "_left", "frame", "unpacked")

    def __init__(
        self, frame: Frame, sizes: Sequence[int], unpacked: Sequence[int], limits: WireLimits, buffer_pool: BufferPool
    ) -> None:
        limits.check("segments", len(sizes))
        limits.check("message_bytes", sum(sizes))
        if unpacked and len(unpacked) != len(sizes):
            raise Malformed(f"A message has {len(sizes)} segments, and the unpacked sizes of {len(unpacked)}.")
        limits.check("message_bytes", sum(unpacked))
        self.frame, self.unpacked = frame, unpacked
        self._buffers = [buffer_pool.take(size) for size in sizes]
        self._left = sum(sizes)
        self._index = self._filled = 0  # the segment being filled, and how far

    @property
    def complete(self) -> bool:
        """Whether all bytes have come."""
        return not self._left

    @property
    def segments(self) -> list[memoryview]:
        """The payload, as read-only views of the buffers."""
        return [buffer.toreadonly() for buffer in self._buffers]

    def add(self, piece: Sequence[memoryview]) -> None:
        """Take over the next bytes; raise `Malformed` when they are more than were announced."""
        size = sum(map(len, piece))
        if not 0 < size <= self._left:
            raise Malformed(
                f"Received a piece of {size:,} bytes, but only {self._left:,} are missing from the message."
            )
        self._left -= size
        for view in piece:
            rest = view
            while len(rest):
                rest = self._fill(rest)

    def _fill(self, view: memoryview) -> memoryview:
        """Copy what fits into the present segment; return the rest."""
        buffer, start = self._buffers[self._index], self._filled
        part = view[: len(buffer) - start]
        self._filled += len(part)
        buffer[start : self._filled] = part
        if self._filled == len(buffer):
            self._index, self._filled = self._index + 1, 0
        return view[len(part) :]


Received: TypeAlias = list[tuple[Frame, Sequence[memoryview]]]
"""Frames, each with its payload."""

_PLAIN: Final = frozenset(get_args(Frame)) - {FailedFrame, SubscribeFrame}
"""Frames that need no further checks."""


class Receiver:
    """Takes chunks apart; `received` counts entries, `duplicates` those that had come before."""

    __slots__ = ("_assembly", "_buffer_pool", "duplicates", "lane", "limits", "received")

    def __init__(self, limits: WireLimits, buffer_pool: BufferPool) -> None:
        self.limits, self._buffer_pool = limits, buffer_pool
        self._assembly: Reassembler | None = None
        self.received = self.duplicates = 0
        self.lane: SharedLane | None = None
        """Shared memory for large payloads, where there is some."""

    def receive(self, header: ChunkHeader, payload: Sequence[memoryview]) -> Received:
        """Return the frames that are new and complete; `payload` is the segments of the chunk, without its header."""
        entries, known = header.entries, 0
        frames: Received = [(frame, ()) for frame in header.connection] if header.connection else []
        if entries:
            if known := self.received - header.first:
                known = self._count_known(header, known)
            # All segments of shared memory are mapped before any entry counts as received.
            for entry in entries[known:]:
                if entry.shared is not None:
                    self._find_shared(entry, entry.shared)
            self.received += len(entries) - known
        cursor = 0
        for number, entry in enumerate(entries):
            start, cursor = cursor, cursor + entry.segments
            if number < known:
                continue
            part, frame = payload[start:cursor], entry.frame
            if type(frame) in _PLAIN and entry.unpacked is None and entry.sizes is None and entry.shared is None:
                frames.append((frame, part))  # type: ignore[arg-type]
            elif (complete := self._take(entry, part)) is not None:
                frames.append(complete)
        if cursor != len(payload):
            raise Malformed(f"A chunk has {len(payload)} segments of payload, where its header says {cursor}.")
        return frames

    def _count_known(self, header: ChunkHeader, known: int) -> int:
        """Return how many of the entries have come before."""
        if known < 0:
            raise Malformed(f"Received entry {header.first:,}, expected {self.received:,}.")
        known = min(known, len(header.entries))
        self.duplicates += known
        return known

    def _find_shared(self, entry: EntryHeader, shared: SharedHeader) -> None:
        if self.lane is None:
            raise Malformed("A frame refers to shared memory, and this link has none.")
        if entry.frame is None or entry.sizes or entry.unpacked or entry.segments != 1:
            raise Malformed("A frame in shared memory comes whole, with one segment of its own.")
        self.lane.find(shared)

    def _take(self, entry: EntryHeader, payload: Sequence[memoryview]) -> tuple[Frame, Sequence[memoryview]] | None:
        """Take an entry of a special kind; return its frame if that is complete."""
        frame = entry.frame
        if frame is None:
            return self._take_piece(entry, payload)
        check_free_form(frame)
        if entry.sizes is not None:
            if self._assembly is not None:
                raise Malformed("A frame in pieces began before the one before it was complete.")
            if entry.segments:
                raise Malformed("A frame in pieces began with segments of its own.")
            self._assembly = Reassembler(frame, entry.sizes, entry.unpacked or (), self.limits, self._buffer_pool)
            return self._complete(self._assembly)
        if entry.unpacked:
            payload = decompress_segments(payload, entry.unpacked, self.limits)
        if entry.shared is not None and self.lane is not None:
            payload = [*payload, *self.lane.take(entry.shared, self.limits)]
        return frame, payload

    def _take_piece(
        self, entry: EntryHeader, payload: Sequence[memoryview]
    ) -> tuple[Frame, Sequence[memoryview]] | None:
        if self._assembly is None:
            raise Malformed("Received a piece that belongs to no frame.")
        if not entry.segments:
            self._assembly = None  # the sender has withdrawn it
            return None
        self._assembly.add(payload)
        return self._complete(self._assembly)

    def _complete(self, assembly: Reassembler) -> tuple[Frame, Sequence[memoryview]] | None:
        if not assembly.complete:
            return None
        self._assembly = None
        if assembly.unpacked:
            return assembly.frame, decompress_segments(assembly.segments, assembly.unpacked, self.limits)
        return assembly.frame, assembly.segments
