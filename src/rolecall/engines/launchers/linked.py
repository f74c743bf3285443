"""Nodes in other processes: the conductor reaches their agents over links."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar, cast

import anyio
import anyio.to_thread

from rolecall.app.node_role import MovedRole
from rolecall.core.channels import Bound, Unbound, service
from rolecall.core.context import caller
from rolecall.core.errors import LifecycleError, NotAllowed, QuorumMissed, RolecallError
from rolecall.core.groups import Group
from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import PrivacyRelease, Spending
from rolecall.core.relationships import many
from rolecall.engines.conductor.conductor import Conductor
from rolecall.engines.conductor.connections import AgentFailed
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import OnControl
from rolecall.engines.node.agent import Agent, ConductorApi
from rolecall.engines.node.relaying import RelayedFrames
from rolecall.engines.node.reports import RoleLocations, unpacked
from rolecall.engines.node.stacks import blocked_at
from rolecall.engines.node.transfers import CALLED_IN_PARTS, call_in_parts, move_on_when_stalled, set_link_limits
from rolecall.runtime.hosting.context import Target
from rolecall.runtime.hosting.group_calls import LocalGroupCall
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import ResolvedRole
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Link
from rolecall.wire.transport.identity import TlsFiles, is_stopped

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import RoleInstance

T = TypeVar("T")


class LinkedNodes(ConductorApi):
    """Connections over links, as a role: agents call its services, and it calls theirs.

    Each node is told of every role. `conductor` is set before the first node joins.
    """

    agents: Group[Agent] = many()
    conductor: Conductor

    def __init__(self, run: RunState, links: NodeNetwork) -> None:
        self._run, self._links = run, links
        self._nodes: dict[RoleId, str] = {}
        self._incarnations: dict[str, int] = {}
        self._deliveries = Counter[str]()
        """How many parts of large arguments are in transit to each node."""
        self._delivered_s: dict[str, float] = {}
        self._closed = False
        self._news: asyncio.Queue[tuple[Callable[..., Any], tuple[Any, ...], asyncio.Future[None]]] = asyncio.Queue()

    @classmethod
    async def on(cls, node: Node, run: RunState, links: NodeNetwork) -> LinkedNodes:
        """Host the role on a node that has these links."""
        limits = run.app.limits
        wire = links.manager.limits.session.wire.with_message_limits(limits.message_bytes, limits.message_arrays)
        node.wire_limits = wire
        set_link_limits(links.manager, wire)
        agents = Target(tuple(f"{name}/{NATIVE}" for name in run.app.nodes))
        node.relate_all(run.conductor.name, {"agents": agents})
        instance = node.host(ResolvedRole(id=run.conductor, role_class=cls, options={"run": run, "links": links}))
        await instance.start()
        return cast(LinkedNodes, instance.role)

    async def setup(self) -> None:
        cast("RoleInstance", self._host).spawn(self._broadcast, f"{self.id}: announcements")

    @property
    def timeout_s(self) -> float:
        """See `Connections`."""
        return self._links.manager.heartbeat_timeout_s

    def joined(self, peer: str) -> None:
        """Add a node that there is a link to, unless it is none of the application."""
        if peer in self._run.app.nodes:
            self._run.audit("join", who=peer)
            agent = RoleId.of(peer, NATIVE)
            self._nodes[agent] = peer
            if (link := self._links.manager.links.get(peer)) is not None:
                self._incarnations[peer] = link.peer.incarnation
            self._links.network.bind(agent, peer)
            self.conductor.joined(peer)
        else:
            self._links.disconnect(peer, "it is not a node of this application")

    def lost(self, peer: str, why: str) -> None:
        """Judge the loss of a link."""
        if peer in self._run.app.nodes:
            self.conductor.lose(peer, why)

    def disconnect(self, node: str, why: str) -> None:
        """See `Connections`."""
        incarnation = self._incarnations.pop(node, None)
        if incarnation is not None:
            self._links.manager.fence(node, incarnation, why)
        self._links.disconnect(node, why)
        if not self._closed:
            self._run.audit("leave", who=node, why=why)
        _ = self._queue(Agent.lose_node, node, why, incarnation)

    # ------------------------------------------------------------------------------------------ calling

    def agent(self, node: str) -> Agent:
        """See `Connections`."""
        return self.agents[RoleId.of(node, NATIVE)]

    async def call(
        self,
        channel: Unbound[Agent, ..., T],
        plan: Mapping[str, tuple[Any, ...]],
        failures: dict[str, Exception] | None = None,
        deadline_s: float | None = None,
    ) -> AsyncIterator[tuple[str, T]]:
        """See `Connections`; arguments that several nodes have in common are serialised once."""
        if channel.name in CALLED_IN_PARTS:
            for answered in (await self._call_in_parts(channel.name, plan, failures, deadline_s)).items():
                yield answered
            return
        bound: dict[int, Bound[Agent, T]] = {}
        calls = {
            RoleId.of(node, NATIVE): bound.setdefault(id(args), channel.bind(*args)) for node, args in plan.items()
        }
        group = self.agents.only(calls).within(
            quorum=0 if failures is not None else 1.0, deadline_s=deadline_s, wait_for_transfers=deadline_s is not None
        )
        called = cast(LocalGroupCall[T], group.call_each(calls.__getitem__))
        try:
            async for agent, answer in called.as_completed():
                yield self._nodes[agent], answer
        except QuorumMissed as missed:
            agent, error = next(iter(missed.failures.items()))
            raise AgentFailed(self._nodes[agent], cast(Exception, error)) from error
        if failures is not None:
            failures.update((self._nodes[agent], error) for agent, error in called.failures.items())

    async def _call_in_parts(
        self,
        name: str,
        plan: Mapping[str, tuple[Any, ...]],
        failures: dict[str, Exception] | None,
        deadline_s: float | None,
    ) -> dict[str, Any]:
        """Return the answers of `call` for a service whose arguments or result may be too large for a message."""
        answers: dict[str, Any] = {}
        errors: dict[str, Exception] = {}
        limits = self._links.manager.limits.session.wire

        async def ask(node: str) -> None:
            try:
                sending = partial(self._delivering, node)
                answers[node] = await call_in_parts(self.agent(node), Agent, name, plan[node], limits, sending)
            except Exception as error:
                errors[node] = error
                if failures is None:
                    tasks.cancel_scope.cancel()

        async def find_progress() -> float:
            return await self.find_transfer(plan.keys() - answers.keys() - errors.keys())

        with nullcontext() if deadline_s is None else move_on_when_stalled(deadline_s, find_progress):
            async with anyio.create_task_group() as tasks:
                for node in plan:
                    tasks.start_soon(ask, node)
        for node in plan:
            if node not in answers and node not in errors and (failures is not None or not errors):
                errors[node] = TimeoutError(f"it has not answered within {deadline_s} s")
        if failures is not None:
            failures.update(errors)
        elif errors:
            node, error = next(iter(errors.items()))
            raise AgentFailed(node, error) from error
        return answers

    @contextmanager
    def _delivering(self, node: str) -> Iterator[None]:
        self._deliveries[node] += 1
        try:
            yield
            self._delivered_s[node] = anyio.current_time()
        finally:
            self._deliveries[node] -= 1

    async def find_transfer(self, nodes: Iterable[str]) -> float:
        """See `Connections`."""
        return max(map(self._links.manager.transfer_s, nodes), default=-inf)

    async def find_delivery(self, node: str) -> float:
        """See `Connections`."""
        return await self.find_transfer([node]) if self._deliveries[node] else self._delivered_s.get(node, -inf)

    async def prepare(self, nodes: Iterable[str]) -> None:
        """See `Connections`."""
        for number, table, wanting in self._run.objects(set(nodes)):
            async for _ in self.call(Agent.hold, dict.fromkeys(wanting, (number, table))):
                pass

    # ------------------------------------------------------------------------------------------ announcements

    async def bind(self, nodes: Iterable[str], roles: Mapping[str, Iterable[RoleId]]) -> None:
        """See `Connections`."""
        async for _ in self.call(Agent.bind, dict.fromkeys(nodes, (self._located(roles),))):
            pass

    async def announce(self, node: str, roles: Iterable[RoleId]) -> None:
        """See `Connections`."""
        await self._queue(Agent.bind, self._located({node: roles}))

    def announce_end(self, role: RoleId, why: str) -> None:
        """See `Connections`."""
        _ = self._queue(Agent.lose_role, role, why)

    def close(self) -> None:
        """See `Connections`."""
        self._closed = True

    def _located(self, roles: Mapping[str, Iterable[RoleId]]) -> RoleLocations:
        found = {node: [RoleId.of(node, NATIVE), *there] for node, there in roles.items()}
        return RoleLocations(found, {**self._links.contacts, **self._run.addresses})

    def _queue(self, channel: Callable[..., Any], *what: Any) -> asyncio.Future[None]:
        """Queue a call of all agents, after those before it; the future is done when they have answered."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._closed:
            done.set_result(None)
        else:
            self._news.put_nowait((channel, what, done))
        return done

    async def _broadcast(self) -> None:
        while True:
            channel, what, done = await self._news.get()
            try:
                await self.agents.call(channel, *what)
            except RolecallError as error:
                if not self._closed:
                    self._run.log("warning", self.id, f"not every node could be told of {what[0]}: {error}")
            if not done.done():
                done.set_result(None)

    # ------------------------------------------------------------------------------------------ services

    @service(allow="agents", concurrent=True)
    async def report(self, records: list[bytes]) -> None:
        node = self._nodes[caller()]
        for data in records:
            try:
                record = unpacked(data)
            except RolecallError as error:
                self._run.log("error", node, f"a record that it has reported cannot be read: {error}")
            else:
                self.conductor.receive(node, record)

    @service(allow="agents", concurrent=True)
    async def announce_role(self, role: RoleId) -> None:
        node = self._nodes[caller()]
        if role != RoleId.of(node, role.name):  # a node names its own roles, and no others
            raise NotAllowed(caller(), f"{self.id}.announce_role of {role}", "roles of that node")
        await self.conductor.announced(node, role)

    @service(allow="agents", concurrent=True)
    async def move_role(self, role: RoleId, to: str) -> MovedRole:
        return await self.conductor.places.move(role, to, self._nodes[caller()])

    @service(allow="agents", concurrent=True)
    async def save_snapshots(self, routine: str, rounds: int) -> None:
        await self.conductor.snapshots.save(self._nodes[caller()], routine, rounds)

    @service(allow="agents", concurrent=True)
    async def record_release(self, release: PrivacyRelease, lost_rounds: int) -> Spending:
        return await self.conductor.ledger.record(release, lost_rounds)

    @service(allow="agents", concurrent=True)
    async def introduce(self, node: str) -> None:
        asker = self._nodes[caller()]
        address = self._links.contacts.get(asker)
        if address is None:
            raise LifecycleError(f"node {asker!r} has no listening address, so {node!r} cannot connect to it.")
        await self.agent(node).dial(asker, address)

    @service(allow="agents", concurrent=True)
    async def relay(self, node: str, batches: list[RelayedFrames]) -> None:
        # Nothing is awaited before the call is made: so batches stay in order.
        await self.agent(node).relayed(self._nodes[caller()], batches)

    # ------------------------------------------------------------------------------------------ silence

    def silent(self, link: Link, silent_s: float, is_over: bool) -> None:
        """Log why a node is silent, and how long it is waited for; or that it is heard again."""
        if is_over:
            self._run.log("warning", link.peer.name, f"it responds again after {silent_s:.0f} s")
        else:
            host = cast("RoleInstance", self._host)
            host.spawn(partial(self._explain, link, silent_s), f"{self.id}: why {link.peer.name} is silent")

    async def _explain(self, link: Link, silent_s: float) -> None:
        why = link.why_silent
        if link.pid is not None and not is_stopped(link.pid):
            why = await anyio.to_thread.run_sync(blocked_at, link.pid) or why
        text = f"nothing was heard from it for {silent_s:.0f} s: {why}. After {self.timeout_s:g} s it is lost"
        self._run.log("warning", link.peer.name, f"{text} (heartbeat_timeout_s)")


