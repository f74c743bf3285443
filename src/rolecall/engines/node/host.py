"""A host of several nodes: they share one directory and one network, and the conductor calls one agent for all."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final, cast

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.importing import ImportPolicy
from rolecall.app.node_role import MovedRole
from rolecall.app.population import LARGE
from rolecall.app.resolution import Deployment, deployment
from rolecall.core.channels import service
from rolecall.core.context import HERE
from rolecall.core.data_layout import DataLayout
from rolecall.core.declarations import declarations
from rolecall.core.errors import RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.randomness import seed_for, seed_process
from rolecall.core.records import Metric, Status, StatusChange
from rolecall.engines.node.agent import Agent, ConductorApi
from rolecall.engines.node.mapped_arrays import MappedArray, Tables, map_arrays
from rolecall.engines.node.reports import (
    FOREVER,
    WAITING_RECORDS,
    DeclaredState,
    DeployRequest,
    HostPlacement,
    KeepRequest,
    Logged,
    NodeOpened,
    Reported,
    RoleEnded,
    RoleState,
    TypedValue,
)
from rolecall.engines.node.shipments import Pieces
from rolecall.engines.node.transfers import signature_of
from rolecall.runtime.hosting.idle_nodes import IdleNodes
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.state_copies import copy_state
from rolecall.runtime.messaging.directory import DormantNodes
from rolecall.runtime.messaging.failures import portable, to_wire
from rolecall.wire import ArgsCodec
from rolecall.wire.link.frames import WireError
from rolecall.wire.serialization.limits import ANY_SIZE

if TYPE_CHECKING:
    from rolecall.app.spec import Limits
    from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance
    from rolecall.runtime.hosting.run_cache import ClosedRole

WAITING: Final = frozenset({"set_up", "finish", "host_again", "start_again", "end_role", "roll_back", "deliver_events"})
"""The services of agents that wait for code of roles, or for other nodes; the others need no task."""
_ROUTINE: Final = (Metric, StatusChange, NodeOpened)
"""What each client of a round reports, and nothing waits for."""
_RECORDS_PER_NODE: Final = 10
"""Room in the queue of reports for the records that all nodes add at once when they stop."""


async def call_agents(
    name: str,
    plan: Mapping[str, tuple[Any, ...]],
    ask: Callable[[str, tuple[Any, ...]], Awaitable[Any]],
    deadline_s: float | None,
    *,
    stops_at_error: bool,
) -> tuple[dict[str, Any], dict[str, Exception]]:
    """Call the service `name` of agents in this process through `ask`; return the answers and errors by node."""
    answers: dict[str, Any] = {}
    errors: dict[str, Exception] = {}

    async def call(node: str, args: tuple[Any, ...]) -> None:
        try:
            answers[node] = await ask(node, args)
        except Exception as error:
            errors[node] = error

    if name not in WAITING:
        for node, args in plan.items():
            await call(node, args)
            if errors and stops_at_error:
                break
        return answers, errors
    with anyio.move_on_after(deadline_s) as scope:
        async with anyio.create_task_group() as tasks:
            for node, args in plan.items():
                tasks.start_soon(call, node, args)
    if scope.cancelled_caught:
        late = TimeoutError(f"it has not answered within {deadline_s:g} s")
        errors = {node: errors.get(node, late) for node in plan if node not in answers}
    return answers, errors


class NodesCall(msgspec.Struct, frozen=True):
    """A call of the service `name` of several agents of one host.

    `plan` has groups of nodes with their encoded arguments; None stands for all open nodes. `is_closing` says that the
    run is over, so that no role needs to learn of the end of another.
    """

    name: str
    plan: list[tuple[list[str] | None, Pieces]]
    deadline_s: float | None = None
    stops_at_error: bool = False
    is_closing: bool = False


class NodesAnswer(msgspec.Struct, frozen=True):
    """The results of a `NodesCall` as a dictionary by node, and the errors."""

    results: TypedValue
    errors: dict[str, WireError]


class HostAgent(Agent):
    """The agent of a host's own node, which has no roles: it has the links and the queue of reports.

    Attributes:
        agents: those of the open nodes, by node.
        deployed: the application; a node's roles are resolved when it is deployed.
    """

    deployed: Deployment

    def __init__(self, conductor: RoleId, policy: ImportPolicy) -> None:
        super().__init__(conductor, policy)
        self.agents: dict[str, HostedAgent] = {}
        self._dormant_request: DeployRequest | None = None
        self._opened_early: list[HostedAgent] = []
        """Dormant nodes that were called before the application had arrived."""
        self._idle = IdleNodes(self.agents.__delitem__)

    @asynccontextmanager
    async def hosting(self, nodes: list[str]) -> AsyncIterator[None]:
        """Open some nodes; on exit, stop them and those that were opened since."""
        directory = self._node.directory
        directory.unlisted = (self.id,)
        self._node_options = self._node.options
        async with anyio.create_task_group() as self._node_tasks:
            try:
                with directory.bulk():
                    for name in nodes:
                        self._open(name)
                yield
            finally:
                directory.closing = True
                with anyio.CancelScope(shield=True):
                    # An agent that is called often keeps a task, which the cancellation below does not reach.
                    for agent in [each for each in self.agents.values() if each._roles or each._node.native.scopes]:
                        await agent._node.stop()
                self._node_tasks.cancel_scope.cancel()

    def _open(self, name: str) -> HostedAgent:
        own = self._node
        node = Node(
            name, own.directory, self._node_options, began_s=own.began_s, native=(HostedAgent, {"host": self}),
            computing=own._computing, cache=own.cache,
        )  # fmt: skip
        self.linked.add_node(node)
        node.open_in(self._node_tasks)
        agent = self.agents[name] = cast(HostedAgent, node.native.role)
        node.observers.append(agent.report)
        self._records.limit = WAITING_RECORDS + _RECORDS_PER_NODE * (len(self.agents) + len(own.cache.closed))
        return agent

    def _open_dormant(self, name: str) -> None:
        agent = self._open(name)
        agent.was_dormant = True
        if self._dormant_request is None:
            self._opened_early.append(agent)
        else:
            self._deploy_dormant(agent, self._dormant_request)

    def _deploy_dormant(self, agent: HostedAgent, request: DeployRequest) -> None:
        name = agent._node.name
        agent.report(NodeOpened(name))
        try:
            agent.deploy_at_once(request)
        except RolecallError as error:  # of the constructor of a role
            self.report(NodeOpened(name, to_wire(portable(error, name), name)))
            raise
        if len(self.deployed.app.nodes) > LARGE and request.snapshot_every is None:  # rollbacks visit open nodes
            self._idle.add(agent._node)

    @service(allow="manager")
    async def place(self, placements: list[HostPlacement]) -> None:
        directory = self._node.directory
        for own in placements:
            if own.host == self._node.name and own.dormant and directory.dormant is None:
                directory.dormant = DormantNodes(own.list_dormant(), self._open_dormant)
                self.linked.network.place(own.host, directory.dormant.roles)
        await super().place(placements)

    @service(allow="manager")
    async def hold_all(self, tables: Tables, mapped: list[MappedArray]) -> bool:
        """Keep the tables of objects; return False if the `mapped` arrays cannot be opened, and have to be sent."""
        try:
            await anyio.to_thread.run_sync(map_arrays, tables, mapped)
        except OSError:
            return False
        self._node.cache.tables.update(tables)
        return True

    @service(allow="manager")
    async def deploy_host(self, request: DeployRequest) -> None:
        """Take this host's part of an application; `deploy` then hosts the roles of each node."""
        await self.deploy(request)
        self.deployed = deployment(self._require_app(), on_demand=True)
        hold_at = None if request.hold_at is None else FOREVER  # as for a node that joins later
        self._dormant_request = msgspec.structs.replace(request, application={}, hold_at=hold_at)
        while self._opened_early:
            self._deploy_dormant(self._opened_early.pop(), self._dormant_request)

    @service(allow="manager", concurrent=True)
    async def call_nodes(self, call: NodesCall) -> NodesAnswer:
        """Call a service of the agents of several nodes; dormant ones are opened if they are named."""
        directory, signature = self._node.directory, signature_of(Agent, call.name)
        plan: dict[str, tuple[Any, ...]] = {}
        answer_closed = _FOR_CLOSED.get(call.name)
        for nodes, encoded in call.plan:
            args, _ = ArgsCodec.of(signature).decode([piece.data for piece in encoded], limits=ANY_SIZE)
            plan |= dict.fromkeys(self._list_all(call.name) if nodes is None else nodes, args)

        async def ask(node: str, args: tuple[Any, ...]) -> Any:
            if answer_closed is not None and node not in self.agents and (closed := self._find_closed(node)):
                return {role: found for role, each in closed if (found := answer_closed(role, each)) is not None}
            directory.open_node(node)
            token = HERE.set(node)
            try:
                return await getattr(self.agents[node], call.name)(*args)
            finally:
                HERE.reset(token)

        directory.closing = directory.closing or call.is_closing
        with directory.bulk() if call.name == "deploy" else nullcontext():
            answers, errors = await call_agents(
                call.name, plan, ask, call.deadline_s, stops_at_error=call.stops_at_error
            )
        if directory.closing or call.name == "snapshots":  # once for all nodes
            await self._all_reported()
        failures = {node: (error, f"{node}/{self.id.name}.{call.name}") for node, error in errors.items()}
        return NodesAnswer(
            TypedValue.encoded(answers, dict[str, signature.result], call.name),  # type: ignore[name-defined]
            {node: to_wire(portable(error, where), where) for node, (error, where) in failures.items()},
        )

    def _list_all(self, name: str) -> list[str]:
        """Return the nodes that a call for all concerns: the open ones, and for states those dormant again."""
        closed = self._node.cache.closed
        if name in _FOR_CLOSED:
            self._idle.close_all()  # they are read and stopped at less cost then
            return [*self.agents, *dict.fromkeys(role.home for role in closed)]
        for role in closed if name == "finish" else ():
            self.report(StatusChange(self._node.time_s, role, Status.STOPPED.value))
        return list(self.agents)

    def _find_closed(self, node: str) -> list[tuple[RoleId, ClosedRole]]:
        dormant, closed = self._node.directory.dormant, self._node.cache.closed
        roles = (RoleId(f"{node}/{name}") for name in (() if dormant is None else dormant.roles.get(node, ())))
        return [(role, closed[role]) for role in roles if role in closed]


