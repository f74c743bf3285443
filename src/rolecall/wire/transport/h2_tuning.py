"""What makes grpclib and h2 fast enough for tensors: windows, frame sizes, and a short way for DATA frames.

As shipped, h2 takes each DATA frame through some ten copies and, before handling it, formats a hex dump of it for a log
that nobody keeps. Here the DATA frames of a link, which are all but a few of its frames, are read and written
directly, with the same accounting of windows; h2 sees everything else. The tests compare the short way with h2's own,
so that they fail when a new version of h2 or grpclib counts differently.

Every use of the private parts of h2 and grpclib is in this module. With an h2 that lacks the parts for the direct path,
all frames go through its public API. grpclib has no public way to replace its protocol, so its version is bounded.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import threading
from asyncio import BaseTransport, Transport
from collections.abc import Callable, Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, TypeAlias, cast

from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.const import Status
from grpclib.exceptions import GRPCError
from grpclib.protocol import Connection, EventsProcessor, H2Protocol, Stream
from grpclib.server import Server
from grpclib.utils import Wrapper
from h2.connection import H2Connection
from h2.events import Event as H2Event
from h2.events import UnknownFrameReceived
from h2.exceptions import FrameTooLargeError, ProtocolError, StreamClosedError
from h2.settings import SettingCodes, Settings

from rolecall.wire.transport.chunk import InboundBuffer
from rolecall.wire.transport.identity import alert_text
from rolecall.wire.transport.proxy import connect_through
from rolecall.wire.transport.sockets import format_address, keep_from_children

WINDOW_BYTES: Final = 4 << 20
"""What a peer may send on a connection, or on one of its streams, before it is taken."""
FRAME_BYTES: Final = 1 << 20
"""The largest DATA frame accepted; the default of HTTP/2 is 16 KiB."""
STREAMS: Final = 16
"""Streams on one connection: the link itself, and calls of the administrative service."""

_HEADER_BYTES: Final = 9
_PREFACE_BYTES: Final = 24
_DATA: Final = 0
_OTHER_BYTES: Final = 64 << 10  # the largest frame that is not DATA
_RECEIVE_BYTES: Final = 256 << 10
_UNREAD_BYTES: Final = 16 << 20
_REQUEST_S: Final = 30.0
_JOINED_BYTES: Final = 32 << 10  # below this, joining pieces costs less than handing them over one by one
_OPEN: Final = ("OPEN", "HALF_CLOSED_LOCAL")

_unpack_header = struct.Struct(">HBBBL").unpack
_pack_header = struct.Struct(">HBBBL").pack

Buffer: TypeAlias = bytes | memoryview


def configuration() -> Configuration:
    """Return the settings of grpclib for both ends of a link."""
    return Configuration(http2_connection_window_size=WINDOW_BYTES, http2_stream_window_size=WINDOW_BYTES)


@cache
def has_direct_path() -> bool:
    """Return whether this release of h2 has the private parts that reading and writing DATA frames directly needs."""
    h2 = H2Connection()
    h2.initiate_connection()
    h2.send_headers(1, [(":method", "POST"), (":path", "/"), (":scheme", "http"), (":authority", "probe")])
    try:
        stream = h2.streams[1]
        inbound = (h2._inbound_flow_control_window_manager, stream._inbound_window_manager)
        for window in inbound:
            window.current_window_size -= 1
        h2.outbound_flow_control_window -= 2
        stream.outbound_flow_control_window -= 2
        is_open = stream.state_machine.state._name_ in _OPEN
    except AttributeError, KeyError:
        return False
    return is_open and (h2.remote_flow_control_window(1), h2.local_flow_control_window(1)) == (65_534, 65_533)


# ---------------------------------------------------------------------------------------------------- reading


Sink: TypeAlias = Callable[[memoryview, int], None]
"""Receives the payload of DATA frames, and its size."""


class FrameReader:
    """Cuts received bytes into frames: DATA of chosen streams goes to their sinks, all other frames go to h2."""

    __slots__ = ("_h2", "_header", "_left", "_on_events", "_sink", "direct")

    def __init__(self, h2: H2Connection, on_events: Callable[[list[H2Event]], None]) -> None:
        self._h2, self._on_events = h2, on_events
        self._header = b""  # of a frame whose header has only partly come
        self._left = 0 if h2.config.client_side else _PREFACE_BYTES  # bytes of the present frame still to come
        self._sink: Sink | None = None  # of the present frame, if it is one of `direct`
        self.direct: dict[int, Sink] = {}
        """The sinks of streams whose DATA frames do not go through h2."""

    def feed(self, data: Buffer) -> None:
        """Pass received bytes on, in order; raise h2's `ProtocolError`. Sinks get views of `data`."""
        view = memoryview(data)
        position, end = 0, len(view)
        while position < end:
            start = position
            if self._left:
                position = min(position + self._left, end)
                size = position - start
                self._left -= size
                if self._sink is not None:
                    self._sink(view[start:position], size)
                else:
                    self._on_events(self._h2.receive_data(view[start:position]))
            else:
                position = min(position + _HEADER_BYTES - len(self._header), end)
                self._header += view[start:position]
                if len(self._header) == _HEADER_BYTES:
                    self._begin()

    def _begin(self) -> None:
        high, low, kind, flags, stream_id = _unpack_header(self._header)
        header, self._header = self._header, b""
        length = high << 8 | low
        if length > (self._h2.max_inbound_frame_size if kind == _DATA else _OTHER_BYTES):  # h2 looks when it has it all
            raise FrameTooLargeError(f"a frame of kind {kind} and {length:,} bytes")
        self._left, self._sink = length, None
        if kind == _DATA and not flags and stream_id in self.direct:
            stream = self._h2.streams.get(stream_id)
            if stream is not None and stream.state_machine.state._name_ in _OPEN:  # `name` costs two calls
                connection_window = self._h2._inbound_flow_control_window_manager
                stream_window = stream._inbound_window_manager
                if 0 < length <= min(connection_window.current_window_size, stream_window.current_window_size):
                    connection_window.current_window_size -= length  # as `window_consumed` does
                    stream_window.current_window_size -= length
                    self._sink = self.direct[stream_id]
                    return
        self._on_events(self._h2.receive_data(header))  # h2 judges a frame that is not as it should be


