"""The last snapshot of each role, which the conductor keeps so that the role can be restarted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import cached_property, partial
from itertools import chain
from typing import Final

import anyio

from rolecall.app.structure import Relationships, calls
from rolecall.core.declarations import declarations, declares_own_state, find_declaring_class, is_packaged_class
from rolecall.core.errors import RoleLost, list_some
from rolecall.core.ids import RoleId, matches
from rolecall.core.randomness import is_packaged
from rolecall.engines.background import wait_while_idle
from rolecall.engines.conductor.checkpointer import Checkpointer
from rolecall.engines.conductor.final_states import collect_best
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.model_role import predict_model_role, started_roles
from rolecall.engines.conductor.private_sites import collect_snapshots
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import TypedValue
from rolecall.engines.node.restarting import RoutineTimes
from rolecall.engines.recovery.checkpoint_file import Checkpoint
from rolecall.engines.recovery.migration import RolePlaces
from rolecall.wire.link.timers import daemon

WAIT_S: Final = 2.0
"""The least time that a start call waits for the snapshots of other nodes, in a run with a deadline."""
PERIOD_S: Final = 10.0
"""The time between two snapshots of a node that no safe point covers."""

_Saved = dict[RoleId, TypedValue | None]


class SnapshotKeeper:
    """Takes snapshots while a routine waits at a safe point: of its node, and for a start call also of those it drives.

    A node is driven by a start call if it has no routine of its own. Their snapshots are of the same moment, so that a
    round which is repeated begins from the same states. `goes_on` says whether a routine has yet to end.
    """

    def __init__(
        self, run: RunState, members: Membership, places: RolePlaces, checkpointer: Checkpointer | None,
        goes_on: Callable[[str], bool],
    ) -> None:  # fmt: skip
        self._goes_on = goes_on
        self._run, self._members, self._places, self._checkpointer = run, members, places, checkpointer
        self._started, self._calls = started_roles(run), calls(run.app)
        resumed = None if run.checkpoints is None else run.checkpoints.resumed
        self._resumed = {} if resumed is None else resumed.roles
        self._saved: _Saved = {}
        self._behind: set[RoleId] = set()
        """The roles whose snapshots are not of the last safe point of the start call that drives them."""
        self._rounds: dict[str, int] = {}
        """For each routine, the rounds of the run before its snapshot, as checkpoints count them."""
        self._covered_by: dict[str, set[RoleId]] = {}
        """For each routine, the roles that are saved at its safe points."""
        self._covered: set[RoleId] = set()
        self._periodic: dict[RoleId, int] = {}
        """For the roles whose last snapshot is a periodic one, the round of the checkpoint before it."""
        self._has_driven = False
        """Whether a start call has had snapshots taken; these cover the nodes that were dormant then, too."""
        self._had_mains = False
        """Whether main routines were at work at its last snapshots."""
        self._asked: dict[asyncio.Task[_Saved | None], list[str]] = {}
        self._late: set[str] = set()
        """The nodes whose snapshots have missed a safe point; they are not asked again until these have arrived."""
        self._waits = 0

    def release(self) -> None:
        """Drop the snapshots, which the engine's reference cycles would keep after the run."""
        self._saved, self._resumed = {}, {}

    def may_be_outdated(self, role: RoleId) -> bool:
        """Return whether a role has no snapshot of this run, or only a periodic one."""
        return role not in self._saved or role in self._periodic

    def is_outdated_by(self, role: RoleId, checkpoint: Checkpoint) -> bool:
        """Return whether a checkpoint has a later state of a role; that of an absent role is from an earlier one."""
        is_later = role in self._periodic and self._periodic[role] < checkpoint.round and role not in checkpoint.absent
        return role in checkpoint.roles and (is_later or role not in self._saved)

    def get_saved_round(self, routine: str) -> int | None:
        """Return the rounds of the run before the snapshot of a routine; None if it has none."""
        return self._rounds.get(routine)

    def can_restore(self, role: RoleId) -> bool:
        """Return whether the state of a role at an earlier moment is known, which may be the one it starts with."""
        return role in self._saved or self._was_dormant(role)

    def _was_dormant(self, role: RoleId) -> bool:
        """Return whether a role was opened after the last snapshots of a start call, and so had not begun then."""
        if not self._has_driven or role in self._saved or role in self._behind or role in self._started:
            return False
        return role in self._run.roles and self._run.roles[role].may_be_dormant

    def _is_covered(self, role: RoleId) -> bool:
        if role in self._covered:
            return True
        return self._was_dormant(role) and any(call.call in self._covered_by for call in self._calls)

    def size_of(self, role: RoleId) -> int:
        """Return the size of the last snapshot of a role in bytes, or 0."""
        if (saved := self._saved.get(role)) is None:
            return 0
        return len(saved.head) + sum(array.nbytes for array in saved.arrays)

    def is_waiting(self) -> bool:
        """Return whether a start call waits for the snapshots of other nodes."""
        return self._waits > 0

    def take_for_restart(self, roles: Iterable[RoleId]) -> dict[RoleId, TypedValue]:
        """Return the last snapshots of some roles."""
        found = {role: self._saved.get(role, self._resumed.get(role)) for role in roles}
        return {role: saved for role, saved in found.items() if saved is not None}

    # ------------------------------------------------------------------------------------------ taking

    async def save(self, node: str, routine: str, rounds: int = 0) -> bool:
        """Take the snapshots for a routine on a node, which is between two rounds; return False if it is lost."""
        role = RoleId(routine.rpartition(".")[0])
        is_start_call = role in self._started and routine != f"{role}.main"
        driven = self._driven_nodes(node) if is_start_call else []
        if not self._run.policies.restarts(role):
            driven = [other for other in driven if self._has_restarting(other)]
            if not driven and not self._has_restarting(node):
                return True
        had_mains = bool(self._places.mains)
        before = 0 if self._checkpointer is None else self._checkpointer.round
        others = self._ask(other for other in driven if other not in self._late)
        own = await self._fetch([node])
        if others:
            await self._wait_for(others)
        if own is None:
            return node in self._members.nodes
        unsettled = await self._list_unsettled(node, routine, is_start_call)
        holders = [RoleId(self._run.app.model or role)] if is_start_call else []
        if (predicted := self._model_role) is not None and predicted in own and predicted not in holders:
            holders.append(predicted)
        for holder in holders:
            call = partial(self._members.call, nodes=[node])
            await collect_best(self._run, call, holder, is_between_rounds=is_start_call)
        if role not in self._places.roles.get(node, ()):  # it is being restarted from the snapshots before
            return False
        for task in others:
            own |= _result_of(task)
        own = {each: saved for each, saved in own.items() if each == role or each not in unsettled}
        self._saved |= own
        for each in own:
            self._periodic.pop(each, None)
        if self._checkpointer is not None and is_start_call:
            self._checkpointer.restart_snapshots |= {each: saved for each, saved in own.items() if saved}
        self._behind.update(each for other in driven for each in self._places.roles.get(other, ()))
        self._behind.difference_update(own)
        self._covered.update(own)
        if is_start_call:
            self._warn_of_lost_work(role)
            self._covered_by.setdefault(routine, set()).update(own)
            self._has_driven, self._had_mains = True, had_mains
        else:  # without the roles that have moved away
            self._covered_by[routine] = set(own)
        self._rounds[routine] = before + rounds
        self._run.repeats.commit(own)
        return True

    async def _list_unsettled(self, node: str, routine: str, is_start_call: bool) -> set[RoleId]:
        """Return the roles of a node that another routine saves at its own safe points, and may be changing now."""
        here, found = self._places.roles.get(node, ()), set[RoleId]()
        others = [f"{role}.main" for role in here] + [call.call for call in self._calls if call.role in here]
        others = [each for each in others if each != routine and each in self._covered_by and self._goes_on(each)]
        times: dict[str, RoutineTimes] = {}
        if any(each.endswith(".main") for each in others):
            times = (await self._members.call(Agent.routine_times, nodes=[node]))[0].get(node, {})
        for other in others:
            role = RoleId(other.rpartition(".")[0])
            if not other.endswith(".main"):
                found |= {role} if is_start_call else {role, *self._list_related(role, here)}
            elif other in times and not (times[other].has_served and times[other].idle_s > PERIOD_S):
                found.add(role)
        return found

    def _list_related(self, role: RoleId, roles: Iterable[RoleId], *, with_mains: bool = False) -> list[RoleId]:
        """Return those of some roles that are in a relationship of a role, by default without a main routine."""
        configured = Relationships(self._run.app).resolved(role)
        declared = (each.name for each in declarations(self._run.roles[role].role_class).relationships.values())
        patterns = [f"{role.home}/{name}" for name in declared if name not in configured]
        patterns += [pattern for target in configured.values() for pattern in target.patterns]
        roles = (each for each in roles if with_mains or each not in self._places.mains)
        return [each for each in roles if any(matches(pattern, each) for pattern in patterns)]

    @cached_property
    def _model_role(self) -> RoleId | None:
        """The role whose best model is kept with its snapshots, since that would be lost with its node."""
        return predict_model_role(self._run)

    async def _wait_for(self, asked: dict[asyncio.Task[_Saved | None], list[str]]) -> None:
        """Wait for the snapshots of some nodes as long as a round waits for a reply; name those that are late."""
        limit_s = max(WAIT_S, self._run.deadline_s) if self._run.deadline_s else None
        self._waits += 1
        try:
            await asyncio.wait(asked, timeout=limit_s)
        finally:
            self._waits -= 1
        for task, nodes in asked.items():
            if not task.done():
                self._late.update(nodes)
                task.add_done_callback(partial(self._keep_late, nodes))
                names = list_some(nodes)
                text = f"its snapshot has not arrived within {limit_s:g} s, so the roles of {names} cannot be rolled"
                self._run.warn_once(nodes[0], f"{text} back with this round. If that recurs, raise deadline_s")

    def _keep_late(self, nodes: list[str], task: asyncio.Task[_Saved | None]) -> None:
        """Keep a late snapshot for the restart of its own role; it may include a part of the next round."""
        self._late.difference_update(nodes)
        self._saved |= (found := _result_of(task))
        self._behind.update(found)

    async def run(self) -> None:
        """Take snapshots from time to time of the nodes that no safe point of a running routine covers."""
        try:
            while True:
                with daemon():
                    await anyio.sleep(PERIOD_S)
                    await wait_while_idle(PERIOD_S)
                self._covered_by = {
                    routine: roles for routine, roles in self._covered_by.items() if self._goes_on(routine)
                }
                self._covered = set[RoleId]().union(*self._covered_by.values())
                started = [call for call in self._calls if self._goes_on(call.call)]
                anew = {RoleId(call.role) for call in started if not self._is_resumable(call.role, call.channel)}
                asked = {node for nodes in self._asked.values() for node in nodes}
                due = (
                    node
                    for node, roles in self._places.roles.items()
                    if not all(map(self._is_covered, roles)) and anew.isdisjoint(roles) and node not in asked
                )
                for task in self._ask(filter(self._has_restarting, due)):
                    task.add_done_callback(self._keep_uncovered)
        finally:
            for task in list(self._asked):
                task.cancel()

    def _keep_uncovered(self, task: asyncio.Task[_Saved | None]) -> None:
        found = {role: saved for role, saved in _result_of(task).items() if not self._is_covered(role)}
        self._saved |= found
        self._periodic |= dict.fromkeys(found, 0 if self._checkpointer is None else self._checkpointer.round)

    def _is_resumable(self, role: str, channel: str) -> bool:
        hosting = self._run.roles.get(RoleId(role))
        return hosting is not None and declarations(hosting.role_class).channels[channel].options.resumable

    def _has_restarting(self, node: str) -> bool:
        return any(map(self._run.policies.restarts, self._places.roles.get(node, ())))

    def _driven_nodes(self, own: str) -> list[str]:
        busy = {own, *self._places.mains.values()}
        roles = self._places.roles.items()
        return [node for node, there in roles if node not in busy and there and self._started.keys().isdisjoint(there)]

    def _ask(self, nodes: Iterable[str]) -> dict[asyncio.Task[_Saved | None], list[str]]:
        """Start to fetch the snapshots of some nodes, with one task for each host; return the nodes of each task."""
        hosts: dict[str, list[str]] = {}
        for node in nodes:
            hosts.setdefault(self._run.host_of.get(node, node), []).append(node)
        asked = {asyncio.create_task(self._fetch(of), name=f"snapshots of {host}"): of for host, of in hosts.items()}
        self._asked |= asked
        for task in asked:
            task.add_done_callback(self._asked.pop)
        return asked

    async def _fetch(self, nodes: list[str]) -> _Saved | None:
        """Return the snapshots of the roles of some nodes, None for each that has nothing to save.

        The result is None if no node has answered.
        """
        places, recovering = self._places.roles, self._run.recovering
        roles = {node: [role for role in places.get(node, ()) if role not in recovering] for node in nodes}
        held = self._saved.values()
        answers, failures = await collect_snapshots(self._run, self._places, self._members.call, "restart", nodes, held)
        for node, error in failures.items():
            if not isinstance(error, RoleLost):
                self._run.warn_once(node, f"no snapshot can be taken, so a restart would lose progress: {error}")
        if not (answers := {node: found for node, found in answers.items() if node not in self._members.lost}):
            return None
        return {
            role: found.get(role)
            for node, found in answers.items()
            for role in roles[node]
            if role in places.get(node, ()) and role not in recovering
        }

    # ------------------------------------------------------------------------------------------ restoring

    async def rewind(self, routine: str, node: str, restored: Collection[RoleId]) -> None:
        """Prepare for a start call on a node to repeat its rounds; the roles `restored` are at their snapshots.

        The roles that it drives are rolled back, unless other routines use them, too; the log names those that are not.
        """
        role = RoleId(routine.rpartition(".")[0])
        nodes = [node, *self._driven_nodes(node)]
        driven = {each for other in nodes for each in self._places.roles.get(other, ())} - {role}
        self._run.interrupted.clear()
        self._warn_of_repeats(role, driven)
        living, followers = driven.difference(restored, self._run.recovering), set[RoleId]()
        if len(self._calls) > 1 or self._places.mains or self._had_mains:
            self._warn_of_rollback(role, living, "other routines may use them")
        elif routine not in self._rounds:
            self._warn_of_rollback(role, living, "no snapshot was taken at a safe point of the call")
        else:
            behind = {each for each in driven if each in self._behind or not self._is_covered(each)}
            self._warn_of_rollback(role, behind, "they have no snapshot from the start of the round")
            living, followers = living - behind, driven - behind
            self._warn_of_events(role, followers | {role})
            saved = self.take_for_restart(sorted(living))
            plan = {
                other: ({each: saved.get(each) for each in roles if each in living},)
                for other, roles in self._places.roles.items()
                if not living.isdisjoint(roles)
            }
            failures: dict[str, Exception] = {}
            timeout_s = self._members.connections.timeout_s or None
            async for _ in self._members.connections.call(Agent.roll_back, plan, failures, timeout_s):
                pass
            for other, error in failures.items():
                if not isinstance(error, RoleLost):
                    self._run.log("warning", other, f"its roles could not be rolled back: {error}")
        busy = {RoleId(call.role) for call in self._calls if self._goes_on(call.call)} - {role}
        independent = self._places.mains.keys() | busy.difference(self._list_related(role, busy))
        rewound = [each for each in self._run.repeats.roles if each not in independent]
        self._run.repeats.restart(role, followers, rewound, is_at_safe_point=routine in self._rounds)
        if self._checkpointer is not None:
            await self._checkpointer.continue_counting(node, routine, self._rounds.get(routine))

    def warn_of_restart(self, roles: Iterable[RoleId]) -> None:
        """Warn of a user's roles with state that main routines drive, since they are not restored to one round."""
        mains, known = self._places.mains, self._run.roles
        roles = [role for role in roles if role in known]
        for role in filter(mains.__contains__, roles):
            self._warn_of_repeats(role)
        if not mains or any(self._goes_on(call.call) for call in self._calls):
            return
        uncovered = (each for each in chain(*self._places.roles.values()) if each not in self._covered)
        exposed = {each for each in uncovered if each in known and declares_own_state(known[each].role_class)}
        why = "main routines roll back no other role. Drive them from a resumable task that `start` names"
        for role in roles if exposed else ():
            driven = self._list_related(role, exposed) if role in mains else exposed & {role}
            self._warn_of_rollback(role, driven, why)

    def _warn_of_repeats(self, role: RoleId, driven: Collection[RoleId] = ()) -> None:
        """Warn of the roles that go on while the routine of a role restarts, and get its messages or events."""
        known = self._run.roles
        others = [each for each in chain(*self._places.roles.values()) if each != role and each not in driven]
        if receivers := [*filter(self._takes_in_order, others)]:
            again = "it repeats any messages to their inboxes. If it puts some, give the inbox a key="
            self._warn_of_rollback(role, self._list_related(role, receivers, with_mains=True), again)
        topics = declarations(known[role].role_class).topics
        if classes := {
            each
            for each in self._run.handlers_with_state
            if any(mark.what in topics for mark in chain(*declarations(each).handlers.values()))
        }:
            handling = (each for each in others if each in known and known[each].role_class in classes)
            self._warn_of_events(role, [each for each in handling if self._list_related(each, [role], with_mains=True)])

    def _takes_in_order(self, role: RoleId) -> bool:
        """Return whether a role with a main routine has an inbox of the user's whose messages have no key."""
        if role not in self._places.mains or role not in self._run.roles:
            return False
        class_ = self._run.roles[role].role_class
        unkeyed = (name for name, inbox in declarations(class_).inboxes.items() if inbox.key is None)
        return not all(is_packaged(find_declaring_class(class_, name)) for name in unkeyed)

    def _warn_of_lost_work(self, driver: RoleId) -> None:
        """Warn of roles with state that were restarted while a user's start call went on, and so are behind it."""
        known, lost = self._run.roles, self._run.interrupted - self._started.keys() - self._places.mains.keys()
        self._run.interrupted.clear()
        if lost and not is_packaged_class(known[driver].role_class):  # those are made to go on without members
            behind = [each for each in lost if declares_own_state(known[each].role_class)]
            self._warn_of_rollback(driver, behind, "the call went on while they returned to an earlier snapshot")

    def _warn_of_events(self, driver: RoleId, rolled_back: Iterable[RoleId]) -> None:
        """Warn of roles with state and event handlers: waiting for their events would delay every round."""
        if classes := self._run.handlers_with_state:
            known = self._run.roles
            handling = [each for each in rolled_back if each in known and known[each].role_class in classes]
            why = "events in transit are lost or repeated. Call a service where each one counts"
            self._warn_of_rollback(driver, handling, why)

    def _warn_of_rollback(self, role: RoleId, left: Collection[RoleId], why: str) -> None:
        if left:
            names = list_some(sorted(left))
            text = f"the rollback is not consistent: {names} may differ from an undisturbed run, because {why}"
            self._run.log("warning", role, text)


def _result_of(task: asyncio.Task[_Saved | None]) -> _Saved:
    return (task.result() or {}) if task.done() and not task.cancelled() else {}
