"""The engine `local`: every node of an application in this process, in real time, with one directory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Coroutine, Iterable, Mapping
from contextlib import ExitStack
from itertools import filterfalse
from typing import Any, Final, TypeVar, cast

import anyio
import anyio.lowlevel

from rolecall.app.importing import ImportPolicy
from rolecall.app.node_role import MovedRole, NodeRole
from rolecall.app.population import LARGE
from rolecall.app.resolution import Deployment
from rolecall.app.spec import App, RoleSpec
from rolecall.core.channels import Unbound
from rolecall.core.context import CURRENT, set_library
from rolecall.core.errors import RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import PrivacyRelease, Spending
from rolecall.core.records import Status, StatusChange
from rolecall.engines.conductor.conductor import Conductor
from rolecall.engines.conductor.connections import AgentFailed
from rolecall.engines.conductor.dormant import dormant_nodes, take_closed_snapshots
from rolecall.engines.conductor.run_state import RunResult, RunState, not_deployed
from rolecall.engines.handle import OnControl, require_joiner
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.host import WAITING, call_agents
from rolecall.engines.node.reports import DeployRequest, HostedRole, Reported, TypedValue
from rolecall.runtime.hosting.computing import Threads
from rolecall.runtime.hosting.event_loop import Blockage, Watchdog
from rolecall.runtime.hosting.idle_nodes import IdleNodes
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.messaging.directory import Directory, DormantNodes
from rolecall.runtime.messaging.endpoints import RoleProxy

T = TypeVar("T")

_ANYTHING: Final = ImportPolicy()
_CLOSED: Final = object()
"""The answer of a node that has become dormant again."""
_COLLECTING: Final = frozenset({"snapshots", "summarize_states"})
"""The services that visit every open role. Idle nodes are closed first, so that each is visited once."""


class LocalAgent(Agent):
    """The agent of a node in the process of its conductor: the deployment, values and records go by reference."""

    def __init__(self, conductor: Conductor, run: RunState) -> None:
        super().__init__(run.conductor, _ANYTHING)
        self._receiver, self._run = conductor, run

    async def setup(self) -> None:
        """The observers of the run are those of the node."""

    async def _resolved(self, request: DeployRequest) -> Deployment:
        return await self._with_moved(self._run.deployed, request.moved)

    def deploy_at_once(self) -> list[HostedRole]:
        """Host and start the roles of a dormant node, none of which has anything to load or to set up."""
        self._host_roles(self._run.deployed, self._run.request(self._node.name))
        for instance in self._roles:
            instance.start_at_once()
        return [HostedRole(instance.id, has_main=False) for instance in self._roles]

    async def _admit(self, app: App, role: RoleId, spec: RoleSpec) -> None:
        """Everything can be imported that could be named."""

    async def _announce(self, instance: RoleInstance) -> None:
        await NodeRole._announce(self, instance)
        await self._receiver.announced(self._node.name, instance.id)

    async def _move(self, role: RoleId, to: str) -> MovedRole:
        return await self._receiver.places.move(role, to, self._node.name)

    async def _request_snapshots(self, routine: str, rounds: int) -> None:
        await self._receiver.snapshots.save(self._node.name, routine, rounds)

    async def record_release(self, release: PrivacyRelease, lost_rounds: int) -> Spending:
        return await self._receiver.ledger.record(release, lost_rounds)

    def handed_over(self, value: Any, hint: Any, where: str) -> TypedValue:
        return TypedValue(local=value) if self._node.checker is None else super().handed_over(value, hint, where)

    def report(self, record: Reported) -> None:
        self._receiver.receive(self._node.name, record)

    def _routine_ended(self, role: RoleId, phase: str, error: Exception | None) -> None:
        self._receiver.routine_ended(role, phase, error, self._policy_of(role))

    def _audit(self, event: str, **what: Any) -> None:
        if CURRENT.get() is not None:  # else the conductor deploys or stops, in the same process
            super()._audit(event, **what)

    def _start_reporting(self) -> None:
        """Records are not queued."""

    async def _all_reported(self) -> None:
        """Records are not queued."""

    def _set_closing(self, closing: bool) -> None:
        """Other nodes may share the directory; `LocalEngine.close` says when all roles end together."""


class LocalEngine:
    """Runs one application, and connects its conductor with the agents: it calls their methods.

    `on_control` is called once, when the nodes are there, with the control handle of the run.
    """

    timeout_s = 0.0

    def __init__(self, run: RunState, on_control: OnControl | None = None) -> None:
        self._run, self._app, self._on_control = run, run.app, on_control
        self._directory = Directory()
        self._nodes: dict[str, Node] = {}
        self._computing = Threads(run.app.limits.compute_threads)
        self._bulk = ExitStack()
        self._idle = IdleNodes(self._forget_node)
        self._closes_idle = len(run.app.nodes) > LARGE and not run.policies.any_restarts  # rollbacks visit open nodes
        self._conductor = Conductor(run, self)

    async def run(self) -> RunResult:
        """Run the application until it ends, is stopped or fails.

        Raises:
            ApplicationFailed: a role failed; its error is the cause.
            CallerError: the application does not fit together.
        """
        set_library()  # for callbacks that are made from here
        async with anyio.create_task_group() as self._tasks:
            try:
                with Watchdog(self._report_blockage):
                    result, failure = await self._conductor.conduct(self._start), None
            except Exception as error:  # raised below: a task group would wrap it
                result, failure = None, error
            finally:
                self._directory.closing = True
                with anyio.CancelScope(shield=True):
                    for node in self._nodes.values():
                        await node.stop()
                self._tasks.cancel_scope.cancel()
        if result is None:
            assert failure is not None
            raise failure
        return result

    async def _start(self) -> None:
        self._bulk.enter_context(self._directory.bulk())  # until `bind`: relationships are resolved once
        dormant, nodes = self._leave_dormant(), self._app.nodes
        await self._open([name for name in filterfalse(dormant.__contains__, nodes) if nodes[name].join == "start"])
        control = self._conductor.control(self.join)
        if self._on_control is not None:
            self._on_control(control)

    def _leave_dormant(self) -> Container[str]:
        """Choose the nodes that are opened only when they are needed, and return them."""
        dormant = self._conductor.dormant = dormant_nodes(self._run, closes_resumed=self._closes_idle)
        self._directory.dormant = DormantNodes(dormant, self._open_dormant)
        self._conductor.places.open_dormant = self._keep_open
        return dormant

    def _keep_open(self, name: str) -> None:
        """Open a node if it is dormant, and never close it again."""
        self._directory.open_node(name)
        self._idle.keep_open(name)

    def _forget_node(self, name: str) -> None:
        """Forget a node that was idle, and is dormant again."""
        del self._nodes[name]
        self._conductor.closed(name)

    async def _open(self, names: Iterable[str]) -> None:
        for name in names:
            self._open_node(name)
            self._conductor.joined(name)
            await anyio.lowlevel.checkpoint()  # there may be thousands

    def _open_node(self, name: str) -> Node:
        node = self._nodes[name] = Node(
            name,
            self._directory,
            began_s=self._run.began_s,
            native=(LocalAgent, {"conductor": self._conductor, "run": self._run}),
            computing=self._computing,
            cache=self._run.cache,
        )
        node.observers = self._run.node_observers
        node.open_in(self._tasks)
        return node

    def _open_dormant(self, name: str) -> None:
        agent = cast(LocalAgent, self._open_node(name).native.role)
        try:
            self._conductor.opened(name, agent.deploy_at_once())
        except RolecallError as error:  # of the constructor of a role
            self._run.end(not_deployed(name, error))
            raise
        if self._closes_idle:
            self._idle.add(self._nodes[name])

    async def join(self, name: str) -> None:
        """Open a node that joins later; return when its roles are ready."""
        self._keep_open(name)
        require_joiner(self._app, name, self._nodes)
        await self._open([name])
        await self._conductor.admitted(name)

    def _report_blockage(self, blockage: Blockage) -> None:
        for node in list(self._nodes.values())[:1]:
            node.log("warning", blockage.task, str(blockage))

    # ------------------------------------------------------------------------------------------ connections

    def agent(self, node: str) -> Agent:
        """Return a proxy that calls the services of an agent in the name of its node."""
        self._directory.open_node(node)
        native = self._nodes[node].native
        return cast(Agent, RoleProxy(native, native.id, Agent))

    async def call(
        self,
        channel: Unbound[Agent, ..., T],
        plan: Mapping[str, tuple[Any, ...]],
        failures: dict[str, Exception] | None = None,
        deadline_s: float | None = None,
    ) -> AsyncIterator[tuple[str, T]]:
        """See `Connections`."""
        if channel.name in _COLLECTING and self._closes_idle:
            self._idle.close_all()

        async def ask(node: str, args: tuple[Any, ...]) -> Any:
            if node not in self._nodes:
                return _CLOSED
            asked = getattr(self._nodes[node].native.role, channel.name)(*args)
            return await (self._as_node(node, asked) if channel.name in WAITING else asked)

        answers, errors = await call_agents(channel.name, plan, ask, deadline_s, stops_at_error=failures is None)
        if channel.name == "snapshots" and self._run.cache.closed:
            answers[self._run.conductor.home] = take_closed_snapshots(self._run)
        for node, answer in answers.items():
            if answer is not _CLOSED:
                yield node, answer
        if failures is not None:
            failures.update(errors)
        for node, error in errors.items() if failures is None else ():
            raise AgentFailed(node, error)

    async def find_transfer(self, nodes: Iterable[str]) -> float:
        """See `Connections`; values are passed by reference."""
        return float("-inf")

    async def find_delivery(self, node: str) -> float:
        """See `Connections`; values are passed by reference."""
        return float("-inf")

    async def _as_node(self, node: str, work: Coroutine[Any, Any, T]) -> T:
        """Await work that is code of a node."""
        return await work

    def disconnect(self, node: str, why: str) -> None:
        """See `Connections`."""

    async def prepare(self, nodes: Iterable[str]) -> None:
        """See `Connections`; objects go by reference."""

    async def bind(self, nodes: Iterable[str], roles: Mapping[str, Iterable[RoleId]]) -> None:
        """See `Connections`; all nodes have one directory, and resolve the relationships of all roles now."""
        self._bulk.close()

    async def announce(self, node: str, roles: Iterable[RoleId]) -> None:
        """See `Connections`; the directory has the roles."""

    def announce_end(self, role: RoleId, why: str) -> None:
        """See `Connections`; the directory has noticed."""

    def close(self) -> None:
        """See `Connections`."""
        self._directory.closing = True
        self._bulk.close()
        self._report_closed_roles()

    def _report_closed_roles(self) -> None:
        """Report the roles of nodes that are dormant again as stopped, since no agent does."""
        stopped_s = self._run.elapsed_s
        for role in self._run.cache.closed:
            self._run.observe(StatusChange(stopped_s, role, Status.STOPPED.value))
