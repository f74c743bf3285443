"""Applies the policies "rerun" and "reassign": restarts failed roles from their snapshots, within a limit."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import anyio

from rolecall.core.errors import NAMED, QuorumMissed, RolecallError, RoleLost, summary_of
from rolecall.core.ids import RoleId
from rolecall.engines.conductor.deploying import Deployer
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.model_role import started_roles
from rolecall.engines.conductor.role_sizes import RoleSizes
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import HostedRole
from rolecall.engines.node.transfers import move_on_when_stalled
from rolecall.engines.recovery.migration import RolePlaces
from rolecall.runtime.hosting.pinning import is_pinned

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

T = TypeVar("T")


@dataclass(eq=False)
class Outage:
    """A role that is out of service; `failure` is the error of the run if it cannot do without the role.

    `done` is set when the role is back, together with the roles `restored`, or has been given up.
    """

    role: RoleId
    node: str
    cause: str
    why: str
    failure: Exception
    is_awaited: bool = False
    """Whether the run must not end meanwhile."""
    restored: list[RoleId] = field(default_factory=list)
    done: anyio.Event = field(default_factory=anyio.Event)

    @property
    def is_secondary(self) -> bool:
        """Whether the role has failed for lack of other roles, which another node would not cure."""
        return self.cause == "error" and isinstance(self.failure.__cause__, RoleLost | QuorumMissed)


class Supervisor:
    """Restarts roles, one attempt after the other, with a pause that doubles.

    `on_ready` is awaited with a node and the roles that are back on it; it calls `note_return`.
    """

    def __init__(
        self,
        run: RunState,
        members: Membership,
        places: RolePlaces,
        deployer: Deployer,
        sizes: RoleSizes,
        on_ready: Callable[[str, list[HostedRole]], Awaitable[None]],
    ) -> None:
        self._run, self._members, self._places = run, members, places
        self._deployer, self._on_ready = deployer, on_ready
        self._sizes = sizes
        self._settings = run.app.recovery
        self._started = started_roles(run)
        self._targets = places.targets
        self.restart_node: Callable[[str], Awaitable[None]] | None = None
        """Starts a lost node again, where the engine can."""
        self.outages: dict[RoleId, Outage] = {}
        self.awaited_count: int = 0
        """How many outages there have been that the run had to wait for."""
        self._restarts = Counter[RoleId]()
        self._failed_hosts = Counter[str]()
        """How often each node could not restore a role."""
        self._pinned: set[RoleId] = set()
        self._tasks: TaskGroup | None = None

    def open(self, tasks: TaskGroup) -> None:
        """Restart roles from now on."""
        self._tasks = tasks

    def close(self) -> None:
        """Restart no more roles, and list those that are not back."""
        self._tasks = None
        self._run.unrestored.update(self.outages)
        for outage in list(self.outages.values()):
            self._end(outage, self._run.policies.of(outage.role), None)

    async def inspect_roles(self, nodes: Iterable[str]) -> None:
        """Ask nodes which of their roles are tied to them, and how large the others are, once they are loaded."""
        answers, _ = await self._members.call(Agent.pinned_roles, nodes=list(nodes))
        self._pinned.update(role for roles in answers.values() for role in roles)
        policies = self._run.policies
        there = (role for node in answers for role in self._places.roles.get(node, ()))
        free = (role for role in there if policies.restarts(role) and role not in self._pinned)
        await self._sizes.measure(role for role in free if policies.of(role) == "reassign")

    # ------------------------------------------------------------------------------------------ outages

    def take_over(self, node: str, roles: Iterable[RoleId], cause: str, why: str, failure: Exception) -> list[RoleId]:
        """Begin to restart those of some roles of a node whose policy says so; return the others."""
        roles = list(roles)
        for role in roles:
            if role not in self._run.roles:
                self._run.log("warning", role, "it was assigned during the run, so no policy restarts it")
        if self._tasks is None or self._run.stop.is_set() or self._run.failure is not None:
            return [role for role in roles if role not in self.outages]
        others, outages = [], []
        for role in roles:
            if not self._run.policies.restarts(role):
                others.append(role)
            elif role not in self.outages:
                is_awaited = role in self._places.mains or role in self._started or not self._run.tolerates(role)
                outages.append(Outage(role, node, cause, why, failure, is_awaited))
        if not self._run.routines and self._holds_up_end(outages) and self._holds_up_end(self.outages.values()):
            problem = "the work is done, but the run ends only when all roles that it needs are up at the same time"
            cure = 'To end without the lost ones, use rc.with_policy(app, ..., at_limit="resign")'
            self._run.warn_once(node, f"{problem}. {cure}")
        for outage in outages:
            self.outages[outage.role] = outage
            self.awaited_count += outage.is_awaited
            self._run.begin_recovery(outage.role, is_awaited=outage.is_awaited)
        if outages:
            self._tasks.start_soon(self._recover, outages, name=f"restart roles of {node}")
        return others

    def _holds_up_end(self, outages: Iterable[Outage]) -> bool:
        return any(outage.is_awaited and outage.role not in self._started for outage in outages)

    def note_return(self, node: str, roles: list[RoleId]) -> None:
        """Record that roles are ready on a node, whether the supervisor or an operator started the node."""
        for outage in [self.outages[role] for role in roles if role in self.outages]:
            outage.restored = roles
            self._restarts[outage.role] = max(1, self._restarts[outage.role])
            self._end(outage, "rerun" if node == outage.node else "reassign", node)

    def nodes_to_restart(self) -> set[str]:
        """Return the nodes with roles that are out of service, and that will not go to another node."""
        by_node: dict[str, list[Outage]] = {}
        for outage in self.outages.values():
            by_node.setdefault(outage.node, []).append(outage)
        return {node for node, outages in by_node.items() if not any(self._candidates(self._choose_leaving(outages)))}

    async def settle(self) -> None:
        """Wait until no role is out of service that the run has to wait for."""
        while outage := next((outage for outage in self.outages.values() if outage.is_awaited), None):
            await outage.done.wait()

    def _end(self, outage: Outage, action: str, to: str | None) -> None:
        role = outage.role
        del self.outages[role]
        self._run.record_failure(role, outage.node, outage.cause, action, outage.why, self._restarts[role], to)
        self._run.end_recovery(role)
        outage.done.set()

    def _give_up(self, outage: Outage, last_error: Exception | None) -> None:
        role, count = outage.role, self._restarts[outage.role]
        text = f"it is not restarted again after {count} restarts (recovery.max_restarts)"
        if last_error is not None:
            text += f"; the last one failed: {summary_of(last_error)}"
        self._run.log("error", role, text)
        if self._run.tolerates(role):
            self._run.tolerate(outage.failure)
            self._end(outage, "resign", None)
        else:
            outage.failure.add_note(f"{role}: {text}")
            self._run.end(outage.failure)

    # ------------------------------------------------------------------------------------------ attempts

    def _open(self, outages: Iterable[Outage]) -> list[Outage]:
        return [outage for outage in outages if self.outages.get(outage.role) is outage]

    async def _recover(self, outages: list[Outage]) -> None:
        node, last_error = outages[0].node, None
        if outages[0].cause != "lost":
            await self._remove(node, outages, outages[0].why)
        while self._run.failure is None:
            for outage in self._open(outages):
                if self._restarts[outage.role] >= self._settings.max_restarts:
                    self._give_up(outage, last_error)
            if not (outages := self._open(outages)) or self._run.failure is not None:
                return
            self._restarts.update(outage.role for outage in outages)
            count = max(self._restarts[outage.role] for outage in outages)
            pause_s = min(self._settings.backoff_s * 2 ** min(count - 1, 60), self._settings.max_backoff_s)
            names = ", ".join(outage.role for outage in outages)
            text = f"restarting {names} in {pause_s:g} s ({count} of at most {self._settings.max_restarts} times)"
            self._run.log("warning", node, text)
            await anyio.sleep(pause_s)
            try:
                await self._attempt(node, outages, is_retry=last_error is not None)
            except Exception as error:
                last_error = error
                self._run.log("warning", node, f"the restart has failed: {summary_of(error)}")

    async def _attempt(self, node: str, outages: list[Outage], is_retry: bool) -> None:
        if outages[0].cause != "lost" and outages[0].role in self._started:
            with anyio.move_on_after(self._settings.rejoin_s):  # it may have failed for lack of these
                for other in [other for other in self.outages.values() if other.cause == "lost"]:
                    await other.done.wait()
        is_back = outages[0].cause == "lost" and node in self._members.nodes
        leaving = [] if is_back else self._choose_leaving(self._open(outages))
        if leaving and (target := await self._choose_target(leaving, is_retry)) is not None:
            await self._host(target, leaving)
        elif leaving:
            text = (
                f"no other node may take {leaving[0].role}, so it is rerun. Add a spare node, or set recovery.targets"
            )
            self._run.warn_once(node, text)
        if not self._open(outages):
            return
        if node not in self._members.nodes:
            if self.restart_node is not None:
                await self.restart_node(node)
            await self._members.wait_for_return(node, self._settings.rejoin_s)
        try:
            await self._within_limit(node, self._deployer.admitted(node, retry=True))
        except TimeoutError:
            await self._remove(node, self._open(outages), "its restart has timed out")
            with contextlib.suppress(Exception):  # it fails now, and the next attempt needs a new admission
                await self._within_limit(node, self._deployer.admitted(node))
            raise
        await self._host(node, outages)

    async def _within_limit(self, node: str, work: Coroutine[Any, Any, T]) -> T:
        """Await a step of a restart, or raise `TimeoutError`. A cancel scope would wait for a thread that is stuck."""
        limit_s = self._settings.setup_timeout_s
        task = asyncio.create_task(work, name=f"restart on {node}")
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # nobody reads a late error
        try:
            with move_on_when_stalled(limit_s, partial(self._members.connections.find_delivery, node)) as scope:
                await asyncio.wait([task])
        finally:
            task.cancel()
        if scope.cancelled_caught:
            raise TimeoutError(f"node {node} has not set up its roles within {limit_s:g} s (recovery.setup_timeout_s)")
        return task.result()

    def _is_pinned(self, role: RoleId) -> bool:
        return role in self._pinned or is_pinned(self._run.roles[role].role_class)

    def _choose_leaving(self, outages: list[Outage]) -> list[Outage]:
        """Return the roles that go to another node; the helpers of a tied role with a main routine stay with it."""
        free = [each for each in outages if not self._is_pinned(each.role)]
        free = [each for each in free if self._run.policies.of(each.role) == "reassign" and not each.is_secondary]
        has_peer = any(self._is_pinned(each.role) and self._run.has_main(each.role) for each in outages)
        return [] if has_peer and not any(each.role in self._started for each in free) else free

    def _candidates(self, leaving: list[Outage], is_retry: bool = False) -> Iterator[str]:
        """Yield the nodes that may take some roles of one node, whether or not they are running.

        Only after a failed attempt do pinned roles leave, and do roles go to a node that others have left, or home
        against the targets.
        """
        roles = [outage.role for outage in leaving]
        if not roles or (not is_retry and any(map(self._targets.is_held, roles))):
            return
        for node in self._run.app.nodes:
            if node == leaving[0].node or node in self._members.lost or (node in self._places.vacated and not is_retry):
                continue
            if all((is_retry and node == role.home) or not self._targets.why_excluded(role, node) for role in roles):
                yield node

    async def _choose_target(self, leaving: list[Outage], is_retry: bool) -> str | None:
        """Return a spare node, which is started if need be; else the living node with the fewest roles, if any.

        A node without room is chosen only after a failed attempt, since the sizes are estimates.
        """
        places, app = self._places, self._run.app
        allowed = list(self._candidates(leaving, is_retry))
        for spare in [] if places.join is None else [node for node in allowed if node in places.later]:
            if not app.roles.get(spare) and spare not in self._members.nodes and spare not in self._run.lost_nodes:
                try:
                    await places.require_node(spare)
                    if not await self._find_full([spare], leaving):
                        return spare
                except RolecallError as error:
                    self._run.log("warning", spare, f"it cannot be started as a spare node: {summary_of(error)}")
        for node in allowed if places.roles.keys().isdisjoint(allowed) else ():
            places.open_dormant(node)
            if node in places.roles:
                break
        full = await self._find_full(allowed, leaving)
        busy = {outage.node for outage in self.outages.values()}
        return min(
            (node for node in allowed if node in places.roles and (is_retry or node not in full)),
            key=lambda n: (self._failed_hosts[n], n in full, n in places.vacated, n in busy, len(places.roles[n])),
            default=None,
        )

    async def _find_full(self, nodes: list[str], leaving: list[Outage]) -> dict[str, str]:
        roles = [outage.role for outage in leaving]
        full = await self._sizes.find_full(nodes, roles)
        for node, why in list(full.items())[:NAMED]:
            self._run.warn_once(leaving[0].node, f"{node} has no room for {', '.join(roles)}: {why}")
        return full

    async def _host(self, node: str, outages: list[Outage]) -> None:
        """Restore roles on a living node, except those that a returning node has been given meanwhile."""
        outages = [outage for outage in self._open(outages) if not self._places.is_placed(outage.role)]
        if not (roles := [outage.role for outage in outages]):
            return
        _ = self._members.agent(node)
        self._places.roles[node].update(dict.fromkeys(roles))
        self._places.travelled.update(role for role in roles if role.home != node)
        try:
            hosted = await self._within_limit(node, self._set_up(node, roles))
        except Exception:
            self._failed_hosts[node] += 1
            await self._remove(node, outages, "its restart has failed")
            raise
        await self._on_ready(node, hosted)

    async def _set_up(self, node: str, roles: list[RoleId]) -> list[HostedRole]:
        hosted = []
        for role in roles:
            spec = self._run.specification_of(role, node)
            relationships = self._run.deployed.relationships[role.home][role.name]
            hosted.append(await self._members.ask(node, Agent.host_again, role, spec, relationships))
        await self._deployer.restore(node, roles)
        await self._members.connections.announce(node, roles)
        await self._members.ask(node, Agent.start_again, roles)
        return hosted

    async def _remove(self, node: str, outages: list[Outage], why: str) -> None:
        """End what is left of some roles on a node."""
        for outage in outages:
            with contextlib.suppress(RolecallError, TimeoutError):  # the node is lost or stuck
                await self._within_limit(node, self._members.ask(node, Agent.end_role, outage.role, why))
            self._places.roles.get(node, {}).pop(outage.role, None)
