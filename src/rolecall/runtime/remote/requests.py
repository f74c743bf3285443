"""Requests of other nodes while they are under way here: those that are answered, announced, or come early."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from msgspec.structs import replace

from rolecall.core.errors import NotAllowed, RolecallError
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.invocation import Answer
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.queues import QueueAdmission
from rolecall.runtime.remote.sending import PeerLinks
from rolecall.wire.link import frames as f
from rolecall.wire.link.limits import HEARTBEAT_TIMEOUT_S

REQUESTS_MAX: Final = 65_536
"""Requests of one peer that may be under way when it announces another."""
EARLY_S: Final = HEARTBEAT_TIMEOUT_S
"""How long a request of a role waits for the news that its role has moved."""


class RoomKeeper(Protocol):
    """A mailbox or the queue of an inbox, which reserves room for messages from other nodes."""

    def release(self, ready: Callable[[bool], bool]) -> None:
        """End a reservation or the wait for one; to be followed by `admit_waiting`."""

    def admit_waiting(self) -> None:
        """Admit messages that wait for room."""


class AnnouncedMessage:
    """A large message whose payload has not come; `reserved` says whether there is room for it.

    `submit(segments, reserved=...)` hands it over once the payload is here.
    """

    __slots__ = ("keeper", "ready", "reserved", "size", "submit", "where")

    def __init__(
        self, size: int, keeper: RoomKeeper, ready: Callable[[bool], bool], submit: Callable[..., None], where: str
    ) -> None:
        self.size, self.keeper, self.ready, self.submit, self.where = size, keeper, ready, submit, where
        self.reserved = False


class RoleNotOnPeer(RolecallError):
    """Raised for a request of a role that is not on the node that makes it, as far as this one has heard."""

    def __init__(self, role: RoleId, where: str) -> None:
        super().__init__(f"{where}: {role} is on another node.")
        self.role, self.where = role, where

    def refusal(self, peer: str) -> NotAllowed:
        """Return what the node is told whose request is refused."""
        return NotAllowed(f"{self.role} (through node {peer})", self.where, "roles of that node")


class EarlyRequest(QueueAdmission):
    """A request from a role that is not known to be on that peer; it waits for the news that the role has moved.

    `receive` is called with its frame and payload then; `refuse` with its frame and `why`, if no such news comes.
    """

    __slots__ = ("_frame", "_network", "_receive", "_segments", "_since_s", "_timer", "_why")

    def __init__(
        self, network: PeerLinks, frame: Any, segments: Sequence[memoryview], why: RoleNotOnPeer,
        receive: Callable[[Any, Sequence[memoryview]], None], refuse: Callable[[Any, RoleNotOnPeer], None],
    ) -> None:  # fmt: skip
        loop = asyncio.get_running_loop()
        super().__init__(loop.create_future(), self._end)
        self._network, self._frame, self._why, self._receive = network, frame, why, receive
        self._segments = [memoryview(bytes(part)) for part in segments]  # the link may use its own again
        self._since_s = loop.time()
        self._timer = loop.call_later(EARLY_S, refuse, frame, why)
        network.when_bound(why.role, self, self._go_on)

    def _end(self) -> None:
        self._timer.cancel()
        self._network.not_bound(self._why.role, self)
        self.future.cancel()

    def _go_on(self) -> None:
        self._end()
        frame = self._frame
        if isinstance(frame, f.CallFrame) and frame.remaining_s is not None:
            frame = replace(frame, remaining_s=frame.remaining_s - (asyncio.get_running_loop().time() - self._since_s))
        self._receive(frame, self._segments)


class CallServer(Protocol):
    """Sends the answers to the calls of a peer."""

    def finished(self, number: int, mailbox: Mailbox, result: Any) -> None:
        """Answer with the result of a handler."""

    def failed(self, number: int, where: str, error: Exception) -> None:
        """Answer with what went wrong."""

    def cancelled(self, number: int) -> None:
        """Answer that there will be no result."""

    def is_here(self, role: RoleId) -> bool:
        """Return whether a role that has left its node is still on this host."""

    def moved(self, number: int, mailbox: Mailbox) -> None:
        """Send a call back, since its role is on another node now."""


class RemoteAnswer(Answer):
    """The answer to a call of another node."""

    __slots__ = ("_mailbox", "_number", "_server")

    def __init__(self, server: CallServer, number: int, mailbox: Mailbox) -> None:
        super().__init__()
        self._server, self._number, self._mailbox = server, number, mailbox

    def finish(self, result: Any) -> None:
        self.given = True
        self._server.finished(self._number, self._mailbox, result)

    def fail(self, error: Exception) -> None:
        self.given = True
        self._server.failed(self._number, self._mailbox.label, error)

    def cancel(self) -> None:
        self.given = True
        self._server.cancelled(self._number)

    def follows(self) -> bool:
        return self._server.is_here(self._mailbox.role)

    def move(self) -> None:
        self.given = True
        self._server.moved(self._number, self._mailbox)
