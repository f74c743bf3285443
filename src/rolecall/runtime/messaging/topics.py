"""Topics, subscriptions and inboxes at their role."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Hashable, Iterable, Mapping
from types import TracebackType
from typing import Any, Final, Generic, Protocol, Self, TypeVar, cast

import msgspec

from rolecall.core import errors
from rolecall.core.annotations import type_name
from rolecall.core.channels import Inbox
from rolecall.core.endpoints import EventOverflow, InboxEnd, Subscription, TopicEnd
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once
from rolecall.core.signatures import accepted_classes, fits
from rolecall.core.topics import Conditions, Topic, check_queue, compile_conditions
from rolecall.runtime.messaging.gradients import warn_of_gradients
from rolecall.runtime.messaging.invocation import BLOCKED, WAITING, WHY_STOPPED, Invocation, RoleServices
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.queues import BoundedQueue, QueueAdmission, admitted, warn_of_dropped_source
from rolecall.runtime.messaging.tracing import record_waiting
from rolecall.wire import size_bytes

T = TypeVar("T")

SUBSCRIBE_S: Final = 5.0
"""How long entering a subscription waits for sources on other nodes, any of which may hang."""


class Sink(Protocol):
    """A subscriber of a topic, with its bounded queue."""

    subscriber: RoleId
    capacity: int
    overflow: EventOverflow

    @property
    def label(self) -> str:
        """Description for errors."""

    def offer(self, source: RoleId, item: Any, size: int) -> QueueAdmission | None:
        """Queue an event of `size` bytes; return its wait if there is no room."""

    def suspend(self) -> list[Any]:
        """Deliver no more, since the subscriber goes on elsewhere; return the events that have not been delivered."""

    def topic_moved(self) -> bool:
        """Tell a subscriber on another node to subscribe where the topic is now; return False for one here."""

    def end(self) -> None:
        """Tell a subscriber on another node, after the events so far, that the source has stopped."""

    async def deliver(self) -> None:
        """Wait until the events that have been sent are on the subscriber's node."""

    def defer_loss(self, source: RoleId) -> Callable[[], None]:
        """Expect events of a source that has stopped, until the returned function is called."""


class TopicSource(Protocol):
    """A topic of a role on any node, for its subscribers."""

    def attach(self, sink: Sink, condition: Conditions | None) -> asyncio.Future[None] | None:
        """Add a subscriber for the events that fulfil the condition; return the wait until another node knows of it."""

    def detach(self, sink: Sink) -> None:
        """Remove a subscriber."""


class LocalSink:
    """A subscriber on the node of the topic."""

    def suspend(self) -> list[Any]:
        """See `Sink`: what was offered is in its queue."""
        return []

    def topic_moved(self) -> bool:
        """See `Sink`."""
        return False

    def end(self) -> None:
        """See `Sink`."""

    async def deliver(self) -> None:
        """See `Sink`."""

    def defer_loss(self, source: RoleId) -> Callable[[], None]:
        """See `Sink`."""
        return lambda: None


class HeldSink(LocalSink):
    """Keeps the events for a subscriber on its way to another node, until that subscribes again from there."""

    def __init__(self, source: RoleId, before: Sink, condition: Conditions | None) -> None:
        self.before, self.subscriber, self.label = before, before.subscriber, before.label
        self.capacity, self.overflow, self.condition = before.capacity, before.overflow, condition
        self._source, self._queue = source, BoundedQueue[Any](before.capacity, before.overflow, label=self.label)
        for item in before.suspend():
            self.offer(source, item, size_bytes(item))

    def offer(self, source: RoleId, item: Any, size: int) -> QueueAdmission | None:
        return self._queue.offer(source, item, size)

    def is_for(self, sink: Sink, condition: Conditions | None) -> bool:
        """Return whether a subscription goes on with this one; what it compares fields with may be new."""
        mine = (self.subscriber, self.capacity, self.overflow, list(where_of(self.condition)))
        return mine == (sink.subscriber, sink.capacity, sink.overflow, list(where_of(condition)))

    def pass_on(self, sink: Sink | None) -> None:
        """Give what there is to the subscriber, if it has come, and let go who waits for room."""
        for source, item in self._queue.drain():
            if sink is not None:
                sink.offer(source, item, size_bytes(item))


