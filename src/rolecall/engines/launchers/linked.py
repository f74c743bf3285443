"""Nodes in other processes: the conductor reaches their agents over links."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count, filterfalse
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import anyio
import anyio.to_thread
import numpy as np
from msgspec.structs import replace

from rolecall.app.node_role import MovedRole
from rolecall.core.channels import Bound, Unbound, service
from rolecall.core.context import caller
from rolecall.core.errors import LifecycleError, NodeLost, NotAllowed, QuorumMissed, RolecallError, RoleLost
from rolecall.core.groups import Group
from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import PrivacyRelease, Spending
from rolecall.core.records import Metric, StatusChange
from rolecall.core.relationships import many
from rolecall.engines.code.gate import CodeGate
from rolecall.engines.code.sources import ApplicationCode
from rolecall.engines.conductor.conductor import Conductor
from rolecall.engines.conductor.connections import AgentFailed, EveryNode
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import OnControl
from rolecall.engines.node.agent import Agent, ConductorApi
from rolecall.engines.node.host import WAITING, HostAgent, NodesAnswer, NodesCall
from rolecall.engines.node.mapped_arrays import ArrayFiles
from rolecall.engines.node.relaying import RelayedFrames
from rolecall.engines.node.reports import (
    ClassesFound,
    HostPlacement,
    Logged,
    NodeOpened,
    Reported,
    RoleEnded,
    RoleLocations,
    RoutineEnded,
    WeightsBuilt,
    unpacked,
)
from rolecall.engines.node.shipments import Pieces
from rolecall.engines.node.stacks import blocked_at
from rolecall.engines.node.transfers import (
    CALLED_IN_PARTS,
    call_in_parts,
    move_on_when_stalled,
    set_link_limits,
    signature_of,
)
from rolecall.runtime.hosting.context import Target
from rolecall.runtime.hosting.group_calls import LocalGroupCall
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import ResolvedRole
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.endpoints import RoleProxy
from rolecall.runtime.messaging.failures import from_wire
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire import ArgsCodec
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Link
from rolecall.wire.transport.identity import TlsFiles, is_stopped

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import RoleInstance

T = TypeVar("T")

_HOST_ANSWER_S: Final = 1.0
"""How long after a deadline a host may take to answer for those of its nodes that are done."""
_OF_ROLES: Final = (Metric, StatusChange, RoleEnded, RoutineEnded, ClassesFound, WeightsBuilt)


@dataclass
class _Host:
    """A host of several nodes, and how far it has come."""

    nodes: list[str]
    is_shown: bool
    """Whether other peers may know of its dormant nodes."""
    is_on_this_machine: bool
    is_deployed: bool = False
    is_bound: bool = False


def _encode_plan(
    name: str, plan: Mapping[str, tuple[Any, ...]], nodes: list[str]
) -> list[tuple[list[str] | None, Pieces]]:
    """Return the plan of a `NodesCall` for some nodes; arguments that they have in common are encoded once."""
    groups: dict[int, list[str]] = {}
    for node in nodes:
        groups.setdefault(id(plan[node]), []).append(node)
    codec = ArgsCodec.of(signature_of(Agent, name))
    encoded = [(group, codec.encode(plan[group[0]], {})) for group in groups.values()]
    is_for_all = isinstance(plan, EveryNode)
    return [(None if is_for_all else group, [np.frombuffer(raw, np.uint8) for raw in raws]) for group, raws in encoded]


class LinkedNodes(ConductorApi):
    """Connections over links, as a role: agents call its services, and it calls theirs.

    There is a link to each *peer*: a node by itself, or a host of several, which `add_host` announces. Each peer is
    told of every role. `conductor` is set before the first peer joins.
    """

    agents: Group[Agent] = many()
    conductor: Conductor

    def __init__(self, run: RunState, links: NodeNetwork) -> None:
        self._run, self._links = run, links
        self._nodes: dict[RoleId, str] = {}
        """The peers that have joined, by their agents."""
        self._hosts: dict[str, _Host] = {}
        self._deploying = anyio.Lock()
        self.array_files = ArrayFiles()
        self._told: set[str] = set()
        """The peers that know where all nodes are."""
        self._incarnations: dict[str, int] = {}
        self._deliveries = Counter[str]()
        """How many parts of large arguments are in transit to each node."""
        self._delivered_s: dict[str, float] = {}
        self._transfers = count()  # for each run: the size of a number, and so virtual time, depends on its value
        self._closed = False
        self._gate: CodeGate | None = None
        self._news: asyncio.Queue[tuple[Callable[..., Any], tuple[Any, ...], asyncio.Future[None]]] = asyncio.Queue()

    @classmethod
    async def on(cls, node: Node, run: RunState, links: NodeNetwork) -> LinkedNodes:
        """Host the role on a node that has these links."""
        limits = run.app.limits
        wire = links.manager.limits.session.wire.with_message_limits(limits.message_bytes, limits.message_arrays)
        node.wire_limits = wire
        set_link_limits(links.manager, wire)
        links.manager.limit_links(limits.links)
        node.relate_all(run.conductor.name, {"agents": Target()})
        instance = node.host(ResolvedRole(id=run.conductor, role_class=cls, options={"run": run, "links": links}))
        await instance.start()
        return cast(LinkedNodes, instance.role)

    async def setup(self) -> None:
        self._instance.spawn(self._broadcast, f"{self.id}: announcements")

    @property
    def timeout_s(self) -> float:
        """See `Connections`."""
        return self._links.manager.heartbeat_timeout_s

    async def check_code(self, is_site: Callable[[str], bool]) -> None:
        """Let the peers that are sites join only when their code is compared, and approved if they ask for that."""
        code = await anyio.to_thread.run_sync(ApplicationCode, self._run.application)
        self._gate = CodeGate(
            self._run, code, self._instance, self._links, is_site, self.joined, self.conductor.set_waiting
        )

    def joined(self, peer: str) -> None:
        """Add the nodes of a peer that there is a link to, unless it is none of the run."""
        host = self._hosts.get(peer)
        if host is None and (peer in self._run.host_of or not self._run.admit(peer)):
            self._links.disconnect(peer, "it is not a node of this application")
            return
        if self._gate is not None and self._gate.holds(peer):
            return
        agent, node = RoleId.of(peer, NATIVE), cast(Node, self._instance.node)
        if (link := self._links.manager.links.get(peer)) is not None:
            self._incarnations[peer] = link.peer.incarnation
        names = [peer] if host is None else list(filterfalse(self.conductor.dormant.__contains__, host.nodes))
        self._links.network.bind(agent, peer)
        if agent not in self._nodes:
            self._nodes[agent] = peer
            node.relate(self.id.name, "agents", Target(tuple(self._nodes)))
        for name in names:
            self._run.audit("join", who=name)
            self.conductor.joined(name)

    def lost(self, peer: str, why: str) -> None:
        """Judge the loss of a link."""
        if peer in self._run.admission.patterns or (self._gate is not None and self._gate.forget(peer, why)):
            return  # it had not joined
        if peer in self._hosts:
            self.conductor.lose_together(self._hosts[peer].nodes, why)
        elif peer in self._run.app.nodes and peer not in self._run.host_of:
            self.conductor.lose(peer, why)

    def disconnect(self, node: str, why: str) -> None:
        """See `Connections`; a node is lost with its host."""
        peer = self._peer_of(node)
        if not self._closed:
            self._run.audit("leave", who=node, why=why)
        if peer != node and self._hosts.pop(peer, None) is None:
            return
        self._told.discard(peer)
        incarnation = self._incarnations.pop(peer, None)
        if incarnation is not None:
            self._links.manager.fence(peer, incarnation, why)
        self._links.disconnect(peer, why)
        _ = self._queue(Agent.lose_node, peer, why, incarnation)

    # ------------------------------------------------------------------------------------------ hosts

    def add_host(self, host: str, nodes: list[str], *, is_late: bool, is_on_this_machine: bool = False) -> None:
        """Expect a peer with some nodes. If it `is_late`, its dormant nodes are announced with its first roles."""
        if nodes != [host]:
            self._run.host_of |= dict.fromkeys(nodes, host)
            self._hosts[host] = _Host(nodes, not is_late, is_on_this_machine)
            if is_late:
                _ = self._queue(Agent.place, [self._placement(host)])
        elif self._run.host_of.pop(host, None) is not None:
            self._links.network.place(host, nodes)
            _ = self._queue(Agent.place, [HostPlacement(host, nodes)])

    async def tell_places(self, nodes: Iterable[str]) -> None:
        """Tell the peers of some nodes where all nodes are, unless they know."""
        peers = {self._peer_of(node) for node in nodes} - self._told
        if not peers or not self._hosts:
            return
        shown = {host: self._placement(host) for host in self._hosts}
        own = {host: self._placement(host, host) for host in peers & shown.keys() if not self._hosts[host].is_shown}
        plan = {peer: ([own[h] if h == peer and h in own else each for h, each in shown.items()],) for peer in peers}
        failures: dict[str, Exception] = {}
        self._told.update([peer async for peer, _ in self.call(Agent.place, plan, failures)])
        for peer, error in failures.items():
            if not isinstance(error, RoleLost):  # a loss is judged by itself
                raise AgentFailed(self._name_of(peer), error)

    def _placement(self, host: str, receiver: str | None = None) -> HostPlacement:
        placement = HostPlacement.of(host, self._hosts[host].nodes, self.conductor.dormant)
        return placement if receiver == host or self._hosts[host].is_shown else HostPlacement(host, placement.nodes)

    def _peer_of(self, node: str) -> str:
        return self._run.host_of.get(node, node)

    def _name_of(self, peer: str) -> str:
        """Return the node that stands for a peer in messages."""
        return self._hosts[peer].nodes[0] if peer in self._hosts else peer

    def _sender(self, node: str | None, what: str) -> str:
        """Return the node for which the caller speaks; raise `NotAllowed` if it names one that is not on its host."""
        peer = self._nodes[caller()]
        if node is not None and self._peer_of(node) != peer:
            raise NotAllowed(caller(), f"{self.id}.{what}", "roles of that node")
        return node or self._name_of(peer)

    @property
    def _instance(self) -> RoleInstance:
        return cast("RoleInstance", self._host)

    # ------------------------------------------------------------------------------------------ calling

    def agent(self, node: str) -> Agent:
        """See `Connections`."""
        role = RoleId.of(node, NATIVE)
        if node in self._hosts:
            return cast(Agent, RoleProxy(self._instance, role, HostAgent))
        if (host := self._run.host_of.get(node)) is not None:
            if host in self._incarnations:  # it is linked; only the few nodes that are called by themselves are bound
                self._links.network.place(host, [node])
                self._links.network.bind(role, node)
            elif self._instance.node.directory.loss(role) is None:
                raise NodeLost(role, f"its host {host} is not connected", "none")
            return cast(Agent, RoleProxy(self._instance, role, Agent))
        return self.agents[role]

    async def call(
        self,
        channel: Unbound[Agent, ..., T],
        plan: Mapping[str, tuple[Any, ...]],
        failures: dict[str, Exception] | None = None,
        deadline_s: float | None = None,
    ) -> AsyncIterator[tuple[str, T]]:
        """See `Connections`; arguments that several nodes have in common are serialised once."""
        if channel.name in CALLED_IN_PARTS or not self._run.host_of.keys().isdisjoint(plan):
            answers, errors = await self._call_peers(channel.name, plan, failures is None, deadline_s)
            for answered in answers.items():
                yield answered
            if failures is not None:
                failures.update(errors)
            for node, failure in errors.items() if failures is None else ():
                raise AgentFailed(node, failure) from failure
            return
        bound: dict[int, Bound[Agent, T]] = {}
        calls = {
            RoleId.of(node, NATIVE): bound.setdefault(id(args), channel.bind(*args)) for node, args in plan.items()
        }
        group = self.agents.only(calls).within(
            quorum=0 if failures is not None else 1.0, deadline_s=deadline_s, wait_for_transfers=deadline_s is not None
        )
        called = cast(LocalGroupCall[T], group.call_each(calls.__getitem__)).begin()
        try:
            async for agent, answer in called.as_completed():
                yield self._nodes[agent], answer
        except QuorumMissed as missed:
            agent, error = next(iter(missed.failures.items()))
            raise AgentFailed(self._nodes[agent], cast(Exception, error)) from error
        if failures is not None:
            failures.update((self._nodes[agent], error) for agent, error in called.failures.items())

    async def _call_peers(
        self, name: str, plan: Mapping[str, tuple[Any, ...]], stops_at_error: bool, deadline_s: float | None
    ) -> tuple[dict[str, Any], dict[str, Exception]]:
        """Return the answers and errors of `call`, with one call of any size for each peer."""
        answers: dict[str, Any] = {}
        errors: dict[str, Exception] = {}
        waiting: dict[str, list[str]] = {}
        for node in plan:
            waiting.setdefault(self._peer_of(node), []).append(node)

        async def ask(peer: str, nodes: list[str]) -> None:
            try:
                if nodes == [peer]:
                    answers[peer] = await self._ask(peer, name, *plan[peer])
                else:
                    call = NodesCall(name, _encode_plan(name, plan, nodes), deadline_s, stops_at_error, self._closed)
                    self._take_answer(peer, name, await self._ask(peer, "call_nodes", call), answers, errors)
            except Exception as error:
                errors.update(dict.fromkeys(nodes, error))
            del waiting[peer]
            if errors and stops_at_error:
                tasks.cancel_scope.cancel()

        async def find_progress() -> float:
            return await self.find_transfer(waiting)

        more_s = _HOST_ANSWER_S if name in WAITING and not self._hosts.keys().isdisjoint(waiting) else 0.0
        with nullcontext() if deadline_s is None else move_on_when_stalled(deadline_s + more_s, find_progress):
            async with anyio.create_task_group() as tasks:
                for peer, nodes in list(waiting.items()):
                    tasks.start_soon(ask, peer, nodes)
        for nodes in () if errors and stops_at_error else waiting.values():
            errors.update(dict.fromkeys(nodes, TimeoutError(f"it has not answered within {deadline_s} s")))
        return answers, errors

    async def _ask(self, peer: str, name: str, *args: Any) -> Any:
        """Call a service of the agent of a peer, in parts if its arguments or result may be too large for a message."""
        if name not in CALLED_IN_PARTS:
            return await getattr(self.agent(peer), name)(*args)
        limits, sending = self._links.manager.limits.session.wire, partial(self._delivering, peer)
        return await call_in_parts(self.agent(peer), HostAgent, name, next(self._transfers), args, limits, sending)

    def _take_answer(
        self, host: str, name: str, answer: NodesAnswer, answers: dict[str, Any], errors: dict[str, Exception]
    ) -> None:
        """Add what a host has answered for its nodes."""
        results = answer.results.of_type(dict[str, signature_of(Agent, name).result], name)  # type: ignore[misc]
        for node in (*results, *answer.errors):
            if self._peer_of(node) != host:
                raise NotAllowed(RoleId.of(host, NATIVE), f"{self.id}: an answer of {node}", "roles of that node")
            self.conductor.note_opened(node)
        answers.update(results)
        errors.update((node, from_wire(error)) for node, error in answer.errors.items())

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
        return max(map(self._links.manager.transfer_s, set(map(self._peer_of, nodes))), default=-inf)

    async def find_delivery(self, node: str) -> float:
        """See `Connections`."""
        peer = self._peer_of(node)
        return await self.find_transfer([peer]) if self._deliveries[peer] else self._delivered_s.get(peer, -inf)

    async def prepare(self, nodes: Iterable[str]) -> None:
        """See `Connections`."""
        peers = dict.fromkeys(map(self._peer_of, nodes))
        await self.tell_places(peers)
        if hosts := {peer: self._hosts[peer] for peer in peers if peer in self._hosts}:
            async with self._deploying:  # the nodes of a late host are admitted side by side
                await self._deploy_hosts({name: host for name, host in hosts.items() if not host.is_deployed})
        for number, table, wanting in self._run.objects([peer for peer in peers if peer in self._run.app.nodes]):
            async for _ in self.call(Agent.hold, dict.fromkeys(wanting, (number, table))):
                pass

    async def _deploy_hosts(self, hosts: dict[str, _Host]) -> None:
        """Send hosts their objects and their part of the application."""
        run = self._run

        async def call(name: str, plan: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
            answers, errors = await self._call_peers(name, plan, stops_at_error=True, deadline_s=None)
            for peer, error in errors.items():
                raise AgentFailed(hosts[peer].nodes[0], error) from error
            return answers

        def collect_objects(host: _Host) -> tuple[Any, ...]:
            tables = run.tables_for(host.nodes)
            return self.array_files.take_out(tables) if host.is_on_this_machine else (tables, [])

        held = await call("hold_all", {n: await anyio.to_thread.run_sync(collect_objects, h) for n, h in hosts.items()})
        await call("hold_all", {n: (run.tables_for(h.nodes), []) for n, h in hosts.items() if not held[n]})
        parts = {name: run.part_for(host.nodes) for name, host in hosts.items()}
        plan = {name: (replace(run.request(hosts[name].nodes[0]), application=part),) for name, part in parts.items()}
        for name in await call("deploy_host", dict(plan)):
            hosts[name].is_deployed = True

    # ------------------------------------------------------------------------------------------ announcements

    async def bind(self, nodes: Iterable[str], roles: Mapping[str, Iterable[RoleId]]) -> None:
        """See `Connections`."""
        peers = dict.fromkeys(map(self._peer_of, nodes))
        unbound = [peer for peer in peers if peer not in self._hosts or not self._hosts[peer].is_bound]
        if not unbound:  # announcements keep a host up to date
            return
        try:
            async for peer, _ in self.call(Agent.bind, dict.fromkeys(unbound, (self._located(roles),))):
                if peer in self._hosts:
                    self._hosts[peer].is_bound = True
        except AgentFailed as failed:
            raise AgentFailed(self._name_of(failed.node), failed.error) from failed.error

    async def announce(self, node: str, roles: Iterable[RoleId]) -> None:
        """See `Connections`."""
        told, peer = self._queue(Agent.bind, self._located({node: roles})), self._peer_of(node)
        if peer in self._hosts and not self._hosts[peer].is_shown:  # a restarted round must find all its clients
            self._hosts[peer].is_shown = True
            told = self._queue(Agent.place, [self._placement(peer)])
        await told

    def announce_end(self, role: RoleId, why: str) -> None:
        """See `Connections`."""
        _ = self._queue(Agent.lose_role, role, why)

    def close(self) -> None:
        """See `Connections`."""
        self._closed = True
        self.array_files.close()
        if self._gate is not None:
            self._gate.close()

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
                if channel is Agent.place:
                    await self._place_all(*what)
                else:
                    await self.agents.call(channel, *what)
            except RolecallError as error:
                if not self._closed:
                    self._run.log("warning", self.id, f"not every node could be told of {what[0]}: {error}")
            if not done.done():
                done.set_result(None)

    async def _place_all(self, placements: list[HostPlacement]) -> None:
        plan = {self._nodes[agent]: (placements,) for agent in self.agents.ids}
        _, errors = await self._call_peers("place", plan, stops_at_error=False, deadline_s=None)
        for peer, error in errors.items():
            if not self._closed and not isinstance(error, RoleLost):
                self._run.log("warning", self._name_of(peer), f"it could not be told of {placements[0].host}: {error}")

    # ------------------------------------------------------------------------------------------ services

    @service(allow="agents", concurrent=True)
    async def report(self, records: list[bytes]) -> None:
        peer = self._nodes[caller()]
        for data in records:
            try:
                record = unpacked(data)
                node = self._source_of(record, peer)
            except RolecallError as error:
                self._run.log("error", self._name_of(peer), f"a record that it has reported cannot be read: {error}")
            else:
                self.conductor.receive(node, record)

    def _source_of(self, record: Reported, peer: str) -> str:
        """Return the node of a record; raise `NotAllowed` if a host reports on the nodes or roles of another."""
        if isinstance(record, RoleEnded | NodeOpened | Logged) and record.node is not None:
            self._sender(record.node, f"report of {record.node}")
        if peer in self._hosts and isinstance(record, _OF_ROLES) and record.role not in self.conductor.places.travelled:
            self._sender(record.role.home, f"report of {record.role}")
        return getattr(record, "node", None) or self._name_of(peer)

    @service(allow="agents", concurrent=True)
    async def announce_role(self, role: RoleId) -> None:
        node = self._sender(role.home, f"announce_role of {role}")  # a node names its own roles, and no others
        if role != RoleId.of(node, role.name):
            raise NotAllowed(caller(), f"{self.id}.announce_role of {role}", "roles of that node")
        await self.conductor.announced(node, role)

    @service(allow="agents", concurrent=True)
    async def move_role(self, role: RoleId, to: str, node: str | None = None) -> MovedRole:
        return await self.conductor.places.move(role, to, self._sender(node, f"move_role of {role}"))

    @service(allow="agents", concurrent=True)
    async def save_snapshots(self, routine: str, rounds: int, node: str | None = None) -> None:
        await self.conductor.snapshots.save(self._sender(node, f"save_snapshots of {routine}"), routine, rounds)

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
            self._run.log("warning", self._name_of(link.peer.name), f"it responds again after {silent_s:.0f} s")
        else:
            self._instance.spawn(partial(self._explain, link, silent_s), f"{self.id}: why {link.peer.name} is silent")

    async def _explain(self, link: Link, silent_s: float) -> None:
        why = link.why_silent
        if link.pid is not None and not is_stopped(link.pid):
            why = await anyio.to_thread.run_sync(blocked_at, link.pid) or why
        text = f"nothing was heard from it for {silent_s:.0f} s: {why}. After {self.timeout_s:g} s it is lost"
        self._run.log("warning", self._name_of(link.peer.name), f"{text} (heartbeat_timeout_s)")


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
