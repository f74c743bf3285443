"""A node, which hosts roles on the running event loop, and the management role that it carries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from typing import Any, cast

import anyio
import msgspec
from anyio.abc import TaskGroup

from rolecall.core.channels import service, stream
from rolecall.core.context import CURRENT, chain, set_library
from rolecall.core.declarations import Declarations
from rolecall.core.disclosure import disclose
from rolecall.core.errors import (
    ConfigError,
    LifecycleError,
    NodeLost,
    NotAChannel,
    RelationshipError,
    RolecallError,
    UnknownRole,
    nearest,
)
from rolecall.core.ids import RoleId
from rolecall.core.records import DeadLetter, Observer, Status, StatusChange
from rolecall.core.role import Role
from rolecall.core.topics import Topic
from rolecall.runtime.hosting.computing import ComputeBackend
from rolecall.runtime.hosting.context import How, NodeContext, NodeOptions, Target, check_target, merged
from rolecall.runtime.hosting.lazy_event import LazyEvent
from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance
from rolecall.runtime.hosting.run_cache import RunCache
from rolecall.runtime.messaging.directory import NATIVE, Directory
from rolecall.runtime.messaging.endpoints import CallEndpoint, ReadEndpoint
from rolecall.runtime.messaging.tracing import NodeTracer
from rolecall.runtime.remote.network import RemoteNodes
from rolecall.wire import ArgsCodec

ENDED_ROLES = 100
"""How many of the roles that have ended a node remembers."""
MANAGER = "manager"


class RoleStatus(msgspec.Struct, frozen=True):
    """The status of a role."""

    role: RoleId
    status: str


class RoleInfo(msgspec.Struct, frozen=True):
    """A role: its class (`module:QualName`), its status, since how many seconds, and why it has ended if it has."""

    role: RoleId
    class_: str = msgspec.field(name="class")
    status: str
    since_s: float
    why: str = ""
    dormant: bool = False
    """Whether its elements will be loaded at its first call."""


class Related(msgspec.Struct, frozen=True):
    """A relationship names others now; `role` is whose it is, None where it is the whole node's."""

    role: RoleId | None
    relationship: str
    targets: list[str]
    alias: str | None = None


