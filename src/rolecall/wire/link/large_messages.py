"""Large messages on their way out: cut into pieces as their turn comes, under credit that follows the line."""

from __future__ import annotations

from asyncio import Future
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

from rolecall.wire.link.chunk_header import Flow, entry_header, is_call, piece_header, shared_header
from rolecall.wire.link.limits import SessionLimits
from rolecall.wire.link.shared_lane import PIECE_SEGMENTS, Share
from rolecall.wire.serialization.extensions import Segment

Packed: TypeAlias = Future[tuple[list[Segment], list[int]]]
"""Result of `compress_segments`."""

_GAIN: Final = 1.5
"""The credit in units of bandwidth times round trip: what is above 1 finds out whether there is more bandwidth."""


class SendEntry(msgspec.Struct, frozen=True, gc=False):
    """An entry: its part of the chunk's header, its segments, and about how many bytes it holds.

    `message` is the large message that it carries, or carries a piece of.
    """

    header: bytes
    segments: Sequence[Segment]
    size: int
    message: LargeMessage | None = None


class LargeMessage:
    """A frame that goes in pieces or through shared memory; or a small one that must not overtake such a frame.

    `size` counts the bytes that have not been written. The last entry is written after as many small frames as `after`.
    With a `share`, the segments after the first go through shared memory, if that works when their turn comes. With
    `packed`, a thread compresses the segments.
    """

    __slots__ = ("after", "flows", "frame", "packed", "segments", "share", "size", "unpacked", "whole")

    def __init__(
        self,
        frame: bytes,
        segments: Sequence[Segment],
        unpacked: Sequence[int],
        flows: tuple[Flow, ...],
        *,
        size: int,
        whole: bool = False,
        packed: Packed | None = None,
    ) -> None:
        self.frame, self.segments, self.unpacked, self.flows = frame, segments, unpacked, flows
        self.size, self.whole, self.packed = size, whole, packed
        self.after = 0
        self.share: Share | None = None

    @property
    def ready(self) -> bool:
        """Whether its payload is compressed, or is in shared memory, where it should be."""
        return (self.packed is None or self.packed.done()) and (self.share is None or self.share.ready())

    @property
    def stranded(self) -> bool:
        """Whether it is in shared memory that the other side cannot see any more."""
        return self.share is not None and self.share.lost

    def release(self) -> None:
        """End its hold of shared memory."""
        if self.share is not None:
            self.share.release()

    def entries(self, piece_bytes: int) -> list[SendEntry] | Iterator[SendEntry]:
        """Return the entries that carry the frame."""
        if self.whole:
            return [
                SendEntry(entry_header(self.frame, len(self.segments), self.unpacked), self.segments, self.size, self)
            ]
        if self.share is not None and (shared := self.share.place()) is not None:
            header = shared_header(self.frame, shared)
            return [SendEntry(header, self.segments[:1], len(header) + len(self.segments[0]), self)]
        return self.pieces(piece_bytes)

    def pieces(self, piece_bytes: int) -> Iterator[SendEntry]:
        """Yield the entries that carry the frame over the connection."""
        if self.share is not None:
            self.segments = [self.segments[0], *self.share.parts()]
            self.share.release()
            self.share = None
        if self.packed is not None:
            self.segments, self.unpacked = self.packed.result()
        sizes = [len(segment) for segment in self.segments]
        yield SendEntry(entry_header(self.frame, 0, self.unpacked, sizes), (), 0, self)
        piece: list[Segment] = []
        room = piece_bytes
        for segment in self.segments:
            rest = memoryview(segment)
            while len(rest):
                part, rest = rest[:room], rest[room:]
                piece.append(part)
                room -= len(part)
                if not room or len(piece) == PIECE_SEGMENTS:
                    yield SendEntry(piece_header(len(piece)), piece, piece_bytes - room, self)
                    piece, room = [], piece_bytes
        if piece:
            yield SendEntry(piece_header(len(piece)), piece, piece_bytes - room, self)


class _SentPiece(NamedTuple):
    """An entry in flight, and the bytes that were in flight with it when it was written."""

    number: int
    size: int
    in_flight_bytes: int
    sent_s: float


