"""The relationships of one role: their current members, and the handlers of their events."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeAlias

from rolecall.core.channels import ChannelOptions
from rolecall.core.errors import RelationshipError, RolecallError, RoleLost, nearest
from rolecall.core.ids import RoleId, matches
from rolecall.core.relationships import RelationshipDeclaration
from rolecall.core.signatures import ANYTHING
from rolecall.core.topics import Conditions, Handles, Topic, compile_conditions
from rolecall.runtime.hosting.lifecycle import RoleLifecycle
from rolecall.runtime.messaging.invocation import Invocation
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.topics import HandlerSink
from rolecall.wire import size_bytes

Roles: TypeAlias = tuple[RoleId, ...]
Members: TypeAlias = Callable[[str], Roles]
Change: TypeAlias = tuple[RoleId, str]
"""A member, and whether it is `present`, or is about to `join` or `leave`."""


class EventHandlers:
    """The event handlers of a role: for events of the members of its relationships, and for joins and leaves."""

    def __init__(self, instance: RoleLifecycle, members: Members) -> None:
        self._instance, self._members = instance, members
        self._handlers: list[_TopicHandler] = []
        self._changes: dict[str, Mailbox] = {}

    def start(self, brought: Mapping[str, list[tuple[RoleId, Any]]]) -> None:
        """Queue the events that the role has brought, subscribe to the current members, and queue a join for each.

        Raises:
            CallerError: a relationship is not configured, a member has no such topic, a condition is wrong.
        """
        changes: dict[str, dict[str, list[str]]] = {}
        for name, marks in self._instance.declared.handlers.items():
            for mark in marks:
                if mark.membership:
                    changes.setdefault(mark.relationship, {}).setdefault(mark.what, []).append(name)
                else:
                    self._handlers.append(_TopicHandler(self._instance, name, mark))
        for number, handler in enumerate(self._handlers):
            handler.bring(brought.get(str(number), ()))
            handler.follow(self._members(handler.mark.relationship), strict=True)
        for attribute, handlers in changes.items():
            self._changes[attribute] = _change_queue(self._instance, handlers)
            members = self._members(attribute)  # resolved in any case, so that later changes are noticed
            missed = brought.get(name_changes(attribute))
            if missed is not None:
                self._replay(attribute, missed, members, "join" in handlers)
            elif "join" in handlers:
                self._tell(attribute, "present", members)

    def _replay(self, attribute: str, missed: list[Change], members: Roles, has_join: bool) -> None:
        """Queue the members that a moved role knew, and the changes since, as if it had started before them."""
        known: dict[RoleId, None] = {}
        for role, what in missed:
            if what == "leave":
                known.pop(role, None)
            else:
                known[role] = None
            if has_join or what != "present":
                self._tell(attribute, what, (role,))
        self.members_changed(attribute, *_find_differences(tuple(known), members))

    def queued(self) -> dict[str, list[tuple[RoleId, Any]]]:
        """Return what no handler had taken when the role moved: events by the handler's number, and changes."""
        events = {str(number): events for number, handler in enumerate(self._handlers) if (events := handler.queued())}
        return events | {name_changes(attribute): self._take_changes(attribute) for attribute in self._changes}

    def list_busy(self) -> list[str]:
        """Return the names of the handlers of topics that have not finished all their events."""
        return [each.mailbox.name for each in self._handlers if each.mailbox.waiting or each.mailbox.running]

    def _take_changes(self, attribute: str) -> list[Change]:
        """Return the members that the handlers know as present, followed by the changes that wait for them."""
        waiting = [(call.args[1], call.args[0]) for call in self._changes[attribute].take_back()]
        first = dict(reversed(waiting))
        told = [
            role for role in dict.fromkeys((*self._members(attribute), *first)) if first.get(role, "leave") == "leave"
        ]
        return [*((role, "present") for role in told), *waiting]

    def follow(self) -> None:
        """Subscribe to new members, and unsubscribe from those that have left."""
        for handler in self._handlers:
            handler.follow(self._members(handler.mark.relationship))

    def members_changed(self, attribute: str, left: tuple[RoleId, ...], joined: tuple[RoleId, ...]) -> None:
        """Queue calls of `on_leave` and `on_join`, each member once and in order."""
        self._tell(attribute, "leave", left)
        self._tell(attribute, "join", joined)

    def _tell(self, attribute: str, what: str, roles: tuple[RoleId, ...]) -> None:
        mailbox = self._changes.get(attribute)
        if mailbox is not None and not mailbox.closed:
            for role in roles:
                mailbox.submit(Invocation(mailbox, role, (what, role), {}))

    def stop(self) -> None:
        """End all subscriptions."""
        for handler in self._handlers:
            handler.follow(())
        self._handlers.clear()