class LinkedEngine:
    """Base of the engines whose nodes are in other processes: runs one application, conducted from a node here.

    `on_control` is called once, when the nodes are there, with the control handle of the run.
    """

    def __init__(self, run: RunState, on_control: OnControl | None = None) -> None:
        self._run, self._app, self._on_control = run, run.app, on_control
        self._is_over = False

    async def _conduct(self, *, secret: bytes | None, tls: TlsFiles | None = None, limits: LinkLimits) -> RunResult:
        """Run the application on the nodes that `_start` provides."""
        async with Node(self._run.conductor.home, began_s=self._run.began_s) as self._node:
            self._node.auditor = self._run.audit
            async with NodeNetwork(
                self._node,
                secret=secret,
                tls=tls,
                on_joined=self._joined,
                on_lost=self._cut_off,
                on_silence=self._silent,
                on_refused=lambda remote, why: self._run.audit("deny", who=remote, why=why),
                limits=limits,
            ) as self._links:
                self._linked = await LinkedNodes.on(self._node, self._run, self._links)
                self._conductor = self._linked.conductor = Conductor(self._run, self._linked)
                try:
                    return await self._conductor.conduct(self._start)
                finally:
                    self._is_over = True

    @abstractmethod
    async def _start(self) -> None:
        """Return when the nodes that are there from the beginning have joined."""

    def _joined(self, peer: str) -> None:
        """Add a node that there is a link to."""
        self._linked.joined(peer)

    def _cut_off(self, peer: str, why: str) -> None:
        """Judge the loss of a link."""
        self._linked.lost(peer, why)

    def _silent(self, link: Link, silent_s: float, is_over: bool) -> None:
        """Log why a node is silent."""
        self._linked.silent(link, silent_s, is_over)
