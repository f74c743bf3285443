"""One connection between two nodes: chunks in both directions, over one gRPC stream."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Sequence
from math import ceil
from typing import Any, Final, Protocol, TypeAlias

from grpclib.exceptions import GRPCError, StreamTerminatedError
from h2.exceptions import H2Error

from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import Malformed, WireLimits
from rolecall.wire.transport.chunk import MessageCutter, chunk_decode, chunk_pieces
from rolecall.wire.transport.h2_tuning import TunedStream

HANDSHAKE_LIMITS: Final = WireLimits(frame_bytes=64 << 10, segments=16)
"""What is accepted from a peer before it has proven who it is."""
_PREFIX_BYTES: Final = 5
_TCP_INFO: Final = struct.Struct("=56xI")  # of Linux, as far as tcpi_last_ack_recv
_ACKNOWLEDGED_MS: Final = 3_000


class ConnectionClosed(Exception):
    """Raised on waiting for a chunk of a connection that has ended; the message says why."""


class ChunkReader(Protocol):
    """The reader of a connection once the handshake is over: a link."""

    def on_chunk(self, segments: list[memoryview]) -> None:
        """Take a chunk; raise `Malformed` where it is none of a kind that may come."""

    def violated(self, error: Malformed) -> None:
        """Take note of what `on_chunk` has raised, or that something has come that is no chunk."""

    def connection_lost(self, reason: str) -> None:
        """Take note, once, that the connection has ended by anything but `close` and `abort`."""

    def flush(self) -> None:
        """Take note that there is room again to `write`."""


class Connection:
    """Chunks over one stream, which has its connection for itself.

    They are read one by one during the handshake, and by callback afterwards; they are written without waiting.
    """

    def __init__(self, stream: TunedStream, *, release: Callable[[], None] = lambda: None) -> None:
        self._stream, self._release = stream, release
        self._limits = HANDSHAKE_LIMITS
        self._cutter: MessageCutter | None = None
        self._ended = asyncio.Event()
        self._dropped = False  # nothing that comes matters any more
        self.reader: ChunkReader | None = None
        """Who is told what happens; nobody during the handshake, or when it is set to None."""
        self.closed: str | None = None
        """Why the connection has ended, once it has."""
        self.sent_bytes = self.received_bytes = 0
        self._ahead_bytes = 0  # of the next chunk, which have been sent already
        stream.on_terminated = self.fail
        stream.on_writable = self._tell_writable
        if stream.terminated is not None:
            self.fail(stream.terminated)

    @property
    def remote(self) -> str:
        """The address at the other end."""
        return self._stream.connection.remote

    @property
    def local_host(self) -> str:
        """The address of this machine's interface that carries the connection."""
        return str(self._stream.connection.transport.get_extra_info("sockname")[0])

    @property
    def acknowledged(self) -> bool:
        """Whether the machine at the other end has acknowledged something in the last 3 s; False if unknown."""
        sock = self._stream.connection.transport.get_extra_info("socket")
        if sock is None or not hasattr(socket, "TCP_INFO"):
            return False
        found = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        return len(found) == _TCP_INFO.size and _TCP_INFO.unpack(found)[0] < _ACKNOWLEDGED_MS

    @property
    def answered(self) -> bool:
        """Whether the other side has said anything."""
        return self._stream.headers is not None

    @property
    def refusal(self) -> str | None:
        """What the other side's TLS has said of this side's certificate, if it has refused it."""
        return self._stream.connection.refusal

    @property
    def certificate(self) -> dict[str, Any] | None:
        """What the certificate of the other side says, as `ssl.SSLSocket.getpeercert` has it; None without TLS."""
        ssl_object = self._stream.connection.transport.get_extra_info("ssl_object")
        return ssl_object.getpeercert() if ssl_object is not None else None

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS settings with which this side made the connection."""
        ssl_object = self._stream.connection.transport.get_extra_info("ssl_object")
        return ssl_object.context if ssl_object is not None else None

    # ------------------------------------------------------------------------------------------------- writing

    @property
    def writable(self) -> bool:
        """Whether a chunk would be on its way at once."""
        return self.closed is None and self._stream.writable

    def write(self, segments: Sequence[Segment], fraction: float | None = None) -> None:
        """Send a chunk; large segments are not joined, and must not change until they have been written.

        With `fraction`, send that much of what is left of it, but not its end; the next call must be of the same chunk.
        """
        if self.closed is not None:
            return
        pieces, size = chunk_pieces(segments)
        pieces.insert(0, b"\0" + size.to_bytes(4, "big"))
        start, stop = self._ahead_bytes, size + _PREFIX_BYTES
        if fraction is None:
            self.sent_bytes += size
            self._ahead_bytes = 0
        else:
            self._ahead_bytes = stop = min(start + ceil(fraction * (stop - start)), stop - 1)
            if stop == start:
                return
        if start or fraction is not None:
            pieces = _slice(pieces, start, stop)
        try:
            self._stream.writer.write(pieces, stop - start)
        except H2Error as error:
            self.fail(f"the stream is closed ({type(error).__name__})")

    def _tell_writable(self) -> None:
        if self.reader is not None and self.closed is None:
            self.reader.flush()

    # ------------------------------------------------------------------------------------------------- reading

    async def receive(self) -> list[memoryview]:
        """Return the next chunk of the handshake; raise `ConnectionClosed` at the end, else `Malformed`."""
        prefix = await self._read(_PREFIX_BYTES)
        size = int.from_bytes(prefix[1:], "big")
        if prefix[0]:
            raise Malformed(f"Received a gRPC message with flags {prefix[0]:#04x} instead of a handshake.")
        HANDSHAKE_LIMITS.check("frame_bytes", size)
        return chunk_decode(await self._read(size), HANDSHAKE_LIMITS)

    async def _read(self, size: int) -> bytes:
        try:
            found = await self._stream.recv_data(size)
        except (StreamTerminatedError, GRPCError) as error:
            raise ConnectionClosed(self.closed or str(error)) from None
        if len(found) < size:
            raise ConnectionClosed(self.closed or "the other side ended the stream")
        return found

    def start_reading(self, reader: ChunkReader, limits: WireLimits) -> None:
        """From now on have `reader` take the segments of each chunk, those that are here already included.

        Once it has raised `Malformed`, or something has come that is no chunk, no more is read.
        """
        self.reader, self._limits = reader, limits
        self._cutter = MessageCutter(self._on_message, limits.frame_bytes)
        self._stream.start_reading(self._on_data, lambda: self.fail("the other side ended the stream"))

    def _on_data(self, view: memoryview) -> None:
        if self._dropped or self._cutter is None:
            return
        self.received_bytes += len(view)
        try:
            self._cutter.feed(view)
        except Malformed as error:
            self._cutter = None
            if self.reader is not None:
                self.reader.violated(error)

    def _on_message(self, body: bytes | memoryview) -> None:
        if not self._dropped and self.reader is not None:
            self.reader.on_chunk(chunk_decode(body, self._limits))

    # ------------------------------------------------------------------------------------------------- ending

    def close(self, reason: str) -> None:
        """End the connection once what was written is on its way; the reader is not told."""
        self._dropped = True
        self._end(reason)
        self._stream.connection.close_transport()
        self._release()

    def abort(self, reason: str) -> None:
        """End the connection at once; what was written may be lost. The reader is not told."""
        self._dropped = True
        self._shut(reason)

    def _shut(self, reason: str) -> None:
        self._end(reason)
        self._stream.connection.transport.abort()
        self._release()

    def fail(self, reason: str) -> None:
        """End the connection at once because of `reason`, and tell; what has come before can still be read."""
        if self.closed is None:
            self._shut(reason)
            if self.reader is not None:
                self.reader.connection_lost(reason)

    def _end(self, reason: str) -> None:
        if self.closed is None:
            self.closed = reason
            self._ended.set()

    async def wait_closed(self) -> None:
        """Return when the connection has ended."""
        await self._ended.wait()

    @property
    def gone(self) -> bool:
        """Whether nothing of the connection is left."""
        return self._stream.connection.gone.is_set()

    async def wait_gone(self) -> None:
        """Return when nothing of the connection is left."""
        await self._stream.connection.gone.wait()


def _slice(pieces: Sequence[bytes | memoryview], start: int, stop: int) -> list[bytes | memoryview]:
    """Return a range of the bytes of consecutive buffers, without a copy."""
    found: list[bytes | memoryview] = []
    for piece in pieces:
        if part := memoryview(piece)[max(start, 0) : max(stop, 0)]:
            found.append(part)
        start, stop = start - len(piece), stop - len(piece)
    return found


Pace: TypeAlias = Callable[[int, float], float]
"""Says when so many bytes arrive that are sent at a time of the loop's clock: never before those sent earlier."""

