"""Roles on other nodes, as seen from here, and how a node follows them when they move."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from functools import partial
from typing import Any

from rolecall.core.channels import Channel, Inbox
from rolecall.core.errors import NodeLost, RoleLost
from rolecall.core.ids import RoleId
from rolecall.core.topics import Topic
from rolecall.runtime.messaging.invocation import WHY_STOPPED, Invocation
from rolecall.runtime.remote.client import RemoteChannel
from rolecall.runtime.remote.inboxes import RemoteInbox
from rolecall.runtime.remote.sending import OrderedSender, PeerLinks
from rolecall.runtime.remote.subscriptions import RemoteTopic


class RemoteRole:
    """A role that lives on another node."""

    __slots__ = (
        "_lines", "_topics", "_turned", "former", "home", "host", "id", "listed", "lost", "network", "next",
        "targets",
    )  # fmt: skip

    def __init__(self, network: PeerLinks, role: RoleId, home: str, *, listed: bool = True) -> None:
        self.network, self.id, self.home, self.listed = network, role, home, listed
        self.host = network.host_of(home)
        self.targets: dict[tuple[type, str], RemoteChannel | RemoteInbox] = {}
        """Its channels, each as a class that declares it, and its inboxes."""
        self._lines: dict[tuple[RoleId, str], OrderedSender[Any]] | None = None  # there may be many such roles
        self._topics: tuple[RemoteTopic, ...] = ()
        self.lost: RoleLost | None = None
        self.next: str | None = None
        self.former: str | None = None
        self._turned: asyncio.Future[None] | None = None

    def channel(self, owner: type, declared: Channel[Any, Any]) -> RemoteChannel:
        """Return a channel of the role, typed as the class `owner` declares it."""
        key = (owner, declared.name)
        found = self.targets.get(key)
        if not isinstance(found, RemoteChannel):
            found = self.targets[key] = RemoteChannel(self, owner, declared)
        return found

    def topic(self, topic: Topic[Any]) -> RemoteTopic:
        """Return a topic of the role."""
        for known in self._topics:
            if known.declaration.name == topic.name and known.declaration.type == topic.type:
                return known
        made = RemoteTopic(self.network, self.id, self.home, topic)
        self._topics += (made,)
        return made

    def when_room(self, go_on: Callable[[], None]) -> None:
        """Call a function once, when the link to the role's node has room again."""
        self.network.when_room(self.host, go_on)

    def inbox(self, inbox: Inbox[Any]) -> RemoteInbox:
        """Return an inbox of the role."""
        found = self.targets.get((Inbox, inbox.name))
        if not isinstance(found, RemoteInbox):
            found = self.targets[Inbox, inbox.name] = RemoteInbox(self.network, self.id, self.home, inbox, self.line)
        return found

    def line(self, caller: RoleId, name: str) -> OrderedSender[Any]:
        """Return the line from a local role to a channel or inbox: one line, whatever types declare the remote role."""
        if self._lines is None:
            self._lines = {}
        found = self._lines.get((caller, name))
        if found is None:
            found = self._lines[caller, name] = OrderedSender(self.when_room, held=self.next is not None)
        return found

    def retire(self) -> bool:
        """Make callers look the role up again, if it has only been called and nothing is under way; say whether."""
        channels = [each for each in self.targets.values() if isinstance(each, RemoteChannel) and not each.under_way]
        if self._topics or self.next is not None or len(channels) < len(self.targets):
            return False
        for channel in channels:
            channel.closed = True
        self.targets, self._lines = {}, None
        return True

    # ------------------------------------------------------------------------------------------ moving

    def turn(self, to: str) -> asyncio.Future[None]:
        """Go on with the role on another node, or here; return what resolves when that is so.

        Nothing is sent to where it was any more. All that is under way there is answered or comes back; then
        messages go on in the order in which they were made.
        """
        if self.next is None:
            self.network.turning += 1
        self.next = to
        if self._turned is None:
            self._turned = asyncio.get_running_loop().create_future()
        for line in (self._lines or {}).values():
            line.hold()
        turned = self._turned
        self.check()
        return turned

    def set_home(self, node: str) -> None:
        """Address the role on another node from now on."""
        self.home, self.host = node, self.network.host_of(node)
        for target in (*self.targets.values(), *self._topics):
            if not isinstance(target, RemoteChannel):
                target.home = node

    def is_heard_by(self, subscriber: RoleId) -> bool:
        """Return whether events of the role for a local one may be under way."""
        return any(topic.is_heard_by(subscriber) for topic in self._topics)

    def check(self) -> None:
        """Turn to the role's new node once nothing is under way to the old one any more."""
        if self.next is None or self.owes_answers:
            return
        self.former = self.home
        self.set_home(self.next)
        self.next = None
        self.network.turning -= 1
        if self.network.is_here(self.home):
            self.network.localize(self.id)
            self._move_in()
        else:
            for line in (self._lines or {}).values():
                line.restart()
            for topic in self._topics:
                topic.move(lambda topic=topic: topic)  # type: ignore[misc]
        self._has_turned()

    def _has_turned(self) -> None:
        self.next = None
        if self._turned is not None:
            self._turned.set_result(None)
            self._turned = None

    def _move_in(self) -> None:
        """Hand over to the role, which is on this node now."""
        directory = self.network.node.directory
        kept = [message for line in (self._lines or {}).values() for message in line.drop()]
        for target in self.targets.values():
            if isinstance(target, RemoteChannel):
                target.closed = True
        for message in kept:
            if isinstance(message, Invocation):
                message.redirect(partial(directory.mailbox, self.id, message.target.name))
            else:
                message.target.hand_over(message, partial(directory.local_inbox, self.id, message.target.name))
        for topic in self._topics:
            topic.move(partial(directory.local_topic, self.id, topic.declaration.name))

    def leave(self, nodes: Container[str], why: str) -> bool:
        """Handle the loss of some nodes, and return whether the role is lost.

        If it has moved away from one of them, only the pending messages to that node fail.
        """
        if (self.next or self.home) in nodes:
            return True
        if self.home not in nodes:
            return False
        self.cut(why)
        self.check()
        return False

    @property
    def owes_answers(self) -> bool:
        """Whether answers or events of the role may come."""
        return any(target.under_way for target in (*self.targets.values(), *self._topics))

    def give_up_events(self) -> None:
        """See `RemoteTopic.give_up`."""
        for topic in self._topics:
            topic.give_up()

    def cut(self, why: str) -> None:
        """Fail the messages to a lost node from which the role has moved, or on which it has stopped."""
        error = NodeLost(self.id, why, "unknown")
        for target in (*self.targets.values(), *self._topics):
            target.cut(error)

    def lost_error(self, effect: str) -> RoleLost:
        """Return the error for those who reach for the role after it was lost."""
        lost = self.lost
        return NodeLost(self.id, f"node {self.home} is gone", effect) if lost is None else lost.copied()

    def mark_lost(self, error: RoleLost) -> None:
        """End every message under way to the role."""
        self.lost = error
        has_stopped = error.why == WHY_STOPPED and not isinstance(error, NodeLost) and self.next is None
        if self.next is not None:
            self.network.turning -= 1
        self._has_turned()
        held = [message for line in (self._lines or {}).values() for message in line.drop()]
        for target in self.targets.values():
            if isinstance(target, RemoteInbox):
                target.close(error)
            else:
                own = [message for message in held if message.target is target]
                target.close(type(error), error.why, own, has_stopped=has_stopped)
        for topic in self._topics:
            topic.close(has_stopped=has_stopped)
