"""The conductor: directs the agents of all nodes to deploy an application, to start it and to end it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import anyio
import anyio.to_thread

from rolecall.app.spec import Call
from rolecall.app.structure import calls
from rolecall.core.channels import Unbound
from rolecall.core.declarations import declarations
from rolecall.core.errors import ApplicationFailed, NodeLost, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.records import DEPLOYMENT
from rolecall.core.trace import TraceBatch
from rolecall.engines.conductor.checkpointer import Checkpointer
from rolecall.engines.conductor.dormant import add_initial_states
from rolecall.engines.conductor.final_states import FinalStates
from rolecall.engines.conductor.run_state import (
    AgentFailed,
    Connections,
    RunResult,
    RunState,
    failure_of,
    leaving,
    not_deployed,
    run_until,
)
from rolecall.engines.conductor.start_progress import StartProgress
from rolecall.engines.handle import ControlHandle
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import (
    ACTIVATION,
    ClassesFound,
    HostedRole,
    Logged,
    Reported,
    RoleEnded,
    RoutineEnded,
    RoutineWaits,
)
from rolecall.engines.recovery.checkpoints import Checkpoint
from rolecall.engines.recovery.migration import RolePlaces
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.failures import from_wire

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

T = TypeVar("T")
Phase: TypeAlias = Callable[[], Coroutine[Any, Any, None]]

PROGRESS_S: Final = 1.0  # how often the progress of a deployment is logged
FINISH_S: Final = 30.0  # how long nodes may take to stop their roles and report their last records
JOIN_S: Final = 30.0  # how long they may take to join at least: a container starts for longer than it may be silent
PATIENCE_S: Final = 5.0  # how long nodes may take to join before the log says that some are missing
RESCUE_S: Final = 10.0  # how long they may take to hand over the states of their roles when the run has failed


class Conductor:
    """Conducts one run, on every engine; `connections` lead to the agents of the nodes."""

    def __init__(self, run: RunState, connections: Connections) -> None:
        self._run, self._connections = run, connections
        self.result = RunResult(returned={}, states={}, digests={})
        self._nodes: dict[str, None] = {}
        """The nodes that have joined."""
        self.places = RolePlaces(self._nodes, self._agent, self._call, self.routine_ended)
        self.dormant: dict[str, tuple[str, ...]] = {}
        """The nodes that the engine opens when they are needed, with the names of their roles."""
        self._lost: dict[str, str] = {}
        """The nodes that are gone, and why."""
        self._restarted: dict[str, Checkpoint | None] = {}
        """The checkpoints of nodes that are started again, until they have their roles."""
        self._roles, self._mains = self.places.roles, self.places.mains
        self._checkpointer: Checkpointer | None = None
        if run.checkpoints is not None:
            self._checkpointer = Checkpointer(run, run.checkpoints, self._call, self.places)
        self._classes: dict[str, tuple[dict[str, int], bool]] = {}
        self._stop_first: set[str] = set()
        """Nodes whose roles would otherwise report each client that stops before them as failed."""
        self._not_set_up: dict[RoleId, Exception] = {}
        self._admissions: dict[str, asyncio.Future[None]] = {}
        """The deployments to nodes that joined while others were at work."""
        self._news, self._begun, self._at_work = anyio.Event(), anyio.Event(), anyio.Event()
        self._working: TaskGroup | None = None
        self._closing = self._worked = False
        self._progress = StartProgress(run)
        self._handle: ControlHandle | None = None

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
        try:
            if not stop.is_set():
                await self._do((start, self._deploy, self._set_up), stop)
            if stop.is_set():
                self.result.status = "stopped"
            else:
                ready()
                await self._do((self._work, partial(self._keep, with_failed=False)))
        except Exception as failure:
            if self._worked:
                leaving(failure, self.result)
                with anyio.CancelScope(shield=True):
                    await self._rescue_states()
            raise
        finally:
            with anyio.CancelScope(shield=True):
                if over is not None:
                    await over()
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

    # ------------------------------------------------------------------------------------------ agents

    def _agent(self, node: str) -> Agent:
        """Return the agent of a node; raise `NodeLost` if the node is gone."""
        if node in self._lost:
            raise NodeLost(RoleId.of(node, NATIVE), self._lost[node], "none")
        return self._connections.agent(node)

    async def _call(
        self,
        channel: Unbound[Agent, ..., T],
        *args: Any,
        nodes: Collection[str] | None = None,
        deadline_s: float | None = None,
    ) -> tuple[dict[str, T], dict[str, Exception]]:
        """Call a service of the agents of some nodes, or all; return answers and errors."""
        failures: dict[str, Exception] = {}
        plan = dict.fromkeys(self._nodes if nodes is None else nodes, args)
        answers = {node: answer async for node, answer in self._connections.call(channel, plan, failures, deadline_s)}
        return answers, failures

    # ------------------------------------------------------------------------------------------ joining

    def joined(self, node: str) -> None:
        """Add a node that can be reached; while others work, it gets its roles now."""
        self._lost.pop(node, None)
        self._nodes[node] = None
        self._tell()
        if not self._roles:
            self._progress.joined(len(self._nodes), len(self._run.app.nodes) - len(self.dormant))
        if self._working is not None and self._run.failure is None and not self._closing:
            self._admit(node)

    def opened(self, node: str, hosted: Iterable[HostedRole]) -> None:
        """Add a dormant node that has been opened, and has its roles."""
        self._nodes[node] = None
        self.places.deployed(node, hosted)

    def _tell(self) -> None:
        """Wake `all_joined`."""
        self._news.set()
        self._news = anyio.Event()

    async def expect(self, nodes: Iterable[str]) -> None:
        """Forget that nodes were lost, since they are started again; their roles go on from the last checkpoint."""
        lost = [node for node in nodes if self._lost.pop(node, None) is not None]
        if lost and self._run.checkpoints is not None:
            self._restarted |= dict.fromkeys(lost, await anyio.to_thread.run_sync(self._run.checkpoints.last))

    async def all_joined(self, nodes: Sequence[str]) -> None:
        """Wait until some nodes have joined, those that have been lost meanwhile left out.

        Raises:
            ApplicationFailed: one is missing, and for as long as nodes may be silent no other has joined either.
        """
        timeout_s = max(self._connections.timeout_s, JOIN_S)
        while missing := [node for node in nodes if node not in self._nodes and node not in self._lost]:
            with anyio.move_on_after(timeout_s) as scope:
                with anyio.move_on_after(PATIENCE_S):
                    await self._news.wait()
                    continue
                self._log(f"waits for {len(missing)} of {len(nodes)} nodes to join, such as {missing[0]}")
                await self._news.wait()
            if scope.cancelled_caught:
                problem = TimeoutError(f"it has not joined within {timeout_s:g} s")
                raise ApplicationFailed(f"node {missing[0]}", "start", problem)

    async def admitted(self, node: str) -> None:
        """Wait until a node that has joined has its roles; raise the error if it cannot take them, or is gone."""
        await self._begun.wait()
        if (admission := self._admissions.get(node)) is not None:
            await asyncio.wait([admission])
            admission.result()
        _ = self._agent(node)

    def _admit(self, node: str) -> None:
        if self._working is not None:
            self._admissions[node] = asyncio.get_running_loop().create_future()
            self._working.start_soon(self._let_in, node, self._admissions[node])

    async def _let_in(self, node: str, admission: asyncio.Future[None]) -> None:
        """Deploy to a node while others work; its failure does not end the run."""
        try:
            await self._deploy_late(node)
        except Exception as error:
            problem = error.error if isinstance(error, AgentFailed) else error
            self._run.log("error", node, f"could not join: {problem}")
            roles = self.places.lose(node) or {}
            if node not in self._lost:
                try:
                    await self._agent(node).finish()
                except RolecallError as failure:
                    self._run.log("warning", node, f"could not undo its deployment: {failure}")
            for role in roles:
                self._connections.announce_end(role, "its node could not join")
            admission.set_exception(problem)
            admission.exception()  # it is told here, and so is no surprise where nobody waits for it
        finally:
            if not admission.done():  # also where the run has ended meanwhile
                admission.set_result(None)

    async def _deploy_late(self, node: str) -> None:
        agent = self._agent(node)
        await self._connections.prepare([node])
        hosted = await agent.deploy(self.places.request(self._run.request(node), node, self._run.app))
        mains = self.places.deployed(node, hosted)
        async with self.places.changing:  # first: it refuses roles whose node it does not know
            await self._connections.bind([node], self._roles)
        await self._connections.announce(node, self._roles[node])
        await self._restore([node])
        await agent.set_up()
        for role in [found.role for found in hosted]:  # one that could not be set up has left `_roles`
            if (error := self._not_set_up.pop(role, None)) is not None:
                raise failure_of(role, "setup", error)
        names = ", ".join(role.name for role in self._roles[node]) or "no role"
        self._run.more(len(mains))
        if self._checkpointer is not None:
            self._checkpointer.late.update(mains)
        self._mains.update(dict.fromkeys(mains, node))
        await agent.start_mains()
        self._run.log("info", node, f"has joined: {names}")

    # ------------------------------------------------------------------------------------------ deployment

    async def _deploy(self) -> None:
        """Deploy to all nodes side by side, and tell each where the others' roles are.

        Raises:
            CallerError: the application does not fit a node; `_finish` undoes what the others have.
            ApplicationFailed: a node could not host its roles for another reason.
        """
        began_s = logged_s = anyio.current_time()
        total, nodes = len(self._nodes), list(self._nodes)
        try:
            await self._connections.prepare(nodes)
            plan = {node: (self._run.request(node),) for node in nodes}
            async for node, hosted in self._connections.call(Agent.deploy, plan):
                self._mains.update(dict.fromkeys(self.places.deployed(node, hosted), node))
                if anyio.current_time() - logged_s >= PROGRESS_S and len(self._roles) < total:
                    logged_s = anyio.current_time()
                    self._log(f"{len(self._roles)} of {total} nodes have their roles, {node} the last")
        except AgentFailed as failed:
            others = f"; what {len(self._roles)} other nodes had is undone" if self._roles else ""
            self._log(f"{failed.node} could not take its roles{others}")
            raise not_deployed(failed.node, failed.error) from failed.error
        if (took_s := anyio.current_time() - began_s) >= PROGRESS_S / 10:  # nobody has waited otherwise
            self._log(f"{total} nodes have their {sum(map(len, self._roles.values()))} roles, after {took_s:.2f} s")
        await self._connections.bind(nodes, self._roles)
        await self._restore(nodes)

    async def _restore(self, nodes: Iterable[str]) -> None:
        """Give the roles of some nodes their saved states, where the run is resumed or they are started again."""
        resumed = self._run.checkpoints.resumed if self._run.checkpoints is not None else None
        plan = {}
        for node in nodes:
            if (saved := self._restarted.pop(node, resumed)) is not None:
                plan[node] = {role: saved.roles[role] for role in self._roles[node] if role in saved.roles}
        async for _ in self._connections.call(Agent.restore_roles, {node: (of,) for node, of in plan.items() if of}):
            pass

    def _log(self, text: str) -> None:
        self._run.log("info", DEPLOYMENT, text)

    async def _set_up(self) -> None:
        """Set all roles up side by side; return when they are ready and hear each other."""
        self._progress.roles = sum(map(len, self._roles.values()))
        self._run.observers.append(self._progress)
        try:
            answers, failures = await self._call(Agent.set_up, nodes=list(self._roles))
        finally:
            self._run.observers.remove(self._progress)
        for node, error in failures.items():
            if node not in self._lost:
                raise ApplicationFailed(f"node {node}", "setup", error)
        for role, error in self._not_set_up.items():
            self._run.not_set_up(role, error)
            self._mains.pop(role, None)
        self._not_set_up.clear()
        self._check_classes({role: found for of_node in answers.values() for role, found in of_node.items()})
        if self._checkpointer is not None:
            await self._checkpointer.prepare()

    def _check_classes(self, found: Mapping[str, tuple[dict[str, int], bool]]) -> None:
        """Raise `ConfigError` if the data of these roles number their classes otherwise than those seen so far."""
        if new := {role: classes for role, classes in found.items() if classes not in self._classes.values()}:
            from rolecall.learn.data.classes import require_same_classes  # runs without such data need no numpy

            self._classes |= new
            require_same_classes(self._classes)

    # ------------------------------------------------------------------------------------------ work

    async def _work(self) -> None:
        """Start the calls and main routines of the application, and wait for the end that it asks for."""
        started, self._worked = calls(self._run.app), True
        self._run.begin(len(started) + len(self._mains))
        async with anyio.create_task_group() as tasks:
            self._working = tasks
            for node in self._nodes:
                if node not in self._roles:  # it came while the others were being deployed
                    self._admit(node)
            self._begun.set()
            seen: Counter[str] = Counter()
            for number, call in enumerate(started):
                seen[call.call] += 1
                name = call.call if seen[call.call] == 1 else f"{call.call}#{seen[call.call]}"
                tasks.start_soon(self._start_call, number, call, name, name=f"start {name}")
            await self._call(Agent.start_mains, nodes=dict.fromkeys(self._mains.values()))
            self._at_work.set()
            for task in self._handle.tasks if self._handle is not None else ():
                tasks.start_soon(task)
            if self._checkpointer is not None:
                tasks.start_soon(self._checkpointer.run)
            await self._run.over()
            self._working = None
            if self._checkpointer is not None and self._run.failure is None:
                await self._checkpointer.finish()
            if self._run.stopped:
                self.result.status = "stopped"
                await self._call(Agent.drain)
                await self._run.drained()
            tasks.cancel_scope.cancel()

    async def _start_call(self, number: int, call: Call, name: str) -> None:
        """Make a start call on the node of its role, and keep the result under a name."""
        role, node, returned = RoleId(call.role), "", False
        try:
            node = self.places.node_of(role)
            value = await self._agent(node).call_started(number)
            declared = declarations(self._run.roles[role].role_class)
            hint = declared.channels[call.channel].signature(declared.role_class).result
            self.result.returned[name] = value.of_type(hint, name)
            returned = True
        except Exception as error:
            moved = any(role in roles for roles in self._roles.values())
            judged = (node in self._lost and not moved) or self._run.stop.is_set()
            if not (judged and isinstance(error, RolecallError)):
                self._run.fail(role, call.channel, error)
        finally:
            self._run.routine_ended(returned=returned)

    # ------------------------------------------------------------------------------------------ states

    async def _rescue_states(self) -> None:
        """Keep the states of the roles that can still be reached, after the run has failed."""
        try:
            with anyio.fail_after(RESCUE_S):
                await self._keep(with_failed=True)
                if self._checkpointer is not None:
                    await self._checkpointer.rescue()
        except (RolecallError, TimeoutError) as error:
            self._run.log("warning", DEPLOYMENT, f"the states of the roles are lost: {error}")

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
        self._closing, self._working = True, None
        self._begun.set()
        self._connections.close()
        self.places.close()
        if first := [node for node in self._nodes if node in self._stop_first]:
            await self._call(Agent.finish, nodes=first, deadline_s=FINISH_S)
        _, failures = await self._call(Agent.finish, deadline_s=FINISH_S)
        for node in failures:
            if node not in self._lost:
                self._run.log("warning", node, "has not stopped its roles in time, and is ended")

    async def _verify(self) -> None:
        """Raise the first change to a value after it was handed over."""
        _, failures = await self._call(Agent.verify)
        for error in failures.values():
            raise error

    # ------------------------------------------------------------------------------------------ events

    def lose(self, node: str, why: str) -> None:
        """Take a node for lost: tell the others, and judge its loss."""
        if node in self._lost:
            return
        self._lost[node] = why
        self._nodes.pop(node, None)
        self._connections.disconnect(node, why)
        if self._closing:
            return
        self._tell()
        if self._run.cache.trace is not None:
            self._run.cache.trace.add_incident(self._run.elapsed_s, "lost", node, why=why)
        self._run.lose(node, why, self.places.lose(node))
        for role in [role for role, home in self._mains.items() if home == node]:
            del self._mains[role]
            if self._worked:
                self._run.routine_ended(returned=False)

    def receive(self, node: str, record: Reported) -> None:
        """Receive a record of a node."""
        if isinstance(record, RoleEnded):
            self._roles.get(node, {}).pop(record.role, None)
            if not self._closing:
                self._connections.announce_end(record.role, record.why)
        elif isinstance(record, RoutineEnded):
            error = from_wire(record.error) if record.error is not None else None
            self.routine_ended(record.role, record.phase, error, record.policy)
        elif isinstance(record, RoutineWaits):
            if self._checkpointer is not None:
                self._checkpointer.waits(record.routine, record.rounds)
        elif isinstance(record, ClassesFound):
            try:
                self._check_classes({record.role: record.classes})
            except RolecallError as error:
                self._end_early(error)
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
                self._not_set_up[role] = error
            return
        if phase == ACTIVATION and error is not None:
            try:
                self._run.not_set_up(role, error)
            except Exception as failure:
                self._end_early(failure)
            return
        if error is not None:
            self._run.fail(role, phase, error, policy)
        elif self._checkpointer is not None:
            self._checkpointer.returned.add(role)
        if self._mains.pop(role, None) is not None:
            self._run.routine_ended(returned=error is None)

    async def announced(self, node: str, role: RoleId) -> None:
        """Tell all nodes of a new role on one; return when they have it."""
        self._roles.setdefault(node, {})[role] = None
        await self._connections.announce(node, [role])

    def _node_names(self) -> list[str]:
        return [node for node in self._run.app.nodes if node in self._nodes or node in self.dormant]

    def control(self, join: Callable[[str], Coroutine[Any, Any, None]] | None) -> ControlHandle:
        """Return the control handle of the run; `join` starts a node that joins later."""
        self.places.join = join
        self.places.later = {name: node.engine for name, node in self._run.app.nodes.items() if node.join == "later"}
        run = self._run
        self._handle = ControlHandle(
            lambda: run.app.name, self._node_names, self._connections.agent, observers=run.observers,
            stop=run.stop, join=join, audit=run.audit, clock=lambda: run.elapsed_s, expected=run.app.nodes,
            home=self.places.home, begun=self._at_work, app=run.app, places=self.places, workers=run.process_of,
        )  # fmt: skip
        return self._handle
