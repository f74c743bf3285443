"""The transport `frames`: links pass chunks to each other as Python objects, without gRPC.

The link managers, with handshake, session, reconnecting and heartbeats, run unmodified; only the connection between two
of them is replaced. A `FramesConnection` has a send buffer of limited size like a socket, so that urgent frames can
overtake bulk ones.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Literal, TypeAlias, cast

import msgspec

from rolecall.sim.transport.delivery import CutKind, Direction, SimulatedConnection, SimulatedNetwork
from rolecall.wire.link.chunk_header import decode_header
from rolecall.wire.link.frames import Frame
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import Malformed, WireLimits
from rolecall.wire.transport.connection import HANDSHAKE_LIMITS, ChunkReader, Connection, ConnectionClosed
from rolecall.wire.transport.sockets import format_address, parse_address

Moment: TypeAlias = Literal["sent", "arrived"]

OVERHEAD_BYTES: Final = 64
"""Approximate headers of a chunk: HTTP/2, TLS, TCP and IP."""
WINDOW_BYTES: Final = 256 << 10
"""Capacity of a connection beside the bytes in flight, like the send buffer of a socket."""
PORT: Final = 1


class PassingFrame(msgspec.Struct, frozen=True):
    """A frame that `src` is about to send to `dst`, or that `dst` has just received; a resent frame passes again."""

    moment: Moment
    src: str
    dst: str
    frame: Frame


Watcher: TypeAlias = Callable[[PassingFrame], None]


def address_of(node: str) -> str:
    """Return the address of a simulated node: its name is the host."""
    return format_address(node, PORT)


class FramesConnection:
    """One end of a connection; implements `wire.transport.connection.Connection`, which documents its methods."""

    __slots__ = (
        "_blocked", "_buffer", "_connection", "_direction", "_dropped", "_heard_bytes", "_limits", "_other",
        "_read_bytes", "_receiver", "_transport", "_waiter", "_window", "closed", "flying_bytes", "node", "reader",
        "remote", "sent_bytes",
    )  # fmt: skip

    certificate = None
    answered = True
    acknowledged = False

    def __init__(
        self, transport: FramesTransport, connection: SimulatedConnection, node: str, remote: str, direction: Direction
    ) -> None:
        self._transport, self._connection, self._direction = transport, connection, direction
        self.node, self.remote = node, remote
        self._other: FramesConnection | None = None
        self._window = WINDOW_BYTES + transport.network.model.pair(node, remote).in_flight_bytes
        self._limits = HANDSHAKE_LIMITS
        self._buffer: tuple[list[memoryview], ...] = ()
        self._receiver: asyncio.Future[None] | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._dropped = self._blocked = False
        self.reader: ChunkReader | None = None
        self.closed: str | None = None
        self.sent_bytes = self._read_bytes = self._heard_bytes = self.flying_bytes = 0

    def join(self, other: FramesConnection) -> None:
        """Connect the two ends."""
        self._other, other._other = other, self

    # ------------------------------------------------------------------------------------------------- writing

    @property
    def writable(self) -> bool:
        """Whether there is room for another chunk; if not, the reader is told when there is."""
        if self.flying_bytes < self._window:
            return self.closed is None
        self._blocked = True
        return False

    def write(self, segments: Sequence[Segment]) -> None:
        """Send a chunk; mutable segments are copied."""
        if self.closed is not None or self._other is None:
            return
        chunk = [segment if type(segment) is bytes else bytes(segment) for segment in segments]
        size = sum(map(len, chunk))
        self.sent_bytes += size
        self.flying_bytes += size
        if self._transport.watchers and self.reader is not None:
            self._transport.watched("sent", self.node, self.remote, chunk)
        self._direction.carry(size + OVERHEAD_BYTES, self._other._arrived, chunk, size)

    def block(self) -> None:
        """Have no room until `unblock`."""
        self.flying_bytes += self._window

    def unblock(self) -> None:
        """Undo `block`."""
        self.flying_bytes -= self._window
        if self._blocked:
            self._landed()

    def _landed(self) -> None:
        if self.flying_bytes < self._window:
            self._blocked = False
            loop = self._transport.network.loop
            loop.at(loop.now_s(), self.node, self._tell_writable)

    def _tell_writable(self) -> None:
        if self.reader is not None and self.closed is None:
            self.reader.flush()

    # ------------------------------------------------------------------------------------------------- reading

    @property
    def received_bytes(self) -> int:
        """Bytes received, as on a socket also those of a chunk that is still arriving."""
        arriving = 0 if self._other is None else max(self._other._direction.arriving_bytes - OVERHEAD_BYTES, 0)
        self._heard_bytes = max(self._heard_bytes, self._read_bytes + arriving)
        return self._heard_bytes

    def _arrived(self, chunk: list[bytes], size: int) -> None:
        if (other := self._other) is not None:
            other.flying_bytes -= size
            if other._blocked:
                other._landed()
        if self._dropped:
            return
        segments = [memoryview(segment) for segment in chunk]  # not earlier: views under way would take memory
        if self.reader is not None:
            self._hand_over(self.reader, segments, size)
        else:
            self._buffer += (segments,)
            if self._receiver is not None and not self._receiver.done():
                self._receiver.set_result(None)

    def _hand_over(self, reader: ChunkReader, segments: list[memoryview], size: int) -> None:
        self._read_bytes += size
        limits = self._limits
        try:
            if size > limits.frame_bytes or len(segments) > limits.segments:
                limits.check("frame_bytes", size)
                limits.check("segments", len(segments))
            reader.on_chunk(segments)
        except Malformed as error:
            self._dropped = True
            reader.violated(error)
        else:
            if self._transport.watchers:
                self._transport.watched("arrived", self.remote, self.node, segments)

    async def receive(self) -> list[memoryview]:
        """Return the next chunk of the handshake; raise `ConnectionClosed`, or `LimitExceeded` for a large chunk."""
        while not self._buffer:
            if self.closed is not None:
                raise ConnectionClosed(self.closed)
            self._receiver = asyncio.get_running_loop().create_future()
            await self._receiver
            self._receiver = None
        segments = self._next()
        self._limits.check("frame_bytes", sum(map(len, segments)))
        return segments

    def _next(self) -> list[memoryview]:
        segments, self._buffer = self._buffer[0], self._buffer[1:]
        return segments

    def start_reading(self, reader: ChunkReader, limits: WireLimits) -> None:
        """Pass each chunk to `reader` from now on, beginning with those that have arrived."""
        self.reader, self._limits = reader, limits
        while self._buffer and not self._dropped:
            segments = self._next()
            self._hand_over(reader, segments, sum(map(len, segments)))

    # -------------------------------------------------------------------------------------------------- ending

    def close(self, reason: str) -> None:
        """Close the connection; chunks that were written still arrive, before the other side is told."""
        self._leave(reason, "the other side ended the stream")

    def abort(self, reason: str) -> None:
        """Reset the connection."""
        self._leave(reason, "the connection was reset")

    def _leave(self, reason: str, told: str) -> None:
        self._dropped = True
        if self.closed is None:
            self._end(reason)
            if self._other is not None:
                self._direction.carry(OVERHEAD_BYTES, self._other._left, told)

    def _left(self, told: str) -> None:
        self._connection.close()
        self.fail(told)

    def fail(self, reason: str) -> None:
        """End the connection and tell the reader; chunks that have arrived can still be read."""
        if self.closed is None:
            self._end(reason)
            if self.reader is not None:
                self.reader.connection_lost(reason)

    def _end(self, reason: str) -> None:
        self.closed = reason
        for waiter in (self._receiver, self._waiter):
            if waiter is not None and not waiter.done():
                waiter.set_result(None)

    @property
    def gone(self) -> bool:
        """Whether the connection has ended."""
        return self.closed is not None

    async def wait_gone(self) -> None:
        """Wait until the connection has ended."""
        while self.closed is None:
            self._waiter = self._waiter or asyncio.get_running_loop().create_future()
            await asyncio.shield(self._waiter)


class _Connecting:
    """A connection that is being established."""

    __slots__ = ("_transport", "answered", "connection", "dst", "mine", "src", "theirs")

    def __init__(self, transport: FramesTransport, src: str, address: str) -> None:
        self._transport, self.src, self.dst = transport, src, parse_address(address)[0]
        self.connection = transport.network.connect(src, self.dst, self._broken)
        self.mine = FramesConnection(transport, self.connection, src, self.dst, self.connection.there)
        self.theirs: FramesConnection | None = None
        self.answered: asyncio.Future[None] | None = None

    async def made(self) -> FramesConnection:
        """Return this side's end once the other side has accepted; raise `OSError` if it refuses."""
        self.answered = asyncio.get_running_loop().create_future()
        self.connection.there.carry(OVERHEAD_BYTES, self._request)
        try:
            await self.answered
        except BaseException:
            self.connection.close()
            raise
        finally:
            self.answered = None
        return self.mine

    def accept(self) -> FramesConnection:
        """Make the other side's end, and return it."""
        self.theirs = FramesConnection(self._transport, self.connection, self.dst, self.src, self.connection.back)
        self.mine.join(self.theirs)
        return self.theirs

    def _request(self) -> None:
        self._transport.on_request(self.dst)
        manager = self._transport.managers.get(self.dst)
        if manager is not None:
            self.connection.back.carry(OVERHEAD_BYTES, self._resolve, None)
            self._transport.serve(manager, self.accept())
        elif self.dst not in self._transport.silent:
            refused = ConnectionRefusedError(errno.ECONNREFUSED, f"nothing listens on node {self.dst!r}")
            self.connection.back.carry(OVERHEAD_BYTES, self._resolve, refused)

    def _resolve(self, error: OSError | None) -> None:
        if self.answered is None or self.answered.done():
            return
        if error is None:
            self.answered.set_result(None)
        else:
            self.answered.set_exception(error)

    def _broken(self, node: str, reason: str) -> None:
        self._resolve(ConnectionResetError(errno.ECONNRESET, reason))
        connection = self.mine if node == self.src else self.theirs
        if connection is not None:
            connection.fail(reason)