def where_of(condition: Conditions | None) -> dict[str, Any]:
    """Return the filter that a condition was made of."""
    return dict(getattr(condition, "where", None) or {})


def _encoded(condition: Conditions | None) -> bytes:
    return msgspec.msgpack.encode(where_of(condition), enc_hook=repr)  # a tuple is a list after a journey


class HandlerSink(LocalSink):
    """A subscriber that handles events, through a mailbox of its own."""

    def __init__(self, mailbox: Mailbox, overflow: EventOverflow = "wait") -> None:
        self._mailbox, self._latest = mailbox, overflow == "latest"
        self.label, self.subscriber = mailbox.label, mailbox.role
        self.capacity, self.overflow = mailbox.options.mailbox, overflow

    def offer(self, source: RoleId, item: Any, size: int) -> QueueAdmission | None:
        mailbox = self._mailbox
        if mailbox.closed:
            return None
        if self._latest:
            self._forget(source)
        invocation = Invocation(mailbox, source, (source, item), {})
        invocation.bytes = size
        waiting = len(mailbox.waiting)
        mailbox.submit(invocation)
        if self._latest and invocation.state == WAITING and len(mailbox.waiting) <= waiting:
            warn_of_dropped_source(self.label, self.capacity)
        if invocation.state != BLOCKED or invocation.admission is None:
            return None
        return QueueAdmission(invocation.admission, invocation.cancel)

    def leave(self, source: RoleId) -> None:
        """Unblock a source that the role is no longer subscribed to."""
        for invocation in [blocked for blocked in self._mailbox.blocked if blocked.caller == source]:
            invocation.cancel()

    def _forget(self, source: RoleId) -> None:
        for invocation in [waiting for waiting in self._mailbox.waiting if waiting.caller == source]:
            invocation.cancel()


