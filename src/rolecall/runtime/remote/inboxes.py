"""Messages for inboxes of other nodes, and what tells a node that the role of a message has moved."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from rolecall.core.annotations import type_name
from rolecall.core.channels import Inbox
from rolecall.core.errors import NodeLost, RolecallError, RoleLost, RoleMoved, WrongType
from rolecall.core.ids import RoleId
from rolecall.core.signatures import accepted_classes, fits
from rolecall.runtime.messaging.failures import from_wire
from rolecall.runtime.messaging.queues import QueueAdmission
from rolecall.runtime.messaging.topics import InboxTarget
from rolecall.runtime.remote.sending import OrderedSender, PeerLinks
from rolecall.wire import Segment, decode
from rolecall.wire.link import frames as f

MOVED: Final = f"{RoleMoved.__module__}:{RoleMoved.__qualname__}"
"""The type of the error that sends a message back to its node, since the role is on another one now."""


def moved(number: int, role: RoleId, where: str) -> f.FailedFrame:
    """Return the answer to a message for a role that is on another node now, or to a subscription of one."""
    error = RoleMoved(role, "it is on another node now", "none")
    return f.FailedFrame(number, f.WireError(MOVED, str(error), error.facts, where=where))


# ------------------------------------------------------------------------------------------------------- remote inboxes


def _follow(admission: QueueAdmission | None, future: asyncio.Future[None]) -> None:
    """End a wait as another one ends."""
    if admission is None:
        future.set_result(None)
        return

    def end(done: asyncio.Future[None]) -> None:
        if future.done():
            return
        if (error := done.exception()) is not None:
            future.set_exception(error)
        else:
            future.set_result(None)

    admission.future.add_done_callback(end)


class _Message:
    __slots__ = ("caller", "future", "number", "order", "segments", "target")

    def __init__(self, inbox: RemoteInbox, caller: RoleId, segments: Sequence[Segment]) -> None:
        self.target, self.caller, self.segments = inbox, caller, segments
        self.number, self.order = 0, -1
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class RemoteInbox:
    """An inbox of a role on another node."""

    def __init__(
        self, network: PeerLinks, role: RoleId, home: str, inbox: Inbox[Any],
        line: Callable[[RoleId, str], OrderedSender[Any]],
    ) -> None:  # fmt: skip
        self._network, self._role, self.home, self._line_of = network, role, home, line
        self.name, self._compress = inbox.name, inbox.compress
        self.type = inbox.type
        """The declared type of its messages."""
        self._accepted = accepted_classes(inbox.type)
        self.under_way: dict[int, _Message] = {}
        self._kept: dict[_Message, None] = {}
        """Messages whose payload has not been sent."""

    @property
    def label(self) -> str:
        """Description for errors."""
        return f"{self._role}.{self.name}: message"

    @property
    def _host(self) -> str:
        return self._network.host_of(self.home)

    def offer(self, caller: RoleId, item: Any) -> QueueAdmission:
        """Send a message of a local role; the wait ends when it is in the inbox.

        Cancelling the wait takes the message back, unless it is in the inbox by then.
        """
        if not fits(item, self._accepted):
            raise WrongType(self.label, type_name(self.type), type_name(type(item)))
        message = _Message(self, caller, self._network.encoded(item, self.type, self.label))
        self._kept[message] = None
        try:
            self._line(caller).submit(message)
        except RolecallError:
            del self._kept[message]
            raise
        return QueueAdmission(message.future, partial(self._withdraw, message))

    def admitted(self, number: int) -> None:
        """End the wait for a message."""
        found = self._settle(number)
        if found is not None and not found.future.done():
            found.future.set_result(None)

    def failed(self, number: int, error: f.WireError) -> None:
        """End the wait for a message with an error, or keep it for the node that the role has moved to."""
        if error.type == MOVED:
            self._returned(number)
            return
        found = self._settle(number)
        if found is not None and not found.future.done():
            found.future.set_exception(from_wire(error))

    def _returned(self, number: int) -> None:
        message = self.under_way.pop(number, None)
        self._network.forget(number)
        if message is not None and not message.future.done():
            message.number = 0
            self._kept[message] = None
            self._line(message.caller).take_back(message)
        self._network.check(self._role)

    def cut(self, error: NodeLost) -> None:
        """Fail the messages under way to a node that the role has left, and that is lost; the role goes on."""
        under_way, self.under_way = self.under_way, {}
        for number, message in under_way.items():
            self._network.forget(number)
            if message in self._kept:  # it was only announced
                message.number = 0
                self._line(message.caller).take_back(message)
            elif not message.future.done():
                message.future.set_exception(error.copied())

    def hand_over(self, message: _Message, find: Callable[[], InboxTarget]) -> None:
        """Put a message that was kept into the inbox, which is on this node now."""
        self._kept.pop(message, None)
        try:
            limits = self._network.node_of(self._role).wire_limits
            item = decode([memoryview(part) for part in message.segments], self.type, limits=limits, where=self.label)
            admission = find().offer(message.caller, item)
        except RolecallError as error:
            message.future.set_exception(error)
        else:
            _follow(admission, message.future)

    def cancelled(self, number: int) -> None:
        """Forget a message that was taken back."""
        self._settle(number)

    def ready(self, number: int) -> None:
        """Send the payload of an announced message."""
        if number in self.under_way:
            message = self.under_way[number]
            self._line(message.caller).reserved(message)

    def never_left(self, number: int) -> None:
        """Note that a message had no effect: it was kept for a link that there never was."""
        if number in self.under_way:
            self._kept[self.under_way[number]] = None

    def close(self, error: RoleLost) -> None:
        """Fail every wait: the role is lost."""
        for number in self.under_way:
            self._network.forget(number)
        for message in dict.fromkeys((*self._kept, *self.under_way.values())):
            if not message.future.done():
                effect = "none" if message in self._kept else "unknown"
                message.future.set_exception(type(error)(error.role, error.why, effect))
        self.under_way.clear()
        self._kept.clear()

    def _line(self, caller: RoleId) -> OrderedSender[_Message]:
        return self._line_of(caller, self.name)

    def announce(self, message: _Message, size: int) -> None:
        """Send the head of a message; the payload follows when the inbox has room for it."""
        self._request(message, (), size=size)

    def send(self, message: _Message, *, confirm: bool) -> None:
        """Send a message, or the payload of an announced one; raise `LinkOverflow` where the link has no room."""
        if message.number:
            frame = f.PayloadFrame(message.number, self._role, self.name, message.caller)
            between = message.caller, self._role
            self._network.send(self._host, frame, message.segments, compress=self._compress, between=between)
        else:
            self._request(message, message.segments)
        self._kept.pop(message, None)

    def _request(self, message: _Message, segments: Sequence[Segment], *, size: int = 0) -> None:
        network, host = self._network, self._host
        number = network.expect(self, host)
        frame = f.PutFrame(number, self._role, self.name, message.caller, size)
        try:
            network.send(host, frame, segments, compress=self._compress, between=(message.caller, self._role))
        except RolecallError:
            network.forget(number)
            raise
        message.number = number
        self.under_way[number] = message

    def recall(self, message: _Message) -> None:
        """Cancel the announcement of a message, which is kept and will be announced again."""
        number, message.number = message.number, 0
        del self.under_way[number]
        self._network.forget(number)
        self._network.send(self._host, f.CancelFrame(number))

    def unsendable(self, message: _Message, error: RolecallError) -> None:
        """Fail a message that was kept and cannot be sent."""
        self._withdraw(message)
        if not message.future.done():
            message.future.set_exception(error)

    def _withdraw(self, message: _Message) -> None:
        self._kept.pop(message, None)
        self._line(message.caller).forget(message)
        if message.number in self.under_way:
            self._network.withdraw(self._host, ("call", message.number))
            self._network.send(self._host, f.CancelFrame(message.number))

    def _settle(self, number: int) -> _Message | None:
        self._network.forget(number)
        message = self.under_way.pop(number, None)
        if message is not None:
            self._kept.pop(message, None)
            self._line(message.caller).answered(message)
            if self._network.turning:
                self._network.check(self._role)
        return message