# ---------------------------------------------------------------------------------------------------- writing


class FrameWriter:
    """Writes DATA frames of one stream straight to the transport, as far as its windows allow."""

    __slots__ = ("_buffers", "_h2", "_stream_id", "_transport", "waiting_bytes")

    def __init__(self, h2: H2Connection, transport: Transport, stream_id: int) -> None:
        self._h2, self._transport, self._stream_id = h2, transport, stream_id
        self._buffers: list[Buffer] = []
        self.waiting_bytes = 0
        """Bytes that no window has had room for yet."""

    def write(self, buffers: Sequence[Buffer], size: int) -> None:
        """Send `buffers`, `size` bytes in all, after what waits; they are not copied before the transport does.

        Raises:
            StreamClosedError: the stream has ended.
        """
        self._buffers.extend(buffers)
        self.waiting_bytes += size
        self.flush()

    def flush(self) -> None:
        """Send what waits, as far as the windows of the connection and the stream have room."""
        h2 = self._h2
        stream = h2.streams.get(self._stream_id)
        if stream is None:
            raise StreamClosedError(self._stream_id)
        while self.waiting_bytes:
            window = min(h2.outbound_flow_control_window, stream.outbound_flow_control_window)
            size = min(window, h2.max_outbound_frame_size, self.waiting_bytes)
            if size <= 0:
                return
            if size == self.waiting_bytes:
                frame, self._buffers = self._buffers, []
            else:
                frame = self._cut(size)
            self.waiting_bytes -= size
            h2.outbound_flow_control_window -= size
            stream.outbound_flow_control_window -= size
            frame.insert(0, _pack_header(size >> 8, size & 0xFF, _DATA, 0, self._stream_id))
            if size < _JOINED_BYTES:
                self._transport.write(b"".join(frame))
            else:
                self._transport.writelines(frame)

    def _cut(self, size: int) -> list[Buffer]:
        """Take the first `size` bytes of the buffers that wait."""
        taken: list[Buffer] = []
        for i, buffer in enumerate(self._buffers):
            if len(buffer) > size:
                view = memoryview(buffer)
                taken.append(view[:size])
                self._buffers[: i + 1] = [view[size:]]
                break
            taken.append(buffer)
            size -= len(buffer)
        return taken


