"""The runtime's half of a role: its channels, relationships, state and elements, and its snapshots."""

from __future__ import annotations

import asyncio
import copy
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from functools import partial
from types import MappingProxyType
from typing import Any, Final

import anyio
import msgspec
import numpy as np

from rolecall.core.annotations import signature_of, type_name
from rolecall.core.caching import cache_in_class
from rolecall.core.channels import Bound, ChannelOptions, Inbox
from rolecall.core.data_layout import NEEDS_FITTED
from rolecall.core.declarations import declarations, find_declaring_class
from rolecall.core.endpoints import EventOverflow, GroupCall, SentMessage, Subscription, TaskHandle
from rolecall.core.errors import CallerError, ConfigError, NotAllowed, RelationshipError, RolecallError, RoleLost
from rolecall.core.groups import Group, Within
from rolecall.core.ids import RoleId
from rolecall.core.on_use import OnUse
from rolecall.core.randomness import PrivateRandom, generator, is_packaged, seed_for
from rolecall.core.records import Metric, MetricValue, Status
from rolecall.core.role import Role, State
from rolecall.core.signatures import Signature
from rolecall.core.site_policy import get_site_policy
from rolecall.core.topics import Topic
from rolecall.runtime.hosting.baselines import Baseline
from rolecall.runtime.hosting.cancellable import Cancellable
from rolecall.runtime.hosting.context import NodeContext
from rolecall.runtime.hosting.elements import (
    ElementOwner,
    ElementSource,
    LoadedOnce,
    load_elements,
    loaded_elements,
    loads_at_once,
    report_unsaved,
    reset_elements,
    restore_elements,
    save_elements,
)
from rolecall.runtime.hosting.fast_forward import RestoredElements, record_restored, warn_of_fast_forward
from rolecall.runtime.hosting.group_calls import Gathering, LateAnswers, LocalGroupCall
from rolecall.runtime.hosting.lifecycle import ABANDON_S
from rolecall.runtime.hosting.relationships import Relations
from rolecall.runtime.hosting.restoring import Restoration, may_prepare_elements
from rolecall.runtime.hosting.run_cache import ClosedRole
from rolecall.runtime.hosting.snapshot import ElementContents, RoleElements
from rolecall.runtime.hosting.snapshot import RoleSnapshot as RoleSnapshot
from rolecall.runtime.hosting.snapshot import load_snapshot as load_snapshot
from rolecall.runtime.hosting.snapshot import save_snapshot as save_snapshot
from rolecall.runtime.hosting.snapshot import snapshot_type as snapshot_type
from rolecall.runtime.hosting.state_copies import copy_state
from rolecall.runtime.hosting.unsaved import mark_unsaved, warn_of_unsaved, warn_of_waiting
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.endpoints import RoleProxy, start_task, warn_of_open_stream
from rolecall.runtime.messaging.failures import contained
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.queues import InboxMessage
from rolecall.runtime.messaging.topics import LocalInbox, LocalTopic, QueueSubscription
from rolecall.wire import size_bytes

_CONSTRUCTOR_WAIT_S: Final = 0.1
_ACTIVE_HOOKS: Final = ("setup", "main", "teardown", "snapshot", "restore")
_NOTHING: Final[Mapping[str, Any]] = MappingProxyType({})  # one for all
_NO_ROLE: Final = Role()


@cache_in_class  # thousands of nodes may have the same role
def _require_names(cls: type, names: tuple[str, ...]) -> None:
    signature_of(cls).bind(**dict.fromkeys(names))


@cache_in_class
def _is_passive(cls: type[Role]) -> bool:
    """Return whether a class asks to be dormant, and has no code that runs without a call."""
    has_hooks = any(getattr(cls, hook) is not getattr(Role, hook) for hook in _ACTIVE_HOOKS)
    return cls.activate_on_call and not has_hooks and not declarations(cls).handlers


@cache_in_class
def list_kept(cls: type, declaration: str = "_kept_in_snapshots") -> tuple[str, ...]:
    """Return the attributes that a role class and its bases name in that declaration, or in `_kept_in_moves`."""
    return tuple(name for base in cls.__mro__ for name in vars(base).get(declaration, ()))


