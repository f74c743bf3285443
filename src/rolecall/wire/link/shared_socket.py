"""The Unix socket by which two processes of one machine pass descriptors of shared memory.

It is a Unix socket that keeps the boundaries of messages (`SOCK_SEQPACKET`). Each message is MessagePack, an array that
begins with its kind.
"""

from __future__ import annotations

import array
import asyncio
import os
import secrets
import socket
from collections import deque
from collections.abc import Callable
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from rolecall.wire.link.frames import Id
from rolecall.wire.serialization.limits import Malformed
from rolecall.wire.transport.identity import proof_of, proves
from rolecall.wire.transport.shared_segments import PREFIX
from rolecall.wire.transport.sockets import keep_from_children

MESSAGE_BYTES: Final = 8 << 10
"""The largest message that is accepted."""
RELEASES_MAX: Final = 500
"""Leases released by one message."""


class Offer(msgspec.Struct, frozen=True):
    """Where a peer can connect for it, if it is on the same machine: an abstract Unix address, and a key for once."""

    name: Annotated[str, Meta(pattern=r"\Arolecall-[0-9a-f]{32}\Z")]
    number: Id
    key: Annotated[bytes, Meta(min_length=16, max_length=64)]


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of the messages."""


class Greeting(_Message, frozen=True, tag=1):
    """The first message of each side: which offer it is about, proof of the key, and what this side takes in."""

    number: Id
    proof: Annotated[bytes, Meta(max_length=64)]
    bytes_max: Id
    segments_max: Id


class Announce(_Message, frozen=True, tag=2):
    """A segment of so many bytes; its descriptor comes with the message."""

    segment: Id
    size: Id


class Retire(_Message, frozen=True, tag=3):
    """A segment that will not be spoken of again."""

    segment: Id


class Release(_Message, frozen=True, tag=4):
    """Leases of the other side's segments that have ended: nobody here looks at those bytes any more."""

    leases: Annotated[list[Id], Meta(max_length=RELEASES_MAX)]


Message: TypeAlias = Greeting | Announce | Retire | Release

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_message(message: Message) -> bytes:
    """Return a message as it is sent."""
    return _encoder.encode(message)


def decode_message(data: bytes) -> Message:
    """Return a message that has come; raise `Malformed` for anything else."""
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(f"Invalid message about shared memory: {error}.") from None


def greeting_of(offer: Offer, side: str, bytes_max: int, segments_max: int) -> Greeting:
    """Return what `side` ("dialler" or "acceptor") of an offer says first."""
    return Greeting(offer.number, proof_of(offer.key, _label(side), offer.name.encode()), bytes_max, segments_max)


def is_from(greeting: Greeting, offer: Offer, side: str) -> bool:
    """Return whether a greeting comes from who was meant by the offer."""
    return proves(greeting.proof, offer.key, _label(side), offer.name.encode())


def _label(side: str) -> str:
    return f"rolecall shared memory {side}"


# ------------------------------------------------------------------------------------------------------- shared socket

_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(4 * array.array("i").itemsize) if hasattr(socket, "CMSG_SPACE") else 0
_WAITING_MAX: Final = 10_000
_TURN: Final = 64  # messages read before others have their turn


