"""Both ends of a gRPC connection: a channel with one stream, and grpclib's server behind our own listener.

The listener counts connections, ends those that do nothing, and accepts those with TLS itself, since a server of
asyncio tells nobody when it refuses a certificate.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from grpclib.client import Channel, UnaryUnaryMethod
from grpclib.const import Cardinality, Status
from grpclib.const import Handler as Method
from grpclib.events import RecvRequest, listen
from grpclib.exceptions import GRPCError, StreamTerminatedError
from grpclib.server import Stream as ServerStream
from h2.exceptions import H2Error

from rolecall.core.errors import ConfigError
from rolecall.wire.transport.chunk import chunk_encode
from rolecall.wire.transport.connection import Connection, ConnectionClosed
from rolecall.wire.transport.h2_tuning import (
    TunedChannel,
    TunedProtocol,
    TunedServer,
    configuration,
    get_protocol,
    get_stream,
)
from rolecall.wire.transport.health import EncodedMessage, HealthService, receive_first_field
from rolecall.wire.transport.identity import LinkRefused, NothingSent, PeerCertificate, telling
from rolecall.wire.transport.patience import Patience
from rolecall.wire.transport.proxy import find_proxy
from rolecall.wire.transport.sockets import accept_connection, close_server, format_address, keep_from_children

CONNECT: Final = "/rolecall.v1.Link/Connect"
_REVOKE: Final = "/rolecall.v1.Link/Revoke"


class Servable(Protocol):
    """A gRPC service, as grpclib's server takes it."""

    def __mapping__(self) -> Mapping[str, Method]: ...


class Trust(Protocol):
    """The current certificates of a node; see `LinkTrust`."""

    def context(self, *, listens: bool = False) -> ssl.SSLContext:
        """Return the TLS settings for a new connection."""

    def find_problem(self, certificate: PeerCertificate) -> str | None:
        """Return why a certificate is no longer valid, or None."""

    def receive(self, content: bytes, sender: str) -> None:
        """Apply a revocation list."""


def open_channel(host: str, port: int, tls: ssl.SSLContext | None, *, uses_proxy: bool = False) -> Channel:
    """Return a channel for the administrative service of a node; close it after use."""
    channel = TunedChannel(host, port, ssl=tls, config=configuration())
    channel.proxy = find_proxy(host, port) if uses_proxy and tls is not None else None
    return channel


def close_channel(channel: Channel) -> None:
    """Close a channel without awaiting the other side's end of TLS, which could outlast the event loop."""
    if (protocol := get_protocol(channel)) is not None:
        protocol.connection.transport.abort()
    channel.close()


async def send_revocations(channel: Channel, content: bytes, timeout_s: float) -> None:
    """Give a node a revocation list; raises the errors of grpclib."""
    method = UnaryUnaryMethod(channel, _REVOKE, EncodedMessage, EncodedMessage)
    await method(EncodedMessage(chunk_encode([content])), timeout=timeout_s)


def peer_certificate(channel: Channel) -> dict[str, Any] | None:
    """Return what the certificate of the other side says, None without TLS or before anything has been asked."""
    protocol = get_protocol(channel)
    if protocol is None:
        return None
    ssl_object = protocol.connection.transport.get_extra_info("ssl_object")
    found: dict[str, Any] | None = ssl_object.getpeercert() if ssl_object is not None else None
    return found


async def connect(host: str, port: int, tls: ssl.SSLContext | None, *, uses_proxy: bool = False) -> Connection:
    """Return a new connection to a node, on which nothing has been said yet.

    Raises `OSError` when nobody can be reached, `ConnectionClosed` when the connection ends at once, and `LinkRefused`
    for a certificate that is not acceptable.
    """
    channel = open_channel(host, port, tls, uses_proxy=uses_proxy)
    try:
        call = channel.request(CONNECT, Cardinality.STREAM_STREAM, bytes, bytes)
        await call.__aenter__()  # its exit would wait for trailers; closing the channel releases all that it holds
        await call.send_request()
    except ssl.SSLCertVerificationError as error:
        channel.close()
        problem = f"the certificate of the remote node is not acceptable: {error.verify_message}"
        raise LinkRefused(format_address(host, port), "certificate", problem) from None
    except (StreamTerminatedError, H2Error) as error:
        close_channel(channel)
        raise ConnectionClosed(str(error) or type(error).__name__) from None
    except BaseException:
        close_channel(channel)
        raise
    return Connection(get_stream(call), release=channel.close)


# --------------------------------------------------------------------------------------------------------- grpc server

logger = logging.getLogger(__name__)