class QueuedMessages(msgspec.Struct):
    """The messages and events that a role had not taken when it moved, by inbox and by event handler, with senders."""

    inboxes: dict[str, list[tuple[RoleId, Any]]] = {}
    events: dict[str, list[tuple[RoleId, Any]]] = {}


class ResolvedRole(msgspec.Struct, frozen=True, kw_only=True):
    """What to host: a role class with what fills it, and what an earlier instance left behind."""

    id: RoleId
    role_class: type[Role]
    options: Mapping[str, Any] = _NOTHING
    elements: Mapping[str, ElementSource] = _NOTHING
    snapshot: RoleSnapshot[Any, Any] | None = None
    on_failure: str | None = None
    """The policy that is configured for the role, or else for the application."""

    @property
    def may_be_dormant(self) -> bool:
        """Whether nothing would notice if the elements were loaded only at the first call."""
        for source in self.elements.values():
            if source.save or source.restore or source.shared or hasattr(source.make, NEEDS_FITTED):
                return False
        return self.is_passive

    @property
    def is_passive(self) -> bool:
        """Whether the role sets `activate_on_call`, and has no code that runs without a call."""
        return _is_passive(self.role_class)

    @property
    def kind(self) -> Hashable:
        """What roles have in common whose configuration errors are likely to be the same."""
        makers = ((slot, getattr(source.make, "__qualname__", None)) for slot, source in self.elements.items())
        return self.id.name, self.role_class, tuple(makers)


class _Mailboxes(dict[str, Mailbox]):
    """The mailboxes of a role; that of a channel is made when it is first asked for."""

    __slots__ = ("_instance",)

    def __init__(self, instance: RoleInstance) -> None:
        super().__init__()
        self._instance = instance

    def __missing__(self, name: str) -> Mailbox:
        made = self[name] = self._instance.mailbox(name)
        return made


