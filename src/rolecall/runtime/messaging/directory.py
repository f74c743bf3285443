"""The directory of a process: which roles there are, and how messages reach each of them."""

from __future__ import annotations

import contextlib
import logging
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Protocol

import msgspec

from rolecall.core.channels import Channel, Inbox
from rolecall.core.context import Handling
from rolecall.core.declarations import Declarations
from rolecall.core.errors import ConfigError, NotAChannel, RoleLost, RoleMoved, UnknownRole
from rolecall.core.ids import RoleId, is_pattern, matches, natural_key, select
from rolecall.core.signatures import Signature
from rolecall.core.topics import Topic
from rolecall.runtime.messaging.invocation import WHY_STOPPED, CallTarget, Invocation, NodeServices, RoleServices
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.topics import InboxTarget, LocalInbox, LocalTopic, TopicSource

NATIVE = "node"
PATCHES_MAX: Final = 16
"""After more changes than this, the roles that match a pattern are selected again rather than patched."""


class LocalNode(NodeServices, Protocol):
    """The node of this process, with its directory."""

    name: str
    directory: Directory
    logger: logging.Logger

    def audit(self, event: str, **what: Any) -> None:
        """Record what was done to the node, or denied: the event, and who, what and why by name."""


class LocalRole(RoleServices, Protocol):
    """A role of this process, as callers and the directory use it."""

    declared: Declarations

    @property
    def check_call(self) -> Callable[[RoleId, Signature], None] | None:
        """What sees each call of the role before it is sent, if anything."""

    @property
    def node(self) -> LocalNode:
        """The node of the role."""

    @property
    def mailboxes(self) -> Mapping[str, Mailbox]:
        """The mailboxes of its channels."""

    @property
    def started(self) -> dict[Invocation, list[Handling | None]]:
        """The tasks and streams that the role has started, which end with it."""

    def topic(self, topic: Topic[Any]) -> LocalTopic[Any]:
        """Return a topic of the role."""

    def inbox(self, inbox: Inbox[Any]) -> LocalInbox[Any]:
        """Return an inbox of the role."""

    def source_lost(self, role: RoleId, error: RoleLost) -> None:
        """Fail the readers that wait for a message of a role that has ended."""

    def hold_events(self, subscriber: RoleId) -> None:
        """Keep the events of the role for one that is on its way to another node."""

    def drop_held_events(self, subscriber: RoleId) -> None:
        """Keep no more events for subscriptions that a role has not renewed."""

    def members_changed(self) -> None:
        """Resolve the relationships again, since roles have come or gone."""


class RemoteBinding(Protocol):
    """A role on another node, as callers and the directory use it."""

    id: RoleId
    home: str
    """The node that the role is bound to."""
    host: str
    """The host of that node."""
    next: str | None
    """The node that it has moved to, while messages are under way to where it was."""
    former: str | None
    """The node where it was before, as far as it has moved since this one knows it."""
    listed: bool
    """Whether patterns match the role."""

    def channel(self, owner: type, declared: Channel[Any, Any]) -> CallTarget:
        """Return a channel of the role, typed as the class `owner` declares it."""

    def topic(self, topic: Topic[Any]) -> TopicSource:
        """Return a topic of the role."""

    def inbox(self, inbox: Inbox[Any]) -> InboxTarget:
        """Return an inbox of the role."""


class NamedRoles(Protocol):
    """Roles on other hosts that are known by name only; a binding, an instance or an end here takes precedence."""

    @property
    def bind(self) -> Callable[[RoleId], object]:
        """What binds one of them at its first use."""

    def __contains__(self, role: RoleId) -> bool:
        """Return whether a role is one of them, and its node is not lost."""

    def ids(self, *, native: bool) -> Iterator[RoleId]:
        """Yield the roles of the nodes that are not lost; native roles only if `native` is set."""

    def loss(self, role: RoleId) -> RoleLost | None:
        """Return the error for one of them whose node is lost."""

    def lost_ids(self) -> Iterator[RoleId]:
        """Yield the roles of lost nodes, the last to be lost first."""


class DormantNodes(msgspec.Struct):
    """Nodes of this process that are opened when one of their roles is first needed.

    `roles` has the names of the roles of each; `open` hosts and starts them without waiting.
    """

    roles: dict[str, tuple[str, ...]]
    open: Callable[[str], None]

    def __contains__(self, role: RoleId) -> bool:
        names = self.roles.get(role.home)
        return names is not None and (role.name in names or role.name == NATIVE)

    def ids(self, *, native: bool) -> Iterator[RoleId]:
        """Yield the ids of their roles; those of the native roles only if `native` is set."""
        for node, names in self.roles.items():
            for name in (NATIVE, *names) if native else names:
                yield RoleId(f"{node}/{name}")