def _read_closed(closed: ClosedRole) -> DeclaredState | None:
    declared = declarations(type(closed.role)).state
    value = None if declared is None else declared.read(closed.role)
    return None if declared is None or value is None else DeclaredState(value, declared.type, has_main=False)


def _summarize_closed(role: RoleId, closed: ClosedRole) -> RoleState | None:
    return None if (state := _read_closed(closed)) is None else state.summary()


def _encode_closed(role: RoleId, closed: ClosedRole) -> TypedValue | None:
    state = _read_closed(closed)
    return None if state is None else TypedValue.encoded(copy_state(state.value), state.type, f"{role}: state")


_FOR_CLOSED: Final[dict[str, Callable[[RoleId, ClosedRole], object]]] = {
    "summarize_states": _summarize_closed,
    "states": _encode_closed,
    "deliver_events": lambda role, closed: None,
    "snapshots": lambda role, closed: closed.save(role, TypedValue.encoded),
}
"""What these services of an agent return for a role whose node is dormant again."""


class HostedAgent(Agent):
    """The agent of a node on a host of several, which reaches the conductor through the host's agent."""

    was_dormant = False

    def __init__(self, host: HostAgent) -> None:
        super().__init__(host._conductor, host._policy)
        self._host_agent, self.links = host, host.links

    async def setup(self) -> None:
        """The host has the queue of reports."""

    async def _resolved(self, request: DeployRequest) -> Deployment:
        host, node = self._host_agent, self._node
        deployed = host.deployed
        await anyio.to_thread.run_sync(lambda: (deployed.hostings[node.name], deployed.relationships[node.name]))
        node.began_s, node.cache = host._node.began_s, host._node.cache
        seed_process(seed_for(deployed.app.seed or 0, "process", node.name))  # with the modules that roles import
        return await self._with_moved(deployed, request.moved)

    def deploy_at_once(self, request: DeployRequest) -> None:
        """Host and start the roles of a dormant node, none of which has anything to load or to set up."""
        host, node = self._host_agent, self._node
        node.began_s = host._node.began_s
        self._host_roles(host.deployed, request)
        for instance in self._roles:
            instance.start_at_once()

    def _is_kind_started(self, hosting: ResolvedRole) -> bool:
        return self.was_dormant or super()._is_kind_started(hosting)

    @service(allow="manager", concurrent=True)
    async def set_up(self) -> dict[str, list[DataLayout]]:
        return {} if self.was_dormant else await super().set_up()

    @service(allow="manager", concurrent=True)
    async def snapshots(
        self, roles: list[RoleId] | None = None, keep: KeepRequest | None = None, is_for_restart: bool = False
    ) -> dict[RoleId, TypedValue]:
        if is_for_restart:
            self._states.note_snapshots()
        return self._states.take_snapshots(roles)  # `call_nodes` waits for the records

    async def _report_activation(self, instance: RoleInstance, error: Exception | None) -> None:
        await super()._report_activation(instance, error)
        request = self._host_agent._dormant_request
        if request is not None and request.snapshot_every is not None:
            await self._all_reported()  # the conductor takes snapshots only of the nodes that it knows to be open

    @property
    def _conductor_api(self) -> ConductorApi:
        return self._host_agent._conductor_api

    async def _move(self, role: RoleId, to: str) -> MovedRole:
        return await self._conductor_api.move_role(role, to, self._node.name)

    async def _request_snapshots(self, routine: str, rounds: int) -> None:
        await self._conductor_api.save_snapshots(routine, rounds, self._node.name)

    def report(self, record: Reported) -> None:
        if isinstance(record, RoleEnded | Logged):
            record = msgspec.structs.replace(record, node=self._node.name)
        self._host_agent._records.add(record, may_wait=self.was_dormant and isinstance(record, _ROUTINE))

    def _audit(self, event: str, **what: Any) -> None:
        if event != "finish" or not self.was_dormant:  # nor was its deployment an event
            super()._audit(event, **what)

    def _limit_links(self, limits: Limits) -> None:
        """They are the host's."""

    def _start_reporting(self) -> None:
        """The host does."""

    async def _all_reported(self) -> None:
        if not self._node.directory.closing:  # then the host waits once for all
            await self._host_agent._all_reported()

    def _set_closing(self, closing: bool) -> None:
        """Other nodes share the directory; `NodesCall.is_closing` says when all roles end together."""
