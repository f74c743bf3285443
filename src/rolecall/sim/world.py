"""A world: many nodes on one virtual loop, over one modelled network, and the faults that hit them."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal, TypeAlias, cast

import anyio
import msgspec
from anyio.abc import TaskGroup

from rolecall.core.errors import ConfigError, NodeLost, RoleLost, nearest
from rolecall.core.ids import RoleId
from rolecall.core.records import Observer, Record, Status, StatusChange
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.messaging.directory import DormantNodes
from rolecall.runtime.messaging.invocation import WHY_STOPPED
from rolecall.runtime.messaging.topics import SUBSCRIBE_S
from rolecall.sim.faults.faults import StateKind
from rolecall.sim.idle import IdleClients, SimulatedLinks
from rolecall.sim.log import EventLog
from rolecall.sim.loop.loop import VirtualLoop
from rolecall.sim.models.devices import Device, Disk, ModelledComputing
from rolecall.sim.models.network import LinkModel, NetworkModel
from rolecall.sim.node import NodeTasks, SimulatedNode, SimulatedNodeSpec, WorldDirectory, WorldRoles
from rolecall.sim.transport.delivery import CutKind, SimulatedNetwork, Transport, link_limits
from rolecall.sim.transport.frames import FramesTransport, PassingFrame, Watcher
from rolecall.sim.transport.sockets import BytesTransport
from rolecall.wire.link.limits import LinkLimits

TransportName: TypeAlias = Literal["frames", "bytes"]
TRANSPORTS: Final[Mapping[str, Callable[[SimulatedNetwork], Transport]]] = {
    "frames": FramesTransport,
    "bytes": BytesTransport,
}
SECRET: Final = b"shared by all nodes of a simulation"
DEFAULT_LINK: Final = LinkModel(latency_s=0.0005)
"""The link between two nodes of a world that is given no network model."""
_SILENT: Final = logging.Logger("rolecall.crashed")
"""The logger of crashed nodes: their teardown must not log, since a node that lost its power would not."""
_SILENT.disabled = True
_COLLECT_EVERY: Final = 8_192
"""Closed clients after which their reference cycles are freed; they are too old for the scheduler's collections."""
_COLLECT_AFTER_BYTES: Final = 256 * 2**20
"""Traffic after which a restart frees the cycles of crashed nodes; small models rarely pay for that collection."""
_ENDED: Final = frozenset({Status.STOPPED.value, Status.FAILED.value})


class _AllNodes(Mapping[str, SimulatedNode]):
    """The open and the dormant nodes of a world; reading a dormant one opens it."""

    def __init__(self, opened: Mapping[str, SimulatedNode], roles: WorldRoles) -> None:
        self._opened, self._roles = opened, roles

    def __getitem__(self, name: str) -> SimulatedNode:
        if name in self._roles.dormant.roles:
            self._roles.dormant.open(name)
        return self._opened[name]

    def __contains__(self, name: object) -> bool:
        return name in self._opened or name in self._roles.dormant.roles

    def __iter__(self) -> Iterator[str]:
        return iter([*self._opened, *self._roles.dormant.roles])

    def __len__(self) -> int:
        return len(self._opened) + len(self._roles.dormant.roles)