_IDLE_S: Final = 30.0
_ACCEPT_PAUSE_S: Final = 0.1
_BACKLOG: Final = 100


class _LinkService:
    """The service `rolecall.v1.Link`: a connection for whoever connects."""

    def __init__(self, accept: Callable[[Connection], Awaitable[None]], trust: Trust | None) -> None:
        self._accept, self._trust = accept, trust

    def __mapping__(self) -> dict[str, Method]:
        return {
            CONNECT: Method(self._connect, Cardinality.STREAM_STREAM, bytes, bytes),
            _REVOKE: Method(self._revoke, Cardinality.UNARY_UNARY, EncodedMessage, EncodedMessage),
        }

    async def _revoke(self, stream: ServerStream[EncodedMessage, EncodedMessage]) -> None:
        if self._trust is None:
            raise GRPCError(Status.FAILED_PRECONDITION, "This node uses no certificates.")
        try:
            self._trust.receive(await receive_first_field(stream), "the request")
        except ConfigError as error:
            raise GRPCError(Status.INVALID_ARGUMENT, str(error)) from None
        await stream.send_message(EncodedMessage())

    async def _connect(self, stream: ServerStream[bytes, bytes]) -> None:
        connection = Connection(get_stream(stream))
        try:
            await stream.send_initial_metadata()
            await self._accept(connection)
            await connection.wait_closed()
        finally:
            connection.close("the connection has ended")