class LocalTopic(TopicEnd[T], Generic[T]):
    """A role's own topic: its subscriptions and their conditions."""

    def __init__(self, instance: RoleServices, topic: Topic[T]) -> None:
        self._instance, self._topic, self.name = instance, topic, topic.name
        self.declaration = topic
        self._accepted = accepted_classes(topic.type)
        self._sinks: dict[Sink, Conditions | None] = {}

    @property
    def role(self) -> RoleId:
        """The role that emits."""
        return self._instance.id

    @property
    def has_subscribers(self) -> bool:
        """Whether any role gets its events."""
        return bool(self._sinks)

    def attach(self, sink: Sink, condition: Conditions | None) -> None:
        """Add a subscriber; one that comes from another node goes on where it was."""
        before = [held for held in self._held() if held.is_for(sink, condition)]
        exact = [held for held in before if _encoded(held.condition) == _encoded(condition)]
        held = next(iter((*exact, *before)), None)
        self._sinks[sink] = condition
        if held is not None:
            del self._sinks[held]
            held.pass_on(sink)

    def detach(self, sink: Sink) -> None:
        """Remove a subscriber."""
        self._sinks.pop(sink, None)
        for held in [held for held in self._held() if held.before is sink]:
            del self._sinks[held]
            held.pass_on(None)

    def end(self) -> None:
        """Mark the end of the events for the subscribers on other nodes."""
        sinks, self._sinks = self._sinks, {}
        for sink in sinks:
            sink.end()

    async def deliver(self) -> None:
        """Wait until the events that have been sent are on the nodes of the subscribers that drop none."""
        for sink in [sink for sink in self._sinks if sink.overflow == "wait"]:
            await sink.deliver()

    def _held(self) -> list[HeldSink]:
        return [sink for sink in self._sinks if isinstance(sink, HeldSink)]

    def hold(self, subscriber: RoleId) -> None:
        """Keep the events for a role that is on its way to another node."""
        for sink, condition in [(s, c) for s, c in self._sinks.items() if s.subscriber == subscriber]:
            if not isinstance(sink, HeldSink):
                del self._sinks[sink]
                self._sinks[HeldSink(self.role, sink, condition)] = condition

    def drop_held(self, subscriber: RoleId) -> None:
        """Drop the events for a role that was lost on its way, or has not subscribed again."""
        for held in [held for held in self._held() if held.subscriber == subscriber]:
            del self._sinks[held]
            held.pass_on(None)

    def move(self, find: Callable[[], TopicSource]) -> None:
        """Move all subscriptions to the node where the role is now."""
        sinks, self._sinks = self._sinks, {}
        for sink, condition in sinks.items():
            if isinstance(sink, HeldSink):  # only the subscriber's own node may subscribe for it
                sink.pass_on(None)
            elif sink.subscriber != self.role and not sink.topic_moved():
                find().attach(sink, condition)

    async def emit(self, item: T, /) -> None:
        self._instance.stop_if_replaced()
        self._instance.sent += 1
        if not fits(item, self._accepted):
            where = f"{self._instance.id}.{self.name}: event"
            raise errors.WrongType(where, type_name(self._topic.type), type_name(type(item)))
        warn_of_gradients(item, "An event", self.name)
        checker = self._instance.node.checker
        if checker is not None:
            item = checker.handed_over(
                item, self._topic.type, f"{self._instance.id}.{self.name}", "event", self._instance.id
            )
        waiting, problem = self._offer(item)
        if waiting:
            await admitted(waiting)
        if problem is not None:
            raise problem

    def publish(self, item: T) -> None:
        """Emit an event of the runtime itself, without waiting for full queues."""
        _, problem = self._offer(item)
        if problem is not None:
            self._instance.node.dead_letter("event", self._instance.id, self.name, problem)

    def _offer(self, item: T) -> tuple[list[QueueAdmission], errors.RolecallError | None]:
        """Queue an event at every subscriber.

        Return the waits for full queues, and the error of the first subscriber that it cannot travel to.
        """
        if not self._sinks:
            return [], None
        source, size = self._instance.id, size_bytes(item)
        waits: list[QueueAdmission] = []
        problem: errors.RolecallError | None = None
        for sink, condition in list(self._sinks.items()):
            if condition is not None and not self._holds(condition, item, sink):
                continue
            try:
                wait = sink.offer(source, item, size)
            except errors.RolecallError as error:  # the other subscribers get it all the same
                problem = problem or error
            else:
                if (tracer := self._instance.node.tracer) is not None:
                    tracer.count_passed(source, sink.subscriber, size)
                if wait is not None:
                    waits.append(wait)
        return waits, problem

    def _holds(self, condition: Conditions, item: T, sink: Sink) -> bool:
        """Check a condition; one that cannot be checked is its subscriber's fault, not the emitter's."""
        try:
            return condition(item)
        except BaseException as error:
            errors.pass_interrupt(error)
            problem = errors.RolecallError(f"the condition of {sink.label} failed: {errors.summary_of(error)}")
            self._instance.node.dead_letter("event", self._instance.id, self.name, problem)
            return False

    def subscribe(
        self, *, where: Mapping[str, Any] | None = None, capacity: int = 64, overflow: EventOverflow = "wait"
    ) -> Subscription[T]:
        return QueueSubscription(
            self._instance, (self._instance.id,), self._topic, where or {}, capacity, overflow, lambda *_: self
        )


