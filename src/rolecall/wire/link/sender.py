"""The sending side of a session: frames by priority, and entries until they are acknowledged.

Frames about the connection go first, then urgent ones, then other small ones, then large ones in pieces. An entry gets
its number when it is written, so that one counter does for all priorities.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from rolecall.wire.link import frames as f
from rolecall.wire.link.chunk_header import CONNECTION_FRAMES_MAX, Flow, chunk_header, entry_header, flows_of
from rolecall.wire.link.large_messages import LargeMessage, LargeMessages, Packed, SendEntry
from rolecall.wire.link.limits import SessionLimits
from rolecall.wire.link.shared_lane import PIECE_SEGMENTS, SharedLane
from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import LinkOverflow, Malformed
from rolecall.wire.transport.chunk import compress_segments

_ENTRY_BYTES: Final = 64  # the memory that an entry takes besides its bytes, about; and each of its segments
_PATIENCE: Final = 4  # chunks of small frames between two pieces, when there is no end of them

_NONE: Final[list[SendEntry]] = []
"""One empty list for all links that have nothing to send again; it stays empty."""

_FILLS: Final = {
    **dict.fromkeys((f.CallFrame, f.PutFrame, f.PayloadFrame, f.EventFrame, f.ItemFrame, f.ProgressFrame), 1),
    **dict.fromkeys((f.GroupCallFrame, f.GroupPayloadFrame), 1),
    f.ReplyFrame: 2,
}
"""How often a kind of frame may fill the limits: frames that can wait leave room to results, and both leave room to the
others (3), without which nothing would go on (`ReadyFrame`, `FailedFrame`, credits and the like)."""


class Sender:
    """Frames that wait to be written, and entries that have not been acknowledged."""

    __slots__ = (
        "_again", "_clock", "_connection", "_in_flight", "_in_flight_bytes", "_large", "_passed", "_peer", "_small",
        "_small_bytes", "_small_written", "_urgent", "acknowledged", "lane", "limits", "pack_later", "round_trip_s",
    )  # fmt: skip

    def __init__(self, limits: SessionLimits, peer: str, clock: Callable[[], float]) -> None:
        self.limits, self._peer, self._clock = limits, peer, clock
        self.pack_later: Callable[[Sequence[Segment]], Packed] | None = None
        """Compresses segments in a thread; the link is to write again when that is done."""
        self._connection: tuple[bytes, ...] = ()
        self._urgent: list[SendEntry] = []
        self._small: list[SendEntry] = []
        self._large: LargeMessages | None = None  # most links never have any
        self._again: list[SendEntry] = _NONE
        """Entries that were in flight when a connection ended: they go first, under their old numbers."""
        self._in_flight: list[SendEntry] = []
        self._small_bytes = self._in_flight_bytes = self._small_written = self._passed = 0
        self.round_trip_s = inf
        """The shortest round trip measured on the present connection; infinite before the first."""
        self.acknowledged = 0
        """Number of entries that have arrived, and so the number of the first that is kept."""
        self.lane: SharedLane | None = None
        """Shared memory for large payloads, where there is some."""

    # ------------------------------------------------------------------------------------------------ counting

    @property
    def queued_bytes(self) -> int:
        """Bytes that have not been written on the present connection, for back-pressure."""
        return self._small_bytes + (self._large.queued_bytes if self._large is not None else 0)

    @property
    def kept_bytes(self) -> int:
        """Bytes that the other side has not acknowledged, the queued ones included; bounded by `outbox_bytes`."""
        return self._in_flight_bytes + self.queued_bytes

    @property
    def kept_frames(self) -> int:
        """Entries and large messages that the other side has not acknowledged."""
        small = len(self._in_flight) + len(self._again) + len(self._urgent) + len(self._small)
        return small + (len(self._large) if self._large is not None else 0)

    @property
    def written(self) -> int:
        """Number of entries that have been written, each counted once."""
        return self.acknowledged + len(self._in_flight) + len(self._again)

    def watch_flows(self, like: f.Frame) -> Callable[[], bool]:
        """Return a function that says whether the frames so far in the flows of `like` have been written."""
        small = self._small_written + len(self._small)
        are_large_written = None if self._large is None else self._large.watch(flows_of(like))
        return lambda: self._small_written >= small and (are_large_written is None or are_large_written())

    # ------------------------------------------------------------------------------------------------- queueing

    def send(
        self, frame: f.Frame, segments: Sequence[Segment] = (), *, urgent: bool = False, compress: bool = False
    ) -> None:
        """Queue a frame and its payload, which is not copied: it must not be changed until it has arrived.

        Large payloads go in pieces, and small frames overtake them, but for those of the same flow. `urgent` lets a
        small frame overtake other small ones as well. `compress` packs the payload with zstd: a large one in a thread,
        where there is a `pack_later`, and others at once; one over `packed_bytes` goes as it is.

        Raises:
            LinkOverflow: too much waits already; see `has_room`.
            LimitExceeded, Malformed: the other side would refuse the frame.
        """
        unpacked: Sequence[int] = ()
        packed = None
        if compress:
            size = sum(map(len, segments))
            self.limits.wire.check("message_bytes", size)
            if size > self.limits.wire.packed_bytes:
                pass  # it goes as it is
            elif size > self.limits.bulk_bytes and self.pack_later is not None:
                packed = self.pack_later(segments)
            else:
                segments, unpacked = compress_segments(segments)
        encoded, kind = f.encode_frame(frame), type(frame)
        if kind in f.CONNECTION_FRAMES:
            self._connection = (*self._connection[1 - CONNECTION_FRAMES_MAX :], encoded)
            return
        size = 0
        for segment in segments:
            size += len(segment)
        large = size > self.limits.bulk_bytes or len(segments) > PIECE_SEGMENTS
        urgent = not large and (urgent or kind in f.URGENT_FRAMES)
        self._check_room(_FILLS.get(kind, 3), urgent=urgent, large=large)
        if large:
            self._add_large(LargeMessage(encoded, segments, unpacked, flows_of(frame), size=size, packed=packed))
            return
        header = entry_header(encoded, len(segments), unpacked)
        size += len(header) + _ENTRY_BYTES * (1 + len(segments))
        if urgent:
            self._urgent.append(SendEntry(header, segments, size))
        elif (
            (queue := self._large) is not None and queue.flows and any(flow in queue.flows for flow in flows_of(frame))
        ):
            queue.add(LargeMessage(encoded, segments, unpacked, flows_of(frame), size=size, whole=True))
            return
        else:
            self._small.append(SendEntry(header, segments, size))
        self._small_bytes += size

    def _add_large(self, message: LargeMessage) -> None:
        self.limits.wire.check("segments", len(message.segments))
        self.limits.wire.check("message_bytes", message.size)
        if self._large is None:
            self._large = LargeMessages(self.limits, self._clock, self.round_trip_s)
        if self.lane is not None and not message.unpacked and message.packed is None:
            message.share = self.lane.share(message.segments)
        message.after = self._small_written + len(self._small)
        self._large.add(message)

    def _check_room(self, fills: int, *, urgent: bool, large: bool) -> None:
        limits = self.limits
        frames = len(self._in_flight) + len(self._small)
        if frames >= limits.outbox_frames and (found := self.kept_frames) >= fills * limits.outbox_frames:
            raise LinkOverflow(self._peer, "frames", found, fills * limits.outbox_frames)
        # One frame may go beyond the limit, since otherwise one larger than it could never be sent; small ones pass it.
        found = self._in_flight_bytes + self._small_bytes
        if self._large is not None:
            found += self._large.queued_bytes if large else min(self._large.queued_bytes, limits.outbox_bytes // 2)
        if found >= fills * limits.outbox_bytes and not urgent:
            raise LinkOverflow(self._peer, "bytes", found, fills * limits.outbox_bytes)

    @property
    def has_room(self) -> bool:
        """Whether a frame of any kind can be sent without `LinkOverflow`."""
        return self.kept_frames < self.limits.outbox_frames and self.kept_bytes < self.limits.outbox_bytes

    def withdraw(self, flow: Flow) -> bool:
        """Drop the large frame of a flow, also if some of its pieces have been written.

        Return False if there is none, all of it has been written, or it also carries other calls.
        """
        message = self._large.withdraw(flow) if self._large is not None else None
        if message is not None:
            message.release()
        return message is not None

    # ------------------------------------------------------------------------------------------------- writing

    def take(self, received: int, max_bytes: int) -> list[Segment] | None:
        """Return the next chunk, which acknowledges `received` entries; None if nothing can be written now.

        It has small frames up to about `max_bytes`, or a piece.
        """
        entries = self._next_entries(max_bytes)
        if not entries and not self._connection:
            return None
        first = self.acknowledged + len(self._in_flight)
        connection, self._connection = self._connection, ()
        self._in_flight += entries
        if len(entries) == 1:  # most often
            [entry] = entries
            self._in_flight_bytes += entry.size
            return [chunk_header(received, first, [entry.header], connection), *entry.segments]
        headers: list[bytes] = []
        chunk: list[Segment] = [b""]
        for entry in entries:
            self._in_flight_bytes += entry.size
            headers.append(entry.header)
            if entry.segments:
                chunk += entry.segments
        chunk[0] = chunk_header(received, first, headers, connection)
        return chunk

    def _next_entries(self, max_bytes: int) -> list[SendEntry]:
        if self._again:
            return self._take_small(self._again, max_bytes)
        large = self._large
        if large is None or not large.ready(self._small_written):
            return self._next_small(max_bytes)
        if self._passed < _PATIENCE and (entries := self._next_small(max_bytes)):
            self._passed += 1
            return entries
        self._passed, size = 0, 0
        number = self.acknowledged + len(self._in_flight)
        entries = []
        while large.ready(self._small_written) and (not entries or size + large.next_bytes <= self.limits.piece_bytes):
            entries.append(large.take(number + len(entries)))
            size += entries[-1].size
        return entries

    def _next_small(self, max_bytes: int) -> list[SendEntry]:
        if not self._urgent:
            return self._take_small(self._small, max_bytes)
        entries = self._take_small(self._urgent, max_bytes)
        if not self._urgent and (room := max_bytes - sum(entry.size for entry in entries)) > 0:
            entries += self._take_small(self._small, room)
        return entries

    def _take_small(self, queue: list[SendEntry], max_bytes: int) -> list[SendEntry]:
        """Remove entries of up to `max_bytes` from a queue, but one at least if there is one, and return them."""
        count = size = 0
        for entry in queue:
            if count and size + entry.size > max_bytes:
                break
            count, size = count + 1, size + entry.size
        entries = queue[:count]
        del queue[:count]
        self._small_bytes -= size
        if queue is self._small:
            self._small_written += count
        return entries

    # --------------------------------------------------------------------------------------- acknowledgements

    def acknowledge(self, received: int) -> None:
        """Forget entries that have arrived; raise `Malformed` for some that were never written."""
        count = received - self.acknowledged
        if not count:
            return
        if not 0 < count <= len(self._in_flight) + len(self._again):
            raise Malformed(
                f"The other side acknowledges {received:,} entries, where it had acknowledged {self.acknowledged:,} "
                f"before and has been sent {self.written:,}."
            )
        arrived = self._in_flight[:count]
        del self._in_flight[:count]
        for entry in arrived:
            self._in_flight_bytes -= entry.size
            if entry.message is not None:
                entry.message.release()
        for entry in self._again[: count - len(arrived)]:  # by an earlier connection
            self._small_bytes -= entry.size
            if entry.message is not None:
                entry.message.release()
        del self._again[: count - len(arrived)]
        self.acknowledged = received
        if self._large is not None:
            self._large.acknowledged(received)

    def measured(self, round_trip_s: float) -> None:
        """Note the round trip of a heartbeat, by which the credit for large messages is judged."""
        self.round_trip_s = min(self.round_trip_s, round_trip_s)
        if self._large is not None:
            self._large.round_trip_s = min(self._large.round_trip_s, round_trip_s)

    def requeue(self) -> int:
        """Begin a connection: write again all that has not arrived; return how many entries that are."""
        count = len(self._in_flight)
        entries = self._in_flight + self._again
        self._in_flight, self._in_flight_bytes, self._connection = [], 0, ()
        self._small_bytes -= sum(entry.size for entry in self._again)
        if any(entry.message is not None and entry.message.stranded for entry in entries):
            # They have not arrived, as the other side has just said, and so may get other numbers.
            entries = [again for entry in entries for again in self._unshared(entry)]
        self._again = entries or _NONE
        self._small_bytes += sum(entry.size for entry in entries)
        self.round_trip_s = inf
        if self._large is not None:
            self._large.disconnected()
        return count

    def _unshared(self, entry: SendEntry) -> Sequence[SendEntry]:
        """Return the pieces of a payload in shared memory that the other side cannot see any more."""
        if entry.message is None or not entry.message.stranded:
            return [entry]
        return list(entry.message.pieces(self.limits.piece_bytes))

    def close(self) -> None:
        """Drop all that has not been acknowledged, and with it all shared memory; nothing may be sent from now on."""
        for entry in (*self._in_flight, *self._again):
            if entry.message is not None:
                entry.message.release()
        self._in_flight, self._again = [], []
        if self._large is not None:
            self._large.close()