class PlainFrameWriter(FrameWriter):
    """Writes DATA frames through the public API of h2, which copies them several times."""

    __slots__ = ()

    def flush(self) -> None:
        """See `FrameWriter`."""
        h2 = self._h2
        while size := min(
            max(h2.local_flow_control_window(self._stream_id), 0), h2.max_outbound_frame_size, self.waiting_bytes
        ):
            if size == self.waiting_bytes:
                frame, self._buffers = self._buffers, []
            else:
                frame = self._cut(size)
            self.waiting_bytes -= size
            h2.send_data(self._stream_id, b"".join(frame))
            self._transport.write(h2.data_to_send())


# ------------------------------------------------------------------------------- grpclib's classes, with the above


class _WindowUpdated:
    """Stands where grpclib has an `asyncio.Event`, and tells at once."""

    def __init__(self, event: Any, tell: Callable[[], None]) -> None:
        self._event, self._tell = event, tell
        self.clear, self.wait, self.is_set = event.clear, event.wait, event.is_set

    def set(self) -> None:
        self._event.set()
        self._tell()


class TunedStream(Stream):
    """A stream of grpclib that can also be read by callback, and written without waiting."""

    connection: TunedConnection
    writer: FrameWriter
    on_writable: Callable[[], None] | None = None
    """Called whenever there may be room again."""
    on_terminated: Callable[[str], None] | None = None
    """Called with the reason when the stream, or its connection, has ended without a regular end."""
    terminated: str | None = None
    """That reason, once it has happened."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.window_updated = _WindowUpdated(self.window_updated, self.tell_writable)  # type: ignore[assignment]

    def init_stream(self, stream_id: int, connection: Connection) -> None:
        """See grpclib."""
        super().init_stream(stream_id, connection)
        self.buffer: InboundBuffer = InboundBuffer(self._acknowledge)  # type: ignore[assignment]
        writer = FrameWriter if has_direct_path() else PlainFrameWriter
        self.writer = writer(self._h2_connection, self._transport, stream_id)

    def _acknowledge(self, size: int) -> None:
        if self.id is not None and not self.connection.is_closing():
            self.connection.ack(self.id, size)

    async def recv_data(self, size: int) -> bytes:
        """See grpclib; on the listening side, who asks for something has to say soon what it is."""
        if self._h2_connection.config.client_side:
            return await super().recv_data(size)
        try:
            async with asyncio.timeout(_REQUEST_S):
                return await super().recv_data(size)
        except TimeoutError:
            raise GRPCError(Status.DEADLINE_EXCEEDED, f"No request arrived within {_REQUEST_S:g} s.") from None

    def start_reading(self, sink: Callable[[memoryview], None], on_end: Callable[[], None]) -> None:
        """Call `sink` with all data from now on, past h2 and grpclib, and `on_end` at the regular end."""
        assert self.id is not None
        if has_direct_path():
            self.connection.reader.direct[self.id] = self.buffer.add
        self.buffer.hand_on(sink, on_end)

    @property
    def writable(self) -> bool:
        """Whether more can be written without piling up."""
        return not self.writer.waiting_bytes and not self.connection.paused

    def tell_writable(self) -> None:
        """Go on writing, and say so when all that waited is on its way."""
        if self.terminated is None and self.id is not None and not self.connection.paused:
            if self.writer.waiting_bytes:
                self.writer.flush()
            if self.on_writable is not None and not self.writer.waiting_bytes:
                self.on_writable()

    def __terminated__(self, reason: str) -> None:
        super().__terminated__(reason)
        if self.terminated is None:
            self.terminated = reason
            if self.id is not None:
                self.buffer.fail(reason)
            if self.on_terminated is not None:
                self.on_terminated(reason)


class TunedConnection(Connection):
    """A connection of grpclib that reads with `FrameReader`."""

    def __init__(
        self,
        connection: H2Connection,
        transport: Transport,
        on_events: Callable[[list[H2Event]], None],
        *,
        config: Configuration,
    ) -> None:
        super().__init__(connection, transport, config=config)
        self.transport = transport  # which grpclib deletes on closing
        self.reader = FrameReader(connection, on_events)
        self.paused = False
        """Whether the transport has more to send than it should."""
        self.on_resumed: Callable[[], None] | None = None
        self.remote = "?"
        self.gone = asyncio.Event()
        """Set when the connection has ended."""
        self.refusal: str | None = None
        """What the other side's TLS has said of the certificate of this one, on refusing it."""

    def create_stream(self, *, stream_id: int | None = None, wrapper: Wrapper | None = None) -> TunedStream:
        """See grpclib."""
        transport = getattr(self, "_transport", None)
        if transport is None:  # grpclib forgets it on closing
            raise ConnectionResetError("The connection was lost before a stream could begin on it.")
        return TunedStream(self, self._connection, transport, stream_id=stream_id, wrapper=wrapper)

    def close_transport(self) -> None:
        """Close the transport once; after a second time, asyncio's TLS ignores `abort` and fails `get_extra_info`."""
        if not self.transport.is_closing():
            self.transport.close()

    def close(self) -> None:
        """See grpclib, which would close the transport even if it is closing already."""
        if hasattr(self, "_transport"):
            self._transport = cast(Transport, SimpleNamespace(close=self.close_transport))
        super().close()

    def pause_writing(self) -> None:
        """See grpclib."""
        super().pause_writing()
        self.paused = True

    def resume_writing(self) -> None:
        """See grpclib."""
        super().resume_writing()
        self.paused = False
        if self.on_resumed is not None:
            self.on_resumed()