class QueueSubscription(LocalSink, Subscription[T], Generic[T]):
    """A subscription whose events wait until the role takes them."""

    def __init__(
        self, host: RoleServices, sources: tuple[RoleId, ...], topic: Topic[T], where: Mapping[str, Any],
        capacity: int, overflow: EventOverflow, find: Callable[[RoleId, Topic[Any]], TopicSource],
    ) -> None:  # fmt: skip
        self._host, self._sources, self._topic, self._find = host, sources, topic, find
        self.label = f"{host.id}: subscription to {topic.name}"
        check_queue(self.label, capacity, overflow)
        self._buffer: BoundedQueue[T] = BoundedQueue(capacity, overflow, label=self.label)
        self._condition = compile_conditions(where, topic.type, host.role, self.label) if where else None
        self.subscriber, self.capacity, self.overflow = host.id, capacity, overflow
        self._attached: list[RoleId] = []
        self._lost: dict[RoleId, errors.RoleLost] = {}
        self._deferred: dict[RoleId, errors.RoleLost | None] = {}
        self._entered = False

    def offer(self, source: RoleId, item: T, size: int) -> QueueAdmission | None:
        """Queue an event; called by the topics subscribed to."""
        return self._buffer.offer(source, item, size)

    def mark_lost(self, source: RoleId, error: errors.RoleLost) -> None:
        """Fail the readers that wait for an event of a role that has ended."""
        if source in self._deferred:
            self._deferred[source] = error
        elif source in self._sources:
            self._lost[source] = error
            self._buffer.mark_lost(source, error)
            if len(self._lost) == len(self._sources):
                self._buffer.mark_lost(None, error)

    def defer_loss(self, source: RoleId) -> Callable[[], None]:
        """See `Sink`."""

        def end() -> None:
            if (error := self._deferred.pop(source, None)) is not None:
                self.mark_lost(source, error)

        self._deferred[source] = None
        return end

    def leave(self) -> None:
        """End the subscription and unblock the emitters that wait for room in it."""
        self._host.watchers.pop(self, None)
        for source in self._attached:
            with contextlib.suppress(errors.RolecallError):  # it has ended
                self._find(source, self._topic).detach(self)
        self._attached.clear()
        self._buffer.drop_waiting()
        self._entered = False

    def enter(self) -> dict[asyncio.Future[None], RoleId]:
        """Subscribe, and return the waits until the sources on other nodes know of it."""
        waits: dict[asyncio.Future[None], RoleId] = {}
        try:
            for source in self._sources:
                if (wait := self._find(source, self._topic).attach(self, self._condition)) is not None:
                    waits[wait] = source
                self._attached.append(source)
        except errors.RolecallError:
            self.leave()
            raise
        self._host.watchers[self] = None
        self._entered = True
        return waits

    async def __aenter__(self) -> Self:
        if waits := self.enter():
            try:
                await asyncio.wait(waits, timeout=SUBSCRIBE_S)
            except asyncio.CancelledError:
                self.leave()
                raise
        if silent := [source for wait, source in waits.items() if not wait.done()]:
            text = f"{silent[0]} has not confirmed it within {SUBSCRIBE_S:g} s; events that it emits before are missed"
            self._host.node.log("warning", self.label, text)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and errors.is_parked(error):
            self.warn_of_waiting()
        self.leave()

    def warn_of_waiting(self) -> None:
        """Warn of events that wait while the role is saved, unless the subscription drops events anyway."""
        if len(self._buffer) and self.overflow == "wait":
            problem = f"{type(self._host.role).__name__} has events of {self._topic.name} waiting in a subscription"
            cure = "Move them into rc.State with drain() before the safe point, or call a service instead"
            warn_once(f"{problem} at a checkpoint, a stop or a move, and lacks them when it resumes. {cure}.")

    async def take(self, *, source: RoleId | None = None) -> tuple[RoleId, T]:
        with record_waiting(self._host, self._topic.name):
            if source is None:
                return await self._buffer.take(alive=self._require_any)
            return await self._buffer.take(None, source, self._require)

    async def collect(self, sources: Iterable[RoleId]) -> dict[RoleId, T]:
        with record_waiting(self._host, self._topic.name):
            return await self._buffer.collect(sources, None, self._require)

    async def __anext__(self) -> tuple[RoleId, T]:
        try:
            return await self.take()
        except errors.RoleLost as error:
            if error.why != WHY_STOPPED:
                text = f"the iteration ends because {error.role} was lost. If it is restarted, subscribe again"
                self._host.node.log("warning", self.label, text)
            raise StopAsyncIteration from None

    def _require(self, sources: Iterable[RoleId]) -> None:
        """Raise unless each of the sources can still emit to this subscription."""
        for source in sources:
            if source in self._lost:
                raise self._lost[source].copied()
            if source not in self._sources:
                raise errors.LifecycleError(f"{self.label}: {source} is not one of its sources.")
        self._require_entered()

    def _require_any(self, none: Iterable[RoleId]) -> None:
        """Raise unless one of the sources can still emit to this subscription."""
        if self._lost and len(self._lost) == len(self._sources):
            raise next(reversed(self._lost.values())).copied()
        self._require_entered()

    def _require_entered(self) -> None:
        if not self._entered:
            raise errors.LifecycleError(f"{self.label}: the subscription is not active. Use it inside `async with`.")

    def drain(self) -> list[tuple[RoleId, T]]:
        return self._buffer.drain()

    def __len__(self) -> int:
        return len(self._buffer)