class World:
    """Simulated nodes and their faults; create one on a `VirtualLoop` and use it as an async context manager.

    Args:
        loop: the running loop.
        network: the model that decides when a message arrives.
        transport: `frames`, where links pass chunks to each other, or `bytes`, through grpclib and HTTP/2.
        observers: called with every record of every living node.
        log: records every event.
        limits: the link limits of each node.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        network: NetworkModel | None = None,
        *,
        transport: TransportName = "frames",
        observers: Sequence[Observer] = (),
        log: EventLog | None = None,
        limits: LinkLimits | None = None,
    ) -> None:
        if transport not in TRANSPORTS:
            problem = f"there is no transport {transport!r}.{nearest(transport, TRANSPORTS)}"
            raise ConfigError("transport", problem, hint=", ".join(TRANSPORTS))
        self.loop, self.log, self.observers = loop, log or EventLog(), list(observers)
        model = network or NetworkModel(loop.seed, DEFAULT_LINK)
        model.begin(loop.now_s())
        self.network = SimulatedNetwork(model, loop, self.log)
        self.limits = link_limits(limits)
        self.began_s = self.log.began_s = loop.now_s()
        self.open_nodes: dict[str, SimulatedNode] = {}
        """The last incarnation of each node that is not dormant."""
        self.roles = WorldRoles(self.open_nodes)
        self.nodes: Mapping[str, SimulatedNode] = _AllNodes(self.open_nodes, self.roles)
        """The last incarnation of each node; reading a dormant one opens it."""
        self.on_crashed: Callable[[str], None] = lambda node: None
        """Called with the name of a node that has crashed."""
        self.on_restarted: Callable[[str, list[RoleInstance]], None] = lambda node, roles: None
        """Called with the roles of a restarted node once they are ready."""
        self.on_link: Callable[[str, str, str | None], None] = lambda node, peer, why_lost: None
        """Called with a node and its peer when they are linked, and with the reason when that link is lost."""
        self.on_event: list[Callable[[], None]] = []
        """Called after each event."""
        self.sent_bytes = self.sent_messages = 0
        """What roles have sent to other nodes so far: their messages, and the bytes of arguments and results."""
        self.on_sending: list[Callable[[str], None]] = []
        """Called with the name of a node, before one of these messages is counted."""
        self.failure: Callable[[Exception], None] = lambda error: loop.call_exception_handler(
            {"message": "an error in a simulated world", "exception": error}
        )
        """Called with an error of the world itself, such as a restart that failed."""
        self._network_before = loop.network
        self._transport: Transport = TRANSPORTS[transport](self.network)
        self.idle: IdleClients | None = None
        """Present if nodes have been left dormant."""
        self._throttled: dict[str, Device] = {}  # of closed clients, whose cores keep their credit
        self._forgotten = self._collected_at_bytes = 0
        self._restarts: dict[asyncio.Task[None], str] = {}
        self._closing = False

    async def __aenter__(self) -> World:
        self.loop.explain.append(self.explain)
        return self

    async def __aexit__(self, *error: object) -> None:
        with anyio.CancelScope(shield=True):
            await self.close()
        self.loop.explain.remove(self.explain)
        self.loop.network = self._network_before

    # ------------------------------------------------------------------------------------------ nodes

    async def open(self, spec: SimulatedNodeSpec) -> SimulatedNode:
        """Open a node. Its roles are not hosted yet (`SimulatedNode.host`), nor started (`start`)."""
        if spec.name in self.nodes:
            raise ConfigError(f"node {spec.name!r}", "there is already a node of this name", hint="Choose another")
        return await self._open(self._add(spec, 1, Disk()))

    def leave_dormant(self, nodes: DormantNodes) -> None:
        """Add nodes by their names alone, with the transport `frames`; `nodes.open` calls `open_dormant`."""
        assert isinstance(self._transport, FramesTransport)
        self.roles.dormant = nodes
        self.idle = IdleClients(self._transport, self.nodes, self.limits)

    def open_dormant(self, spec: SimulatedNodeSpec, start_roles: Callable[[Node], None]) -> None:
        """Open a dormant node without waiting; `start_roles` hosts and starts its roles, in the node's context."""
        if spec.name in self._throttled:
            spec = msgspec.structs.replace(spec, device=self._throttled.pop(spec.name))
        node = self._add(spec, 1, Disk())
        node.is_client, node.tasks = True, NodeTasks()
        self.loop.context(node.name).run(self._open_at_once, node, start_roles)
        for other in self.roles.find_audience(node.name):
            for role in self.roles.on(node.name):
                other.directory.introduce(role, node.name, was_dormant=True)

    def may_close(self, name: str) -> bool:
        """Return whether a client could become dormant again without any effect on the simulation."""
        node = self.open_nodes[name]
        return not node.stays_open and self._is_at_rest(node)

    def forget(self, name: str) -> None:
        """Free what is left of a client that has become dormant again."""
        node = self.open_nodes.pop(name)
        node.alive, device = False, node.spec.device  # for announcements that are on their way
        if device is not None and device.profile.throttle is not None:
            self._throttled[name] = device
        self._transport.close(name)
        self._forgotten += 1
        if not self._forgotten % _COLLECT_EVERY:
            gc.collect()

    def _open_at_once(self, node: SimulatedNode, start_roles: Callable[[Node], None]) -> None:
        assert self.idle is not None and isinstance(self._transport, FramesTransport)
        self._make_runtime(node).open_in(cast(TaskGroup, node.tasks))
        node.address = self._transport.open_at_once(self._make_links(node).manager)
        node.spec.opened(node)
        self.idle.activate(node)
        start_roles(node.runtime)

    def _add(self, spec: SimulatedNodeSpec, incarnation: int, disk: Disk) -> SimulatedNode:
        if spec.device is not None:
            spec.device.claimed_bytes = 0  # the roles load their elements again
        directory = WorldDirectory(spec.name, WorldRoles({}) if spec.told_by_links else self.roles, self._bind)
        node = self.open_nodes[spec.name] = SimulatedNode(spec, incarnation, disk, directory)
        return node

    async def _open(self, node: SimulatedNode) -> SimulatedNode:
        opened = self.loop.create_future()
        node.task = self.loop.create_task(
            self._run(node, opened), name=f"node {node.name}", context=self.loop.context(node.name)
        )
        await asyncio.wait((node.task, opened), return_when=asyncio.FIRST_COMPLETED)
        if node.task.done():
            await node.task  # raises the error that kept it from opening
        return node

    def _count_sent(self, node: str, size: int) -> None:
        for listener in self.on_sending:
            listener(node)
        self.sent_bytes += size
        self.sent_messages += 1

    def _make_runtime(self, node: SimulatedNode) -> Node:
        spec = node.spec
        computing = ModelledComputing(spec.device, self.loop, spec.name, node.disk, node.find_role)
        node.runtime = Node(
            spec.name, node.directory, spec.options, [partial(World._observe, self, node)], began_s=self.began_s,
            native=spec.native, computing=computing,
        )  # fmt: skip
        node.runtime.incarnation = node.incarnation
        return node.runtime

    def _make_links(self, node: SimulatedNode) -> SimulatedLinks:
        links = node.links = SimulatedLinks(
            node.runtime, secret=SECRET, limits=self.limits,
            on_joined=partial(World._linked, self, node), on_lost=partial(World._lost, self, node),
        )  # fmt: skip
        links.idle, links.network.on_sent = self.idle, partial(self._count_sent, node.name)
        return links

    async def _run(self, node: SimulatedNode, opened: asyncio.Future[None]) -> None:
        """Run a node with its links until it is told to close, in a task of its own, from which its tasks inherit."""
        async with self._make_runtime(node), self._make_links(node):
            node.address = await self._transport.open(node.links.manager)
            node.spec.opened(node)
            opened.set_result(None)
            await node.runtime.closing.wait()
            if node.alive:
                self._transport.close(node.name)

    def _begin_closing(self, node: SimulatedNode) -> None:
        node.runtime.closing.set()
        if node.task is None:
            context = self.loop.context(node.name)
            node.task = self.loop.create_task(self._close_client(node), name=f"node {node.name}", context=context)

    async def _close_client(self, node: SimulatedNode) -> None:
        assert node.tasks is not None
        if node.alive:
            self._transport.close(node.name)
        await node.links.manager.close()
        await node.runtime.stop()
        await node.tasks.cancel()

    async def start(self, instance: RoleInstance) -> None:
        """Start a role in the context of its node; return when it is ready and its subscriptions are acknowledged."""
        node = instance.node.name

        async def start() -> None:
            await instance.start()
            await self.nodes[node].links.network.subscribed()

        await self.loop.create_task(start(), name=f"start {instance.id}", context=self.loop.context(node))

    def living(self) -> Iterator[SimulatedNode]:
        """Return the open nodes that have not crashed, in the order in which they were opened."""
        return (node for node in list(self.open_nodes.values()) if node.alive)

    def node(self, name: str) -> SimulatedNode:
        """Return the last incarnation of a node; raise `ConfigError` if there is no node of that name."""
        found = self.nodes.get(name)
        if found is None:
            known = list(self.nodes)
            raise ConfigError(f"node {name!r}", f"there is no such node.{nearest(name, known)}", hint=", ".join(known))
        found.stays_open = True
        return found

    async def close(self) -> None:
        """Close all nodes, and wait until their tasks have ended."""
        self._closing = True
        self.loop.scheduler.resume_all()
        for restart in list(self._restarts):
            restart.cancel()
        self.end_together()
        if self.idle is not None:
            self.idle.close()
        for node in self.living():
            if not self._is_at_rest(node) or len(node.runtime.instances) > 1:
                self._begin_closing(node)
        for node in list(self.open_nodes.values()):
            if node.task is not None:
                await asyncio.wait([node.task])
        self.network.forget_cuts()

    def _is_at_rest(self, node: SimulatedNode) -> bool:
        """Return whether a client has no task, link or timer."""
        if self.idle is None or node.tasks is None:
            return False
        return not node.tasks.running and node.name not in self.idle.active

    def end_together(self) -> None:
        """Let the roles of all nodes end without any being told of the others."""
        for node in self.living():
            node.directory.closing = True

    # ------------------------------------------------------------------------------------------ roles of other nodes

    def _bind(self, node: str, role: RoleId, location: str, *, listed: bool) -> None:
        links, other = self.nodes[node].links, self.nodes[location]
        links.add_contacts({location: other.address})
        instance = other.directory.get(role)
        links.network.bind(instance.id if instance is not None else role, location, listed=listed)

    def introduce(self, name: str, *, again: bool = False) -> None:
        """Announce the roles of a node to the nodes that they concern, half a round trip from now."""
        self._announce(name, self._introduce, self.nodes[name], again)

    async def wait_until_known(self, name: str) -> None:
        """Wait until what `introduce` has just announced has arrived, and the handlers there have subscribed."""
        audience = self.roles.find_audience(name)
        await asyncio.sleep(max((self.network.model.round_trip_s(name, each.name) for each in audience), default=0))
        with anyio.move_on_after(SUBSCRIBE_S):  # any of them may be cut off
            for other in audience:
                if other.alive:
                    await other.links.network.subscribed()

    def announce_loss(self, name: str, why: str) -> None:
        """Tell those whom it concerns that this incarnation of a node is lost, half a round trip from now."""
        self._announce(name, self._disconnect, self.node(name), why)

    def announce_crash(self, name: str, how: CutKind) -> None:
        """Tell the nodes that would notice a crash later than a conductor, or never; call this before `crash`."""
        after_s = 0 if how == "reset" else self.limits.heartbeat_timeout_s
        self.loop.at(self.loop.now_s() + after_s, None, self._announce, name, self._forget, self.node(name), how)

    def _forget(self, other: SimulatedNode, lost: SimulatedNode, how: CutKind) -> None:
        if lost.alive:  # the fault has had no effect
            return
        link = other.links.manager.link_to(lost.name)
        # After a reset, only the side that dials learns that nothing listens any more.
        if link is None or not link.confirmed or (how == "reset" and link.dialled is None):
            self._disconnect(other, lost, "its node has crashed")

    def _disconnect(self, other: SimulatedNode, lost: SimulatedNode, why: str) -> None:
        if other.alive and not self._closing and self.nodes[lost.name] is lost:
            other.links.manager.fence(lost.name, lost.incarnation, why)
            other.links.disconnect(lost.name, why)

    def _announce(self, name: str, callback: Callable[..., None], *args: Any) -> None:
        """Call `callback(other, *args)` as each node that knows of `name`, when a message from that would reach it."""
        now_s, model = self.loop.now_s(), self.network.model
        for other in self.roles.find_audience(name):
            self.loop.at(now_s + model.round_trip_s(name, other.name) / 2, other.name, callback, other, *args)

    def _introduce(self, other: SimulatedNode, newcomer: SimulatedNode, again: bool) -> None:
        if not (other.alive and newcomer.alive) or self._closing:
            return
        if again:
            other.links.disconnect(newcomer.name, "it has been restarted")
        with other.directory.bulk():
            for role in self.roles.on(newcomer.name):
                other.directory.introduce(role, newcomer.name)

    def _role_ended(self, node: SimulatedNode, role: RoleId) -> None:
        self.roles.remove(role)
        if not self._closing and not node.directory.closing:
            loss = self.roles.losses[role] = node.directory.loss(role) or RoleLost(role, WHY_STOPPED, "none")
            self._announce(node.name, self._unbind, role, loss, node.name)

    def _unbind(self, other: SimulatedNode, role: RoleId, loss: RoleLost, home: str) -> None:
        is_name_reused = self.roles.locations.get(role) == home and loss.why == WHY_STOPPED  # its own news follows
        if other.alive and (role not in self.roles.locations or is_name_reused):
            other.links.network.unbind(role, loss.copied())

    # ------------------------------------------------------------------------------------------ events

    def note(self, node: str, kind: str, **facts: Any) -> None:
        """Log an event of now."""
        self.log.add(self.loop.now_s(), node, kind, **facts)
        self._notify()

    def _notify(self) -> None:
        for listener in self.on_event:
            listener()

    def _observe(self, node: SimulatedNode, record: Record) -> None:
        """Log a record and pass it to the observers, unless its node has crashed."""
        if not node.alive:
            return
        self.log.record(self.loop.now_s(), node.name, record)
        for observer in self.observers:
            observer(record)
        if isinstance(record, StatusChange) and record.status in _ENDED and not node.spec.told_by_links:
            self.loop.call_soon(self._role_ended, node, record.role)
        self._notify()

    def _linked(self, node: SimulatedNode, peer: str) -> None:
        self.roles.note_interest(node.name, peer)
        if self.idle is not None:
            if self.idle.is_restoring:
                return
            self.idle.forget(node.name, peer)
            self.idle.activate(node)
        if node.alive:
            self.note(node.name, "linked", peer=peer)
            self.on_link(node.name, peer, None)

    def _lost(self, node: SimulatedNode, peer: str, why: str) -> None:
        if node.alive and not self._closing:
            node.has_lost_link = node.stays_open = self.node(peer).has_lost_link = True
            self.note(node.name, "lost", peer=peer, why=why)
            self.on_link(node.name, peer, why)

    def watch(self, watcher: Watcher) -> None:
        """Call `watcher` with each frame, when a node is about to send it and when another has received it.

        A test can thus inject a fault at that very moment. Only the transport `frames` can do this.
        """
        if not isinstance(self._transport, FramesTransport):
            raise ConfigError("watch", "the transport `bytes` sees no frames", hint="Use the transport `frames`")

        def watch(frame: PassingFrame) -> None:
            try:
                watcher(frame)
            except Exception as error:  # the link would take it for its own
                self.failure(error)

        self._transport.watchers.append(watch)

    def explain(self) -> list[str]:
        """Return a line for each handler that has not ended and for each call without an answer."""
        lines: list[str] = []
        for node in self.living():
            for instance in node.runtime.instances:
                lines += [f"{call.label} handles a message of {call.caller}" for call in instance.running]
            lines += [f"node {node.name} waits for an answer of {text}" for text in node.links.network.unanswered()]
        return lines

    # ------------------------------------------------------------------------------------------ faults of nodes

    def crash(self, name: str, *, how: CutKind = "silence") -> None:
        """End a node as by a power failure; with `reset`, as by the end of its process, which others see at once."""
        node = self.node(name)
        if not node.alive or self._closing:
            return
        self.note(name, "crash", how=how)
        if self.idle is not None:
            self.idle.note_crash(node)
        node.kept = node.snapshots()
        node.alive = False
        node.directory.closing = True
        self._transport.crash(name, how)
        for role in self.roles.on(name):
            self.roles.remove(role)
            self.roles.losses[role] = NodeLost(role, "its node has crashed", "none")
        self.loop.scheduler.resume(name)
        node.runtime.logger = _SILENT
        node.runtime.kill()
        self._begin_closing(node)
        self.on_crashed(name)

    def restart(self, name: str, *, state: StateKind = "none") -> None:
        """Start a new incarnation of a node, with the state of its roles or without; crash it first if it is alive."""
        if self._closing:
            return
        if self.node(name).alive:
            self.crash(name)
        task = self.loop.create_task(self._restart(self.node(name), state), name=f"restart {name}")
        self._restarts[task] = name
        task.add_done_callback(lambda done: self._restarts.pop(done, None))

    def is_restarting(self, name: str) -> bool:
        """Return whether a new incarnation of a node is being started."""
        return name in self._restarts.values()

    async def _restart(self, before: SimulatedNode, state: StateKind) -> None:
        name = before.name
        try:
            self.note(name, "restart", state=state)
            self.loop.scheduler.resume(name)  # a pause while it was down was not that of this incarnation
            node = self._add(before.spec, before.incarnation + 1, before.disk)
            node.is_client, node.stays_open = before.is_client, True
            await self._open(node)
            if self.idle is not None:
                self.idle.activate(node)
            node.kept = before.kept if state == "kept" else {}
            hosted = node.host(node.kept)
            if not node.spec.told_by_links:
                self.introduce(name, again=True)
            for instance in hosted:
                await self.start(instance)
            self.on_restarted(name, hosted)
            if self.sent_bytes - self._collected_at_bytes > _COLLECT_AFTER_BYTES:
                self._collected_at_bytes = self.sent_bytes
                del before
                gc.collect()
        except Exception as error:
            self.failure(error)

    def pause(self, name: str) -> None:
        """Suspend a node: messages to it wait."""
        self.note(self.node(name).name, "pause")
        self._restore_links(name)
        self.loop.scheduler.pause(name)

    def _restore_links(self, name: str, but: Container[str] = ()) -> None:
        """Restore the released links of a node before a fault, which their heartbeats must detect."""
        if self.idle is not None:
            self.idle.restore_all(name, but)

    def resume(self, name: str) -> None:
        """End a pause."""
        self.note(name, "resume")
        self.loop.scheduler.resume(name)

    def slow(self, name: str, factor: float) -> None:
        """Multiply the time that new computations of a node take; 1 is normal."""
        device = self.node(name).spec.device
        if device is None:
            raise ConfigError(
                f"node {name!r}", "it has no device, so its computations take no time", hint="Give it a device"
            )
        self.note(name, "slow", factor=factor)
        device.slow = factor

    def skew(self, name: str, offset_s: float, rate: float = 1.0) -> None:
        """Set the clock of a node forward, and let it run at another rate."""
        self.note(self.node(name).name, "skew", offset_s=offset_s, rate=rate)
        self.loop.skew(name, offset_s, rate)

    def fill_disk(self, name: str, free_bytes: int | None) -> None:
        """Limit the free space on the disk of a node; None removes the limit."""
        self.node(name).disk.limit(free_bytes)
        self.note(name, "disk", free_bytes=free_bytes)

    # ------------------------------------------------------------------------------------------ faults of the network

    def cut(self, a: str, b: str, *, both: bool = True, how: CutKind = "reset") -> int:
        """Block messages between two nodes, or only from `a` to `b`; return a token for `mend`."""
        self.note("", "cut", a=self.node(a).name, b=self.node(b).name, both=both, how=how)
        if self.idle is not None:
            self.idle.restore(a, b)
        return self.network.cut(a, b, both=both, how=how)

    def partition(self, groups: Iterable[Iterable[str]], *, how: CutKind = "reset") -> int:
        """Block messages between groups of nodes; unnamed nodes form one more group. Return a token for `mend`."""
        parts = [list(group) for group in groups]
        self.note("", "partition", groups=" | ".join(map(",".join, parts)), how=how)
        for group in parts:
            members = set(group)
            for name in group:
                self._restore_links(name, but=members)
        return self.network.partition(parts, how=how)

    def isolate(self, name: str, *, how: CutKind = "reset") -> int:
        """Block all messages to and from a node; return a token for `mend`."""
        self.note(self.node(name).name, "isolate", how=how)
        self._restore_links(name)
        return self.network.isolate(name, how=how)

    def mend(self, token: int) -> None:
        """Undo one cut, partition or isolation."""
        self.note("", "mend")
        self.network.mend(token)

    def heal(self, a: str | None = None, b: str | None = None) -> None:
        """Undo all cuts between two nodes, of one node, or of all."""
        self.note("", "heal", a=a, b=b)
        self.network.heal(a, b)