class _Scratch(threading.local):
    """Where the connections of a loop receive, one after the other: a loop reads from one, and hands it on at once."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(_RECEIVE_BYTES))


_scratch = _Scratch()


class TunedProtocol(H2Protocol, asyncio.BufferedProtocol):
    """A protocol of grpclib whose first SETTINGS already ask for large frames; keeps the reason it ended for."""

    connection: TunedConnection
    on_made: Callable[[TunedProtocol], None] | None = None
    """Called when the connection is there."""
    on_lost: Callable[[TunedProtocol], None] | None = None
    """Called when the connection has ended."""
    problem: str | None = None
    """What the other side did wrong, if that was the end of the connection."""
    remote = "?"
    """The address at the other end."""

    def connection_made(self, transport: BaseTransport) -> None:
        """See grpclib."""
        set_nodelay(transport)
        address = transport.get_extra_info("peername")
        self.remote = format_address(*address[:2]) if isinstance(address, tuple) else "a process that is gone"
        connection = H2Connection(config=self.h2_config)
        connection.local_settings = _settings(self.h2_config.client_side)
        connection.max_inbound_frame_size = FRAME_BYTES
        connection.initiate_connection()
        connection.increment_flow_control_window(self.config.http2_connection_window_size - 65_535)
        self.connection = TunedConnection(connection, cast(Transport, transport), self._process, config=self.config)
        self.connection.remote = self.remote
        self.connection.flush()
        self.processor = EventsProcessor(self.handler, self.connection)
        self.connection.on_resumed = self._tell_streams
        keep_from_children(self)
        if self.on_made is not None:
            self.on_made(self)

    def descriptors(self) -> list[int]:
        """See `SocketOwner`."""
        sock = self.connection.transport.get_extra_info("socket")
        return [sock.fileno()] if sock is not None else []

    def _tell_streams(self) -> None:
        for stream in list(self.processor.streams.values()):
            cast(TunedStream, stream).tell_writable()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where to put what is received; see `asyncio.BufferedProtocol`."""
        return _scratch.view  # asyncio's TLS slices it, and a slice of a bytearray would be a copy

    def buffer_updated(self, nbytes: int) -> None:
        """Take what was received; nothing of it is used any more afterwards."""
        self.data_received(_scratch.view[:nbytes])

    def data_received(self, data: Buffer) -> None:
        """See grpclib."""
        try:
            self.connection.reader.feed(data)
        except ProtocolError as error:
            self.problem = f"the received data is not valid HTTP/2 ({error})"
            self.processor.close(self.problem)
            return
        if self.connection.paused:
            self._check_unread()

    def _process(self, events: list[H2Event]) -> None:
        """Pass events of h2 to grpclib, and send the answers of both."""
        self.connection.flush()
        for event in events:
            if not isinstance(event, UnknownFrameReceived):  # HTTP/2 has them ignored, and grpclib would raise
                self.processor.process(event)
        self.connection.flush()

    def _check_unread(self) -> None:
        """End the connection if the other side goes on asking, and does not read the answers."""
        transport = self.connection.transport
        if transport.get_write_buffer_size() > _UNREAD_BYTES:
            self.problem = f"it leaves more than {_UNREAD_BYTES:,} bytes unread"
            self.processor.close(self.problem)
            transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        """See grpclib."""
        self.connection.refusal = alert_text(exc)
        why = f"the connection broke ({exc})" if exc else "the other side closed the connection"
        self.processor.close(reason=why)
        self.connection.gone.set()
        if self.on_lost is not None:
            self.on_lost(self)


