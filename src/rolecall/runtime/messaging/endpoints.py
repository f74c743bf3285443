"""Proxies of other roles at the end of a relationship, and the calls made through them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from math import inf
from typing import Any, Final, Generic, ParamSpec, TypeVar

from rolecall.core.anyio_internals import effective_deadline
from rolecall.core.channels import Inbox
from rolecall.core.context import CURRENT, Handling
from rolecall.core.declarations import Declarations, declarations
from rolecall.core.endpoints import (
    Endpoint,
    EventOverflow,
    InboxEnd,
    ItemStream,
    Outcome,
    StreamEndpoint,
    Subscription,
    TaskEndpoint,
    TaskHandle,
    TopicEnd,
)
from rolecall.core.errors import DeadlineExceeded, LifecycleError, NotAChannel, Refused, Superseded
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once
from rolecall.core.topics import Topic
from rolecall.runtime.messaging.directory import LocalRole
from rolecall.runtime.messaging.gradients import warn_of_gradients
from rolecall.runtime.messaging.invocation import (
    CallTarget,
    Invocation,
    Reports,
    cancel_and_wait,
    stopped,
    yield_to_deadline,
)
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.queues import Items, admitted
from rolecall.runtime.messaging.topics import QueueSubscription
from rolecall.runtime.messaging.tracing import record_waiting
from rolecall.wire import size_bytes

P = ParamSpec("P")
T = TypeVar("T")
STREAM_WINDOW = 16

# ------------------------------------------------------------------------------------------------------------ requests

_SMALL: Final = frozenset((int, float, bool, type(None)))


def request(
    host: LocalRole,
    target: CallTarget,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    parent: Handling | None,
    deadline: float,
    *,
    reports: Reports | None = None,
    items: Any = None,
    shared: tuple[dict[int, Any], int] | None = None,
) -> Invocation:
    """Check and submit a message of a role; never waits.

    Messages with the same arguments have the same key in `shared`, under which the encoded arguments are kept.
    """
    if not host.takes_work:
        host.stop_if_replaced()
    target.signature.check(args, kwargs)
    if host.check_call is not None:
        host.check_call(target.role, target.signature)
    if target.guarded:
        target.require_allowed(host.id)
    node = target.node
    future, checker = node.loop.create_future(), node.checker
    invocation = Invocation(target, host.id, args, kwargs, future=future, parent=parent, deadline=deadline)
    invocation.reports, invocation.items = reports, items
    if checker is not None:
        checked = checker.arguments(target.signature, args, kwargs, target.label, host.id, shared)
        invocation.args, invocation.kwargs, invocation.frozen = checked
    elif shared is not None:
        invocation.segments = shared[0].get(shared[1], ())
    invocation.bytes = _bytes_of(args, kwargs)
    if invocation.bytes and target.role != host.id:
        warn_of_gradients((*args, *kwargs.values()), "An argument", target.name)
    target.submit(invocation)
    host.sent += 1
    if node.tracer is not None:
        node.tracer.count_passed(host.id, target.role, invocation.bytes)
    if shared is not None and checker is None and invocation.segments:
        shared[0][shared[1]] = invocation.segments
    return invocation


def _bytes_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
    """Return the approximate size of arguments; plain numbers count as nothing."""
    size = 0
    for value in args:
        if type(value) not in _SMALL:
            size += size_bytes(value)
    for value in kwargs.values():
        size += size_bytes(value)
    return size


# ------------------------------------------------------------------------------------------------------------- proxies


class RoleProxy:
    """A role of any node; its attributes are the channels that the declared class has."""

    def __init__(self, host: LocalRole, role: RoleId | None, role_class: type) -> None:
        self.__dict__["_made_of"] = (host, role, declarations(role_class))

    def __getattr__(self, name: str) -> Any:
        host, role, declared = self.__dict__["_made_of"]
        if name.startswith("__"):
            raise AttributeError(name)
        end = _make_end(host, role, declared, name)
        self.__dict__[name] = end
        return end

    def __setattr__(self, name: str, value: Any) -> None:
        raise NotAChannel(_described(*self.__dict__["_made_of"][1:]), name, [])

    def __repr__(self) -> str:
        return f"<{_described(*self.__dict__['_made_of'][1:])}>"


def _described(role: RoleId | None, declared: Declarations) -> str:
    return f"{role or 'any role'} ({declared.role_class.__name__})"


def _make_end(host: LocalRole, role: RoleId | None, declared: Declarations, name: str) -> Any:
    to = role if role is not None else RoleId("")
    if name in declared.channels:
        kind = {"service": CallEndpoint, "task": StartEndpoint, "stream": ReadEndpoint}[declared.channels[name].kind]
        return kind(host, to, name, declared)
    if name in declared.topics:
        return TopicProxy(host, to, declared.topics[name])
    if name in declared.inboxes:
        return InboxProxy(host, to, declared.inboxes[name])
    if name == "id":
        return to
    raise NotAChannel(_described(role, declared), name, declared.names)


class _ChannelProxy:
    """A channel of another role, with its target, which stays the same until the role ends."""

    def __init__(self, host: LocalRole, role: RoleId, name: str, declared: Declarations) -> None:
        self.host, self.role, self.name, self.declared = host, role, name, declared
        self._target: CallTarget | None = None

    def target(self) -> CallTarget:
        """Return the call target; raises as `Directory.call_target` does."""
        if self._target is None or self._target.closed:
            self._target = self.host.node.directory.call_target(self.role, self.name, self.declared)
        return self._target


class CallEndpoint(_ChannelProxy, Endpoint[P, T], Generic[P, T]):
    """A service of another role."""

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        target = self.target()
        invocation = request(self.host, target, args, kwargs, CURRENT.get(), effective_deadline(target.node.loop))
        node = self.host.node
        result: T
        try:
            if node.tracer is None and not node.watches_waits:  # an empty context would slow down every call
                result = await invocation.future  # type: ignore[misc]
            else:
                with record_waiting(self.host, self.name, self.role):
                    result = await invocation.future  # type: ignore[misc]
        except asyncio.CancelledError:
            await cancel_and_wait(invocation)
            raise
        except DeadlineExceeded:
            await yield_to_deadline(invocation.deadline)
            raise
        finally:
            del invocation  # its error refers to this frame, and such a cycle would keep the arguments
        return result


class StartEndpoint(CallEndpoint[P, T], TaskEndpoint[P, T, Any], Generic[P, T]):
    """A task of another role."""

    async def start(self, *args: P.args, **kwargs: P.kwargs) -> TaskHandle[T, Any]:
        return await start_task(self.host, self.target(), args, kwargs)


class ReadEndpoint(_ChannelProxy, StreamEndpoint[P, T], Generic[P, T]):
    """A stream of another role."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> ItemStream[T]:
        return StreamReader(self, args, kwargs, CURRENT.get(), effective_deadline(self.host.node.loop))