def name_changes(attribute: str) -> str:
    """Return the key of a relationship's changes among the events that move with a role."""
    return f"members of {attribute}"


class _TopicHandler:
    """One handler of one topic."""

    def __init__(self, instance: RoleLifecycle, name: str, mark: Handles) -> None:
        self._instance, self._name, self.mark = instance, name, mark
        # `latest` is kept per source, which the mailbox of a channel does not know.
        overflow = "drop_oldest" if mark.overflow == "latest" else mark.overflow
        options = ChannelOptions(mailbox=mark.capacity, overflow=overflow)
        mailbox = _event_mailbox(instance, name, getattr(instance.role, name), options)
        self._sink = HandlerSink(mailbox, mark.overflow)
        self._topic: Topic[Any] = Topic(mark.item_type)
        self._topic.name = mark.what
        self.mailbox = mailbox
        self._sources: dict[RoleId, bool] = {}  # whether there is a subscription

    def bring(self, events: Iterable[tuple[RoleId, Any]]) -> None:
        """Queue the events that have come with the role."""
        for source, item in events:
            self._sink.offer(source, item, size_bytes(item))

    def queued(self) -> list[tuple[RoleId, Any]]:
        """Remove and return the events that wait, with their sources."""
        left = self.mailbox.take_back()
        for event in left:
            event.finish(None)  # lets go an emitter that waits for room
        return [(event.args[0], event.args[1]) for event in left]

    def follow(self, members: tuple[RoleId, ...], *, strict: bool = False) -> None:
        """Subscribe to the topics of new members, and unsubscribe from those that have left.

        If a member has no such topic, that is an error where `strict` is set, and else a dead letter.
        """
        for source in [source for source in self._sources if source not in members]:
            if self._sources.pop(source):
                with contextlib.suppress(RolecallError):  # it has ended, and its last events are still handled
                    self._instance.node.directory.topic(source, self._topic).detach(self._sink)
                    self._sink.leave(source)
        for source in members:
            if source in self._sources:
                continue
            try:
                self._attach(source)
                self._sources[source] = True
            except RoleLost:
                continue  # it leaves the relationship as soon as its end is announced
            except Exception as error:
                if strict:
                    raise
                self._sources[source] = False
                self._instance.node.dead_letter("subscription", self._instance.id, self._name, error)

    def _attach(self, source: RoleId) -> None:
        condition = self._condition()
        self._instance.node.directory.topic(source, self._topic).attach(self._sink, condition)

    def _condition(self) -> Conditions | None:
        if not self.mark.where:
            return None
        place = f"{self._instance.id}.{self._name}"
        return compile_conditions(self.mark.where, self.mark.item_type, self._instance.role, place)


def _change_queue(instance: RoleLifecycle, handlers: dict[str, list[str]]) -> Mailbox:
    """Return one queue for joins and leaves alike, so that no leave overtakes its join."""
    names = [name for what in handlers.values() for name in what]
    methods: dict[str, list[Callable[[RoleId], Coroutine[Any, Any, None]]]] = {
        what: [getattr(instance.role, name) for name in found] for what, found in handlers.items()
    }
    methods["present"] = methods.get("join", [])
    methods["join"] = [*methods["present"], *methods.get("late join", [])]

    async def tell(what: str, role: RoleId) -> None:
        for method in methods.get(what, ()):
            await method(role)

    return _event_mailbox(instance, "/".join(names), tell, ChannelOptions())