class Listener:
    """Listens on one address, for links, health checks and the services given.

    `accept` is called with the connection of each link, and does the handshake. `connections` is how many there may be.
    """

    def __init__(
        self,
        accept: Callable[[Connection], Awaitable[None]],
        services: Sequence[Servable] = (),
        check_request: Callable[[RecvRequest], Coroutine[Any, Any, None]] | None = None,
        *,
        tls: Trust | None,
        connections: int,
        handshake_s: float | Patience,
    ) -> None:
        self.on_refused: Callable[[str, str], None] = lambda remote, why: None
        """Called with where somebody was who was refused a connection by TLS, and why."""
        served: list[Servable] = [_LinkService(accept, tls), *services]
        self._server = TunedServer([*served, health := HealthService()], config=configuration())
        health.add_routes(self._server.routes)
        if tls is not None:
            listen(self._server, RecvRequest, partial(self._check_certificate, tls))
        if check_request is not None:
            listen(self._server, RecvRequest, check_request)
        self._tls, self.connections_max = tls, connections
        self._patience = handshake_s if isinstance(handshake_s, Patience) else Patience(handshake_s)
        self._plain: asyncio.Server | None = None
        self._socket: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._protocols: dict[TunedProtocol, asyncio.TimerHandle | None] = {}
        self._certified: dict[TunedProtocol, PeerCertificate] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, host: str, port: int) -> str:
        """Begin to listen; return the address, with the port that was chosen if `port` is 0."""
        loop = asyncio.get_running_loop()
        if self._tls is None:
            self._plain = await loop.create_server(self._protocol, host, port)
            name = self._plain.sockets[0].getsockname()
        else:
            self._socket = await _listening(host, port)
            self._accepting = self._spawn(self._accept(self._socket, self._tls))
            name = self._socket.getsockname()
        keep_from_children(self)
        return format_address(*name[:2])

    def descriptors(self) -> list[int]:
        """See `SocketOwner`."""
        plain = self._plain.sockets if self._plain is not None else ()
        return [sock.fileno() for sock in (*plain, *filter(None, [self._socket]))]

    async def take(self, connection: socket.socket) -> None:
        """Serve a connection that was accepted elsewhere, in plain text."""
        connecting = asyncio.create_task(asyncio.get_running_loop().connect_accepted_socket(self._protocol, connection))
        try:
            await asyncio.shield(connecting)  # if it were cancelled, uvloop would never tell the protocol of the end
        except asyncio.CancelledError:
            await asyncio.gather(connecting, return_exceptions=True)
            raise

    async def close(self) -> None:
        """Listen no more, and end all connections."""
        if self._plain is not None:
            await close_server(self._plain)
        if self._accepting is not None:  # first, so that every handshake has begun, and closes its socket if cancelled
            self._accepting.cancel()
            await asyncio.gather(self._accepting, return_exceptions=True)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._socket is not None:
            self._socket.close()
        for protocol in list(self._protocols):
            protocol.connection.transport.abort()
            await protocol.connection.gone.wait()
        await self._server.close_handlers()
        if self._plain is not None:
            await self._plain.wait_closed()

    def abandon(self) -> None:
        """Do nothing more, as when the process is killed; for nodes that share one."""
        for timer in self._protocols.values():
            if timer is not None:
                timer.cancel()

    # ---------------------------------------------------------------------------------------------------- TLS

    async def _check_certificate(self, trust: Trust, request: RecvRequest) -> None:
        if request.method_name == CONNECT:  # the handshake of a link refuses it, with a code
            return
        if not (certificate := request.peer.cert()):
            raise GRPCError(Status.UNAVAILABLE, "The connection has ended.")
        if (problem := trust.find_problem(PeerCertificate.of(certificate))) is not None:
            remote = format_address(*(request.peer.addr() or ("unknown", 0))[:2])
            logger.warning("%s: refused: %s", remote, problem)
            self.on_refused(remote, problem)
            raise GRPCError(Status.PERMISSION_DENIED, f"The request is refused: {problem}.")

    def end_invalid(self) -> None:
        """End the connections whose certificates have expired or been revoked since they began, as of `logs -f`."""
        for protocol, certificate in list(self._certified.items()):
            if self._tls is not None and self._tls.find_problem(certificate) is not None:
                del self._certified[protocol]
                if not protocol.connection.transport.is_closing():  # a link's last frame says why
                    protocol.connection.transport.abort()

    async def _accept(self, listening: socket.socket, tls: Trust) -> None:
        while True:
            try:
                connection, address = await accept_connection(listening)
            except OSError as error:
                logger.error("no connection could be accepted: %s", error)
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            remote = format_address(*address[:2])
            if self._too_many(remote):
                connection.close()
            else:
                _ = self._spawn(self._secure(connection, remote, tls.context(listens=True)))

    async def _secure(self, connection: socket.socket, remote: str, tls: ssl.SSLContext) -> None:
        clock = asyncio.get_running_loop().time
        began_s, timeout_s = clock(), self._patience.timeout_s(remote)
        handshake = partial(
            asyncio.get_running_loop().connect_accepted_socket,
            self._protocol,
            connection,
            ssl=tls,
            ssl_handshake_timeout=timeout_s,
        )
        try:
            await telling(connection, handshake)
        except OSError as error:  # SSLError and TimeoutError are of this kind
            if clock() - began_s > timeout_s / 2:  # either side has timed out
                self._patience.double(remote, timeout_s)
            is_probe = isinstance(error, NothingSent)
            if not is_probe or isinstance(error.__cause__, ConnectionAbortedError):  # asyncio's timeout
                logger.warning("%s: refused: TLS: %s", remote, _tls_reason(error))
            if not is_probe:
                self.on_refused(remote, f"TLS: {_tls_reason(error)}")

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # -------------------------------------------------------------------------------------------- connections

    def _protocol(self) -> TunedProtocol:
        protocol = self._server.new_protocol()
        protocol.on_made, protocol.on_lost = self._made, self._lost
        return protocol

    def _too_many(self, remote: str) -> bool:
        if len(self._protocols) + len(self._tasks) < self.connections_max:
            return False
        logger.warning("%s: refused: there are %d connections already", remote, self.connections_max)
        return True

    def _made(self, protocol: TunedProtocol) -> None:
        if self._tls is None and self._too_many(protocol.remote):
            protocol.connection.transport.abort()
        if self._tls is not None and (found := protocol.connection.transport.get_extra_info("peercert")):
            certificate = PeerCertificate.of(found)
            if self._tls.find_problem(certificate) is None:  # else each request is refused with the reason
                self._certified[protocol] = certificate
        self._protocols[protocol] = None
        self._watch(protocol)

    def _watch(self, protocol: TunedProtocol) -> None:
        timer = asyncio.get_running_loop().call_later(_IDLE_S, self._end_if_idle, protocol)
        self._protocols[protocol] = timer

    def _end_if_idle(self, protocol: TunedProtocol) -> None:
        if protocol.processor.streams:
            self._watch(protocol)
        else:
            logger.info("%s: disconnected: no request for %g s", protocol.remote, _IDLE_S)
            protocol.connection.transport.abort()

    def _lost(self, protocol: TunedProtocol) -> None:
        if protocol.problem is not None and not protocol.connection.streams_started:  # else who uses the stream logs it
            logger.warning("%s: disconnected: %s", protocol.remote, protocol.problem)
        self._certified.pop(protocol, None)
        timer = self._protocols.pop(protocol, None)
        if timer is not None:
            timer.cancel()


async def _listening(host: str, port: int) -> socket.socket:
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = found[0]
    listening = socket.create_server(address[:2], family=family, backlog=_BACKLOG)
    listening.setblocking(False)
    return listening


def _tls_reason(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not acceptable: {error.verify_message}"
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.replace("_", " ").lower()
    return str(error) or "the other side ended the connection during the handshake"