class RoleInstance(ElementOwner):
    """One incarnation of a role on a node; implements `core.groups.Host` for it."""

    __slots__ = (
        "_activation",
        "_allowed_",
        "_groups",
        "_inboxes",
        "_restoration",
        "_restored",
        "_topics",
        "arrived",
        "hosting",
        "is_reopened",
        "late_",
        "marks",
        "relations",
        "started",
        "was_saved",
    )

    late = OnUse(LateAnswers)
    _allowed = OnUse(dict[str, tuple[tuple[RoleId, ...], frozenset[RoleId]]])

    def __init__(self, node: NodeContext, hosting: ResolvedRole) -> None:
        super().__init__(node, hosting.id, declarations(hosting.role_class))
        self.hosting = hosting
        self.mailboxes = _Mailboxes(self)
        self.proxies, self.watchers = {}, {}
        self.started = {}
        self.arrived = False
        """Whether the role has come from another node."""
        self.was_saved = False
        """Whether an earlier snapshot exists, which even an empty one has to replace."""
        self._activation: LoadedOnce | None = None
        self._restoration: Restoration | None = None
        self._restored: RestoredElements | None = None
        self._groups: dict[str, Group[Any]] = {}
        self._topics: dict[str, LocalTopic[Any]] = {}
        self._inboxes: dict[str, LocalInbox[Any]] = {}
        closed = node.cache.closed.pop(hosting.id, None)
        self.is_reopened, self.kept = closed is not None, ()
        self.role = self._construct() if closed is None else self._reopen(closed)
        self.marks = mark_unsaved(self.role)
        self.relations = Relations(self)

    @property
    def check_call(self) -> Callable[[RoleId, Signature], None] | None:
        return self.role._check_call

    def _construct(self) -> Role:
        cls = self.hosting.role_class
        missing = sorted(getattr(cls, "__abstractmethods__", ()))
        if missing:
            raise ConfigError(
                str(self.id), f"{type_name(cls)} is abstract: it does not implement {', '.join(missing)}",
                hint="Name a class that does",
            )  # fmt: skip
        try:
            _require_names(cls, tuple(self.hosting.options))
        except TypeError as error:
            raise ConfigError(str(self.id), f"its options do not fit {type_name(cls)}: {error}") from error
        try:
            with self._drawing(cls):
                role = contained(cls, f"{self.id}: {cls.__name__}()")(**self.hosting.options)
                if cls.__init__ is object.__init__:  # without options, no constructor has been generated to call it
                    contained(role.__post_init__, f"{self.id}: {cls.__name__}()")()
        except RolecallError:
            raise
        except Exception as error:
            raise ConfigError(str(self.id), f"{cls.__name__}() raised {type(error).__name__}: {error}") from error
        role._host = self
        return role

    def _reopen(self, closed: ClosedRole) -> Role:
        closed.role._host = self
        self.draws.update(closed.draws or {})
        self.baselines.update(closed.baselines or {})
        self.kept = self.declared.elements.keys() & vars(closed.role).keys()
        return closed.role

    def _drawing(self, cls: type[Role]) -> AbstractContextManager[None]:
        """Give a user's constructor generators of its own, without waiting for them: this is the event loop."""
        if is_packaged(cls.__init__) and is_packaged(cls.__post_init__):
            return nullcontext()
        return self.random("constructor").drawing(_CONSTRUCTOR_WAIT_S, once=True)

    def random(self, purpose: str) -> PrivateRandom:
        """Return draws for code of the role that uses the process-wide generators."""
        return PrivateRandom(seed_for(self.seed, self.id, purpose))

    def mailbox(self, name: str) -> Mailbox:
        """Return a new mailbox for a channel."""
        channel = self.declared.channels[name]
        signature = channel.signature(self.declared.role_class)
        handler = self.role._guard_handler(channel, channel.handler.__get__(self.role))
        if self.is_dormant:
            handler = partial(self._stream_when_active if channel.kind == "stream" else self._call_when_active, handler)
        mailbox = Mailbox(self, name, channel.kind, signature, handler, self._options(channel.options))
        mailbox.resident_from = 2 if self.is_light else 0
        return mailbox

    def _options(self, options: ChannelOptions) -> ChannelOptions:
        limits = self.node.options
        changes: dict[str, Any] = {}
        if limits.mailbox is not None and "mailbox" not in options.given:
            changes["mailbox"] = limits.mailbox
        if limits.mailbox_bytes is not None and "mailbox_bytes" not in options.given:
            changes["mailbox_bytes"] = limits.mailbox_bytes
        return msgspec.structs.replace(options, **changes) if changes else options

    # ------------------------------------------------------------------------------------------ dormancy

    @property
    def is_dormant(self) -> bool:
        """Whether the elements are still to be loaded, at the first call."""
        return self._activation is not None

    def make_dormant(self, on_loaded: Callable[[RoleInstance, Exception | None], Awaitable[None]]) -> None:
        """Load the elements at the first call instead of at the start; call it before the role is started.

        `on_loaded` is awaited before the first call is handled, or with the error before the role fails.
        """

        async def load() -> None:
            try:
                await self.load_elements()
            except Exception as error:
                await on_loaded(self, error)
                self.node.spawn(partial(self.fail, f"setup failed: {error}"), f"fail {self.id}")
                await anyio.sleep_forever()  # the callers end with the role
            await on_loaded(self, None)

        self.is_light = True
        self._activation = LoadedOnce(load, self.spawn, f"{self.id}: activation")

    async def load_elements(self) -> None:
        """Load the elements, after which the role is not dormant."""
        await load_elements(self, self.hosting.elements)
        contents = None if self.hosting.snapshot is None else self.hosting.snapshot.elements
        if may_prepare_elements(self):
            self._restoration = Restoration(self, self.hosting.elements, contents, {})
        elif contents is not None:
            await restore_elements(self, self.hosting.elements, contents, {})
        if (policy := get_site_policy()).requires_protection and self.id != RoleId.of(self.node.name, NATIVE):
            policy.check_role(self.role, self.id)
        self.role._check_elements()
        self._activation = None

    async def activate(self) -> None:
        """Return when the elements are loaded; callers that arrive meanwhile share one loading."""
        if self._activation is not None:
            at_once = self.hosting.snapshot is None and loads_at_once(self, self.hosting.elements)
            await self._activation.get(at_once=at_once)

    async def _call_when_active(self, handler: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._activation is not None:
            await self.activate()
        return await handler(*args, **kwargs)

    async def _stream_when_active(
        self, handler: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> AsyncIterator[Any]:
        await self.activate()
        async with aclosing(handler(*args, **kwargs)) as items:
            async for item in items:
                yield item

    @property
    def is_idle(self) -> bool:
        """Whether a role that only answers calls has none to answer, has made none, and nobody listens to it."""
        if not (self.is_light and self.status is Status.READY) or self.leaving or self.draining or self.arrived:
            return False
        if self.started or self.watchers or self._inboxes or getattr(self, "late_", None) is not None:
            return False
        mailboxes = self.mailboxes.values()
        if len(self._scopes) != sum(len(mailbox.idle) for mailbox in mailboxes):
            return False
        return all(each.is_idle for each in mailboxes) and not any(t.has_subscribers for t in self._topics.values())

    def close_idle(self) -> None:
        """End an idle instance without a word to anybody; the role continues in the next one of its node."""
        self.status, self.takes_work = Status.STOPPED, False
        for mailbox in self.mailboxes.values():
            mailbox.take_back()  # so that callers look the role up again
            mailbox.handler = _NO_ROLE.main
        self._set_end()
        # Without reference cycles, all of this is freed at once.
        del self.role._host, self.relations
        self.role, self._activation, self.mailboxes = _NO_ROLE, None, {}
        for held in (self._topics, self._groups, self.proxies):
            held.clear()

    # ------------------------------------------------------------------------------------------ its life

    async def _prepare(self) -> None:
        if self.arrived:
            return
        if not self.is_dormant:
            await self.load_elements()
        if self.hosting.snapshot is not None:
            self.restore(self.hosting.snapshot)
        self.relations.subscribe({})

    async def _complete(self) -> None:
        restoration, self._restoration = self._restoration, None
        if restoration is not None:
            await restoration.finish()
        self._restored, self.marks = record_restored(self), mark_unsaved(self.role)

    def check_fast_forward(self, routine: str) -> None:
        """Warn if the main routine or a start call, now at its first safe point, has advanced restored elements."""
        restored, self._restored = self._restored, None
        if restored is not None:
            warn_of_fast_forward(self, restored, routine)

    async def restore_moved(self, snapshot: RoleSnapshot[Any, Any], admitted: Mapping[str, Any]) -> None:
        """Restore a role that moves here; `admitted` is as for `restore_elements`."""
        self._restoration = Restoration(self, self.hosting.elements, snapshot.elements, admitted)
        await self._restoration.arrive()
        self.restore(snapshot)

    def detach(self) -> None:
        """Forget the role object after its end: reference cycles would keep its models until a full collection."""
        self.role = Role()
        self.baselines.clear()
        self.prepared.clear()
        self.rebuildable.clear()
        self.late.take_all()
        for mailbox in self.mailboxes.values():
            mailbox.handler = self.role.main

    async def _save(self) -> None:
        await save_elements(self, self.hosting.elements)

    def _report_unsaved(self, cause: Exception) -> None:
        report_unsaved(self, self.hosting.elements, cause)

    def _end_topics(self) -> None:
        for topic in self._topics.values():
            topic.end()

    def _close_messages(self, why: str, error_class: type[RoleLost]) -> None:
        for invocation in list(self.started):
            invocation.cancel()
        for mailbox in self.mailboxes.values():
            mailbox.close(why, error_class)
        for inbox in self._inboxes.values():
            inbox.buffer.close(self.lost_error("none"))
        for watcher in list(self.watchers):
            watcher.leave()
        self.relations.unsubscribe()

    # ------------------------------------------------------------------------------------------ moving

    def release(self, to: str) -> QueuedMessages:
        """Leave this node for good: the role goes on on the node `to`, which has what it needs.

        Calls that wait are made there. Returns what was in the inboxes; events come in until `queued_events`.
        """
        directory, node = self.node.directory, self.node
        calls = [
            call
            for name in self.declared.channels
            if name in self.mailboxes
            for call in self.mailboxes[name].take_back()
        ]
        for watcher in list(self.watchers):
            watcher.leave()
        self.why_lost = f"it has moved to node {to}"
        self._enter(Status.MOVED)
        node.role_moved(self.id, to)
        for instance in directory:
            instance.hold_events(self.id)
        for topic in self._topics.values():
            topic.move(partial(directory.topic, self.id, topic.declaration))
        for call in calls:
            call.redirect(partial(directory.call_target, self.id, call.target.name, self.declared))
        left = {}
        for name, inbox in self._inboxes.items():
            left[name] = inbox.drain()
            inbox.buffer.close(self.lost_error("none"))
        self._set_end()
        return QueuedMessages(left)

    def settle_in(self, queued: QueuedMessages) -> None:
        """Take the messages from where the role was; its elements and its state are here."""
        for name, items in queued.inboxes.items():
            self.inbox(self.declared.inboxes[name]).buffer.put_first(items, size_bytes)
        self.relations.subscribe(queued.events)

    def queued_events(self) -> dict[str, list[tuple[RoleId, Any]]]:
        """Return the events that no handler had taken, when no more can come."""
        return self.relations.queued_events()

    async def clear_out(self) -> None:
        """End the tasks of a role that goes on elsewhere; where it has lived, it cleans up."""
        self._set_end()
        with anyio.CancelScope(shield=True):
            await self._end_tasks(self.why_lost)
            if self.status is Status.MOVED:
                await self._tear_down()
        self.role.__dict__ = {"_host": self}  # cycles would keep its models and data until the next full collection
        self.baselines.clear()
        self.prepared.clear()
        self.rebuildable.clear()
        self.cleared.set()

    def hold_events(self, subscriber: RoleId) -> None:
        """Keep the events of the role for one that is on its way to another node."""
        for topic in self._topics.values():
            topic.hold(subscriber)

    def drop_held_events(self, subscriber: RoleId) -> None:
        """Keep no more events for subscriptions that a role has not renewed."""
        for topic in self._topics.values():
            topic.drop_held(subscriber)

    # ------------------------------------------------------------------------------------------ messages

    def require_allowed(self, caller: RoleId, channel: str) -> None:
        """Raise `NotAllowed` unless a role may call a channel of this one; it may always call its own."""
        relationship = self.mailboxes[channel].options.allow
        if relationship is None or caller == self.id:
            return
        try:
            allowed = self.relations.names(relationship)
        except RelationshipError:  # not configured here
            allowed = ()
        known = self._allowed.get(relationship)
        if known is None or known[0] is not allowed:  # it may be a whole population
            known = self._allowed[relationship] = allowed, frozenset(allowed)
        if caller not in known[1]:
            self.node.audit("deny", who=caller, channel=f"{self.id}.{channel}", why=f"not in {relationship!r}")
            raise NotAllowed(caller, f"{self.id}.{channel}", relationship)

    def group_offer(self, attribute: str, ids: tuple[RoleId, ...], name: str, item: Any) -> SentMessage:
        """Send one message to the inbox of several members."""
        self.stop_if_replaced()
        inbox = declarations(self.relations.role_class(attribute)).inboxes[name]
        lost: list[RolecallError] = []
        waiting = []
        self.sent += 1
        for role in ids:
            try:
                waiting.append(self.node.directory.inbox(role, inbox).offer(self.id, item))
            except RoleLost as error:
                lost.append(error)
        return InboxMessage([admission for admission in waiting if admission is not None], lost)

    def source_lost(self, role: RoleId, error: RoleLost) -> None:
        """Fail the readers that wait for a message of a role that has ended."""
        for watcher in list(self.watchers):
            watcher.mark_lost(role, error)
        for inbox in self._inboxes.values():
            inbox.buffer.mark_lost(role, error)
        self.drop_held_events(role)

    # ------------------------------------------------------------------------------------------ Host

    def members_changed(self) -> None:
        """Resolve the relationships again, since roles have come or gone."""
        self.relations.refresh()

    def group(self, attribute: str) -> Group[Any]:
        members, known = self.relations.members(attribute), self._groups.get(attribute)
        if known is None or known.ids is not members:  # a group keeps an index of its members
            like = next((other for other in self._groups.values() if other.ids is members), None)
            known = self._groups[attribute] = Group(self, attribute, members)
            if like is not None:
                known._index = like._index
        return known

    def single(self, attribute: str) -> Any:
        found = self.proxies[attribute] = self.proxy(attribute, self.relations.only_member(attribute))
        return found

    def proxy(self, attribute: str, role: RoleId | None) -> Any:
        found = self.proxies.get((attribute, role))
        if found is None:
            found = self.proxies[attribute, role] = RoleProxy(self, role, self.relations.role_class(attribute))
        return found

    async def wait_for_members(self, attribute: str, count: int) -> Group[Any]:
        await self.relations.wait(attribute, count)
        return self.group(attribute)

    def group_call(self, attribute: str, calls: Mapping[RoleId, Bound[Any, Any]], within: Within) -> GroupCall[Any]:
        role_class = self.relations.role_class(attribute)
        return LocalGroupCall(lambda: Gathering(self, attribute, role_class, calls, within, self.late))

    def subscribe(
        self, attribute: str, ids: tuple[RoleId, ...], topic: Topic[Any], where: Mapping[str, Any],
        capacity: int, overflow: EventOverflow,
    ) -> Subscription[Any]:  # fmt: skip
        return QueueSubscription(self, ids, topic, where, capacity, overflow, self.node.directory.topic)

    def used_topic(self, topic: Topic[Any]) -> LocalTopic[Any] | None:
        """Return a topic if it was asked for, so that it can have subscribers."""
        return self._topics.get(topic.name)

    def topic(self, topic: Topic[Any]) -> LocalTopic[Any]:
        found = self._topics.get(topic.name)
        if found is None:
            found = self._topics[topic.name] = LocalTopic(self, topic)
        return found

    def inbox(self, inbox: Inbox[Any]) -> LocalInbox[Any]:
        found = self._inboxes.get(inbox.name)
        if found is None:
            found = self._inboxes[inbox.name] = LocalInbox(self, inbox, self.node.directory.require_alive)
        return found

    async def compute(self, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None) -> Any:
        where = f"{self.id}: compute({getattr(function, '__name__', type(function).__name__)})"
        if inspect.iscoroutinefunction(function):
            raise CallerError(f"{where}: it is a coroutine function, which needs no thread. Await it instead.")
        self.node.computations += 1
        call = Cancellable(contained(function, where))
        try:
            return await self.node.computing.run(self.id, call, args, cost)
        except asyncio.CancelledError:
            if not await call.cancel(ABANDON_S, self._is_ending) and not self._is_ending():
                cure = "Call rolecall.learn.stop_if_cancelled() in it, between batches"
                self.logger.warning("%s still runs %g s after it was cancelled. %s.", where, ABANDON_S, cure)
            raise

    def draw(self, purpose: str, step: int | None) -> np.random.Generator:
        if step is None:
            step = self.draws[purpose] = self.draws.get(purpose, 0) + 1
            purpose = f"{purpose}/next"
        return generator(self.seed, self.id, purpose, step)

    async def start_own(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> TaskHandle[Any, Any]:
        return await start_task(self, self.mailboxes[name], args, kwargs)

    def leave(self) -> None:
        self.is_dismissed = True
        self.node.on_loop(self.node.spawn, self.stop, f"stop {self.id}")

    def record(self, values: dict[str, MetricValue]) -> None:
        if self.is_replaced:
            return
        if self.node.round_watcher is not None:
            self.node.on_loop(self.node.round_watcher.on_metric, self, values)
        self.node.on_loop(self.node.observe, Metric(self.node.time_s, self.id, values))

    @property
    def logger(self) -> logging.Logger:
        """A logger that carries the role's name; logging keeps it for ever, and so there is none until it is used."""
        return logging.getLogger("rolecall.role").getChild(str(self.id))

    # ------------------------------------------------------------------------------------------ state

    def state_value(self) -> Any:
        """Return the declared state as it is, or None."""
        state: State[Any] | None = self.declared.state
        return None if state is None else state.read(self.role)

    @property
    def elements(self) -> RoleElements:
        """The elements that the role has loaded."""
        return loaded_elements(self, self.hosting.elements)

    def snapshot(self) -> RoleSnapshot[Any, Any]:
        """Return a copy of what a new instance needs to resume. Pause the role first if handlers may be running."""
        if self.status in (Status.DECLARED, Status.STARTING) and self.hosting.snapshot is not None:
            return self.hosting.snapshot  # it has not been restored yet
        if self.is_dormant or self.status in (Status.DECLARED, Status.STARTING):
            return self.snapshot_with(None if self.hosting.snapshot is None else self.hosting.snapshot.elements)
        contents = self.elements.capture_changes()
        for name, problem in contents.omitted.items() if contents is not None else ():
            baseline = self.baselines.setdefault(name, Baseline(name, None))
            if not baseline.is_reported:
                baseline.is_reported = True
                text = f"the element {name!r} cannot be saved, and would be reset by a resume or a restart: {problem}"
                self.node.log("error", self.id, text)
        return self.snapshot_with(contents)

    def warn_of_waiting(self, *, is_final: bool) -> None:
        """Warn of messages and events that a checkpoint, or the final state, will not include."""
        inboxes = (name for name, inbox in self._inboxes.items() if len(inbox))
        warn_of_waiting(self.role, (*inboxes, *self.relations.list_busy_handlers()), is_final=is_final)
        for subscription in () if is_final else self.watchers:
            subscription.warn_of_waiting()
        if not is_final and self.declared.state is not None:
            for name in (call.target.name for call in self.running if call.items is not None):
                warn_of_open_stream(type(self.role), name)

    def note_snapshot(self) -> None:
        """Note which messages are in the inboxes at a snapshot."""
        for inbox in self._inboxes.values():
            inbox.buffer.note_snapshot()

    def warn_of_changed_inboxes(self) -> None:
        """Warn of a user's inboxes at a rollback; nothing is dropped, since not every message may be put again."""
        for name, inbox in self._inboxes.items():
            if is_packaged(find_declaring_class(type(self.role), name)):
                continue
            taken, later = inbox.buffer.compare_with_snapshot()
            if taken:
                text = f"{name} lacks messages that were waiting at the snapshot"
                cure = "For an exact rollback, put each message in the round that takes it"
                self.node.log("warning", self.id, f"{text}. {cure}")
            if later and (inbox.declaration.key is None or inbox.buffer.is_read_by_key is False):
                text = f"{name} still has messages that have arrived since the snapshot"
                cure = "If the repeated round puts them again, take them by a key=, or call a service instead"
                self.node.log("warning", self.id, f"{text}. {cure}")

    async def deliver_events(self) -> None:
        """Wait until the events that the role has emitted are on the nodes of their subscribers."""
        for topic in list(self._topics.values()):
            await topic.deliver()

    async def roll_back(self, snapshot: RoleSnapshot[Any, Any]) -> None:
        """Return a role that has been started, and is idle, to a snapshot."""
        if not self.is_dormant:
            await reset_elements(self, self.hosting.elements)
        self.draws.clear()
        self.restore(snapshot)
        if not self.is_dormant and snapshot.elements is not None:
            await restore_elements(self, self.hosting.elements, snapshot.elements, {})
        if snapshot.extra is None and self.role.snapshot() is not None:
            self.node.log("warning", self.id, "what its `snapshot()` covers is not rolled back: that had returned None")

    def snapshot_with(self, contents: ElementContents | None) -> RoleSnapshot[Any, Any]:
        """Return a snapshot with element contents that have been captured already."""
        warn_of_unsaved(self.role, self.marks)
        kept = {name: getattr(self.role, name) for name in list_kept(type(self.role)) if name in vars(self.role)}
        state, extra, kept = copy_state((self.state_value(), self.role.snapshot(), kept))
        return RoleSnapshot(state=state, extra=extra, draws=dict(self.draws), elements=contents, attributes=kept)

    def restore(self, snapshot: RoleSnapshot[Any, Any]) -> None:
        """Restore the state in a snapshot, which may be used again; the elements have been restored before.

        Raises:
            ConfigError: it was taken from a role with another state.
        """
        declared = self.declared.state
        wanted = type(None) if declared is None else declared.type
        if not isinstance(snapshot.state, wanted):
            found, expected = type_name(type(snapshot.state)), type_name(wanted)
            raise ConfigError(str(self.id), f"it cannot be restored: the snapshot's state is {found}, not {expected}")
        state, extra = copy.deepcopy((snapshot.state, snapshot.extra))
        if declared is not None:
            declared.write(self.role, state)
        self.draws.update(snapshot.draws)
        for name in list_kept(type(self.role)):
            if name in snapshot.attributes:
                setattr(self.role, name, copy.deepcopy(snapshot.attributes[name]))
            else:
                vars(self.role).pop(name, None)
        if extra is not None:
            self.role.restore(extra)