HELD_BYTES: Final = 16 << 20
"""What is taken in and held back: about what is on the way where there is much bandwidth and much latency."""
TRICKLE_S: Final = 1.0
"""The interval at which parts of a chunk are sent that takes longer, so that the peer does not see silence."""


class PacedConnection:
    """A connection that holds back each chunk until it may arrive; to a link it is what a `Connection` is."""

    def __init__(self, connection: Connection, pace: Pace) -> None:
        self._connection, self._pace = connection, pace
        self._loop = asyncio.get_running_loop()
        self._held: deque[tuple[float, Sequence[Segment], int]] = deque()
        self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self.reader: ChunkReader | None = None

    # ------------------------------------------------------------------------------------------------- writing

    @property
    def writable(self) -> bool:
        """Whether there is room for a chunk."""
        return self._held_bytes < HELD_BYTES and self._connection.closed is None

    def write(self, segments: Sequence[Segment]) -> None:
        """Send a chunk, when it is time."""
        size = sum(map(len, segments))
        self._held_bytes += size
        self._held.append((self._pace(size, self._loop.time()), segments, size))
        if self._timer is None:
            self._wait()

    def _wait(self) -> None:
        self._timer = None
        if self._held:
            self._timer = self._loop.call_at(min(self._held[0][0], self._loop.time() + TRICKLE_S), self._send)

    def _send(self) -> None:
        """Write what is due, as far as the connection takes it."""
        now_s = self._loop.time()
        if self._held and (left_s := self._held[0][0] - now_s) > 0 and self._connection.writable:
            self._connection.write(self._held[0][1], TRICKLE_S / (TRICKLE_S + left_s))
        while self._held and self._held[0][0] <= now_s and self._connection.writable:
            _, segments, size = self._held.popleft()
            self._held_bytes -= size
            self._connection.write(segments)
        self._timer = None
        if self._connection.writable:
            self._wait()
        if self.reader is not None and self.writable:
            self.reader.flush()

    # --------------------------------------------------------------------------------------------- as it is

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def start_reading(self, reader: ChunkReader, limits: WireLimits) -> None:
        """See `Connection.start_reading`."""
        self.reader = reader
        self._connection.start_reading(self, limits)

    def on_chunk(self, segments: list[memoryview]) -> None:
        """See `ChunkReader.on_chunk`."""
        if self.reader is not None:
            self.reader.on_chunk(segments)

    def violated(self, error: Malformed) -> None:
        """See `ChunkReader.violated`."""
        if self.reader is not None:
            self.reader.violated(error)

    def connection_lost(self, reason: str) -> None:
        """See `ChunkReader.connection_lost`."""
        if self.reader is not None:
            self.reader.connection_lost(reason)

    def flush(self) -> None:
        """See `ChunkReader.flush`; what is due goes on."""
        if self._timer is None:
            self._wait()

    def close(self, reason: str) -> None:
        """See `Connection.close`; what is held back goes at once."""
        for _, segments, _ in self._held:
            self._connection.write(segments)
        self._forget()
        self._connection.close(reason)

    def abort(self, reason: str) -> None:
        """See `Connection.abort`."""
        self._forget()
        self._connection.abort(reason)

    def _forget(self) -> None:
        self._held.clear()
        self._held_bytes = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