class ManagementRole(Role):
    """The role that manages a node, `<node>/node`. Only members of the relationship `manager` may call it."""

    changed = Topic(RoleStatus)
    related = Topic(Related)

    def __init__(self) -> None:
        self._ended: list[tuple[RoleInfo, float]] = []
        self._roles_ended = self._messages_of_ended = 0

    # ------------------------------------------------------------------------------------------ who is here

    @service(allow=MANAGER)
    async def roles(self) -> list[RoleStatus]:
        """Return the roles of the node with their status."""
        return [RoleStatus(instance.id, instance.status.value) for instance in self._node.instances]

    @service(allow=MANAGER)
    async def counters(self) -> dict[str, int]:
        """Return the node's counters since its start: handled messages, errors of handlers, dead letters."""
        return self._counted()

    @service(allow=MANAGER)
    async def dead_letters(self) -> list[DeadLetter]:
        """Return the last messages that could not be delivered or answered."""
        return list(self._node.dead_letters)

    @service(allow=MANAGER, concurrent=True)
    async def call(self, role: RoleId, channel: str, arguments: dict[str, Any]) -> Any:
        """Call a service or task of a role of this node, in the name of the node; return what it returns.

        The arguments are plain data and are converted to the declared types.

        Raises:
            UnknownRole: there is no such role here.
            NotAChannel: it has no such service or task.
            WrongArgument, WrongType: the arguments do not fit.
        """
        kind, declared, converted = self._meant(role, channel, arguments)
        if kind == "stream":
            callable_ = [name for name, found in declared.channels.items() if found.kind != "stream"]
            raise NotAChannel(str(role), f"{channel} (a stream)", callable_)
        endpoint: CallEndpoint[..., Any] = CallEndpoint(self._runtime, role, channel, declared)
        return await endpoint(**converted)

    @stream(allow=MANAGER, concurrent=True)
    async def read(self, role: RoleId, channel: str, arguments: dict[str, Any]) -> AsyncIterator[Any]:
        """Call any channel of a role of this node, as `call` does; yield the items of a stream, or the one result."""
        kind, declared, converted = self._meant(role, channel, arguments)
        if kind != "stream":
            called: CallEndpoint[..., Any] = CallEndpoint(self._runtime, role, channel, declared)
            yield await called(**converted)
            return
        endpoint: ReadEndpoint[..., Any] = ReadEndpoint(self._runtime, role, channel, declared)
        async with aclosing(endpoint(**converted)) as items:
            async for item in items:
                yield item

    def _meant(self, role: RoleId, channel: str, arguments: dict[str, Any]) -> tuple[str, Declarations, dict[str, Any]]:
        """Return the kind of a channel of a role here, what its class declares, and the arguments converted."""
        self._audit("call", role=role, channel=channel)
        instance = self._any_instance(role)
        mailbox = self._node.directory.mailbox(role, channel)
        codec = ArgsCodec.of(mailbox.signature)
        _, converted = codec.decode(codec.encode((), arguments))
        return mailbox.kind, instance.declared, converted

    # ------------------------------------------------------------------------------------------ their lives

    @service(allow=MANAGER, concurrent=True)
    async def pause(self, role: RoleId) -> None:
        """Pause a role; return once none of its code is running."""
        self._audit("pause", role=role)
        instance = self._instance(role)
        waiting = self._waiting(instance)
        if waiting is not None:
            raise LifecycleError(f"{role} cannot be paused by a call for which its own handler {waiting} waits.")
        await instance.pause()

    @service(allow=MANAGER)
    async def resume(self, role: RoleId) -> None:
        """Resume a paused role."""
        self._audit("resume", role=role)
        await self._instance(role).resume()

    @service(allow=MANAGER, concurrent=True)
    async def stop(self, role: RoleId) -> None:
        """Stop a role and wait until it has stopped; a call from the role's own handler returns at once."""
        self._audit("stop", role=role)
        instance = self._instance(role)
        instance.is_dismissed = True
        if self._waiting(instance) is not None:
            instance.leave()
        else:
            await instance.stop()

    def role_ended(self, instance: RoleInstance) -> None:
        """Remember a role that has ended, for `ended` and the counters."""
        status = instance.status.value if instance.status in (Status.FAILED, Status.MOVED) else "stopped"
        info = RoleInfo(instance.id, _class_name(instance), status, 0.0, instance.why_lost)
        self._ended.append((info, self._node.time_s))
        del self._ended[:-ENDED_ROLES]
        self._roles_ended += 1
        self._messages_of_ended += instance.handled

    # ------------------------------------------------------------------------------------------ whom they know

    @service(allow=MANAGER)
    async def relate(
        self, relationship: str, targets: list[str], role: RoleId | None = None, how: How = "replace"
    ) -> list[str]:
        """Change the members of a relationship of one role, or of all roles of the node.

        `targets` are role ids and patterns; a pattern also matches roles that join later. "add" adds them to the
        current targets; an alias then stops following the other relationship. "remove" removes them exactly as they
        were given, so it cannot remove one role from a pattern.
        Returns the warnings that it logs, such as of a target that matches no role.

        Raises:
            UnknownRole: there is no such role here.
            RelationshipError: a target is not a role id or pattern, a target to remove is absent, the roles to add to
                or remove from have different targets, or the managers of the node would be replaced.
        """
        self._guard(role, relationship, how)
        where = role or RoleId(self._node.name)
        for target in targets:
            check_target(target, where, relationship)
        there = () if how == "replace" else self._find_targets(role, relationship)
        if how == "remove" and (absent := next((target for target in targets if target not in there), None)):
            problem = f"{absent} cannot be removed; its targets are: {', '.join(there) or 'none'}"
            raise RelationshipError(where, relationship, problem)
        return self._set(role, relationship, Target(merged(there, targets, how)), targets if how != "remove" else ())

    @service(allow=MANAGER)
    async def alias(self, relationship: str, of: str, role: RoleId | None = None) -> list[str]:
        """Make a relationship of one role, or of all roles of the node, an alias of another; return as `relate` does.

        Raises:
            UnknownRole: there is no such role here.
            RelationshipError: the other relationship is not configured, or the aliases would form a cycle.
        """
        self._guard(role, relationship, "replace")
        return self._set(role, relationship, Target(alias=of))

    def _list_concerned(self, role: RoleId | None) -> list[RoleInstance]:
        node = self._node
        return (
            [each for each in node.instances if each is not node.native] if role is None else [self._any_instance(role)]
        )

    def _find_targets(self, role: RoleId | None, relationship: str) -> tuple[str, ...]:
        """Return the current targets of a role's relationship, or those that the roles of the node have in common."""
        found = {each.relations.list_patterns(relationship) for each in self._list_concerned(role)} - {None}
        if len(found) > 1:
            problem = "the roles of the node have different targets"
            raise RelationshipError(RoleId(self._node.name), relationship, problem, hint="Change each by its id")
        of_node = self._node.options.relationships.get(relationship, Target()) if role is None else Target()
        return next(iter(found), of_node.patterns) or ()

    def _set(self, role: RoleId | None, relationship: str, target: Target, added: Sequence[str] = ()) -> list[str]:
        select, here = self._node.directory.select, {instance.id for instance in self._node.instances}
        away = [each for each in select([f"{self._node.name}/*"]) if each not in here] if role is None else []
        missed = [each for each in away if self._node.target(each.name, relationship)]
        self._audit("relate", role=role, relationship=relationship, targets=target.patterns, alias=target.alias)
        self._node.relate(self._node.local_name(role) if role is not None else None, relationship, target)
        change = Related(role, relationship, list(target.patterns), target.alias)
        self._runtime.topic(ManagementRole.related.topic).publish(change)
        warnings = [
            f"{relationship}: {new} matches no role, unless one joins later" for new in added if not select([new])
        ]
        warnings += [f"{each} has moved away and keeps its {relationship}. Relate it by its id" for each in missed]
        if role != self.id and not away and (concerned := self._list_concerned(role)):
            warnings += self._describe_unused(concerned, relationship)
        for text in warnings:
            self._node.log("warning", role or RoleId(self._node.name), text)
        return warnings

    def _describe_unused(self, instances: Sequence[RoleInstance], relationship: str) -> list[str]:
        """Return a warning if nothing of some roles refers to a relationship, as after a typing error."""
        used: set[str] = set()
        for instance in instances:
            name = self._node.local_name(instance.id)
            used.update(each.name for each in instance.declared.relationships.values())
            used.update(allow for each in instance.declared.channels.values() if (allow := each.options.allow))
            targets = (self._node.target(name, each) for each in self._node.configured(name))
            used.update(target.alias for target in targets if target is not None and target.alias is not None)
        if relationship in used:
            return []
        subject = "it has no" if len(instances) == 1 else "none of its roles uses a"
        return [f"{subject} relationship {relationship!r}, so this has no effect yet.{nearest(relationship, used)}"]

    def _guard(self, role: RoleId | None, relationship: str, how: How) -> None:
        """Raise where there is no such role, or the node would lose those who manage it."""
        if role is not None:
            self._any_instance(role)
        if role == self.id and relationship == MANAGER and how != "add":
            raise RelationshipError(role, relationship, "managers can be added to a node, but not removed")

    # ------------------------------------------------------------------------------------------ inside

    @property
    def _runtime(self) -> RoleInstance:
        return cast(RoleInstance, self._host)

    @property
    def _node(self) -> Node:
        return cast(Node, self._runtime.node)

    def _any_instance(self, role: RoleId) -> RoleInstance:
        found: dict[RoleId, RoleInstance] = {instance.id: instance for instance in self._node.instances}
        if role not in found:
            elsewhere = self._node.directory.remote(role)
            raise disclose(UnknownRole(role, found, "" if elsewhere is None else elsewhere.home))
        return found[role]

    def _instance(self, role: RoleId) -> RoleInstance:
        if role == self.id:
            raise LifecycleError(f"{role} is the node's own role; it lives as long as the node.")
        return self._any_instance(role)

    @staticmethod
    def _waiting(instance: RoleInstance) -> str | None:
        """Return which handler of a role waits for the current call, if one does."""
        handlers = {id(call) for call in instance.running}
        return next((call.label for call in chain(CURRENT.get()) if id(call) in handlers), None)

    def _audit(self, event: str, **what: Any) -> None:
        """Have the audit log know what is done here and who wants it."""
        handling = CURRENT.get()
        self._node.audit(event, who=handling.caller if handling is not None else self.id, **what)

    def _counted(self) -> dict[str, int]:
        node = self._node
        return {
            "messages": self._messages_of_ended + sum(each.handled for each in node.instances),
            "roles_ended": self._roles_ended,
            "errors": sum(node.errors.values()),
            "dead_letters": node.dead_letter_count,
        }

    def _infos(self) -> list[RoleInfo]:
        """Return the roles there are."""
        now = self._node.time_s
        return [
            RoleInfo(role.id, _class_name(role), role.status.value, now - role.since_s, dormant=role.is_dormant)
            for role in self._node.instances
        ]

    def _ended_infos(self) -> list[RoleInfo]:
        """Return the roles that have ended, the last one last."""
        now = self._node.time_s
        return [msgspec.structs.replace(info, since_s=now - at_s) for info, at_s in self._ended]