class SharedSocket:
    """Reads and writes without waiting; all from one event loop.

    Set `on_message`, which is called with each message and the descriptor that came with it, or -1, which is closed
    afterwards, and may raise `Malformed`; and `on_failed`, which is called once, when the other side is gone or what
    came is `Malformed`. The socket is closed by then.
    """

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        self._socket = connected
        self.on_message: Callable[[Message, int], None] = _ignore
        self.on_failed: Callable[[Exception], None] = _ignore
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[bytes] = deque()
        self._blocked = False
        self.closed = False
        self._loop.add_reader(connected.fileno(), self._readable)
        keep_from_children(self)

    def descriptors(self) -> list[int]:
        """See `SocketOwner`."""
        return [self._socket.fileno()]

    # ------------------------------------------------------------------------------------------------- writing

    def send(self, message: Message) -> None:
        """Send a message, after those that wait."""
        if self.closed:
            return
        self._waiting.append(encode_message(message))
        if len(self._waiting) == 1:
            self._flush()
        elif len(self._waiting) > _WAITING_MAX:
            self._fail(ConnectionError("it no longer accepts data"))

    def pass_on(self, message: Message, fd: int) -> bool:
        """Send a message with a descriptor if that can be done at once; return whether it was."""
        if self.closed or self._waiting:
            return False
        try:
            socket.send_fds(self._socket, [encode_message(message)], [fd])
        except OSError:  # no room at the moment, or too many descriptors on their way
            return False
        return True

    def _flush(self) -> None:
        try:
            while self._waiting:
                self._socket.send(self._waiting[0])
                self._waiting.popleft()
        except BlockingIOError:
            self._await_room(True)
        except OSError as error:
            self._fail(error)
        else:
            self._await_room(False)

    def _await_room(self, blocked: bool) -> None:
        if blocked and not self._blocked:
            self._loop.add_writer(self._socket.fileno(), self._flush)
        elif self._blocked and not blocked:
            self._loop.remove_writer(self._socket.fileno())
        self._blocked = blocked

    # ------------------------------------------------------------------------------------------------- reading

    def poll(self) -> None:
        """Read whatever has come."""
        while self._read():
            pass

    def _readable(self) -> None:
        for _ in range(_TURN):
            if not self._read():
                return

    def _read(self) -> bool:
        """Read one message; return whether there may be more."""
        if self.closed:
            return False
        try:
            data, ancillary, flags, _ = self._socket.recvmsg(MESSAGE_BYTES, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError, InterruptedError:
            return False
        except OSError as error:
            self._fail(error)
            return False
        fds = _descriptors(ancillary)
        try:
            self._take(data, flags, fds)
        except Malformed as error:
            self._fail(error)
        finally:
            for fd in fds:
                os.close(fd)
        return not self.closed

    def _take(self, data: bytes, flags: int, fds: list[int]) -> None:
        if not data:
            self._fail(ConnectionError("the other process has closed it"))
        elif flags & socket.MSG_CTRUNC:  # this process cannot have more descriptors, or too many came
            self._fail(ConnectionError("a descriptor could not be received"))
        elif flags & socket.MSG_TRUNC or len(fds) > 1:
            raise Malformed("A message about shared memory is too long, or comes with too many descriptors.")
        else:
            self.on_message(decode_message(data), fds[0] if fds else -1)

    # ------------------------------------------------------------------------------------------------- ending

    def _fail(self, error: Exception) -> None:
        if not self.closed:
            self.close()
            self.on_failed(error)

    def close(self) -> None:
        """Close the socket; nothing is called any more."""
        if not self.closed:
            self.closed = True
            self._waiting.clear()
            self._await_room(False)
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()


def _ignore(*found: object) -> None:
    """Do nothing, as long as nobody wants to know."""


def _descriptors(ancillary: list[tuple[int, int, bytes]]) -> list[int]:
    fds = array.array("i")
    for level, kind, data in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(data[: len(data) - len(data) % fds.itemsize])
    return list(fds)


# ----------------------------------------------------------------------------------------------------- shared listener

_BACKLOG: Final = 128
_PAUSE_S: Final = 0.2  # after a failure, such as that there are no more descriptors


class SharedListener:
    """Calls `on_connected` with each connection, from whomever; raises `OSError` where it cannot listen."""

    def __init__(self, on_connected: Callable[[socket.socket], None]) -> None:
        self._on_connected = on_connected
        self._loop = asyncio.get_running_loop()
        self._pause: asyncio.TimerHandle | None = None
        self.name = f"{PREFIX}-{secrets.token_hex(16)}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._socket.setblocking(False)
            self._socket.bind(_address(self.name))
            self._socket.listen(_BACKLOG)
        except BaseException:
            self._socket.close()
            raise
        keep_from_children(self)
        self._resume()

    def descriptors(self) -> list[int]:
        """See `SocketOwner`."""
        return [self._socket.fileno()]

    def _resume(self) -> None:
        self._pause = None
        self._loop.add_reader(self._socket.fileno(), self._accept)

    def _accept(self) -> None:
        try:
            connected, _ = self._socket.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError:
            self._loop.remove_reader(self._socket.fileno())
            self._pause = self._loop.call_later(_PAUSE_S, self._resume)
        else:
            self._on_connected(connected)

    def close(self) -> None:
        """Listen no more."""
        if self._pause is not None:
            self._pause.cancel()
        else:
            self._loop.remove_reader(self._socket.fileno())
        self._socket.close()


def connected_to(name: str) -> socket.socket:
    """Return a connection to who listens by that name; raise `OSError` where nobody does on this machine."""
    connecting = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connecting.setblocking(False)  # it is there at once, or never
        connecting.connect(_address(name))
    except BaseException:
        connecting.close()
        raise
    return connecting


def _address(name: str) -> str:
    return f"\0{name}"