def _event_mailbox(instance: RoleLifecycle, name: str, handler: Callable[..., Any], options: ChannelOptions) -> Mailbox:
    key = f"on:{name}:{len(instance.mailboxes)}"
    made = instance.mailboxes[key] = Mailbox(instance, name, "event", ANYTHING, handler, options)
    return made


# ----------------------------------------------------------------------------------------------------------- relations


class Relations:
    """The members of each relationship that a role declares, updated as roles come and go."""

    __slots__ = ("_declared", "_handlers", "_instance", "_members", "_waiting")

    def __init__(self, instance: RoleLifecycle) -> None:
        self._instance = instance
        self._declared = instance.declared.relationships
        self._members: dict[str, tuple[RoleId, ...]] = {}
        self._handlers: EventHandlers | None = None
        self._waiting: list[tuple[str, int, asyncio.Future[None]]] = []

    # ------------------------------------------------------------------------------------------ reading

    def members(self, attribute: str) -> tuple[RoleId, ...]:
        """Return the members of the relationship declared under `attribute`."""
        found = self._members.get(attribute)
        if found is None:
            found = self._members[attribute] = self._resolve_declared(self._declaration(attribute))
        return found

    def only_member(self, attribute: str) -> RoleId:
        """Return the member of a `one()` relationship.

        Raises:
            RelationshipError: there is none, or there are several.
            RoleLost: there was one, and it has ended.
        """
        members = self.members(attribute)
        if len(members) != 1:
            raise self._not_one(attribute, members)
        return members[0]

    def role_class(self, attribute: str) -> type:
        """Return the class that the annotation of a relationship names."""
        found: type = self._declaration(attribute).role_class
        return found

    def names(self, relationship: str) -> tuple[RoleId, ...]:
        """Return the members of a relationship by its attribute or configured name; none if it has neither."""
        if relationship in self._declared:
            return self.members(relationship)
        try:
            return self._resolve(relationship)
        except RelationshipError:
            return ()

    def is_named(self, relationship: str, role: str) -> bool:
        """Return whether a relationship, by its configured name, names a role, which need not be alive."""
        return any(matches(pattern, role) for pattern in self._patterns(relationship))

    def list_patterns(self, relationship: str) -> tuple[str, ...] | None:
        """Return the targets of a relationship, also if it is an alias or implied; None if the role lacks it."""
        node = self._instance.node
        is_required = any(each.name == relationship and not each.optional for each in self._declared.values())
        if is_required or node.target(node.local_name(self._instance.id), relationship) is not None:
            with contextlib.suppress(RelationshipError):
                return self._patterns(relationship)
        return None

    def require(self, relationship: str) -> None:
        """Raise `RelationshipError` where a relationship, by its configured name, leads nowhere or to itself."""
        self._patterns(relationship)

    async def wait(self, attribute: str, count: int) -> None:
        """Wait until there are `count` members."""
        while len(self.members(attribute)) < count:
            change: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            entry = (attribute, count, change)
            self._waiting.append(entry)
            try:
                await change
            finally:
                self._waiting.remove(entry)

    # ------------------------------------------------------------------------------------------ changing

    def subscribe(self, brought: Mapping[str, list[tuple[RoleId, Any]]]) -> None:
        """Subscribe the event handlers of the class; parameter and errors are those of `EventHandlers.start`."""
        if self._instance.declared.handlers:
            self._handlers = EventHandlers(self._instance, self.members)
            self._handlers.start(brought)

    def queued_events(self) -> dict[str, list[tuple[RoleId, Any]]]:
        """Remove and return the events that wait for the handlers of a role that has moved."""
        return self._handlers.queued() if self._handlers is not None else {}

    def list_busy_handlers(self) -> list[str]:
        """Return the names of the handlers of topics that have not finished all their events."""
        return self._handlers.list_busy() if self._handlers is not None else []

    def refresh(self) -> None:
        """Resolve all relationships again, after roles came or went."""
        changed = False
        for attribute, before in list(self._members.items()):
            after = self._resolve_declared(self._declared[attribute])
            if after is not before and after != before:
                changed = True
                self._members[attribute] = after
                self._instance.proxies.pop(attribute, None)
                self._announce(attribute, before, after)
        if changed and self._handlers is not None:
            self._handlers.follow()

    def unsubscribe(self) -> None:
        """End the subscriptions of the event handlers."""
        if self._handlers is not None:
            self._handlers.stop()

    def _announce(self, attribute: str, before: tuple[RoleId, ...], after: tuple[RoleId, ...]) -> None:
        left, joined = _find_differences(before, after)
        for role in left:
            self._instance.proxies.pop((attribute, role), None)
        for waiting, count, future in self._waiting:
            if waiting == attribute and len(after) >= count and not future.done():
                future.set_result(None)
        if self._handlers is not None:
            self._handlers.members_changed(attribute, left, joined)

    # ------------------------------------------------------------------------------------------ resolving

    def _declaration(self, attribute: str) -> RelationshipDeclaration:
        if attribute not in self._declared:
            raise RelationshipError(self._instance.id, attribute, "the role does not declare it")
        return self._declared[attribute]

    def _resolve_declared(self, declared: RelationshipDeclaration) -> tuple[RoleId, ...]:
        node = self._instance.node
        if declared.optional and node.target(node.local_name(self._instance.id), declared.name) is None:
            return ()
        return self._resolve(declared.name)

    def _resolve(self, name: str) -> tuple[RoleId, ...]:
        return self._instance.node.directory.select(self._patterns(name))

    def _patterns(self, name: str, seen: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return whom a relationship names, aliases followed."""
        target = self._instance.node.target(self._instance.node.local_name(self._instance.id), name)
        if target is None:
            return (self._implied(name),)
        if target.alias is None:
            return target.patterns
        if target.alias in (name, *seen):
            cycle = " -> ".join((*seen, name, target.alias))
            raise RelationshipError(self._instance.id, name, f"its alias leads back to itself: {cycle}")
        return self._patterns(target.alias, (*seen, name))

    def _implied(self, name: str) -> RoleId:
        """Return the role of that name on the node of both: a relationship that needs no configuration."""
        node = self._instance.node
        local, directory = RoleId(f"{self._instance.id.home}/{name}"), node.directory
        if directory.get(local) is not None or directory.remote(local) is not None or directory.loss(local) is not None:
            return local
        known = node.configured(node.local_name(self._instance.id))
        raise RelationshipError(
            self._instance.id,
            name,
            f"it is not configured on node {node.name!r}, which has no role {name!r} either.{nearest(name, known)}",
            hint=f"Add it under `relationships:` (configured here: {', '.join(known) or 'none'})",
        )

    def _not_one(self, attribute: str, members: tuple[RoleId, ...]) -> RolecallError:
        """Return the error for a `one()` that is not one; a member that was there and has ended is lost."""
        if not members:
            patterns = self._patterns(self._declaration(attribute).name)
            loss = self._instance.node.directory.last_loss(patterns)
            if loss is not None:
                return loss
        found = f"has {len(members)} members ({', '.join(members)})" if members else "has no member"
        return RelationshipError(
            self._instance.id,
            attribute,
            f"is declared `one()` but {found}",
            hint="Configure exactly one role, or declare it `rc.many()`",
        )


def _find_differences(before: Roles, after: Roles) -> tuple[Roles, Roles]:
    """Return the roles that have left and those that have joined; equal blocks at both ends are skipped first."""
    step, size, start, end = 256, min(len(before), len(after)), 0, 0
    while start + step <= size and before[start : start + step] == after[start : start + step]:
        start += step
    while start + end + step <= size and before[-end - step : -end or None] == after[-end - step : -end or None]:
        end += step
    before, after = before[start : len(before) - end], after[start : len(after) - end]
    was, now = set(before), set(after)
    return tuple(role for role in before if role not in now), tuple(role for role in after if role not in was)