def _class_name(instance: RoleInstance) -> str:
    made_of = instance.hosting.role_class
    return f"{made_of.__module__}:{made_of.__qualname__}"


class Node(NodeContext):
    """Hosts role instances. Enter it with `async with`; leaving it stops its roles.

    `native` is the class of its native role, with the options of the constructor. `computing` says where `compute` and
    the making of elements run, if not in worker threads.
    """

    __slots__ = ("_instances", "_native", "closing", "has_changed", "native", "native_id", "network")

    native: RoleInstance

    def __init__(
        self, name: str, directory: Directory | None = None, options: NodeOptions | None = None,
        observers: Sequence[Observer] = (),
        *,
        began_s: float | None = None,
        native: tuple[type[ManagementRole], Mapping[str, Any]] = (ManagementRole, {}),
        computing: ComputeBackend | None = None,
        cache: RunCache | None = None,
    ) -> None:  # fmt: skip
        super().__init__(name, directory, options, observers, began_s, computing, cache)
        self.native_id = RoleId(f"{name}/{NATIVE}")
        self.closing = LazyEvent()
        self.has_changed = False
        """Whether a role has left or a relationship was changed, which the node would forget if it were closed."""
        self.network: RemoteNodes | None = None
        self._native = native
        self._instances: dict[RoleId, RoleInstance] = {}

    async def __aenter__(self) -> Node:
        if self.directory.get(self.native_id) is not None:
            raise ConfigError(f"node {self.name!r}", "there is already a node of this name", hint="Choose another")
        set_library()  # for the connections that are made from here
        self._tasks = anyio.create_task_group()
        await self._tasks.__aenter__()
        self._host_native()
        try:
            await self.native.start()
        except BaseException as error:
            await self.__aexit__(type(error), error, error.__traceback__)
            raise
        return self

    def open_in(self, tasks: TaskGroup) -> None:
        """Open the node without waiting, in place of `async with`; its native role must need no setup.

        Its tasks run in the given group. The caller awaits `stop()` at the end, and then cancels that group.
        """
        self._tasks = tasks
        self._host_native()
        self.native.is_light = True
        self.native.start_at_once()

    def _host_native(self) -> None:
        role_class, options = self._native
        self.native = self.host(ResolvedRole(id=self.native_id, role_class=role_class, options=options))

    async def __aexit__(self, *error: Any) -> bool | None:
        with anyio.CancelScope(shield=True):
            await self.stop()
        self._tasks.cancel_scope.cancel()
        if isinstance(error[1], asyncio.CancelledError):
            return await self._tasks.__aexit__(*error)
        await self._tasks.__aexit__(None, None, None)  # what is raised inside leaves as it is, not in a group
        return False

    # ------------------------------------------------------------------------------------------ roles

    def host(self, hosting: ResolvedRole) -> RoleInstance:
        """Create a role instance; `start()` it then."""
        instance = RoleInstance(self, hosting)
        self.directory.add(instance)
        self._instances[instance.id] = instance
        if self.network is not None:
            self.network.has_come(instance.id)
        return instance

    def arrive(self, instance: RoleInstance) -> None:
        """Add a role that moves here; it goes on once it has left the node where it was, and is started here."""
        self.directory.arrive(instance)
        self._instances[instance.id] = instance

    def abort_arrival(self, instance: RoleInstance) -> None:
        """Remove a role that does not move here after all."""
        self.directory.abort_arrival(instance)
        self._instances.pop(instance.id, None)

    @property
    def instances(self) -> list[RoleInstance]:
        """The role instances in order of creation, the native role first."""
        return list(self._instances.values())

    async def stop(self) -> None:
        """Stop every role, the last created first."""
        for instance in reversed(self.instances):
            await instance.stop()

    def close_idle(self) -> None:
        """Make a node dormant again whose roles are all idle; see `IdleNodes`."""
        instances, self._instances = self.instances, {}
        self.directory.close_node(self.name, [instance.id for instance in instances])
        agent = self.native.role
        for instance in instances:
            instance.close_idle()
        vars(agent).clear()  # it has reference cycles
        self.on_safe_point = self.round_watcher = self.gate = self.tracer = None
        del self.native, self.computing

    def kill(self) -> None:
        """End the node as a crash would: no teardown, and every call to its roles ends with `NodeLost`."""
        with self.directory.bulk():
            for instance in self.instances:
                instance.mark_lost(f"node {self.name} is gone", NodeLost)

    def status_changed(self, change: StatusChange) -> None:
        """Publish a change of status, through the native role and to the observers."""
        if change.role != self.native_id:
            if (topic := self.native.used_topic(ManagementRole.changed.topic)) is not None:
                topic.publish(RoleStatus(change.role, change.status))
            self.observe(change)
            if self.tracer is not None and (instance := self._instances.get(change.role)) is not None:
                self._trace_status(self.tracer, instance)

    def _trace_status(self, tracer: NodeTracer, instance: RoleInstance) -> None:
        if not instance.status.over:
            tracer.buffer.places[instance.id] = self.name
        if instance.status is Status.FAILED:
            tracer.buffer.add_incident(self.time_s, "failed", self.name, instance.id, why=instance.why_lost)
        elif instance.status is Status.STARTING and not (instance.arrived or instance.is_reopened):
            tracer.buffer.add_incident(self.time_s, "started", self.name, instance.id)

    def role_ended(self, role: RoleId) -> None:
        """Remove a role that has ended, and notify the other roles."""
        instance, self.has_changed = self._instances.pop(role), True
        self.directory.remove(instance)
        if not self.directory.closing:
            cast(ManagementRole, self.native.role).role_ended(instance)

    def role_moved(self, role: RoleId, to: str) -> None:
        """Remove a role that goes on on the node `to`."""
        instance, self.has_changed = self._instances.pop(role), True
        self.directory.leave(instance, to)
        if self.tracer is not None:
            self.tracer.buffer.add_incident(self.time_s, "moved", self.name, role, to=to)
        if self.network is not None:
            self.network.bind(role, to)
        cast(ManagementRole, self.native.role).role_ended(instance)

    # ------------------------------------------------------------------------------------------ relationships

    def relate_all(self, role_name: str, targets: Mapping[str, Target]) -> None:
        """Set the relationships of a role that will be hosted here."""
        own = {**self.options.role_relationships, role_name: targets}
        self.options = msgspec.structs.replace(self.options, role_relationships=own)

    def relate(self, role_name: str | None, relationship: str, target: Target) -> None:
        """Change a relationship of a role, or that of all roles but the native one.

        Raises:
            RelationshipError: its alias is not configured, or leads back to itself.
        """
        before, options, self.has_changed = self.options, self.options, True
        if role_name is not None:
            own = {**options.role_relationships.get(role_name, {}), relationship: target}
            changes: dict[str, Any] = {"role_relationships": {**options.role_relationships, role_name: own}}
        else:
            changes = {
                "relationships": {**options.relationships, relationship: target},
                "role_relationships": self._without_own(relationship),
            }
        self.options = msgspec.structs.replace(options, **changes)
        concerned = [
            i
            for i in self.instances
            if self.local_name(i.id) == role_name or (role_name is None and i is not self.native)
        ]
        try:
            for instance in concerned:
                instance.relations.require(relationship)
        except RolecallError:
            self.options = before
            raise
        for instance in concerned:
            instance.relations.refresh()

    def _without_own(self, relationship: str) -> dict[str, dict[str, Target]]:
        """Return the relationships of roles without one that they take from the node; the native role keeps its own."""
        kept = self.target(NATIVE, relationship)
        own = {
            role: {name: target for name, target in targets.items() if name != relationship}
            for role, targets in self.options.role_relationships.items()
        }
        return own if kept is None else {**own, NATIVE: {**own.get(NATIVE, {}), relationship: kept}}
