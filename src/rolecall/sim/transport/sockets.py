"""The transport `bytes`: links send bytes through grpclib and HTTP/2, over sockets in memory.

`BytesTransport` answers a `VirtualLoop` for all nodes of a world: names, servers and connections.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import random
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from rolecall.core.context import HERE
from rolecall.sim.loop.loop import VirtualLoop
from rolecall.sim.transport.delivery import CutKind, Direction, SimulatedConnection, SimulatedNetwork
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.link.timers import DAEMON, daemon

HEADER_BYTES: Final = 52
"""Headers of IP and TCP for each write, and the size of an empty segment."""
_HIGH_BYTES: Final = 256 << 10
_LOW_BYTES: Final = 64 << 10
_RECORD_BYTES: Final = 16 << 10
"""A larger write arrives in parts of the size of a TLS record, so that the receiver sees a slow line work."""
_HEARTBEAT_BYTES: Final = 200
"""A daemon task sends at most this much at once; larger writes carry data of other tasks too."""
_SPLITS: Final = 0.03
"""Share of writes that arrive in two pieces, as they may over TCP."""


class MemoryTransport(asyncio.Transport):
    """One end of a connection, on `node`; all writes of one turn of the loop are sent together."""

    def __init__(
        self, loop: VirtualLoop, node: str, protocol: asyncio.BaseProtocol, direction: Direction,
        connection: SimulatedConnection, *, names: tuple[Any, Any], seed: str,
    ) -> None:  # fmt: skip
        super().__init__({"sockname": names[0], "peername": names[1], "socket": None})
        self._loop, self._node, self._protocol = loop, node, protocol
        self._rng = random.Random(seed)
        self._direction, self._connection = direction, connection
        self.peer: MemoryTransport | None = None
        """The other end, once it is connected."""
        self._pending: list[bytes] = []
        self._pending_bytes = self._unsent_bytes = 0
        self._serious = self._flushing = self._full = False
        self._closing = self._lost = self._ended = False
        self._high, self._low = _HIGH_BYTES, _LOW_BYTES
        self._unread: deque[bytes] = deque()
        self._paused = False

    # ------------------------------------------------------------------------------------------ writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes; ignored once the transport is closing."""
        if self._closing or self._ended or not len(data):
            return
        self._pending.append(bytes(data))
        self._pending_bytes += len(data)
        self._serious = self._serious or not DAEMON.get()
        if not self._flushing:
            self._flushing = True
            self._loop.call_soon(self._flush)
        if self._pending_bytes + self._unsent_bytes > self._high and not self._full:
            self._full = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send several buffers."""
        for data in list_of_data:
            self.write(data)

    def _flush(self) -> None:
        self._flushing = False
        data, self._pending = b"".join(self._pending), []
        serious, self._serious = self._serious, False
        self._pending_bytes = 0
        if data:
            self._unsent_bytes += len(data)
            with daemon(not serious and len(data) <= _HEARTBEAT_BYTES):
                for start in range(0, len(data), _RECORD_BYTES):
                    record = data[start : start + _RECORD_BYTES]
                    self._carry(len(record), self._arrived, record)

    def _carry(self, size: int, callback: Callable[..., None], *args: Any) -> None:
        self._direction.carry(size + HEADER_BYTES, callback, *args)

    def _arrived(self, data: bytes) -> None:
        """Deliver a write of this end, in the context of the other node."""
        self._unsent_bytes -= len(data)
        if self._full and self._unsent_bytes + self._pending_bytes <= self._low:
            self._full = False
            self._loop.at(self._loop.now_s(), self._node, self._resume)
        if self.peer is not None:
            self.peer.take(data)

    def _resume(self) -> None:
        if not self._lost:
            self._protocol.resume_writing()

    def can_write_eof(self) -> bool:
        """Return False: one direction cannot be closed alone."""
        return False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set how many bytes may be under way before the protocol is paused."""
        self._high = high if high is not None else 4 * low if low is not None else _HIGH_BYTES
        self._low = low if low is not None else self._high // 4

    def get_write_buffer_size(self) -> int:
        """Return how many bytes have not been sent."""
        return self._pending_bytes

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the limits, the low one first."""
        return self._low, self._high

    # ------------------------------------------------------------------------------------------ reading

    def take(self, data: bytes) -> None:
        """Pass received bytes to the protocol, sometimes in two pieces."""
        if len(data) > 1 and self._rng.random() < _SPLITS:
            at = self._rng.randrange(1, len(data))
            self._give(data[:at])
            self._give(data[at:])
        else:
            self._give(data)

    def _give(self, data: bytes) -> None:
        if self._closing or self._ended:
            return
        self._unread.append(data)
        self._read()

    def _read(self) -> None:
        while self._unread and self.is_reading():
            data = self._unread.popleft()
            if isinstance(self._protocol, asyncio.BufferedProtocol):
                _fill(self._protocol, data)
            else:
                self._protocol.data_received(data)  # type: ignore[attr-defined]

    def pause_reading(self) -> None:
        """Buffer received bytes."""
        self._paused = True

    def resume_reading(self) -> None:
        """Pass the buffered bytes to the protocol in the next turn, when a stream's reader waits for them."""
        self._paused = False
        if self._unread:
            self._loop.call_soon(self._read)

    def is_reading(self) -> bool:
        """Whether received bytes go to the protocol."""
        return not self._paused and not self._closing

    # ------------------------------------------------------------------------------------------ the end

    def is_closing(self) -> bool:
        """Whether the transport has been closed."""
        return self._closing or self._ended

    def close(self) -> None:
        """Close the connection after all writes."""
        if not self._closing and not self._ended:
            self._flush()
            self._closing = True
            self._carry(0, self._finished, None)
            self._lose_soon(None)

    def abort(self) -> None:
        """Reset the connection."""
        if not self._lost:
            self._pending, self._pending_bytes = [], 0
            if not self._closing:
                self._carry(0, self._finished, "the other side aborted the connection")
            self._closing = True
            self._lose_soon(None)

    def _finished(self, problem: str | None) -> None:
        """Close the other end too: one direction cannot be closed alone."""
        if self.peer is not None:
            self.peer.ended(problem)
        self._connection.close()

    def ended(self, problem: str | None) -> None:
        """Close this end after the other has closed or, with a `problem`, after the connection broke."""
        if self._ended or self._closing:
            return
        self._ended = True
        if problem is None and isinstance(self._protocol, (asyncio.Protocol, asyncio.BufferedProtocol)):
            self._protocol.eof_received()
        self._lose_soon(ConnectionResetError(problem) if problem is not None else None)

    def _lose_soon(self, error: Exception | None) -> None:
        if not self._lost:
            self._lost = True
            self._loop.call_soon(self._protocol.connection_lost, error, context=self._loop.context(self._node))

    # ------------------------------------------------------------------------------------------ the protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol."""
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol."""
        return self._protocol


def _fill(protocol: asyncio.BufferedProtocol, data: bytes) -> None:
    """Pass bytes to a buffered protocol as asyncio does when it reads from a socket."""
    view = memoryview(data)
    while view:
        buffer = memoryview(protocol.get_buffer(-1))
        size = min(len(buffer), len(view))
        buffer[:size] = view[:size]
        protocol.buffer_updated(size)
        view = view[size:]


# ----------------------------------------------------------------------------------------------------------- transport

Factory = Callable[[], asyncio.BaseProtocol]

_FIRST_PORT: Final = 20_000
_CLIENT_PORTS: Final = 30_000
_OWN: Final = frozenset({None, "", "localhost", "127.0.0.1", "0.0.0.0"})
_NO_NODE: Final = "localhost"
"""The host of code that runs on no node."""


class BytesTransport:
    """Connects the link managers of simulated nodes through the whole gRPC stack.

    A node's name is its host name. Its address is one of the loopback network, where links may be plain text.
    """

    def __init__(self, network: SimulatedNetwork) -> None:
        self.loop, self.network = network.loop, network
        self._hosts: dict[str, str] = {}
        self._names: dict[str, str] = {}
        self._managers: dict[str, LinkManager] = {}
        self.servers: dict[tuple[str, int], MemoryServer] = {}
        """Open servers, by node and port."""
        self.silent: set[str] = set()
        """Crashed nodes, which do not even refuse connections."""
        self._ports = itertools.count(_FIRST_PORT)
        self.numbers = itertools.count(1)
        """Numbers for connections."""
        self.loop.network = self

    async def open(self, manager: LinkManager) -> str:
        """Make a node reachable, and return its address."""
        name = manager.me.name
        self._managers[name] = manager
        self.silent.discard(name)
        return await manager.listen(self.host(name))

    def close(self, name: str) -> None:
        """Do nothing: the link manager closes its server."""

    def crash(self, name: str, how: CutKind = "silence") -> None:
        """Drop all connections of a node without a farewell; with `reset`, its peers learn of that at once."""
        if how == "silence":
            self.silent.add(name)
        for key in [key for key in self.servers if key[0] == name]:
            del self.servers[key]
        self.network.crash(name, how=how)
        if (manager := self._managers.pop(name, None)) is not None:
            manager.abandon("the node has crashed")

    # ------------------------------------------------------------------------------------------ for the event loop

    def host(self, node: str) -> str:
        """Return the IP address of a node."""
        if node not in self._hosts:
            number = len(self._hosts) + (1 << 16) + 1
            address = f"127.{number >> 16}.{number >> 8 & 255}.{number & 255}"
            self._hosts[node], self._names[address] = address, node
        return self._hosts[node]

    def addresses(self, host: str | None, port: int | str | None) -> list[Any]:
        """Return the result of `getaddrinfo`; raise `gaierror` for an unknown name."""
        node = self._node(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (self.host(node), int(port or 0)))]

    def _node(self, host: str | None) -> str:
        if host is None or host in _OWN:
            return HERE.get() or _NO_NODE
        node = self._names.get(host, host)
        if node not in self._hosts:
            raise socket.gaierror(socket.EAI_NONAME, f"there is no node {host!r} in this simulation")
        return node

    def listen(self, factory: Factory, host: str | Sequence[str] | None, port: int | None) -> MemoryServer:
        """Return a server on the node with that address, or on the running node."""
        node = self._node(host if isinstance(host, str) or host is None else host[0])
        number = port or next(self._ports)
        if (node, number) in self.servers:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        server = self.servers[node, number] = MemoryServer(self, node, self.host(node), number, factory)
        return server

    async def connect(
        self, factory: Factory, host: str | None, port: int | None
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        """Return transport and protocol of a new connection, one round trip later."""
        return await _Connecting(self, HERE.get() or _NO_NODE, self._node(host), int(port or 0), factory).made()


class _Connecting:
    """A connection that is being established, and its ends."""

    def __init__(self, net: BytesTransport, src: str, dst: str, port: int, factory: Factory) -> None:
        self._net, self._loop, self._factory = net, net.loop, factory
        self._src, self._dst, self._port = src, dst, port
        self._number = next(net.numbers)
        self._name = (net.host(src), _CLIENT_PORTS + self._number % _CLIENT_PORTS)
        self._made: asyncio.Future[tuple[asyncio.Transport, asyncio.BaseProtocol]] = self._loop.create_future()
        self._ends: dict[str, MemoryTransport] = {}
        self._accepted: MemoryTransport | None = None
        self._connection: SimulatedConnection = net.network.connect(src, dst, self._broken)

    async def made(self) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        """Request the connection; return when the other node has accepted."""
        try:
            self._connection.there.carry(HEADER_BYTES, self._request)
            return await self._made
        except BaseException:
            self._connection.fail("the client cancelled the connection", told=(self._dst,))
            raise

    def _request(self) -> None:
        if self._dst in self._net.silent:
            return
        server = self._net.servers.get((self._dst, self._port))
        if server is None:
            self._connection.back.carry(HEADER_BYTES, self._refused)
            return
        self._connection.back.carry(HEADER_BYTES, self._answered)
        self._accepted = self._end(self._dst, server.factory(), self._connection.back)
        server.clients[self._number] = self._accepted
        self._accepted.get_protocol().connection_made(self._accepted)

    def _answered(self) -> None:
        assert self._accepted is not None
        if self._made.done():
            self._connection.fail("the client no longer waits for the connection", told=(self._dst,))
            return
        end = self._end(self._src, self._factory(), self._connection.there)
        end.peer, self._accepted.peer = self._accepted, end
        end.get_protocol().connection_made(end)
        self._made.set_result((end, end.get_protocol()))

    def _end(self, node: str, protocol: asyncio.BaseProtocol, direction: Direction) -> MemoryTransport:
        names = (self._name, (self._net.host(self._dst), self._port))
        made = self._ends[node] = MemoryTransport(
            self._loop, node, protocol, direction, self._connection,
            names=names if node == self._src else names[::-1],
            seed=f"rolecall splits {self._loop.seed} {self._number} {node}",
        )  # fmt: skip
        return made

    def _refused(self) -> None:
        if not self._made.done():
            self._made.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED)))

    def _broken(self, node: str, reason: str) -> None:
        end = self._ends.get(node)
        if end is not None:
            end.ended(reason)
        elif node == self._src and not self._made.done():
            self._made.set_exception(ConnectionResetError(errno.ECONNRESET, reason))


class MemoryServer(asyncio.AbstractServer):
    """A server on a port of a node."""

    def __init__(self, net: BytesTransport, node: str, host: str, port: int, factory: Factory) -> None:
        self._net, self.node, self.host, self.port, self.factory = net, node, host, port, factory
        self.clients = WeakValueDictionary[int, MemoryTransport]()

    @property
    def sockets(self) -> tuple[SimulatedListener, ...]:
        """A substitute for the socket, which only has a name."""
        return (SimulatedListener(self.host, self.port),) if self.is_serving() else ()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop."""
        return self._net.loop

    def is_serving(self) -> bool:
        """Whether connections are accepted."""
        return self._net.servers.get((self.node, self.port)) is self

    def close(self) -> None:
        """Accept no more connections; open ones stay."""
        if self.is_serving():
            del self._net.servers[self.node, self.port]

    def close_clients(self) -> None:
        """Close the accepted connections, after they have sent what was written."""
        for client in list(self.clients.values()):
            client.close()

    def abort_clients(self) -> None:
        """Close the accepted connections at once."""
        for client in list(self.clients.values()):
            client.abort()

    async def start_serving(self) -> None:
        """Do nothing: it has served since its creation."""

    async def serve_forever(self) -> None:
        """Wait until cancelled."""
        try:
            await self._net.loop.create_future()
        finally:
            self.close()

    async def wait_closed(self) -> None:
        """Return at once."""


class SimulatedListener(NamedTuple):
    """The name of a listening socket."""

    host: str
    port: int

    def getsockname(self) -> tuple[str, int]:
        """Return it."""
        return (self.host, self.port)