class Directory:
    """The bindings of role ids: to the roles of this process, and to those on other nodes."""

    __slots__ = (
        "_arriving", "_bulk", "_gone", "_instances", "_opening", "_remotes", "_selected", "closing", "dormant", "named",
        "unlisted",
    )  # fmt: skip

    def __init__(self) -> None:
        self._instances: dict[RoleId, LocalRole] = {}
        self._arriving: dict[RoleId, LocalRole] = {}
        self._remotes: dict[RoleId, RemoteBinding] = {}
        self._gone: dict[RoleId, RoleLost] = {}
        self._selected: dict[str, tuple[tuple[RoleId, ...], list[RoleId]]] = {}
        """For each pattern, the roles that matched, and those that have come or gone since."""
        self._bulk = 0
        self._opening = False
        self.dormant: DormantNodes | None = None
        self.named: NamedRoles | None = None
        self.unlisted: tuple[RoleId, ...] = ()
        """Roles of this process that patterns do not match; set it before they are added."""
        self.closing = False
        """Whether all roles end together, so that none needs to know of the others."""

    def __iter__(self) -> Iterator[LocalRole]:
        return iter(list(self._instances.values()))

    def add(self, instance: LocalRole) -> None:
        """Bind a role id.

        Raises:
            ConfigError: the id is taken.
        """
        if instance.id in self._instances:
            raise ConfigError(str(instance.id), "there is already a role of this name", hint="Choose another name")
        if (elsewhere := self._remotes.get(instance.id)) is not None:
            problem = f"the role of this name has moved to node {elsewhere.home!r}"
            raise ConfigError(str(instance.id), problem, hint="Choose another name")
        self._instances[instance.id] = instance
        self._gone.pop(instance.id, None)
        self.changed((instance.id,))

    def remove(self, instance: LocalRole) -> None:
        """Remove the binding of a role that has ended; later callers get its error."""
        if self._instances.get(instance.id) is instance:
            del self._instances[instance.id]
            self._gone.pop(instance.id, None)  # so that the last to go comes last
            self._gone[instance.id] = instance.lost_error("none")
            self.changed((instance.id,))
            if not self.closing:
                self._source_lost(instance.id, instance.lost_error("none"), self)

    def arrive(self, instance: LocalRole) -> None:
        """Bind a role that moves to this node, at once or when it leaves another that shares this directory."""
        self.remote(instance.id)  # binds it: until it has left, its callers here must reach it where it is
        (self._arriving if instance.id in self._instances else self._instances)[instance.id] = instance
        self._outdate((instance.id,))

    def abort_arrival(self, instance: LocalRole) -> None:
        """Remove the binding of a role that does not move to this node after all."""
        for bound in (self._arriving, self._instances):
            if bound.get(instance.id) is instance:
                del bound[instance.id]
        self._outdate((instance.id,))

    def leave(self, instance: LocalRole, to: str) -> None:
        """Remove the binding of a role that goes on on the node `to`."""
        del self._instances[instance.id]
        self._outdate((instance.id,))
        if instance.id in self._arriving:
            self._instances[instance.id] = self._arriving.pop(instance.id)

    def localize(self, remote: RemoteBinding) -> None:
        """Remove the binding of a role on another node, since it has moved here."""
        del self._remotes[remote.id]

    def get(self, role: RoleId) -> LocalRole | None:
        """Return the instance, or None."""
        if role not in self._instances and self._is_dormant(role):
            self.open_node(RoleId(role).home)
        return self._instances.get(role)

    def node_of(self, role: RoleId) -> LocalNode | None:
        """Return the open node of a role of this process, or else the one that it was created on."""
        instance = self._instances.get(role) or self._instances.get(RoleId(f"{RoleId(role).home}/{NATIVE}"))
        return None if instance is None else instance.node

    def open_node(self, node: str) -> None:
        """Open a node if it is dormant. Patterns match its roles before and after, so no relationship changes."""
        if self.dormant is not None and not self.closing and self.dormant.roles.pop(node, None) is not None:
            self._opening = True
            try:
                self.dormant.open(node)
            finally:
                self._opening = False

    def close_node(self, node: str, roles: Sequence[RoleId]) -> None:
        """Make a node with these roles dormant again; as when it was opened, no relationship changes."""
        assert self.dormant is not None
        for role in roles:
            del self._instances[role]
        self.dormant.roles[node] = tuple(role.name for role in roles if role.name != NATIVE)

    def _is_dormant(self, role: RoleId) -> bool:
        return self.dormant is not None and RoleId(role) in self.dormant

    def find(self, role: RoleId) -> LocalRole:
        """Return the instance.

        Raises:
            RoleMoved: it is on another node.
            RoleLost: there was one, and it has ended.
            UnknownRole: there never was one.
        """
        instance = self._instances.get(role) or self.get(role)
        if instance is not None:
            return instance
        if self._is_dormant(role):
            raise RoleLost(role, WHY_STOPPED, "none")
        if self.remote(role) is not None:
            raise RoleMoved(role, "it is on another node now", "none")
        if (loss := self.loss(role)) is not None:
            raise loss
        raise UnknownRole(role, self.roles)

    @property
    def roles(self) -> list[RoleId]:
        """The living roles, here and on other nodes."""
        return self._living(native=True)

    def _living(self, *, native: bool) -> list[RoleId]:
        remotes = (role for role, remote in self._remotes.items() if remote.listed and role not in self._instances)
        local = (role for role in self._instances if role not in self.unlisted)
        found = [role for role in (*local, *remotes) if native or role.name != NATIVE]
        if self.dormant is not None:
            found += self.dormant.ids(native=native)
        if self.named is not None:
            known = {*self._instances, *self._remotes, *self._gone}
            found += [role for role in self.named.ids(native=native) if role not in known]
        return found

    def remote(self, role: RoleId) -> RemoteBinding | None:
        """Return the binding of a role on another node, None for any other."""
        found = self._remotes.get(role) if self._remotes else None
        return found if found is not None or self.named is None else self._bind_named(role)

    def _bind_named(self, role: RoleId) -> RemoteBinding | None:
        if self.named is None or not self.is_named_only(role):
            return None
        self.named.bind(RoleId(role))
        return self._remotes[role]

    def is_named_only(self, role: RoleId) -> bool:
        """Return whether a role lives on another host, and has not been used here yet."""
        if self.named is None or role in self._instances or role in self._remotes or role in self._gone:
            return False
        return RoleId(role) in self.named

    def add_remote(self, remote: RemoteBinding) -> None:
        """Bind a role on another node."""
        is_known = remote.listed and self.is_named_only(remote.id)
        self._remotes[remote.id] = remote
        if not is_known:
            self._gone.pop(remote.id, None)
            self.changed((remote.id,))

    def remove_remote(self, remote: RemoteBinding, error: RoleLost, listeners: Iterable[LocalRole]) -> None:
        """Remove the binding of a role on another node that has ended, and tell the `listeners` among the roles here.

        Later callers get the error.
        """
        if self._remotes.get(remote.id) is remote:
            del self._remotes[remote.id]
            self._gone[remote.id] = error
            self.changed((remote.id,))
            self._source_lost(remote.id, error, listeners)

    def end_named(self, role: RoleId, error: RoleLost) -> None:
        """Note the end of a role on another host that was never used here."""
        if role not in self._instances and self._gone.setdefault(role, error) is error:
            self.changed((role,))

    def revive_named(self, nodes: Container[str]) -> None:
        """Forget the ends of the named roles of some nodes, which have been started again."""
        for role in [role for role in self._gone if role.home in nodes and role in (self.named or ())]:
            del self._gone[role]

    def _source_lost(self, role: RoleId, error: RoleLost, listeners: Iterable[LocalRole]) -> None:
        for instance in listeners:
            instance.source_lost(role, error)

    # ------------------------------------------------------------------------------------------ resolving

    def call_target(self, role: RoleId, channel: str, declared: Declarations) -> CallTarget:
        """Return a channel of a role on any node, which the caller knows as `declared`.

        Raises:
            UnknownRole, RoleLost: there is no such role, or it has ended.
            NotAChannel: it has no such channel.
        """
        remote = self.remote(role)
        if remote is None:
            return self.mailbox(role, channel)
        if channel not in declared.channels:
            raise _not_declared(role, declared, channel)
        return remote.channel(declared.role_class, declared.channels[channel])

    def mailbox(self, role: RoleId, channel: str) -> Mailbox:
        """Return the mailbox of a channel of a role of this process; raises as `call_target` does."""
        instance = self.find(role)
        if channel not in instance.declared.channels:
            raise _not_declared(role, instance.declared, channel)
        return instance.mailboxes[channel]

    def topic(self, role: RoleId, topic: Topic[Any]) -> TopicSource:
        """Return a topic of a role on any node; raises as `call_target` does."""
        remote = self.remote(role)
        return self.local_topic(role, topic.name) if remote is None else remote.topic(topic)

    def local_topic(self, role: RoleId, name: str) -> LocalTopic[Any]:
        """Return a topic of a role of this process; raises as `call_target` does."""
        instance = self.find(role)
        if name not in instance.declared.topics:
            raise _not_declared(role, instance.declared, name)
        return instance.topic(instance.declared.topics[name])

    def inbox(self, role: RoleId, inbox: Inbox[Any]) -> InboxTarget:
        """Return an inbox of a role on any node; raises as `call_target` does."""
        remote = self.remote(role)
        return self.local_inbox(role, inbox.name) if remote is None else remote.inbox(inbox)

    def local_inbox(self, role: RoleId, name: str) -> LocalInbox[Any]:
        """Return an inbox of a role of this process; raises as `call_target` does."""
        instance = self.find(role)
        if name not in instance.declared.inboxes:
            raise _not_declared(role, instance.declared, name)
        return instance.inbox(instance.declared.inboxes[name])

    # ------------------------------------------------------------------------------------------ looking up

    def require_alive(self, roles: Iterable[RoleId]) -> None:
        """Raise `RoleLost` for the first role that has ended."""
        for role in roles:
            self._bind_named(role)  # only the end of a bound role reaches those who wait for it
            if (loss := self.loss(role)) is not None:
                raise loss

    def loss(self, role: RoleId) -> RoleLost | None:
        """Return the error for a role that has ended, None for one that lives or is not known."""
        gone = self._gone.get(role)
        if gone is None and self.named is not None:
            gone = self.named.loss(RoleId(role))
        return gone.copied() if gone is not None and not self._alive(role) else None

    def last_loss(self, patterns: Sequence[str]) -> RoleLost | None:
        """Return the error for the role that ended last among those that matched, None if there was none."""
        for role in chain(reversed(self._gone), () if self.named is None else self.named.lost_ids()):
            if not self._alive(role) and any(matches(pattern, role) for pattern in patterns):
                return self.loss(role)
        return None

    def select(self, patterns: Sequence[str]) -> tuple[RoleId, ...]:
        """Return the living roles that match, each once: patterns in natural order, names as given."""
        if len(patterns) == 1:
            return self._matching(patterns[0])
        chosen: dict[RoleId, None] = {}
        for pattern in patterns:
            chosen.update(dict.fromkeys(self._matching(pattern)))
        return tuple(chosen)

    @contextlib.contextmanager
    def bulk(self) -> Iterator[None]:
        """Announce many changes as one."""
        self._bulk += 1
        try:
            yield
        finally:
            self._bulk -= 1
            self.changed(())

    def _matching(self, pattern: str) -> tuple[RoleId, ...]:
        if not is_pattern(pattern):
            role = RoleId(pattern)
            if self.is_named_only(role):
                return (role,)
            known = self._instances.get(role) or self.remote(role)
            return (known.id,) if known is not None else (role,) if self._is_dormant(role) else ()
        if pattern in self._selected:
            found, changed = self._selected[pattern]
            if not changed:
                return found
            for role in changed:
                found = self._patched(found, role)
        else:
            found = tuple(select(pattern, self._living(native=pattern.endswith(f"/{NATIVE}"))))
        self._selected[pattern] = found, []
        return found

    def _patched(self, found: tuple[RoleId, ...], role: RoleId) -> tuple[RoleId, ...]:
        """Return roles in natural order, with or without one that may have come or gone."""
        remote = self._remotes.get(role)
        is_listed = role in self._instances or (self._alive(role) if remote is None else remote.listed)
        is_listed = is_listed and role not in self.unlisted
        at = bisect_left(found, natural_key(role), key=natural_key)
        if is_listed == (found[at : at + 1] == (role,)):
            return found
        return (*found[:at], role, *found[at:]) if is_listed else found[:at] + found[at + 1 :]

    def _alive(self, role: RoleId) -> bool:
        return role in self._instances or role in self._remotes or self._is_dormant(role) or self.is_named_only(role)

    def changed(self, roles: Iterable[RoleId]) -> None:
        """Update patterns and relationships after some roles may have come or gone."""
        if self._opening:
            return
        self._outdate(roles)
        if not self._bulk and not self.closing:
            for instance in self:
                instance.members_changed()

    def _outdate(self, roles: Iterable[RoleId]) -> None:
        for role in roles:
            if not self._selected:
                break
            for pattern, (_, changed) in list(self._selected.items()):
                if matches(pattern, role) and (role.name != NATIVE or pattern.endswith(f"/{NATIVE}")):
                    changed.append(role)
                    if len(changed) > PATCHES_MAX:
                        del self._selected[pattern]


def _not_declared(role: RoleId, declared: Declarations, name: str) -> NotAChannel:
    return NotAChannel(f"{role} ({declared.role_class.__name__})", name, declared.names)