# -------------------------------------------------------------------------------------------------------------- inboxes


class InboxTarget(Protocol):
    """An inbox of a role on any node, for its senders."""

    def offer(self, caller: RoleId, item: Any) -> QueueAdmission | None:
        """Put a message into the inbox; return its wait if there is no room, or it is on its way."""


class LocalInbox(InboxEnd[T], Generic[T]):
    """The inbox at the role that takes from it."""

    def __init__(
        self, instance: RoleServices, inbox: Inbox[T], require_alive: Callable[[Iterable[RoleId]], None]
    ) -> None:
        self._instance, self.declaration, self.name = instance, inbox, inbox.name
        self._require_alive = require_alive
        self._accepted = accepted_classes(inbox.type)
        key = self._key_of if inbox.key is not None else None
        self.buffer: BoundedQueue[T] = BoundedQueue(inbox.capacity, key=key, capacity_bytes=inbox.capacity_bytes)

    def _key_of(self, item: T) -> Hashable:
        """Return the key of a message; raise `RemoteError` at its sender where the inbox's `key=` fails."""
        assert self.declaration.key is not None
        try:
            key = self.declaration.key(item)
            hash(key)
        except BaseException as error:
            errors.pass_interrupt(error)
            raise errors.RemoteError.of(error, f"{self._instance.id}.{self.name}: key of a message") from error
        return key

    def offer(self, caller: RoleId, item: T) -> QueueAdmission | None:
        """Put in a message of a role of this process; return its wait if there is no room."""
        channel, declared = f"{self._instance.id}.{self.name}", self.declaration.type
        if not fits(item, self._accepted):
            raise errors.WrongType(f"{channel}: message", type_name(declared), type_name(type(item)))
        warn_of_gradients(item, "A message", self.name)
        if (checker := self._instance.node.checker) is not None:
            item = checker.handed_over(item, declared, channel, "message", caller)
        size = size_bytes(item)
        if (tracer := self._instance.node.tracer) is not None:
            tracer.count_passed(caller, self._instance.id, size)
        return self.buffer.offer(caller, item, size)

    async def put(self, item: T, /) -> None:
        if (admission := self.offer(self._instance.id, item)) is not None:
            await admitted([admission])

    async def take(self, key: Hashable = None, *, source: RoleId | None = None) -> T:
        self._require_key(key)
        if not isinstance(cast(object, source), str | None):
            raise errors.WrongType(f"{self._instance.id}.{self.name}.take: source", "a role's id", repr(source))
        with record_waiting(self._instance, self.name):
            return (await self.buffer.take(key, source, self._require_alive))[1]

    async def collect(self, sources: Iterable[RoleId], *, key: Hashable = None) -> dict[RoleId, T]:
        self._require_key(key)
        if isinstance(cast(object, sources), str):
            raise errors.WrongType(f"{self._instance.id}.{self.name}.collect: sources", "a group or a list", "one id")
        with record_waiting(self._instance, self.name):
            return await self.buffer.collect(sources, key, self._require_alive)

    def _require_key(self, key: Hashable) -> None:
        if key is not None and self.declaration.key is None:
            raise errors.DeclarationError(
                f"{type_name(type(self._instance.role))}.{self.name}",
                f"its messages have no key, so none can be selected by the key {key!r}",
                hint="Declare it as `rc.Inbox(..., key=lambda message: ...)`",
            )

    def drain(self) -> list[tuple[RoleId, T]]:
        return self.buffer.drain()

    def __len__(self) -> int:
        return len(self.buffer)
