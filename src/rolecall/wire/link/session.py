"""The conversation of two living incarnations: every frame exactly once, and in the order of its flow.

A session outlives connections. It is sans-IO: `send` queues, `next_chunk` returns a chunk to write, `receive` takes one
that was read, `connected` and `disconnected` announce connections; it never waits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import msgspec

from rolecall.wire.link.chunk_header import chunk_header, decode_header
from rolecall.wire.link.limits import SessionLimits
from rolecall.wire.link.receiver import BufferPool, Received, Receiver
from rolecall.wire.link.sender import Sender
from rolecall.wire.link.shared_lane import SharedLane
from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import Malformed, WireLimits

CHUNK_BYTES = 1 << 20


class Session(Sender):
    """A session between this incarnation of a node and one of `peer`, whose name is used only in error messages.

    Large messages are received into `buffer_pool`, which several sessions may share; `clock` measures round trips.

    Once `receive` or `connected` has raised `Malformed` or `LimitExceeded`, the peer has violated the protocol and the
    session is over: both methods raise that error again.
    """

    __slots__ = ("_ack_due", "_broken", "_connected", "_receiver", "_unacked_bytes", "_unacked_entries", "connections",
                 "resent")  # fmt: skip

    def __init__(
        self,
        limits: SessionLimits | None = None,
        *,
        peer: str = "the peer",
        buffer_pool: BufferPool | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(limits or SessionLimits(), peer, clock)
        self._receiver = Receiver(self.limits.wire, buffer_pool or BufferPool())
        self._connected = False
        self._broken: Malformed | None = None
        self._unacked_entries = self._unacked_bytes = 0  # received, and the other side does not know it yet
        self._ack_due = False
        self.connections = 0
        """Number of connections so far."""
        self.resent = 0
        """Number of entries that were in flight when a connection ended."""

    def set_wire_limits(self, wire: WireLimits) -> None:
        """Apply other limits to the messages that are sent and received from now on."""
        self.limits = msgspec.structs.replace(self.limits, wire=wire)
        self._receiver.limits = wire

    def use(self, lane: SharedLane) -> None:
        """Send and receive large payloads through shared memory from now on."""
        self.lane = self._receiver.lane = lane

    # ------------------------------------------------------------------------------------------------- writing

    def next_chunk(self, max_bytes: int = CHUNK_BYTES) -> list[Segment] | None:
        """Return the segments of the next `Chunk` to write, or None if there is nothing to write now.

        Call it again once the chunk is written, and whenever something was sent or received. A chunk holds at most
        about `max_bytes`, or one frame. An acknowledgement waits for another frame to carry it, so send a `Heartbeat`
        periodically.
        """
        if not self._connected:
            return None
        chunk = self.take(self._receiver.received, max_bytes)
        if chunk is None:
            if not self._ack_due:
                return None
            chunk = [chunk_header(self._receiver.received, 0, ())]
        self._ack_due = False
        self._unacked_entries = self._unacked_bytes = 0
        return chunk

    @property
    def has_work(self) -> bool:
        """Whether `next_chunk` may return a chunk; if false, it returns None."""
        if not self._connected:
            return False
        if self._small or self._urgent or self._connection or self._again or self._ack_due:
            return True
        return self._large is not None and len(self._large) > 0

    # ----------------------------------------------------------------------------------------------- receiving

    def receive(self, segments: Sequence[memoryview]) -> Received:
        """Take the segments of a `Chunk`; return the frames that are new and complete, in order.

        Payloads are views of the segments, or for large ones of a buffer of their own, always read-only.
        Raises `Malformed` or `LimitExceeded` when the peer violates the protocol, and
        `SharedMemoryLost`, with nothing received, when a payload is inaccessible; then close the connection.
        """
        if self._broken is not None:
            raise self._broken.with_traceback(None)
        try:
            if not segments:
                raise Malformed("Received a chunk without segments.")
            header = decode_header(segments[0])
            self.acknowledge(header.received)
            received = self._receiver.receive(header, segments[1:])
        except Malformed as error:
            self._broken = error
            raise
        if header.entries:
            self._unacked_entries += len(header.entries)
            self._unacked_bytes += sum(map(len, segments))
            limits, last = self.limits, header.entries[-1]
            large = last.frame is None or last.shared is not None
            if large or self._unacked_entries >= limits.ack_frames or self._unacked_bytes >= limits.ack_bytes:
                self._ack_due = True
        return received

    def ack_soon(self) -> None:
        """Make `next_chunk` return a pending acknowledgement even if there is nothing else to send."""
        self._ack_due = self._ack_due or bool(self._unacked_entries)

    def ack_now(self) -> None:
        """Let `next_chunk` return an acknowledgement in any case."""
        self._ack_due = True

    @property
    def received(self) -> int:
        """The number of entries received, which the peer needs when a connection begins."""
        return self._receiver.received

    @property
    def duplicates(self) -> int:
        """The number of entries that were received more than once."""
        return self._receiver.duplicates

    @property
    def idle(self) -> bool:
        """Whether everything sent has been acknowledged."""
        return not self.kept_frames

    # --------------------------------------------------------------------------------------------- connections

    def connected(self, peer_received: int) -> None:
        """Begin a connection to a peer that says how many entries it has received; the rest is sent again.

        Raises `Malformed` if that number is impossible.
        """
        if self._broken is not None:
            raise self._broken.with_traceback(None)
        try:
            self.acknowledge(peer_received)
        except Malformed as error:
            self._broken = error
            raise
        self.resent += self.requeue()
        self._connected = True
        self.connections += 1
        self._unacked_entries = self._unacked_bytes = 0  # the other side has just been told
        self._ack_due = False

    def disconnected(self) -> None:
        """End a connection: `next_chunk` has nothing to send until the next one."""
        self._connected = False
