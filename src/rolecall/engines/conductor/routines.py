"""The start calls and main routines of a run: starts them, judges their ends, and starts them again."""

from __future__ import annotations

import contextlib
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

import anyio

from rolecall.app.spec import Call
from rolecall.app.structure import calls
from rolecall.core import errors
from rolecall.core.declarations import declarations
from rolecall.core.ids import RoleId
from rolecall.core.records import Record, Status, StatusChange
from rolecall.engines.conductor.attendance import can_catch_up
from rolecall.engines.conductor.checkpointer import Checkpointer
from rolecall.engines.conductor.deploying import Deployer
from rolecall.engines.conductor.hangs import HangDetector
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.role_sizes import RoleSizes
from rolecall.engines.conductor.run_state import RunResult, RunState, describe_failure, failure_of
from rolecall.engines.conductor.snapshots import SnapshotKeeper
from rolecall.engines.conductor.supervisor import Supervisor
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import FOREVER, HostedRole
from rolecall.engines.recovery.migration import RolePlaces
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.invocation import WHY_PARKED

if TYPE_CHECKING:
    from anyio.abc import TaskGroup


class Routines:
    """Runs the routines of an application, and passes their failures to the policy of their roles."""

    def __init__(
        self,
        run: RunState,
        members: Membership,
        places: RolePlaces,
        checkpointer: Checkpointer | None,
        result: RunResult,
    ) -> None:
        self._run, self._members, self._places = run, members, places
        self._checkpointer, self._result = checkpointer, result
        self.snapshots = SnapshotKeeper(run, members, places, checkpointer, self._goes_on)
        self.deployer = Deployer(run, members, places, self.snapshots, partial(self._start_late, has_joined=True))
        sizes = RoleSizes(run, members, places, self.snapshots)
        self.supervisor = Supervisor(run, members, places, self.deployer, sizes, self._start_late)
        self._mains = places.mains
        self._calls: dict[int, Call] = {}
        """The start calls that are under way."""
        self._unfinished = Counter[str]()
        """The start calls that are under way or will be made again, by name."""
        self._finished: set[RoleId] = set()
        """Roles with a snapshot from after their main routine, which is therefore not started again."""
        self._hung: set[RoleId] = set()
        self._paused: set[RoleId] = set()
        self._tasks: TaskGroup | None = None

    async def start(self, tasks: TaskGroup) -> None:
        """Make the start calls and start the main routines.

        Raises:
            ConfigError: there are none, and the run would end at once.
        """
        started = calls(self._run.app)
        self._tasks = tasks
        self._run.observers.extend([self._run.outcome.observe, self._run.scores.observe])
        self.deployer.open(tasks)
        if self._run.policies.any_restarts:
            self._run.observers.append(self._note_pause)
            self.supervisor.open(tasks)
            tasks.start_soon(self.snapshots.run)
        seen: Counter[str] = Counter()
        for number, call in enumerate(started):
            seen[call.call] += 1
            name = call.call if seen[call.call] == 1 else f"{call.call}#{seen[call.call]}"
            tasks.start_soon(self._run_call, number, call, name, name=f"start {name}")
        await self._members.call(Agent.start_mains, nodes=dict.fromkeys(self._mains.values()))
        hangs = HangDetector(self._run, self._members, self._list_running, self._end_hung, self.snapshots.is_waiting)
        tasks.start_soon(hangs.run)

    def close(self) -> None:
        """Start and restart nothing any more."""
        self._tasks = None
        self.deployer.close()
        self.supervisor.close()
        if not self.deployer.is_admitting:  # else the last checkpoint would hold roles that were not restored
            self.snapshots.release()

    def _note_pause(self, record: Record) -> None:
        if isinstance(record, StatusChange):
            (self._paused.add if record.status == Status.PAUSED.value else self._paused.discard)(record.role)

    def _goes_on(self, routine: str) -> bool:
        """Return whether a routine is under way, or will be once its role has been restarted."""
        name, _, phase = routine.rpartition(".")
        if phase == "main":
            return name in self._mains or (name in self.supervisor.outages and name not in self._finished)
        return self._unfinished[routine] > 0

    def _list_running(self) -> dict[str, str]:
        running = {f"{role}.main": node for role, node in self._mains.items()}
        return running | {call.call: self._places.home(RoleId(call.role)) for call in self._calls.values()}

    # ------------------------------------------------------------------------------------------ start calls

    async def _run_call(self, number: int, call: Call, name: str) -> None:
        """Make a start call, and make it again each time that its role has been restarted."""
        role, returned = RoleId(call.role), False
        self._unfinished[call.call] += 1
        try:
            while not (returned := await self._call_once(number, call, name)):
                if (outage := self.supervisor.outages.get(role)) is None:
                    return
                await outage.done.wait()
                if not outage.restored:
                    return
                await self._wait_for_the_lost()
                await self.snapshots.rewind(call.call, self._places.home(role), outage.restored)
        finally:
            self._unfinished[call.call] -= 1
            self._run.routine_ended(returned=role if returned else None)

    async def _wait_for_the_lost(self) -> None:
        """Wait a while for the roles of lost nodes, without which a restarted start call may fail again."""
        settings = self._run.app.recovery
        if lost := [outage for outage in self.supervisor.outages.values() if outage.cause == "lost"]:
            with anyio.move_on_after(settings.rejoin_s):
                for outage in lost:
                    await outage.done.wait()
                await anyio.sleep(settings.backoff_s)  # for its node to hear of them

    async def _call_once(self, number: int, call: Call, name: str) -> bool:
        """Make a start call on the node of its role, and keep the result under a name; return whether it returned."""
        role, node = RoleId(call.role), ""
        self._calls[number] = call
        try:
            has_returned = False
            while not has_returned:  # it has moved
                await self._places.wait_for_move(role)
                node = self._places.node_of(role)
                arguments = None if node == role.home else self._run.arguments_of(number)
                has_returned = await self._members.agent(node).call_started(number, arguments)
            value = await self._members.ask(node, Agent.take_result, number)
            declared = declarations(self._run.roles[role].role_class)
            hint = declared.channels[call.channel].signature(declared.role_class).result
            self._result.returned[name] = value.of_type(hint, name)
        except Exception as error:
            is_gone = node in self._members.lost and not self._places.is_placed(role)
            is_judged = is_gone or role in self.supervisor.outages or role in self._hung or self._run.stop.is_set()
            if not (is_judged and isinstance(error, errors.RolecallError)):
                self._fail(role, call.channel, error)
            elif self._run.stop.is_set():
                self._run.disruption = f"{call.call} failed while the run was stopping: {errors.summary_of(error)}"
            return False
        finally:
            del self._calls[number]
        if self._run.policies.any_restarts:  # its node may yet be lost before the final states are collected
            await self.snapshots.save(self._places.home(role), call.call)
        return role not in self.supervisor.outages or not self._run.policies.restarts(role)

    # ------------------------------------------------------------------------------------------ main routines

    async def _start_late(self, node: str, hosted: list[HostedRole], *, has_joined: bool = False) -> None:
        """Start the main routines of roles that have become ready while others were at work."""
        roles = [found.role for found in hosted]
        mains = [found.role for found in hosted if found.has_main and found.role not in self._finished]
        if self._run.policies.any_restarts:
            await self.supervisor.inspect_roles([node])
        is_behind = has_joined and any(can_catch_up(self._run, role) for role in mains)
        is_lagging = is_behind and node not in self._list_running().values()
        if is_lagging and self._checkpointer is not None:  # or the rounds that it skips would count as new ones
            await self._members.ask(node, Agent.go_on, FOREVER, self._checkpointer.round)
        for role in mains:  # one that continues from its snapshot also continues its count
            rounds = self.snapshots.get_saved_round(f"{role}.main")
            is_counted = role in self._run.lockstep_mains and not can_catch_up(self._run, role)
            if rounds is not None and is_counted and self._checkpointer is not None:
                begun = rounds - self._checkpointer.round
                await self._members.ask(node, Agent.continue_counting, f"{role}.main", begun)
        _ = self._members.agent(node)
        self._run.more(len(mains))
        if self._checkpointer is not None:
            self._checkpointer.note_late(mains)
        self._mains.update(dict.fromkeys(mains, node))
        self._hung.difference_update(roles)
        for role in roles if mains else ():
            is_at_safe_point = self.snapshots.get_saved_round(f"{role}.main") is not None
            self._run.repeats.restart(role, (), [role], is_at_safe_point=is_at_safe_point)
        self.snapshots.warn_of_restart(role for role in roles if role in self.supervisor.outages)
        self.supervisor.note_return(node, roles)
        await self._members.agent(node).start_mains(mains)

    def main_ended(self, role: RoleId, phase: str, error: Exception | None, policy: str | None) -> None:
        """Judge the end of a main routine, or the loss of a role in a move."""
        is_lost_call = phase == "main" and isinstance(error, errors.RoleLost | errors.QuorumMissed)
        if error is not None and is_lost_call and self._run.stop.is_set() and WHY_PARKED in str(error):
            self._run.disruption = f"{role}.main failed while the run was stopping: {errors.summary_of(error)}"
        elif error is not None:
            self._fail(role, phase, error, policy)
        elif self._checkpointer is not None and role in self._mains:
            self._checkpointer.returned.add(role)
        if (node := self._mains.pop(role, None)) is None:
            return
        if error is None and self._tasks is not None and self._run.policies.restarts(role):
            self._tasks.start_soon(self._finish_main, role, node)
        else:
            self._run.routine_ended(returned=role if error is None else None)

    async def _finish_main(self, role: RoleId, node: str) -> None:
        try:
            await self.snapshots.save(node, f"{role}.main")
            if role not in self.supervisor.outages:
                self._finished.add(role)
        finally:
            self._run.routine_ended(returned=role)

    # ------------------------------------------------------------------------------------------ failures

    def _fail(self, role: RoleId, phase: str, error: Exception, policy: str | None = None) -> None:
        node, why = self._places.home(role), errors.summary_of(error)
        is_final = isinstance(error, errors.TooFewClients)  # the application has asked to end then
        failure = failure_of(role, phase, error)
        self._run.outcome.note_error(failure, why)
        if is_final or self.supervisor.take_over(node, [role], "error", why, failure):
            self._run.fail(role, node, phase, error, policy)
        else:
            self._run.log("error", role, describe_failure(phase, error))
            self._drop_main(role)

    def _drop_main(self, role: RoleId) -> None:
        if self._mains.pop(role, None) is not None:
            self._run.routine_ended()

    def lose(self, node: str, why: str, *, is_at_work: bool, level: str) -> None:
        """Judge the loss of a node with its roles."""
        roles = self._places.lose(node)
        if roles is None and node in self._run.lost_nodes:  # it has died again before it had them back
            roles = {}
        loss = errors.NodeLost(RoleId.of(node, NATIVE), why, "unknown")
        self.deployer.dropouts.note_loss(node, loss)
        failure = failure_of(f"node {node}", "the run", loss)
        others = None if roles is None else self.supervisor.take_over(node, roles, "lost", why, failure)
        self._run.lose(node, why, failure, others, level)
        for role in sorted(self._paused.intersection(roles or (), self.supervisor.outages)):
            self._run.log("warning", role, "it was paused, but continues after its restart. Pause it again then")
        for role in [role for role, home in self._mains.items() if home == node]:
            del self._mains[role]
            if is_at_work:
                self._run.routine_ended()

    def _end_hung(self, routine: str, why: str, is_last: bool) -> None:
        """End a role that hangs; if the others have finished, the run does without it whatever its policy is."""
        name, _, phase = routine.rpartition(".")
        role = RoleId(name)
        node = self._places.home(role)
        failure = failure_of(role, phase, TimeoutError(f"it hangs: {why}"))
        self._run.log("error", role, f"it hangs: {why}")
        if is_last or self.supervisor.take_over(node, [role], "hung", why, failure):
            if not is_last and not self._run.tolerates(role):
                self._run.end(failure)
                return
            self._hung.add(role)
            self._run.tolerate(failure)
            self._run.record_failure(role, node, "hung", "resign", why)
            if self._tasks is not None:
                self._tasks.start_soon(self._remove_hung, role, node, self._mains.pop(role, None) is not None)
        else:
            self._drop_main(role)

    async def _remove_hung(self, role: RoleId, node: str, had_main: bool) -> None:
        with contextlib.suppress(errors.RolecallError), anyio.move_on_after(self._members.connections.timeout_s or 1):
            await self._members.ask(node, Agent.end_role, role, "it hangs")
        if had_main:
            self._run.routine_ended()
