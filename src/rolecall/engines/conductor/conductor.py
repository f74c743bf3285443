"""The conductor: directs the agents of all nodes to deploy an application, to start it and to end it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias

import anyio

from rolecall.app.population import samples_of
from rolecall.app.structure import calls
from rolecall.core.caching import clear_run_caches
from rolecall.core.errors import NAMED, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.records import DEPLOYMENT
from rolecall.core.trace import TraceBatch
from rolecall.engines.conductor.attendance import StartRule, find_lagging_roles
from rolecall.engines.conductor.checkpointer import Checkpointer
from rolecall.engines.conductor.connections import Connections
from rolecall.engines.conductor.dormant import add_initial_states
from rolecall.engines.conductor.final_states import FinalStates, collect_best
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.model_role import predict_model_role
from rolecall.engines.conductor.routines import Routines
from rolecall.engines.conductor.run_state import RunResult, RunState, leaving, not_deployed, run_until
from rolecall.engines.handle import ControlHandle
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import (
    ACTIVATION,
    FOREVER,
    ClassesFound,
    HostedRole,
    Logged,
    NodeOpened,
    Reported,
    RoleEnded,
    RoutineEnded,
    RoutineWaits,
    WeightsBuilt,
)
from rolecall.engines.node.transfers import move_on_when_stalled
from rolecall.engines.recovery.ledger import Ledger
from rolecall.engines.recovery.migration import RolePlaces
from rolecall.runtime.messaging.failures import from_wire

Phase: TypeAlias = Callable[[], Coroutine[Any, Any, None]]

# Both count from the last progress of a transfer.
FINISH_S: Final = 30.0  # how long nodes may take to stop their roles and report their last records
RESCUE_S: Final = 10.0  # how long they may take to hand over the states of their roles when the run has failed

JUDGED_DORMANT: Final = 100
"""How many dormant nodes of a lost host are judged, logged and restarted one by one."""


class Conductor:
    """Conducts one run, on every engine; `connections` lead to the agents of the nodes."""

    def __init__(self, run: RunState, connections: Connections) -> None:
        self._run, self._connections = run, connections
        self.result = RunResult(returned={}, states={}, digests={}, lost_nodes=run.lost_nodes, failures=run.failures)
        members = self._members = Membership(run, connections)
        self._nodes, self._lost, self._call = members.nodes, members.lost, members.call
        warn = partial(run.log, "warning")
        self.places = RolePlaces(members.nodes, members.agent, members.call, self.routine_ended, run.deployed, warn)
        self.dormant: dict[str, tuple[str, ...]] = {}
        """The nodes that the engine opens when they are needed, with the names of their roles."""
        self.lost_dormant: dict[str, tuple[str, ...]] = {}
        """Those that were lost with their host; they are dormant again if it is restarted."""
        self.places.host_of, self.places.after_move = run.host_of, self._keep_best
        self.ledger = Ledger() if run.checkpoints is None else run.checkpoints.ledger
        self._checkpointer: Checkpointer | None = None
        if run.checkpoints is not None:
            self._checkpointer = Checkpointer(run, run.checkpoints, members.call, self.places)
        self._routines = Routines(run, members, self.places, self._checkpointer, self.result)
        self._deployer, self.supervisor = self._routines.deployer, self._routines.supervisor
        self.snapshots = self._routines.snapshots
        self._stop_first: set[str] = set()
        """Nodes whose roles would otherwise report each client that stops before them as failed."""
        self._lagging: list[str] = []
        self._at_work = anyio.Event()
        self._closing = self._worked = False
        self._handle: ControlHandle | None = None

    async def _keep_best(self, role: RoleId, source: str) -> None:
        """Fetch the best model from a node that its role has left, since that node may be switched off now."""
        if role == predict_model_role(self._run):
            await collect_best(self._run, partial(self._call, nodes=[source]), role, is_between_rounds=False)

    async def conduct(
        self, start: Phase, *, ready: Callable[[], None] = lambda: None, over: Phase | None = None
    ) -> RunResult:
        """Run the application: `start` returns when all nodes have joined.

        `ready` is called once all roles are; `over` is awaited at the end, before the roles are stopped.

        Raises:
            ApplicationFailed: a node or a role failed; its error is the cause.
            CallerError: the application does not fit together.
        """
        stop = self._run.stop
        clear_run_caches()
        try:
            if not stop.is_set():
                await self._do((start, self._deploy, self._set_up), stop)
            if stop.is_set():
                self.result.status = "stopped"
            else:
                ready()
                await self._do((self._work,))
        except Exception as failure:
            if self._worked:
                leaving(failure, self.result)
                with anyio.CancelScope(shield=True):
                    await self._rescue_states()
            raise
        finally:
            clear_run_caches()
            with anyio.CancelScope(shield=True):
                if over is not None:
                    await over()
                self._end_joins()
                await self._finish()
        if self._run.verify_messages:
            await self._verify()
        return self.result

    async def _do(self, phases: Sequence[Phase], *ends: anyio.Event) -> None:
        """Await phases one after another; they are cancelled when the run fails or one of `ends` is set."""

        async def work() -> None:
            for phase in phases:
                await phase()

        try:
            await run_until(work, self._run.failed, *ends)
        except Exception as error:
            self._run.end(error)
        if self._run.failure is not None:
            raise self._run.failure

    async def _deploy(self) -> None:
        """Deploy to the nodes. Peers that are behind the checkpoint join once the others work, and so catch up."""
        self._deployer.dropouts.begin(chain(self._nodes, self.dormant))
        behind = find_lagging_roles(self._run)
        self._lagging = sorted({role.home for role in behind if role.home in self._nodes})
        for node in self._lagging:
            del self._nodes[node]
        await self._deployer.deploy()

    async def _set_up(self) -> None:
        await self._deployer.set_up()
        self.result.preprocessing = self._deployer.data.fitted
        if self._run.policies.any_restarts:
            await self.supervisor.inspect_roles(self.places.roles)
        if self._checkpointer is not None:
            await self._checkpointer.prepare()
        await self._deployer.dropouts.finish()

    async def _work(self) -> None:
        """Start the routines of the application, wait for the end that it asks for, and keep the final states."""
        run, self._worked, is_kept = self._run, True, False
        if run.hold_at is not None:  # nodes that get their roles from now on are behind, and must not wait
            run.hold_at = FOREVER
        run.begin(len(calls(run.app)) + len(self.places.mains))
        async with anyio.create_task_group() as tasks:
            try:
                await self._routines.start(tasks)
                for node in self._lagging:
                    if node not in self._lost and node not in self._nodes:
                        self.joined(node)
                        run.more(1)  # or the run could end before the node has its roles
                        tasks.start_soon(self._count_admission, node)
                self._at_work.set()
                for task in self._handle.tasks if self._handle is not None else ():
                    tasks.start_soon(task)
                if self._checkpointer is not None:
                    tasks.start_soon(self._checkpointer.run)
                await run.over()
                if run.policies.any_restarts and not run.routines and not run.stop.is_set() and run.failure is None:
                    is_kept = await self._keep_despite_losses()
            finally:
                self._routines.close()
            if self._checkpointer is not None and run.failure is None and not is_kept:
                await self._checkpointer.finish()
            if run.stopped:
                self.result.status = "stopped"
                await self._call(Agent.drain)
                await run.drained()
            self._end_joins()  # or the admissions that are cancelled now would look complete
            tasks.cancel_scope.cancel()
        if not is_kept:
            await self._keep(with_failed=False)

    def _end_joins(self) -> None:
        if self._handle is not None:
            self._handle._end()

    async def _count_admission(self, node: str) -> None:
        try:
            with suppress(Exception):  # the deployer has logged it
                await self._deployer.admitted(node)
        finally:
            self._run.routine_ended()

    # ------------------------------------------------------------------------------------------ joining

    def joined(self, node: str) -> None:
        """Add a node that can be reached; while others work, it gets its roles now."""
        self._members.add(node)
        if not self.places.roles:
            total = len(self._run.app.nodes) - len(self._run.admission.patterns) - len(self.dormant)
            self._deployer.progress.joined(len(self._nodes), total)
        self._deployer.admit(node)

    def opened(self, node: str, hosted: Iterable[HostedRole]) -> None:
        """Add a dormant node that has been opened, and has its roles."""
        self._nodes[node] = None
        self.places.deployed(node, hosted)

    def closed(self, node: str) -> None:
        """Remove a node that was idle, and is dormant again."""
        del self._nodes[node], self.places.roles[node]

    def note_opened(self, node: str) -> None:
        """Count a dormant node of another process as open: its host has opened it, or will at the next call."""
        if (names := self.dormant.pop(node, None)) is not None:
            self.opened(node, [HostedRole(RoleId(f"{node}/{name}"), has_main=False) for name in names])

    async def expect(self, nodes: Iterable[str]) -> None:
        """Forget that nodes were lost, since they are started again."""
        for node in nodes:
            self._lost.pop(node, None)

    def has_joined(self, node: str) -> bool:
        """Return whether a node has joined, and has not been lost since."""
        return node in self._nodes

    async def all_joined(self, nodes: Sequence[str]) -> None:
        """See `Membership.all_joined`."""
        await self._members.all_joined(nodes)

    async def gather(self, rule: StartRule) -> None:
        """See `Membership.gather`."""
        await self._members.gather(rule, self.dormant)

    def set_waiting(self, node: str, what: str | None) -> None:
        """See `Membership.set_waiting`."""
        self._members.set_waiting(node, what)

    async def admitted(self, node: str) -> None:
        """See `Deployer.admitted`."""
        await self._deployer.admitted(node)

    # ------------------------------------------------------------------------------------------ states

    async def _rescue_states(self) -> None:
        """Keep the states of the roles that can still be reached, after the run has failed."""
        try:
            with move_on_when_stalled(RESCUE_S, partial(self._connections.find_transfer, self._nodes)) as scope:
                await self._keep(with_failed=True)
                if self._checkpointer is not None:
                    await self._checkpointer.rescue()
            if scope.cancelled_caught:
                _, silent = await self._call(Agent.ping, deadline_s=RESCUE_S / 2)
                why = "".join(f"; node {node} does not answer" for node in list(silent)[:NAMED])
                raise TimeoutError(f"nothing has arrived for {RESCUE_S:g} s{why}")
        except (RolecallError, TimeoutError) as error:
            self._run.log("warning", DEPLOYMENT, f"the states of the roles are lost: {error}")

    async def _keep_despite_losses(self) -> bool:
        """Save and keep the final states, again if a needed role is lost meanwhile; return whether it worked."""
        while True:
            await self.supervisor.settle()
            count = self.supervisor.awaited_count
            try:
                if self._checkpointer is not None:
                    await self._checkpointer.finish()
                await self._keep(with_failed=False)
            except RolecallError:
                if count == self.supervisor.awaited_count:  # else it may be of a node that is already returning
                    return False  # the next attempt raises it, outside of the task group
            if count == self.supervisor.awaited_count:
                return True

    async def _keep(self, with_failed: bool) -> None:
        """Keep the states of the roles and the final parameters."""
        failures = await FinalStates(self._run, self._connections, self._call).collect(self.result, with_failed)
        add_initial_states(self._run, self.dormant, self.result)
        for node, error in failures.items():
            if node not in self._lost:
                if not with_failed:
                    raise error
                self._run.log("warning", node, f"the states of its roles are lost: {error}")

    # ------------------------------------------------------------------------------------------ the end

    async def _finish(self) -> None:
        """Stop all roles; return when the nodes have reported all records."""
        self._closing = True
        self._routines.close()
        self._connections.close()
        self.places.close()
        if first := [node for node in self._nodes if node in self._stop_first]:
            await self._call(Agent.finish, self._worked, nodes=first, deadline_s=FINISH_S)
        _, failures = await self._call(Agent.finish, self._worked, deadline_s=FINISH_S)
        for node in failures:
            if node not in self._lost:
                self._run.log("warning", node, "has not stopped its roles in time, and is terminated")

    async def _verify(self) -> None:
        """Raise the first change to a value after it was handed over."""
        _, failures = await self._call(Agent.verify)
        for error in failures.values():
            raise error

    # ------------------------------------------------------------------------------------------ events

    def lose(self, node: str, why: str, level: str = "error") -> None:
        """Take a node for lost: tell the others, judge its loss, and log it at a level."""
        if node in self._lost:
            return
        self._members.remove(node, why)
        self._run.last_loss_s = self._run.elapsed_s
        if self._closing:
            return
        if self._run.cache.trace is not None:
            self._run.cache.trace.add_incident(self._run.elapsed_s, "lost", node, why=why)
        self._routines.lose(node, why, is_at_work=self._worked, level=level)

    def lose_together(self, nodes: Sequence[str], why: str) -> None:
        """Take the nodes of a host for lost. Of many dormant ones, one of each kind is judged for all."""
        dormant = [node for node in nodes if node in self.dormant]
        samples = samples_of(self._run.app)
        for node in () if self._closing else (*dormant[:JUDGED_DORMANT], *{samples[n]: n for n in dormant}.values()):
            self.note_opened(node)
        unjudged = {node: self.dormant.pop(node) for node in dormant if node in self.dormant}
        self.lost_dormant |= unjudged
        self._lost |= dict.fromkeys(unjudged, why)
        judged = [node for node in nodes if node not in self._lost]
        for position, node in enumerate(judged):
            self.lose(node, why, "error" if position < NAMED else "info")
        if (others := [*judged[NAMED:], *unjudged]) and not self._closing:
            self._run.lost_nodes |= dict.fromkeys(unjudged, why)
            more = f" with {len(others) - 1:,} more nodes of its host" if len(others) > 1 else ""
            self._run.log("error", others[0], f"it is lost{more}: {why}")

    def receive(self, node: str, record: Reported) -> None:
        """Receive a record of a node."""
        if isinstance(record, RoleEnded):
            self.places.roles.get(node, {}).pop(record.role, None)
            if record.is_dismissed:
                self.places.dismissed.add(record.role)
                if self._checkpointer is not None and not self._closing:
                    self._checkpointer.note_departure(record.role)
            if not self._closing:
                self._connections.announce_end(record.role, record.why)
        elif isinstance(record, RoutineEnded):
            error = from_wire(record.error) if record.error is not None else None
            self.routine_ended(record.role, record.phase, error, record.policy)
        elif isinstance(record, NodeOpened):
            self.note_opened(node)
            if record.error is not None:
                self._end_early(not_deployed(node, from_wire(record.error)))
        elif isinstance(record, RoutineWaits):
            if self._checkpointer is not None:
                self._checkpointer.waits(record.routine, record.rounds)
        elif isinstance(record, ClassesFound):
            try:
                self._deployer.data.compare({record.role: record.classes})
            except RolecallError as error:
                self._end_early(error)
        elif isinstance(record, WeightsBuilt):
            self._deployer.data.compare_weights(record)
        elif isinstance(record, Logged):
            record.replay(node)
        elif isinstance(record, TraceBatch):
            if self._run.cache.trace is not None:
                self._run.cache.trace.received.append(record)
        else:
            self._run.observe(record)

    def _end_early(self, failure: Exception) -> None:
        """End the run in the middle of a round, because of a role that was dormant."""
        self._stop_first = {RoleId(call.role).home for call in calls(self._run.app)}
        self._run.end(failure)

    def routine_ended(self, role: RoleId, phase: str, error: Exception | None, policy: str | None) -> None:
        """Judge the end of a main routine, or a failed setup."""
        if phase == "setup":
            if error is not None:
                self._deployer.not_set_up[role] = error
            return
        if phase == ACTIVATION and error is not None:
            try:
                self._run.not_set_up(role, error)
            except Exception as failure:
                self._end_early(failure)
            return
        self._routines.main_ended(role, phase, error, policy)

    async def announced(self, node: str, role: RoleId) -> None:
        """Tell all nodes of a new role on one; return when they have it."""
        self.places.roles.setdefault(node, {})[role] = None
        self.places.dismissed.discard(role)
        await self._connections.announce(node, [role])

    def _node_names(self) -> list[str]:
        return [node for node in self._run.app.nodes if node in self._nodes or node in self.dormant]

    def control(self, join: Callable[[str], Coroutine[Any, Any, None]] | None) -> ControlHandle:
        """Return the control handle of the run; `join` starts a node that joins later."""
        self.places.join = join
        run = self._run
        nodes = run.app.nodes
        if run.admission.patterns:
            nodes = {name: node for name, node in nodes.items() if node.pattern is None}
        self.places.later = {name: node.engine for name, node in nodes.items() if node.join == "later"}
        self._handle = ControlHandle(
            lambda: run.app.name, self._node_names, self._connections.agent, observers=run.observers,
            stop=run.stop_request or run.stop, join=join, audit=run.audit, clock=lambda: run.elapsed_s, expected=nodes,
            home=self.places.home, begun=self._at_work, app=run.app, places=self.places, workers=run.process_of,
            lost=self._lost, targets=self.places.targets, dormant=self.dormant, waiting=self._members.waiting,
        )  # fmt: skip
        return self._handle