# ---------------------------------------------------------------------------------------------- tasks


async def start_task(
    host: LocalRole, target: CallTarget, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> TaskHandle[Any, Any]:
    """Start a task for a role and return its handle once the mailbox has admitted it."""
    invocation = request(host, target, args, kwargs, None, inf, reports=Reports())
    handle: Handle[Any] = Handle(host, invocation)
    if invocation.admission is not None:
        try:
            is_admitted = await invocation.admission
        except asyncio.CancelledError:
            invocation.cancel()
            raise
        if not is_admitted:
            await handle.result()
    return handle


class Handle(TaskHandle[T, Any], Generic[T]):
    """A started task, kept by the role that started it."""

    def __init__(self, host: LocalRole, invocation: Invocation) -> None:
        self._invocation, self._host = invocation, host
        self._told = False
        self._reports = invocation.reports if invocation.reports is not None else Reports()
        host.started[invocation] = []
        future = invocation.future
        assert future is not None
        self._future: asyncio.Future[T] = future
        # The callback keeps the handle until the task has ended, whatever becomes of other references to it.
        future.add_done_callback(self._on_done)

    def _on_done(self, future: asyncio.Future[T]) -> None:
        self._host.started.pop(self._invocation, None)
        _failure(self._invocation)  # or asyncio reports it too, if it collects the future before the handle

    @property
    def role(self) -> RoleId:
        return self._invocation.target.role

    @property
    def done(self) -> bool:
        return self._future.done()

    async def result(self) -> T:
        if not self._future.done():
            with self._waiting():
                await asyncio.wait([self._future])
        self._told = True
        if self._future.cancelled():
            raise LifecycleError(f"{self._invocation.label}: the task was cancelled; it has no result.")
        try:
            return self._future.result()
        finally:
            del self  # the task's error refers to this frame

    async def cancel(self) -> Outcome:
        return await self._invocation.outcome()

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        with self._waiting():
            return await anext(self._reports)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Record the wait, so that a pause of the role does not park a task that one of its handlers needs."""
        host, call, handling = self._host, self._invocation, CURRENT.get()
        waiters = host.started.get(call, [])
        waiters.append(handling)
        if not host.takes_work and self.role == host.id and isinstance(call.target, Mailbox):
            call.target.wake()
        try:
            with record_waiting(host, call.target.name, self.role):
                yield
        finally:
            waiters.remove(handling)

    def __del__(self) -> None:
        if not self._told:
            _keep_failure(self._invocation)


# ---------------------------------------------------------------------------------------------- streams


class StreamReader(ItemStream[T], Generic[T]):
    """The reading end of a stream; it has the chain and the deadline of its creation."""

    def __init__(
        self,
        channel: _ChannelProxy,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        parent: Handling | None,
        deadline: float,
    ) -> None:
        self._channel, self._args, self._kwargs = channel, args, kwargs
        self._parent, self._deadline = parent, deadline
        self._items: Items[T] = Items(STREAM_WINDOW)
        self._invocation: Invocation | None = None
        self._over = False

    async def __anext__(self) -> T:
        if self._over:
            raise StopAsyncIteration
        if self._invocation is None:
            self._invocation = self._open()
        try:
            with record_waiting(self._channel.host, self._channel.name, self._channel.role):
                return await self._items.read()
        except StopAsyncIteration:
            if not self._over:  # else it was closed meanwhile
                self._over = True
                if (error := _failure(self._invocation)) is not None:
                    await yield_to_deadline(self._deadline)
                    self._invocation = None  # it has the error, whose frames have this reader
                    try:
                        raise error from None
                    finally:
                        del error
            raise

    async def aclose(self) -> None:
        if self._over:
            return
        self._over, channel = True, self._channel
        if channel.host.leaving and self._items.waiting and channel.declared.state is not None:
            warn_of_open_stream(channel.declared.role_class, channel.name)
        self._items.close()
        self._items.waiting.clear()
        if self._invocation is not None:
            _keep_failure(self._invocation)
            self._invocation.cancel()
            await stopped(self._invocation)

    def __del__(self) -> None:
        if self._invocation is not None and not self._over:
            host = self._channel.host
            host.node.on_loop(self._invocation.cancel)
            _keep_failure(self._invocation)

    def _open(self) -> Invocation:
        host = self._channel.host
        invocation = request(
            host, self._channel.target(), self._args, self._kwargs, self._parent, self._deadline, items=self._items
        )
        host.started[invocation] = []
        if invocation.future is not None:
            invocation.future.add_done_callback(lambda done: host.started.pop(invocation, None))
        self._parent = None
        return invocation


def warn_of_open_stream(writer: type, name: str) -> None:
    """Warn of a stream of a role with state, which may count items that no reader has taken."""
    problem = f"{writer.__name__}.{name} is open at a checkpoint or a move, and has written items ahead of its reader"
    cure = "Keep the position in the reader's rc.State, and pass it as an argument"
    warn_once(f"{problem}. If the stream's own role keeps the position, the reader skips them when it resumes. {cure}.")


def _failure(invocation: Invocation) -> BaseException | None:
    """Return the error that a task or stream ended with, if it has."""
    future = invocation.future
    return None if future is None or not future.done() or future.cancelled() else future.exception()


def _keep_failure(invocation: Invocation) -> None:
    """Make a dead letter of an error that nobody has asked for, unless it is a normal answer."""
    error, target = _failure(invocation), invocation.target
    if error is not None and not isinstance(error, Refused | Superseded):
        target.node.on_loop(target.node.dead_letter, target.kind, target.role, target.name, error)


# ----------------------------------------------------------------------------------------- topics and inboxes


class TopicProxy(TopicEnd[T], Generic[T]):
    """A topic of another role: to subscribe to."""

    def __init__(self, host: LocalRole, role: RoleId, topic: Topic[T]) -> None:
        self._host, self._role, self._topic, self.name = host, role, topic, topic.name

    async def emit(self, item: T, /) -> None:
        raise NotAChannel(str(self._role), f"{self.name}.emit", [f"{self.name}.subscribe"])

    def subscribe(
        self, *, where: Mapping[str, Any] | None = None, capacity: int = 64, overflow: EventOverflow = "wait"
    ) -> Subscription[T]:
        sources, find = (self._role,), self._host.node.directory.topic
        return QueueSubscription(self._host, sources, self._topic, where or {}, capacity, overflow, find)


class InboxProxy(InboxEnd[T], Generic[T]):
    """An inbox of another role: to put into."""

    def __init__(self, host: LocalRole, role: RoleId, inbox: Inbox[T]) -> None:
        self._host, self._role, self._inbox, self.name = host, role, inbox, inbox.name

    async def put(self, item: T, /) -> None:
        self._host.stop_if_replaced()
        self._host.sent += 1
        target = self._host.node.directory.inbox(self._role, self._inbox)
        if (admission := target.offer(self._host.id, item)) is not None:
            await admitted([admission])

    async def take(self, key: Hashable = None, *, source: RoleId | None = None) -> T:
        raise self._not_ours("take")

    async def collect(self, sources: Iterable[RoleId], *, key: Hashable = None) -> dict[RoleId, T]:
        raise self._not_ours("collect")

    def drain(self) -> list[tuple[RoleId, T]]:
        raise self._not_ours("drain")

    def __len__(self) -> int:
        raise self._not_ours("len")

    def _not_ours(self, what: str) -> NotAChannel:
        return NotAChannel(str(self._role), f"{self.name}.{what}", [f"{self.name}.put"])