class FramesTransport:
    """Connects the link managers of simulated nodes by passing chunks."""

    def __init__(self, network: SimulatedNetwork) -> None:
        self.network = network
        self.watchers: list[Watcher] = []
        """Called with each frame, when it is about to be sent and when it has been received."""
        self.managers: dict[str, LinkManager] = {}
        """Those that accept connections, by node."""
        self.silent: set[str] = set()
        """Crashed nodes, which do not even refuse connections."""
        self.on_request: Callable[[str], None] = lambda node: None
        """Called with the name of a node before it is asked for a connection."""
        self._serving: dict[asyncio.Task[None], str] = {}

    async def open(self, manager: LinkManager) -> str:
        """Make a node reachable, and return its address."""
        return self.open_at_once(manager)

    def open_at_once(self, manager: LinkManager) -> str:
        """See `open`."""
        name = manager.me.name
        manager.connect_by(partial(self._connect, name))
        self.managers[name] = manager
        self.silent.discard(name)
        return address_of(name)

    def close(self, name: str) -> None:
        """Refuse new connections to a node; its links stay until it closes them."""
        self.managers.pop(name, None)

    def crash(self, name: str, how: CutKind = "silence") -> None:
        """Drop all connections of a node without a farewell; with `reset`, its peers learn of that at once."""
        manager = self.managers.pop(name, None)
        self.network.crash(name, how=how)
        if how == "silence":
            self.silent.add(name)
        for task, node in self._serving.items():
            if node == name:
                task.cancel()
        if manager is not None:
            manager.abandon("the node has crashed")

    def watched(self, moment: Moment, src: str, dst: str, chunk: Sequence[Segment]) -> None:
        """Show the frames of a chunk to the watchers; of a frame in pieces, the first piece."""
        header = decode_header(memoryview(chunk[0]))
        for frame in (*header.connection, *(entry.frame for entry in header.entries if entry.frame is not None)):
            for watcher in self.watchers:
                watcher(PassingFrame(moment, src, dst, frame))

    async def _connect(self, src: str, address: str) -> Connection:
        return cast(Connection, await _Connecting(self, src, address).made())

    def connect_at_once(self, src: str, address: str) -> tuple[FramesConnection, FramesConnection]:
        """Return both ends of a new connection, for which nothing is sent."""
        connecting = _Connecting(self, src, address)
        return connecting.mine, connecting.accept()

    def serve(self, manager: LinkManager, connection: FramesConnection) -> None:
        """Let a link manager accept a connection."""
        task = asyncio.get_running_loop().create_task(manager.accept(cast(Connection, connection)))
        self._serving[task] = connection.node
        task.add_done_callback(self._serving.pop)
