"""One simulated node, and where it finds the roles of the other nodes of its world."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import chain, filterfalse
from typing import Any, Protocol, cast

import anyio
import msgspec

from rolecall.core.errors import RoleLost, UnknownRole
from rolecall.core.ids import RoleId, is_pattern, matches, select
from rolecall.runtime.hosting.context import NodeOptions
from rolecall.runtime.hosting.node import ManagementRole, Node
from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance, RoleSnapshot
from rolecall.runtime.messaging.directory import NATIVE, Directory, DormantNodes, LocalRole, RemoteBinding
from rolecall.runtime.remote.network import NodeNetwork, RemoteNodes
from rolecall.sim.models.devices import Device, Disk


class SimulatedNodeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A node to open, and to open again after a crash. Without a `device`, computations take no time."""

    name: str
    options: NodeOptions = NodeOptions()
    hostings: Sequence[ResolvedRole] = ()
    native: tuple[type[ManagementRole], Mapping[str, Any]] = (ManagementRole, {})
    device: Device | None = None
    told_by_links: bool = False
    """Whether the node learns over its links alone which roles there are and who is lost, as nodes elsewhere do."""
    opened: Callable[[SimulatedNode], None] = lambda node: None
    """Called with each incarnation of the node once it has its links."""


class NodeTasks:
    """The tasks of a node that is opened without waiting. Unlike a task group, this needs no task of its own."""

    __slots__ = ("running",)

    def __init__(self) -> None:
        self.running: dict[asyncio.Task[None], anyio.CancelScope] = {}

    def start_soon(self, function: Callable[[], Coroutine[Any, Any, None]], *, name: str) -> None:
        """Start a task in the current context."""
        scope = anyio.CancelScope()
        task = asyncio.get_running_loop().create_task(_run_within(scope, function), name=name)
        self.running[task] = scope
        task.add_done_callback(self._remove)

    def _remove(self, task: asyncio.Task[None]) -> None:
        del self.running[task]
        if not self.running:
            self.running.clear()  # which gives its memory back

    async def cancel(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        while self.running:
            for scope in self.running.values():
                scope.cancel()
            await asyncio.wait(list(self.running))


async def _run_within(scope: anyio.CancelScope, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
    with scope:
        await function()


class SimulatedNode:
    """One incarnation of a node: from its start or restart to its end or crash."""

    __slots__ = (
        "address", "alive", "directory", "disk", "has_lost_link", "incarnation", "is_client", "kept", "links", "name",
        "runtime", "spec", "stays_open", "task", "tasks",
    )  # fmt: skip

    kept: dict[RoleId, RoleSnapshot[Any, Any]]
    """Snapshots of the roles: at a restart those of the former incarnation, after the crash those of this one."""
    runtime: Node
    links: NodeNetwork

    def __init__(self, spec: SimulatedNodeSpec, incarnation: int, disk: Disk, directory: WorldDirectory) -> None:
        self.spec, self.incarnation, self.disk, self.directory = spec, incarnation, disk, directory
        self.name, self.alive, self.address = spec.name, True, ""
        self.is_client = False
        """Whether the node was dormant at the start; see `IdleClients`."""
        self.has_lost_link = False
        self.stays_open = False
        """Whether a fault or a test has touched it, so that it does not become dormant again."""
        self.task: asyncio.Task[None] | None = None
        """Ends when the node has closed. An incarnation that was dormant has `tasks`, and this one only at its end."""
        self.tasks: NodeTasks | None = None

    def host(self, snapshots: Mapping[RoleId, RoleSnapshot[Any, Any]]) -> list[RoleInstance]:
        """Host the roles of the node, each from its snapshot if there is one."""
        with self.directory.bulk():
            return [
                self.runtime.host(
                    msgspec.structs.replace(hosting, snapshot=snapshots.get(hosting.id, hosting.snapshot))
                )
                for hosting in self.spec.hostings
            ]

    def find_role(self, role: RoleId) -> object:
        """Return the object of a role of the node, or None."""
        return getattr(self.directory.get(role), "role", None)

    def snapshots(self) -> dict[RoleId, RoleSnapshot[Any, Any]]:
        """Return a snapshot of each role as it is at this moment."""
        own = [instance for instance in self.runtime.instances if instance is not self.runtime.native]
        return {instance.id: instance.snapshot() for instance in own}


# --------------------------------------------------------------------------------------------------------------- roles


class WorldRoles:
    """All roles of a world: the node of each living role, the loss of each that has ended, and who knows of which."""

    def __init__(self, nodes: Mapping[str, SimulatedNode]) -> None:
        self._nodes = nodes
        self.locations: dict[RoleId, str] = {}
        """The living roles of the open nodes."""
        self.losses: dict[RoleId, RoleLost] = {}
        self.dormant = DormantNodes({}, lambda node: None)
        """The nodes that are not open yet; `open` removes the node from them."""
        self._placed: dict[str, tuple[RoleId, ...]] = {}
        self._guests: dict[str, dict[str, None]] = {}
        """For each node, the homes of the roles that have come there."""
        self._interested: dict[str, dict[str, None]] = {}
        """For each node, the others that have a link to it, or have bound or asked for a role with that home."""
        self._patterns: dict[str, _Pattern] = {}

    def get(self, role: RoleId) -> LocalRole | None:
        """Return the instance, or None; open its node if that is dormant."""
        if role in self.dormant:
            self.dormant.open(role.home)
        there = self._nodes.get(self.locations.get(role, role.home))
        for node in chain(() if there is None else (there,), self._nodes.values()):
            if node.alive and (found := node.directory.get(role)) is not None:
                node.stays_open = True
                return found
        return None

    def find(self, role: RoleId) -> LocalRole:
        """Return the instance; raise `RoleLost` for a role that has ended, `UnknownRole` for one that never was."""
        found = self.get(role)
        if found is not None:
            return found
        directories = [node.directory for node in self._nodes.values() if node.alive]
        for directory in directories:
            if (loss := directory.loss(role)) is not None:
                raise loss
        known = (instance.id for directory in directories for instance in directory)
        raise UnknownRole(role, [*known, *self.dormant.ids(native=False)])

    # ------------------------------------------------------------------------------------------ locations

    def place(self, role: RoleId, node: str) -> None:
        """Record that a role lives on a node."""
        self.remove(role)
        self.locations[role] = node
        self._placed[node] = (*self.on(node), role)
        if role.home != node:
            self._guests.setdefault(node, {})[role.home] = None
        for pattern in self._patterns.values():
            pattern.offer(role)

    def remove(self, role: RoleId) -> None:
        """Record that a role lives on no node."""
        if (node := self.locations.pop(role, None)) is not None:
            self._placed[node] = tuple(other for other in self._placed[node] if other != role)

    def make_dormant(self, node: str) -> None:
        """Record that a node is dormant again, and let the others forget their bindings of its roles."""
        audience, roles = self.find_audience(node), self._placed.pop(node)
        for role in roles:
            del self.locations[role]
        self.dormant.roles[node] = _share(tuple(role.name for role in roles if role.name != NATIVE))
        self._interested.pop(node, None)
        for other in audience:
            if not other.directory.forget_dormant(roles, other.links.network):
                self.note_interest(other.name, node)

    def on(self, node: str) -> tuple[RoleId, ...]:
        """Return the living roles of an open node."""
        return self._placed.get(node, ())

    # ------------------------------------------------------------------------------------------ who knows of whom

    def note_interest(self, node: str, of: str) -> None:
        """Record that a node needs to hear of changes to another one, and to the roles with that home."""
        self._interested.setdefault(of, {})[node] = None

    def find_audience(self, node: str) -> list[SimulatedNode]:
        """Return the other living nodes that a change to a node or its roles concerns."""
        names = [name for home in (node, *self._guests.get(node, ())) for name in self._interested.get(home, ())]
        for pattern in self._patterns.values():
            if any(role in pattern.roles for role in self.on(node)):
                names += pattern.askers
        others = (self._nodes.get(name) for name in dict.fromkeys(names) if name != node)
        return [other for other in others if other is not None and other.alive]

    def matching(self, pattern: str, asker: str) -> list[tuple[RoleId, str]]:
        """Return the living roles of open nodes that match a pattern, each with its node, for a node that asks."""
        found = self._patterns.get(pattern)
        if found is None:
            found = self._patterns[pattern] = _Pattern(pattern, self.dormant)
            for role in self.locations:
                found.offer(role)
        found.askers[asker] = None
        return [(role, self.locations[role]) for role in found.roles if role in self.locations]

    def dormant_matching(self, pattern: str) -> list[RoleId]:
        """Return the roles of dormant nodes that match a pattern that has been asked for."""
        found = self._patterns[pattern]
        unopened = [role for role in found.dormant if role not in found.roles]
        return [*unopened, *(role for role in found.roles if role.home in self.dormant.roles)]


@lru_cache(maxsize=64)
def _share(names: tuple[str, ...]) -> tuple[str, ...]:
    return names


class _Pattern:
    """A pattern, the nodes that have asked for it, and the roles that it matches; management roles only by name."""

    __slots__ = ("_is_native", "_text", "askers", "dormant", "roles")

    def __init__(self, text: str, dormant: DormantNodes) -> None:
        self._text, self._is_native = text, text.endswith(f"/{NATIVE}")
        self.askers: dict[str, None] = {}
        self.roles: dict[RoleId, None] = {}
        """Those that have been on an open node."""
        self.dormant = select(text, dormant.ids(native=self._is_native))
        """Those that were dormant when it was first asked for."""

    def offer(self, role: RoleId) -> None:
        """Add a role of an open node if it matches."""
        if (self._is_native or role.name != NATIVE) and matches(self._text, role):
            self.roles[role] = None


class Bind(Protocol):
    """Makes a role of another node reachable from a node."""

    def __call__(self, node: str, role: RoleId, location: str, *, listed: bool) -> None:
        """Bind `role`, which is on the node `location`, on `node`; patterns match it if it is `listed`."""


class WorldDirectory(Directory):
    """The directory of one node: it binds a remote role when a local role first asks for it.

    Binding every role on every node, as real nodes do, would take 10^8 bindings among 10,000 nodes. The role of a
    dormant node is a member of relationships by its name alone, until that node is opened.
    """

    __slots__ = ("_asked", "_bind", "_node", "_patterns", "_roles")

    def __init__(self, node: str, roles: WorldRoles, bind: Bind) -> None:
        super().__init__()
        self._node, self._roles, self._bind = node, roles, bind
        self._asked: dict[str, None] = {}
        self._patterns: tuple[str, ...] = ()

    def add(self, instance: LocalRole) -> None:
        super().add(instance)
        self._roles.place(instance.id, self._node)
        self._roles.losses.pop(instance.id, None)

    def leave(self, instance: LocalRole, to: str) -> None:
        super().leave(instance, to)
        self._roles.place(instance.id, to)

    def localize(self, remote: RemoteBinding) -> None:
        super().localize(remote)
        self._roles.place(remote.id, self._node)

    def close_node(self, node: str, roles: Sequence[RoleId]) -> None:
        self._instances.clear()
        self._roles.make_dormant(node)

    def forget_dormant(self, roles: Sequence[RoleId], network: RemoteNodes) -> bool:
        """Unbind the roles of a node that is dormant again; return whether this one needs no news of it any more."""
        for role in roles:
            if role in self._remotes and network.forget_binding(role):
                del self._remotes[role]
                for instance in cast(Iterable[RoleInstance], self._instances.values()):
                    for relationship in instance.declared.relationships:
                        instance.proxies.pop((relationship, role), None)
        return not any(role in self._remotes or role in self._asked for role in roles)

    def add_remote(self, remote: RemoteBinding) -> None:
        self._roles.note_interest(self._node, remote.id.home)
        super().add_remote(remote)

    def remote(self, role: RoleId) -> RemoteBinding | None:
        found = self._remotes.get(role)
        if found is None and role not in self._instances and role not in self._gone:
            role = RoleId(role)
            if role in self._roles.dormant:
                self._roles.dormant.open(role.home)
            location = self._roles.locations.get(role)
            if location is not None and location != self._node:
                self._bind_silently(role, location, listed=False)
                found = self._remotes.get(role)
            elif location is None and role in self._roles.losses:
                self._gone[role] = self._roles.losses[role].copied()
                self._roles.note_interest(self._node, role.home)
        return found

    def loss(self, role: RoleId) -> RoleLost | None:
        if RoleId(role) in self._roles.dormant:
            return None
        self.remote(role)
        return super().loss(role)

    def _matching(self, pattern: str) -> tuple[RoleId, ...]:
        if pattern not in self._asked:
            self._ask(pattern)
        if not is_pattern(pattern):
            return (role,) if (role := RoleId(pattern)) in self._roles.dormant else super()._matching(pattern)
        if pattern not in self._selected and (dormant := self._roles.dormant_matching(pattern)):
            living = self._living(native=pattern.endswith(f"/{NATIVE}"))
            self._selected[pattern] = (
                tuple(select(pattern, [*living, *filterfalse(set(living).__contains__, dormant)])),
                [],
            )
        return super()._matching(pattern)

    def _ask(self, pattern: str) -> None:
        self._asked[pattern] = None
        if not is_pattern(pattern):
            self._roles.note_interest(self._node, RoleId(pattern).home)
            return
        self._patterns += (pattern,)
        for role, location in self._roles.matching(pattern, self._node):
            if location != self._node and role not in self._gone:
                self._bind_silently(role, location, listed=True)

    def _alive(self, role: RoleId) -> bool:
        return role in self._instances or self.remote(role) is not None

    def _bind_silently(self, role: RoleId, location: str, *, listed: bool) -> None:
        """Bind a role without refreshing relationships: none has changed, or the role that asks gets its answer."""
        known = self._remotes.get(role)
        if known is not None:
            known.listed = known.listed or listed
            return
        opening, self._opening = self._opening, True
        try:
            self._bind(self._node, role, location, listed=listed)
        finally:
            self._opening = opening

    def introduce(self, role: RoleId, location: str, *, was_dormant: bool = False) -> None:
        """Bind a role that is new or has come back, if a local role has asked for it or for a pattern it matches."""
        listed = any(matches(pattern, role) for pattern in self._patterns)
        if not was_dormant:
            if listed and (known := self._remotes.get(role)) is not None and not known.listed:
                known.listed = True  # it was asked for by name before this announcement arrived
                self.changed((role,))
            if listed or role in self._asked or role in self._gone:
                self._bind(self._node, role, location, listed=listed)
        elif listed or role in self._asked:
            self._bind_silently(role, location, listed=listed)