class TunedChannel(Channel):
    """A channel of grpclib that uses `TunedProtocol`."""

    proxy: str | None = None
    """The URL of the proxy to connect through; only with TLS."""
    newest: TunedProtocol | None = None
    """The protocol of the last attempt to connect; grpclib knows none whose attempt was cancelled."""

    async def _create_connection(self) -> H2Protocol:
        async def start(connection: socket.socket) -> H2Protocol:
            _, protocol = await self._loop.create_connection(
                self._protocol_factory, sock=connection, ssl=self._ssl, server_hostname=self._host
            )
            return protocol

        try:
            if self.proxy is None:
                return await super()._create_connection()
            return await connect_through(self.proxy, self._host, self._port, start)
        except UnicodeError:
            raise socket.gaierror(socket.EAI_NONAME, "a part of it is empty or too long") from None

    def _protocol_factory(self) -> H2Protocol:
        original = super()._protocol_factory()
        self.newest = TunedProtocol(original.handler, original.config, original.h2_config)
        return self.newest


class TunedServer(Server):
    """A server of grpclib that uses `TunedProtocol`, for connections that are accepted elsewhere."""

    @property
    def routes(self) -> list[str]:
        """The paths of all methods."""
        return list(self._mapping)

    def new_protocol(self) -> TunedProtocol:
        """Return a protocol for a new connection."""
        original = self._protocol_factory()
        return TunedProtocol(original.handler, original.config, original.h2_config)

    async def close_handlers(self) -> None:
        """Cancel the calls of all connections, and wait until they have ended."""
        for handler in self._handlers:
            handler.close()
            await handler.wait_closed()


def get_protocol(channel: Channel) -> TunedProtocol | None:
    """Return the protocol of a `TunedChannel`, or None before it has connected."""
    protocol = cast(TunedChannel, channel).newest
    return protocol if hasattr(protocol, "connection") else None


def get_stream(call: Any) -> TunedStream:
    """Return the HTTP/2 stream of a call, on the side of grpclib's client or of its server."""
    return cast(TunedStream, call._stream)


def _settings(client: bool) -> Settings:
    return Settings(
        client=client,
        initial_values={
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES,
            SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS,
            SettingCodes.MAX_HEADER_LIST_SIZE: 64 << 10,
            SettingCodes.ENABLE_PUSH: 0,
        },
    )


def set_nodelay(transport: BaseTransport) -> None:
    """Have small messages sent at once."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