class LargeMessages:
    """The queue of large messages, and the credit for their pieces.

    The credit is the number of bytes that may be unacknowledged. It follows bandwidth times round trip, which are the
    bytes in flight when a piece was sent, times the share of its round trip that an idle line takes. More would wait in
    a queue on the way, and hold up small frames too.
    """

    __slots__ = (
        "_begun", "_clock", "_cutting", "_following", "_limited", "_limits", "_messages", "_next", "_sent",
        "credit_bytes", "flows", "in_flight_bytes", "queued_bytes", "round_trip_s",
    )  # fmt: skip

    def __init__(self, limits: SessionLimits, clock: Callable[[], float], round_trip_s: float) -> None:
        self._limits, self._clock = limits, clock
        self._messages: deque[LargeMessage] = deque()
        self._cutting: Iterator[SendEntry] | None = None
        """The entries of the first message, once its turn has come; `_next` and `_following` are the first of them."""
        self._next: SendEntry | None = None
        self._following: SendEntry | None = None
        self._begun = False
        self.flows: Counter[Flow] = Counter()
        """Flows of the messages that have not been written to their end."""
        self.credit_bytes = limits.bulk_credit_bytes
        self.in_flight_bytes = self.queued_bytes = 0
        self.round_trip_s = round_trip_s
        """The shortest round trip measured on this connection."""
        self._sent: deque[_SentPiece] = deque()
        self._limited = False

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, message: LargeMessage) -> None:
        """Add a message at the end."""
        self._messages.append(message)
        self.queued_bytes += message.size
        self.flows.update(message.flows)

    def watch(self, flows: tuple[Flow, ...]) -> Callable[[], bool]:
        """Return a function that says whether the messages so far in some flows have left the queue."""
        last = next((each for each in reversed(self._messages) if any(flow in each.flows for flow in flows)), None)
        return lambda: last is None or last not in self._messages

    # ------------------------------------------------------------------------------------------------- writing

    def ready(self, small_written: int) -> bool:
        """Return whether an entry may be written, when so many small frames have been."""
        if self._next is None and not self._cut():
            return False
        assert self._next is not None
        message = self._messages[0]
        exceeds = self.in_flight_bytes + self._next.size > self.credit_bytes
        if exceeds and self.in_flight_bytes and not message.whole:
            self._limited = True
            return False
        return self._following is not None or message.after <= small_written

    @property
    def next_bytes(self) -> int:
        """Size of the next entry, when one is ready."""
        return self._next.size if self._next is not None else 0

    def _cut(self) -> bool:
        """Cut the next entry; return whether there is one."""
        if not self._messages:
            return False
        if self._cutting is None:
            message = self._messages[0]
            if not message.ready:
                return False
            self._cutting = iter(message.entries(self._limits.piece_bytes))
            self._following = next(self._cutting)
        self._next, self._following = self._following, next(self._cutting, None)
        return True

    def take(self, number: int) -> SendEntry:
        """Return the next entry, which gets that number."""
        entry, self._next = self._next, None
        assert entry is not None
        message = self._messages[0]
        message.size -= entry.size
        self.queued_bytes -= entry.size
        self._begun = self._following is not None
        if not self._begun:
            self._remove(message)
        if not message.whole:
            self.in_flight_bytes += entry.size
            self._sent.append(_SentPiece(number, entry.size, self.in_flight_bytes, self._clock()))
        return entry

    def _remove(self, message: LargeMessage) -> None:
        """Forget a message, the first one or one that waits."""
        if message is self._messages[0]:
            self._cutting = self._next = self._following = None
        self._messages.remove(message)
        self.queued_bytes -= message.size
        self.flows.subtract(message.flows)
        self.flows = +self.flows

    def acknowledged(self, received: int) -> None:
        """Adapt the credit: the entries before the one of that number have arrived."""
        sent = None
        while self._sent and self._sent[0].number < received:
            sent = self._sent.popleft()
            self.in_flight_bytes -= sent.size
        if sent is None:
            return
        took_s = self._clock() - sent.sent_s
        self.round_trip_s = min(self.round_trip_s, took_s)
        if took_s <= 0:
            return
        wanted = int(_GAIN * sent.in_flight_bytes * self.round_trip_s / took_s)
        if self._limited and wanted > self.credit_bytes:
            self.credit_bytes = min(wanted, self._limits.bulk_credit_max_bytes)
        elif took_s > _GAIN * self.round_trip_s:
            self.credit_bytes = max(wanted, self._limits.bulk_credit_bytes)
        self._limited = False

    # ------------------------------------------------------------------------------------------------- ending

    def withdraw(self, flow: Flow) -> LargeMessage | None:
        """Drop the message of a flow, and return it; withdraw it at the receiver if some pieces have been written.

        The payload of a group call only leaves the flow, until the last of its calls is withdrawn.
        """
        message = next((message for message in self._messages if flow in message.flows), None)
        if message is None:
            return None
        if is_call(flow) and any(is_call(other) and other != flow for other in message.flows):
            at = message.flows.index(flow)
            message.flows = message.flows[:at] + message.flows[at + 1 :]
            self.flows[flow] -= 1
            if not self.flows[flow]:
                del self.flows[flow]
            return None
        begun = self._begun and message is self._messages[0]
        self._remove(message)
        if begun:
            end = LargeMessage(b"", (), (), (), size=0)
            self._messages.appendleft(end)
            self._cutting, self._next = iter(()), SendEntry(piece_header(0), (), 0, end)
        return message

    def disconnected(self) -> None:
        """Begin anew with the credit: the next connection may take another way."""
        self.credit_bytes, self.in_flight_bytes = self._limits.bulk_credit_bytes, 0
        self.round_trip_s = float("inf")
        self._sent.clear()

    def close(self) -> None:
        """Drop everything."""
        for message in self._messages:
            message.release()
        self._messages.clear()
        self.queued_bytes = self.in_flight_bytes = 0
        self._cutting = self._next = self._following = None
        self.flows.clear()
