"""Gives nodes their roles: all together at the start, and one by one when they join later or come back."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

import anyio
import anyio.to_thread
from msgspec.structs import replace

from rolecall.core.channels import Unbound
from rolecall.core.errors import ApplicationFailed, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.records import DEPLOYMENT
from rolecall.engines.conductor.connections import AgentFailed
from rolecall.engines.conductor.data_agreement import DataAgreement
from rolecall.engines.conductor.dropouts import Dropouts
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.run_state import RunState, failure_of, not_deployed
from rolecall.engines.conductor.snapshots import SnapshotKeeper
from rolecall.engines.conductor.start_progress import StartProgress
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import HostedRole
from rolecall.engines.recovery.migration import RolePlaces

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

T = TypeVar("T")

PROGRESS_S: Final = 1.0  # how often the progress of a deployment is logged
COMPARE_S: Final = 5.0  # how long the start waits for a check that only warns


class Deployer:
    """Deploys to nodes, restores their roles and sets them up.

    `on_ready` is awaited with a node that has joined late and its roles, once these are set up.
    """

    def __init__(
        self,
        run: RunState,
        members: Membership,
        places: RolePlaces,
        snapshots: SnapshotKeeper,
        on_ready: Callable[[str, list[HostedRole]], Awaitable[None]],
    ) -> None:
        self._run, self._members, self._places = run, members, places
        self._snapshots, self._on_ready = snapshots, on_ready
        self._connections, self._roles = members.connections, places.roles
        self.progress = StartProgress(run)
        self.not_set_up: dict[RoleId, Exception] = {}
        self.dropouts = Dropouts(run, members, self._undo_first)
        self.data = DataAgreement(run, members, self.dropouts)
        self._admissions: dict[str, asyncio.Future[None]] = {}
        """The deployments to nodes that joined while others were at work."""
        self._tasks: TaskGroup | None = None
        self._begun = anyio.Event()

    # ------------------------------------------------------------------------------------------ at the start

    async def deploy(self) -> None:
        """Deploy to all nodes side by side, and tell each where the others' roles are.

        Raises:
            CallerError: the application does not fit a node; the conductor undoes what the others have.
            ApplicationFailed: a node could not host its roles for another reason.
        """
        began_s = logged_s = anyio.current_time()
        total, nodes = len(self._members.nodes), list(self._members.nodes)
        try:
            await self._tell_all(self._connections.prepare, nodes)
            plan = {node: (self._run.request(node),) for node in nodes}
            async for node, hosted in self._call_all(Agent.deploy, plan):
                self._places.mains.update(dict.fromkeys(self._places.deployed(node, hosted), node))
                if anyio.current_time() - logged_s >= PROGRESS_S and len(self._roles) < total:
                    logged_s = anyio.current_time()
                    self._log(f"{len(self._roles)} of {total} nodes have their roles, most recently {node}")
        except AgentFailed as failed:
            others = f"; the deployment to {len(self._roles)} other nodes is undone" if self._roles else ""
            self._log(f"{failed.node} could not set up its roles{others}")
            raise not_deployed(failed.node, failed.error) from failed.error
        if (took_s := anyio.current_time() - began_s) >= PROGRESS_S / 10:  # nobody has waited otherwise
            count = sum(map(len, self._roles.values()))
            self._log(f"{len(self._roles)} nodes have their {count} roles, after {took_s:.2f} s")
        await self._tell_all(lambda remaining: self._connections.bind(remaining, self._roles), nodes)
        if self._run.checkpoints is not None and (resumed := self._run.checkpoints.resumed) is not None:
            saved = {n: {r: resumed.roles[r] for r in self._roles.get(n, ()) if r in resumed.roles} for n in nodes}
            try:
                async for _ in self._call_all(Agent.restore_roles, {n: (of,) for n, of in saved.items() if of}):
                    pass
            except AgentFailed as failed:
                raise not_deployed(failed.node, failed.error) from failed.error

    async def _tell_all(self, tell: Callable[[list[str]], Awaitable[None]], nodes: list[str]) -> None:
        """Do a step that stops at the first failure, and repeat it without each node that drops out."""
        while True:
            remaining = [node for node in nodes if node not in self.dropouts]
            try:
                return await tell(remaining)
            except AgentFailed as failed:
                if failed.node not in remaining or await self.dropouts.excuse({failed.node: failed.error}):
                    raise

    async def _call_all(
        self, channel: Unbound[Agent, ..., T], plan: Mapping[str, tuple[Any, ...]]
    ) -> AsyncIterator[tuple[str, T]]:
        """Yield the answers of the nodes that do not drop out; raise `AgentFailed` if a required one fails."""
        failures: dict[str, Exception] | None = None if self._members.rule is None else {}
        plan = {node: args for node, args in plan.items() if node not in self.dropouts}
        async for node, answer in self._connections.call(channel, plan, failures):
            if node not in self.dropouts:
                yield node, answer
        for node, error in (await self.dropouts.excuse(failures or {})).items():
            raise AgentFailed(node, error)

    async def _undo_first(self, node: str) -> None:
        for role in [role for role, home in self._places.mains.items() if home == node]:
            del self._places.mains[role]
        await self._undo(node)

    def _log(self, text: str) -> None:
        self._run.log("info", DEPLOYMENT, text)

    async def set_up(self) -> None:
        """Set all roles up side by side; return when they are ready and hear each other."""
        await self.data.fit(self._roles)
        self.progress.roles = sum(map(len, self._roles.values()))
        self._run.observers.append(self.progress)
        try:
            answers, failures = await self._members.call(Agent.set_up, nodes=list(self._roles))
        finally:
            self._run.observers.remove(self.progress)
        of_roles = {role.home: failure_of(role, "setup", error) for role, error in reversed(self.not_set_up.items())}
        await self.dropouts.excuse(failures | of_roles)
        for node, error in failures.items():
            if node not in self._members.lost and node not in self.dropouts:
                raise ApplicationFailed(f"node {node}", "setup", error)
        for role, error in self.not_set_up.items():
            if role.home not in self.dropouts:
                self._run.not_set_up(role, error)
                self._places.mains.pop(role, None)
        self.not_set_up.clear()
        await self.data.compare_nodes({node: found for node, found in answers.items() if node not in self.dropouts})
        await self._compare_definitions()

    async def _compare_definitions(self) -> None:
        """Warn of values that differ in the run's own workers, which have imported their modules by now."""
        if not self._run.definitions:
            return
        workers = self._run.process_of
        nodes = list({workers[node]: node for node in self._roles if node in workers}.values())
        ask = self._members.call(Agent.compare_definitions, self._run.definitions, nodes=nodes, deadline_s=COMPARE_S)
        if names := sorted({path.replace(":", ".") for paths in (await ask)[0].values() for path in paths}):
            listed = ", ".join(names[:20]) + (" and more" if names[20:] else "")
            text = (
                f"the workers import your modules again, and have other values than this process: {listed}. "
                "Pass these as options or attributes, or set them at the top of the module that defines the model or "
                "the role, without unseeded random numbers or the order of a set"
            )
            self._run.log("warning", DEPLOYMENT, text)

    # ------------------------------------------------------------------------------------------ later

    def open(self, tasks: TaskGroup) -> None:
        """Admit nodes from now on, and those that came while the others were being deployed."""
        self._tasks = tasks
        for node in self._members.nodes:
            if node not in self._roles:
                self.admit(node)
        self._begun.set()

    def close(self) -> None:
        """Admit no more nodes."""
        self._tasks = None
        self._begun.set()

    @property
    def is_admitting(self) -> bool:
        """Whether a node is getting its roles."""
        return not all(admission.done() for admission in self._admissions.values())

    def admit(self, node: str) -> None:
        """Begin to give a node its roles, if the others are at work."""
        if self._tasks is not None and self._run.failure is None:
            self._admissions[node] = asyncio.get_running_loop().create_future()
            self._tasks.start_soon(self._let_in, node, self._admissions[node])

    async def admitted(self, node: str, *, retry: bool = False) -> None:
        """Wait until a node that has joined has its roles; raise the error if it cannot take them, or is gone.

        With `retry`, a node that could not take them before is asked again.
        """
        await self._begun.wait()
        admission = self._admissions.get(node)
        if retry and admission is not None and admission.done() and admission.exception() is not None:
            self.admit(node)
        if (admission := self._admissions.get(node)) is not None:
            await asyncio.wait([admission])
            admission.result()
        _ = self._members.agent(node)

    async def _let_in(self, node: str, admission: asyncio.Future[None]) -> None:
        """Deploy to a node while others work; its failure does not end the run."""
        try:
            await self._deploy_late(node)
        except Exception as error:
            problem = error.error if isinstance(error, AgentFailed) else error
            self._run.log("error", node, self.dropouts.describe_failure(node, problem))
            if self._admissions[node] is admission:  # else a later incarnation has joined meanwhile
                await self._undo(node)
            admission.set_exception(problem)
            admission.exception()  # it is told here, and so is no surprise where nobody waits for it
        finally:
            if not admission.done():  # also where the run has ended meanwhile
                admission.set_result(None)

    async def _undo(self, node: str) -> None:
        roles = self._places.lose(node) or {}
        if node not in self._members.lost:
            try:
                await self._members.agent(node).finish()
            except RolecallError as failure:
                self._run.log("warning", node, f"could not undo its deployment: {failure}")
        for role in roles:
            self._connections.announce_end(role, "its node could not join")

    async def _deploy_late(self, node: str) -> None:
        agent = self._members.agent(node)
        await self._connections.prepare([node])
        request = self._places.request(self._run.request(node), node, self._run.app)
        own = (RoleId.of(node, name) for name in self._run.app.roles.get(node, ()))
        if request.was_lost and all(map(self._snapshots.can_restore, (*own, *request.moved))):
            request = replace(request, was_lost=False)  # a role that gets no snapshot had nothing to lose
        hosted = await agent.deploy(request)
        self._places.deployed(node, hosted)
        async with self._places.changing:  # first: it refuses roles whose node it does not know
            await self._connections.bind([node], self._roles)
        roles = [found.role for found in hosted]
        # Others call a role as soon as they know of it, so only one that may need them to start is announced first.
        is_passive = all(role in self._run.roles and self._run.roles[role].is_passive for role in roles)
        if not is_passive:
            await self._connections.announce(node, roles)
        await self.restore(node, roles)
        layouts = await agent.set_up()
        for role in roles:
            if (error := self.not_set_up.pop(role, None)) is not None:
                raise failure_of(role, "setup", error)
        self.data.compare(layouts)
        if is_passive:
            await self._connections.announce(node, roles)
        await self._on_ready(node, hosted)
        self._run.log("info", node, f"has joined: {', '.join(role.name for role in roles) or 'no role'}")

    async def restore(self, node: str, roles: Iterable[RoleId]) -> None:
        """Give roles that start while others work their last snapshots, or their states in the last checkpoint."""
        await self.data.tell(node)
        roles = list(roles)
        saved = self._snapshots.take_for_restart(roles)
        checkpoints = self._run.checkpoints
        lost = (role for role in roles if node in self._run.lost_nodes or role.home in self._run.lost_nodes)
        if checkpoints is not None and (others := [role for role in lost if self._snapshots.may_be_outdated(role)]):
            last = await anyio.to_thread.run_sync(checkpoints.last)
            is_outdated = self._snapshots.is_outdated_by
            if last is not None and (found := {role: last.roles[role] for role in others if is_outdated(role, last)}):
                self._run.log("warning", node, f"it returns with its state in the checkpoint after round {last.round}")
                saved |= found
        if saved:
            await self._members.ask(node, Agent.restore_roles, saved)
