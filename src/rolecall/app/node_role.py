"""The management role of a node of an application: its services for managers, from roles to the addresses of nodes."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel
import anyio.to_thread
import msgspec

from rolecall.app import portable  # noqa: F401 - registers how the argument of `assign` is encoded
from rolecall.app.resolution import final_role, one_more
from rolecall.app.spec import App, RoleSpec
from rolecall.core.channels import service
from rolecall.core.context import deadline
from rolecall.core.errors import LifecycleError, summary_of
from rolecall.core.ids import RoleId
from rolecall.core.topics import Topic
from rolecall.runtime.hosting.context import Target, check_target
from rolecall.runtime.hosting.node import MANAGER, ManagementRole, RoleInfo

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance
    from rolecall.runtime.remote.network import NodeNetwork


class Contact(msgspec.Struct, frozen=True):
    """A node listens at an address."""

    node: str
    address: str


class LinkInfo(msgspec.Struct, frozen=True):
    """A link: to which life of which node, where that listens, and how much has gone over it.

    The nodes of a worker share their links; `node` is then the first of them.
    """

    node: str
    incarnation: int
    address: str | None
    connected: bool
    sent_bytes: int
    received_bytes: int


class NodeStatus(msgspec.Struct, frozen=True):
    """The status of a node: `roles` are its current roles, and `ended` those that ended most recently."""

    name: str
    incarnation: int
    up_s: float
    application: str | None
    roles: list[RoleInfo]
    ended: list[RoleInfo]
    links: list[LinkInfo]
    counters: dict[str, int]
    dead_letters: int


class MovedRole(msgspec.Struct, frozen=True):
    """A role is on another node; `pause_s` is for how long it has taken no work."""

    role: RoleId
    node: str
    pause_s: float


class NodeRole(ManagementRole):
    """The role that manages a node, `<node>/node`, on every engine.

    Only members of the node's relationship `manager` may call its services.
    """

    assigned = Topic(RoleInfo)
    contact_added = Topic(Contact)
    links: NodeNetwork | None = None
    _on_failed: Callable[[RoleId, str | None, Exception], None] | None = None
    """The deprecated argument `on_failed`."""

    def __init__(self, app: App | None = None) -> None:
        super().__init__()
        self._app = app
        self._specs: dict[RoleId, RoleSpec] | None = None  # there may be thousands of nodes
        """The specifications of roles that the application does not have here."""

    @property
    def application(self) -> str | None:
        """The name of the application that the node belongs to, if any."""
        return self._app.name if self._app is not None else None

    # ------------------------------------------------------------------------------------------ assigning

    @service(allow=MANAGER, concurrent=True)
    async def assign(
        self, spec: RoleSpec, name: str, relationships: dict[str, list[str]] | None = None, start: bool = True
    ) -> RoleId:
        """Create a role on this node; return its id once it is ready and has been announced to the other roles.

        Its main routine, if it has one, then starts. The application's settings for roles of this name apply, `${name}`
        in its values refers to a parameter of the application, and `relationships` are added. With `start=False`, the
        role and its messages wait for `start`. A remote caller's classes are sent as `module:QualName`, and the node
        imports them if its import policy allows it.

        Raises:
            ConfigError: the name is taken or invalid, or importing a class or factory fails or is not allowed.
            LifecycleError: the node has no application.
            RolecallError: loading its elements or its `setup()` failed; the role is then removed.
        """
        app, role = self._require_app(), RoleId(f"{self._node.name}/{name}")
        self._audit("assign", role=role, role_class=str(spec.class_))
        spec = await anyio.to_thread.run_sync(final_role, app, role, spec)
        await self._admit(app, role, spec)
        hosting, targets = await anyio.to_thread.run_sync(one_more, app, role, spec)
        for relationship, patterns in (relationships or {}).items():
            for pattern in patterns:
                check_target(pattern, role, relationship)
            targets[relationship] = Target(tuple(patterns))
        await anyio.lowlevel.checkpoint()  # the thread does not notice that nobody wants this any more
        instance = self._host_one(hosting, targets)
        self._specs = {**(self._specs or {}), role: spec}
        await self._announce(instance)
        if start:
            await self._begin(instance)
        return role

    def _host_one(self, hosting: ResolvedRole, targets: dict[str, Target]) -> RoleInstance:
        if self._node.directory.get(hosting.id) is None:  # else it is refused, and keeps what it has
            self._node.relate_all(hosting.id.name, targets)
        return self._node.host(hosting)

    @service(allow=MANAGER, concurrent=True)
    async def start(self, role: RoleId) -> None:
        """Start a role that was assigned with `start=False`: set it up, then begin its main routine."""
        self._audit("start", role=role)
        await self._begin(self._instance(role))

    async def _begin(self, instance: RoleInstance) -> None:
        await instance.start()
        await self._heard()
        if instance.has_main:
            instance.start_main(partial(self._main_ended, instance))

    def _main_ended(self, instance: RoleInstance, error: Exception | None) -> None:
        if error is not None:
            why = f"its main routine failed: {summary_of(error)}"
            self._node.spawn(lambda: instance.fail(why), f"fail {instance.id}")
        self._routine_ended(instance.id, "main", error)

    # ------------------------------------------------------------------------------------------ moving

    @service(allow=MANAGER, concurrent=True)
    async def move(self, role: RoleId, to: str, timeout_s: float | None = None) -> MovedRole:
        """Move a role of this node to another node; return once it has resumed there.

        The role keeps its id, and no message is lost. Its state and the contents of its elements move with it;
        `setup()` runs on the new node and `teardown()` on this one. Its main routine and resumable tasks exit at their
        next safe point and are called again with the state. Its other handlers finish first. They may take until
        `timeout_s` or the caller's deadline, if there is one.

        Raises:
            ConfigError: there is no such node, or it may not import the classes of the role.
            LifecycleError: the role is not ready, or its work has not ended within 30 s; it stays on this node.
            DeadlineExceeded: `timeout_s` has passed. A role that was already being handed over still moves.
        """
        self._audit("move", role=role, to=to)
        waiting = self._waiting(self._instance(role))
        if waiting is not None:
            raise LifecycleError(f"{role} cannot be moved by a call for which its own handler {waiting} waits.")
        with deadline(math.inf if timeout_s is None else timeout_s):
            return await self._move(role, to)

    async def _move(self, role: RoleId, to: str) -> MovedRole:
        raise LifecycleError(f"{role} cannot move: node {self._node.name!r} is not part of a run.")

    def _spec_of(self, role: RoleId) -> RoleSpec:
        """Return the specification of a role that is here."""
        found = (self._specs or {}).get(role)
        return found if found is not None else self._require_app().roles[role.home][role.name]

    # ------------------------------------------------------------------------------------------ where it is

    @service(allow=MANAGER)
    async def status(self) -> NodeStatus:
        """Return the status of the node and its roles."""
        node = self._node
        return NodeStatus(
            name=node.name,
            incarnation=node.incarnation,
            up_s=anyio.current_time() - node.opened_s,
            application=self.application,
            roles=self._infos(),
            ended=self._ended_infos(),
            links=self._link_infos(),
            counters=self._counted(),
            dead_letters=node.dead_letter_count,
        )

    @service(allow=MANAGER)
    async def open_nodes(self) -> list[str] | None:
        """Return the open nodes of this process if others are dormant, and otherwise None."""
        directory = self._node.directory
        if directory.dormant is None or not directory.dormant.roles:
            return None
        return [instance.id.home for instance in directory if instance.id.name == self.id.name]

    @service(allow=MANAGER)
    async def contacts(self) -> dict[str, str]:
        """Return the known addresses of other nodes; empty if all nodes are in one process."""
        if self.links is None:
            return {}
        hosts = {**self.links.contacts, self.links.manager.me.name: self.links.manager.me.address}
        found = {node: at for host, at in hosts.items() if at is not None for node in self._list_nodes(host)}
        found.pop(self._node.name, None)
        return found

    def _list_nodes(self, host: str) -> list[str]:
        """Return the nodes of the application on a host; one of several has a further node for its links."""
        nodes = [] if self.links is None else self.links.network.nodes_of(host)
        return nodes[1:] or [host]

    @service(allow=MANAGER)
    async def add_contacts(self, contacts: dict[str, str]) -> None:
        """Record the addresses of other nodes; a link is opened when there is something to send."""
        self._audit("add_contacts", contacts=contacts)
        if self.links is None:
            raise LifecycleError(f"node {self._node.name!r} has no links: its nodes are all in one process.")
        self.links.add_contacts(contacts)
        for name, address in contacts.items():
            self._runtime.topic(NodeRole.contact_added.topic).publish(Contact(name, address))

    def _link_infos(self) -> list[LinkInfo]:
        links = self.links.manager.links.values() if self.links is not None else ()
        return [
            LinkInfo(
                self._list_nodes(link.peer.name)[0],
                link.peer.incarnation,
                link.peer.address,
                link.connected,
                link.sent_bytes,
                link.received_bytes,
            )
            for link in links
        ]

    # ------------------------------------------------------------------------------------------ to be extended

    async def _admit(self, app: App, role: RoleId, spec: RoleSpec) -> None:
        """Raise `ConfigError` where a role may not be imported here."""

    async def _announce(self, instance: RoleInstance) -> None:
        """Tell all nodes of a new role."""
        info = next(info for info in self._infos() if info.role == instance.id)
        self._runtime.topic(NodeRole.assigned.topic).publish(info)

    async def _heard(self) -> None:
        """Wait until the subscriptions made so far are acknowledged."""
        if self.links is not None:
            await self.links.network.subscribed()

    def _routine_ended(self, role: RoleId, phase: str, error: Exception | None) -> None:
        """Report the end of a main routine, or a failed setup."""
        if error is not None and phase == "main" and self._on_failed is not None:
            self._on_failed(role, self._spec_of(role).on_failure, error)
        elif error is not None:
            self._node.log("error", role, f"failed in {phase}: {summary_of(error)}")

    def _require_app(self) -> App:
        if self._app is None:
            hint = "Run one on it with `rolecall run --engine nodes`; its roles live as long as the run"
            raise LifecycleError(f"node {self._node.name!r} has no application. {hint}.")
        return self._app
