"""Topics and streams between nodes: both ends of a queue that crosses a link."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

from rolecall.core.errors import NodeLost, RolecallError, pass_interrupt
from rolecall.core.ids import RoleId
from rolecall.core.topics import Conditions, Topic, typed_conditions
from rolecall.runtime.messaging.directory import LocalNode
from rolecall.runtime.messaging.failures import from_wire
from rolecall.runtime.messaging.queues import Items, QueueAdmission
from rolecall.runtime.messaging.topics import Sink, TopicSource
from rolecall.runtime.remote.inboxes import MOVED, moved
from rolecall.runtime.remote.sending import PeerLinks
from rolecall.wire import Segment, decode, size_bytes
from rolecall.wire.link import frames as f
from rolecall.wire.serialization.limits import LinkOverflow

# ------------------------------------------------------------------------------------------------------- remote topics

_Kept: TypeAlias = tuple[list[Segment], asyncio.Future[None] | None]

WINDOW = 16
"""Events that may be on their way to a subscriber that has not yet taken them in."""
GRANT = 8
"""Events that are taken in before credit is given for so many more: one message for all of them."""


class RemoteSubscriber:
    """A subscriber on another node, at the topic: sends what it has credit for, keeps a bounded number beyond.

    `ended` is called once no more will come, since one of the two roles has moved, or the source has stopped.
    """

    __slots__ = (
        "_credit", "_delivered", "_ended", "_ends", "_event", "_kept", "_network", "_peer", "_sent", "capacity",
        "condition", "overflow", "subscriber", "topic",
    )  # fmt: skip

    def __init__(self, network: PeerLinks, peer: str, frame: f.SubscribeFrame, ended: Callable[[], object]) -> None:
        self._network, self._peer, self._event, self._ended = network, peer, f.EventFrame(frame.id), ended
        self.topic = network.node.directory.local_topic(RoleId(frame.to), frame.topic)
        subscriber = RoleId(frame.subscriber)
        remote = network.node.directory.remote(subscriber)
        self.subscriber = remote.id if remote is not None else subscriber
        self.overflow, self.capacity = frame.overflow, max(1, frame.capacity)
        where = typed_conditions(dict(frame.where), self.type, self.label)
        self.condition: Conditions | None = Conditions(where) if where else None
        self._credit, self._ends = WINDOW, False
        self._sent = self._delivered = 0
        self._kept: list[_Kept] | None = None

    @property
    def label(self) -> str:
        """Description for errors."""
        return f"{self.subscriber}: subscription to {self.topic.name}"

    @property
    def type(self) -> Any:
        """What its events are declared as."""
        return self.topic.declaration.type

    def offer(self, source: RoleId, item: Any, size: int) -> QueueAdmission | None:
        """Send an event, or keep it; return its wait when its emitter must wait."""
        segments = self._network.encoded(item, self.type, self.label)
        if self._credit > 0 and not self._kept and self._forward(segments):
            return None
        if self.overflow == "wait":
            return self._wait(segments)
        kept = self._keep((segments, None))
        while len(kept) > (1 if self.overflow == "latest" else self.capacity):
            kept.pop(0)
        return None

    def _keep(self, entry: _Kept) -> list[_Kept]:
        if self._kept is None:
            self._kept = []
        self._kept.append(entry)
        return self._kept

    def suspend(self) -> list[Any]:
        """See `Sink`."""
        limits = self._network.node_of(self.topic.role).wire_limits
        kept = [
            decode([memoryview(part) for part in segments], self.type, limits=limits, where=self.label)
            for segments, _ in self._kept or ()
        ]
        self.close()
        self.end()
        return kept

    def defer_loss(self, source: RoleId) -> Callable[[], None]:
        """See `Sink`; a subscriber on another node learns of losses by itself."""
        return lambda: None

    async def deliver(self) -> None:
        """See `Sink`."""
        if (sent := self._sent) > self._delivered:
            await self._network.wait_until_delivered(self._peer, self._event)
            self._delivered = sent

    def topic_moved(self) -> bool:
        """Follow a topic that stays on this host, as a local subscriber does; else end, and return True."""
        directory, role = self._network.node.directory, self.topic.role
        if directory.remote(role) is None:
            self.topic = directory.local_topic(role, self.topic.name)
            return False
        self.end()
        return True

    def end(self) -> None:
        """Send what is kept, and then that no more will come from here."""
        self._ends, self._credit = True, self._credit + len(self._kept or ())
        self.grant(0)

    def grant(self, count: int) -> None:
        """Let so many more go."""
        self._credit += count
        while self._credit > 0 and self._kept:
            segments, waiting = self._kept[0]
            try:
                if not self._forward(segments):
                    return
            except RolecallError as error:
                self._network.node_of(self.topic.role).dead_letter("event", self.topic.role, self.topic.name, error)
            self._kept.pop(0)
            if waiting is not None and not waiting.done():
                waiting.set_result(None)
        if self._ends and not self._kept:
            self._ends = False
            self._network.send(self._peer, moved(self._event.id, self.topic.role, self.label))
            self._ended()

    def close(self) -> None:
        """Let go whoever waits: the subscriber has left."""
        for _, waiting in self._kept or ():
            if waiting is not None and not waiting.done():
                waiting.set_result(None)
        self._kept = None

    def _wait(self, segments: list[Segment]) -> QueueAdmission:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry: _Kept = (segments, future)
        self._keep(entry)
        return QueueAdmission(future, partial(self._withdraw, entry))

    def _withdraw(self, entry: _Kept) -> None:
        self._kept = [kept for kept in self._kept or () if kept is not entry]

    def _forward(self, segments: list[Segment]) -> bool:
        """Send an event; return False where the link has no room, and go on when it has."""
        compress, between = self.topic.declaration.compress, (self.topic.role, self.subscriber)
        try:
            self._network.send(self._peer, self._event, segments, compress=compress, between=between)
        except LinkOverflow:
            self._network.when_room(self._peer, partial(self.grant, 0))
            return False
        self._credit -= 1
        self._sent += 1
        return True


class RemoteTopic:
    """A topic of a role on another node, at its subscribers: what `LocalTopic` is where the role is."""

    __slots__ = ("_network", "_role", "_subscriptions", "_where", "declaration", "home")

    def __init__(self, network: PeerLinks, role: RoleId, home: str, topic: Topic[Any]) -> None:
        self._network, self._role, self.home, self.declaration = network, role, home, topic
        self._where = f"{role}.{topic.name}: event"
        self._subscriptions: tuple[_Subscription, ...] = ()

    @property
    def _host(self) -> str:
        return self._network.host_of(self.home)

    def attach(self, sink: Sink, condition: Conditions | None) -> asyncio.Future[None]:
        """Subscribe a sink, and return the wait for the answer; its conditions are checked at the source."""
        number = self._network.expect(self, self._host)
        self._subscriptions += (_Subscription(sink, number, condition, self._network.node_of(sink.subscriber)),)
        answered = self._network.subscribing(number)
        where = list(getattr(condition, "where", {}).items())
        name = self.declaration.name
        frame = f.SubscribeFrame(number, self._role, name, sink.subscriber, where, sink.capacity, sink.overflow)
        try:
            self._network.send(self._host, frame)
        except RolecallError:
            self.detach(sink, tell=False)
            raise
        return answered

    def detach(self, sink: Sink, *, tell: bool = True) -> None:
        """End the subscription of a sink."""
        found = next((own for own in self._subscriptions if own.sink is sink), None)
        if found is not None:
            self._subscriptions = tuple(own for own in self._subscriptions if own is not found)
            self._network.forget(found.number)
            self._network.settled(found.number)
            if tell:
                self._network.send(self._host, f.UnsubscribeFrame(found.number))

    def close(self, *, has_stopped: bool) -> None:
        """Close the subscriptions to a role that has ended.

        The notice of a clean stop can arrive before the last events, so a subscription stays open until its end marker.
        """
        for own in self._subscriptions:
            self._network.settled(own.number)
            if has_stopped and not own.ended:
                own.on_end = own.sink.defer_loss(self._role)
            else:
                self._network.forget(own.number)
        self._subscriptions = tuple(own for own in self._subscriptions if own.on_end is not None)

    def event(self, number: int, segments: Sequence[memoryview]) -> None:
        """Pass an event to its sink, and give credit for another when it is taken in."""
        if (own := self._find(number)) is None:
            return
        admission = None
        try:
            item = decode(segments, self.declaration.type, limits=own.node.wire_limits, where=self._where)
            admission = own.sink.offer(self._role, item, size_bytes(item))
        except BaseException as error:
            pass_interrupt(error)
            own.node.dead_letter("event", self._role, self.declaration.name, error)
        if admission is None:
            self._credit(own)
        else:
            admission.future.add_done_callback(lambda _: self._credit(own))

    def subscribed(self, number: int) -> None:
        """Take note that the other side has a subscription."""
        if (own := self._find(number)) is not None:
            own.is_confirmed = True
        self._network.settled(number)

    @property
    def under_way(self) -> bool:
        """Whether events may come from where the role was."""
        return any(not own.ended for own in self._subscriptions)

    def is_heard_by(self, subscriber: RoleId) -> bool:
        """Return whether events for a role may come."""
        return any(own.sink.subscriber == subscriber for own in self._subscriptions if not own.ended)

    def cut(self, error: NodeLost) -> None:
        """Expect no more events from a node that the role has left, and that is lost."""
        for own in self._subscriptions:
            self._ended(own.number)

    def give_up(self) -> None:
        """Wait no longer for the last events of a stopped role: a subscription may have reached its successor."""
        for own in self._subscriptions:
            if not own.ended:
                self._network.send(self._host, f.UnsubscribeFrame(own.number))
                self._ended(own.number)

    def move(self, find: Callable[[], TopicSource]) -> None:
        """Subscribe again where the role is now."""
        before, self._subscriptions = self._subscriptions, ()
        for own in before:
            find().attach(own.sink, own.condition)

    def failed(self, number: int, error: f.WireError) -> None:
        """Say that a subscription was refused; where one of the two roles has moved, note that no more events come."""
        own = self._find(number)
        if error.type != MOVED and (own is None or own.on_end is None):
            node = self._network.node if own is None else own.node
            node.dead_letter("subscription", self._role, self.declaration.name, from_wire(error))
        if error.type == MOVED or own is None or not own.is_confirmed:  # else only one event has failed
            self._ended(number)

    def _find(self, number: int) -> _Subscription | None:
        for own in self._subscriptions:
            if own.number == number:
                return own
        return None

    def _ended(self, number: int) -> None:
        self._network.forget(number)
        if (own := self._find(number)) is not None:
            own.ended = True
            if own.on_end is not None:
                own.on_end()
            subscriber = self._network.node.directory.get(own.sink.subscriber)
            if subscriber is None or subscriber.node is not own.node:  # it has moved, not this topic
                self._subscriptions = tuple(other for other in self._subscriptions if other is not own)
        self._network.settled(number)
        self._network.check(self._role)

    def _credit(self, own: _Subscription) -> None:
        own.owed += 1
        if own.owed >= GRANT and own in self._subscriptions and not own.ended:
            self._network.send(self._host, f.EventCreditFrame(own.number, own.owed))
            own.owed = 0


class _Subscription:
    """A sink here with its node, the number of its subscription, and the events taken without giving credit.

    `ended` says that no more events come, since one of the two roles is on another node now or has stopped.
    `on_end` is called then, if the news of the stop has come first.
    """

    __slots__ = ("condition", "ended", "is_confirmed", "node", "number", "on_end", "owed", "sink")

    def __init__(self, sink: Sink, number: int, condition: Conditions | None, node: LocalNode) -> None:
        self.sink, self.number, self.condition, self.node = sink, number, condition, node
        self.owed, self.ended, self.is_confirmed = 0, False, False
        self.on_end: Callable[[], None] | None = None


# ------------------------------------------------------------------------------------------------- streams and progress


class RemoteItems(Items[Any]):
    """The items of a stream on their way to another node: as many as it gave credit for."""

    def __init__(
        self, window: int, send: Callable[[Any], None], when_room: Callable[[Callable[[], None]], None]
    ) -> None:
        super().__init__(window)
        self._send, self._when_room, self._credit = send, when_room, window
        self._go_on: asyncio.Future[None] | None = None

    def grant(self, count: int) -> None:
        """Let so many more go."""
        self._credit += count
        if self._go_on is not None and not self._go_on.done():
            self._go_on.set_result(None)

    async def write(self, item: Any) -> None:
        while self._credit <= 0 or not self._sent(item):
            self._go_on = asyncio.get_running_loop().create_future()
            await self._go_on
        self._credit -= 1

    def _sent(self, item: Any) -> bool:
        """Send an item; return False where the link has no room, and go on when it has."""
        try:
            self._send(item)
        except LinkOverflow:
            self._when_room(partial(self.grant, 0))
            return False
        return True
