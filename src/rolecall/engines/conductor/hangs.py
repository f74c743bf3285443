"""Finds routines that hang: their nodes answer, but they pass no safe point."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Final

import anyio

from rolecall.core.records import DEPLOYMENT, Metric, Record
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.conductor.wait_graph import WaitGraph, find_role
from rolecall.engines.node.activity import NodeActivity
from rolecall.engines.node.agent import Agent

LEAST_S: Final = 60.0
FACTOR: Final = 10
"""Without a setting, a standstill must last so many deadlines, so many of the longest rounds, and `LEAST_S`."""
LOOKS: Final = 4
"""How often the nodes are asked within the time after which a routine hangs."""


class HangDetector:
    """Asks the nodes how long their routines have been idle.

    `running` returns the node of each routine at work, by a name such as `node1/worker.main`. `on_hung` is called with
    such a name, the reason, and whether the other routines have finished. `is_saving` says whether a routine waits for
    snapshots.
    """

    def __init__(
        self,
        run: RunState,
        members: Membership,
        running: Callable[[], Mapping[str, str]],
        on_hung: Callable[[str, str, bool], None],
        is_saving: Callable[[], bool],
    ) -> None:
        self._run, self._members, self._running, self._on_hung = run, members, running, on_hung
        self._is_saving = is_saving
        self._has_logged = False

    async def run(self) -> None:
        """Watch by the application's setting; without one, only for a standstill of a run with a deadline."""
        if (limit_s := self._run.app.recovery.hung_after_s) is not None:
            await self._watch_always(limit_s)
        elif self._run.app.until == "all-returned" and self._run.deadline_s:
            self._run.observers.append(self._note_record)
            await self._watch_for_standstill(max(LEAST_S, FACTOR * self._run.deadline_s))

    def _note_record(self, record: Record) -> None:
        self._has_logged = self._has_logged or isinstance(record, Metric)

    async def _watch_always(self, limit_s: float) -> None:
        seen_s: dict[str, float] = {}  # of routines that have passed no safe point yet
        cleared_s: dict[str, float] = {}  # when each was last found to have a good reason to wait
        while True:
            await anyio.sleep(limit_s / LOOKS)
            if self._is_saving():
                continue
            idle, _ = await self._look(limit_s / LOOKS)
            now_s = anyio.current_time()
            seen_s = {name: seen_s.get(name, now_s) for name, seconds in idle.items() if seconds is None}
            times = {name: now_s - seen_s[name] if seconds is None else seconds for name, seconds in idle.items()}
            if not (times := {name: seconds for name, seconds in times.items() if seconds >= limit_s}):
                continue
            found, _ = await self._members.call(Agent.activity, limit_s, deadline_s=limit_s / LOOKS)
            graph = WaitGraph(found.values(), limit_s)
            cleared_s |= dict.fromkeys(self._list_patient(times, seen_s, graph), now_s)
            times = {name: min(seconds, now_s - cleared_s.get(name, -inf)) for name, seconds in times.items()}
            # A callee may in turn wait for a routine, as a barrier does. That one gets the time to become overdue.
            has_others = any(name not in times or name not in graph.waiting for name in idle)
            callers = [name for name in times if graph.waiting.get(name) == "call"]
            ranks = times | {name: times[name] - limit_s for name in callers if has_others}
            # One at a time: the others may only be waiting for it. Calls that are at work wait for nobody.
            if ranks[name := max(ranks, key=ranks.__getitem__)] >= limit_s:
                seen_s.pop(name, None)
                cleared_s |= dict.fromkeys(callers if has_others and name not in callers else (), now_s)
                overdue = {each: times[each] for each in callers if name in callers and times[each] >= limit_s}
                if self._blame({name: times[name]} | overdue, graph, " (recovery.hung_after_s)", is_last=False):
                    await anyio.sleep(limit_s)  # for the routine to finish its round without them

    def _list_patient(self, overdue: Collection[str], without_rounds: Collection[str], graph: WaitGraph) -> list[str]:
        """Return the routines that await tasks which pass safe points, or that only listen while others work."""
        listening = {name for name, kind in graph.waiting.items() if kind == "message" or name not in graph.calling}
        working = {*self._running(), *graph.advancing} - listening
        listeners = [name for name in overdue if working and name in listening and name in without_rounds]
        for name in listeners:
            self._run.warn_once(
                name, "it only waits for other roles, and is not taken for hung while other routines work"
            )
        return listeners + [name for name in overdue if name in graph.served and name not in listening]

    async def _watch_for_standstill(self, least_s: float) -> None:
        """End one routine at a time once no role of the run has been at work for `least_s`."""
        pause_s = least_s / LOOKS
        quiet_s = uncounted_s = 0.0
        steps: dict[str, int] = {}
        while True:
            self._has_logged = False
            await anyio.sleep(pause_s)
            if self._has_logged or self._run.recovering or self._is_saving():  # no node needs to be asked
                quiet_s = uncounted_s = 0.0
                continue
            found, silent = await self._members.call(Agent.activity, pause_s, deadline_s=pause_s)
            before, steps = steps, {node: activity.steps for node, activity in found.items()}
            uncounted_s = uncounted_s + pause_s if steps == before else 0.0
            is_busy = bool(silent) or any(activity.is_busy for activity in found.values())
            quiet_s = 0.0 if is_busy or steps != before else quiet_s + pause_s
            if is_busy and uncounted_s >= FACTOR * least_s:
                text = f"no round has ended for over {FACTOR * least_s:.0f} s, but a role is still at work"
                self._run.warn_once(DEPLOYMENT, f"{text}. To limit that, set recovery.hung_after_s")
            if quiet_s >= least_s:
                await self._end_one(quiet_s, found.values(), pause_s)

    async def _end_one(self, quiet_s: float, found: Collection[NodeActivity], deadline_s: float) -> None:
        """End the routine that has been idle longest, if possible one that is not waiting for others."""
        idle, longest_s = await self._look(deadline_s)
        if not idle or quiet_s < FACTOR * longest_s or self._has_logged:
            return
        waiting = {role for each in found for role in (*each.held, *(wait.role for wait in each.waits))}
        name = max(idle, key=lambda each: (each.rpartition(".")[0] not in waiting, idle[each] or quiet_s))
        is_last = self._run.any_returned.is_set() and all(each.endswith(".main") for each in self._running())
        others = "the others have finished" if is_last else "no role is at work"
        hint = "If it is only slow, set recovery.hung_after_s"
        stalled = {name: max(quiet_s, idle[name] or 0.0)}
        self._blame(stalled, WaitGraph(found, 0.0), f", and {others}. {hint}", is_last=is_last)

    def _blame(self, idle: Mapping[str, float], graph: WaitGraph, more: str, *, is_last: bool) -> bool:
        """End the roles at work that idle routines wait for; return whether it was others than the first routine.

        If none is at work, those that the first routine waits for end, or else its own role.
        """
        if (first := next(iter(idle))) not in (running := self._running()):
            return False
        routines = {find_role(each): each for each in running}
        at_work = dict.fromkeys(routines, True) | graph.handling
        awaited = {name: graph.follow(find_role(name), idle_s / 2) for name, idle_s in idle.items()}
        # Not all waits are recorded, so a role that is not at work may be waiting too.
        culprits = {role: name for name in reversed(awaited) for role in awaited[name] if at_work.get(role)}
        culprits = culprits or {role: first for role in awaited[first] if role in at_work}
        for role, name in sorted(culprits.items()):
            why = f"its node answers, but {name} has been idle for {idle[name]:.0f} s, waiting for it{more}"
            self._on_hung(routines.get(role, f"{role}.a call"), why, is_last and role in routines)
        if not culprits:
            self._on_hung(first, _describe(idle[first]) + more, is_last)
        return bool(culprits)

    async def _look(self, deadline_s: float) -> tuple[dict[str, float | None], float]:
        """Return how long each routine of a node that answers has been idle, and the longest round of any."""
        answers, _ = await self._members.call(Agent.routine_times, deadline_s=deadline_s)
        running = [(name, answers[node].get(name)) for name, node in self._running().items() if node in answers]
        longest_s = max((times.longest_s for answer in answers.values() for times in answer.values()), default=0.0)
        return {name: None if times is None else times.idle_s for name, times in running}, longest_s


def _describe(idle_s: float) -> str:
    return f"its node answers, but it has passed no safe point for {idle_s:.0f} s"
