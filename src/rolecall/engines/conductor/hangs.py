"""Finds routines that hang: their nodes answer, but they pass no safe point."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import anyio

from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.agent import Agent

LEAST_S: Final = 60.0
FACTOR: Final = 10
"""Without a setting, a routine hangs after so many deadlines and so many of the longest rounds, and after `LEAST_S`."""
LOOKS: Final = 4
"""How often the nodes are asked within the time after which a routine hangs."""


class HangDetector:
    """Asks the nodes how long their routines have been idle.

    `running` returns the node of each routine at work, by a name such as `node1/worker.main`. `on_hung` is called with
    such a name, the reason, and whether the other routines have finished.
    """

    def __init__(
        self,
        run: RunState,
        members: Membership,
        running: Callable[[], Mapping[str, str]],
        on_hung: Callable[[str, str, bool], None],
    ) -> None:
        self._run, self._members, self._running, self._on_hung = run, members, running, on_hung

    async def run(self) -> None:
        """Watch by the application's setting; without one, only at the end of a run with a deadline."""
        if (limit_s := self._run.app.recovery.hung_after_s) is not None:
            await self._watch_always(limit_s)
        elif self._run.app.until == "all-returned" and (deadline_s := self._longest_deadline()):
            await self._run.any_returned.wait()
            await self._watch_the_last(max(LEAST_S, FACTOR * deadline_s))

    def _longest_deadline(self) -> float:
        given = (role.options.get("deadline_s") for role in self._run.deployed.samples())
        return max((seconds for seconds in given if isinstance(seconds, int | float)), default=0.0)

    async def _watch_always(self, limit_s: float) -> None:
        seen_s: dict[str, float] = {}  # of routines that have passed no safe point yet
        while True:
            await anyio.sleep(limit_s / LOOKS)
            idle, _ = await self._look(limit_s / LOOKS)
            now_s = anyio.current_time()
            seen_s = {name: seen_s.get(name, now_s) for name, seconds in idle.items() if seconds is None}
            times = {name: now_s - seen_s[name] if seconds is None else seconds for name, seconds in idle.items()}
            # One at a time: the others may only be waiting for it.
            if times and times[name := max(times, key=times.__getitem__)] >= limit_s:
                seen_s.pop(name, None)
                self._on_hung(name, f"{_describe(times[name])} (recovery.hung_after_s)", False)

    async def _watch_the_last(self, least_s: float) -> None:
        while True:
            await anyio.sleep(least_s / LOOKS)
            if not all(name.endswith(".main") for name in self._running()):
                continue
            idle, longest_s = await self._look(least_s / LOOKS)
            times = {name: seconds or 0.0 for name, seconds in idle.items()}
            if times and min(times.values()) >= max(least_s, FACTOR * longest_s):
                name = max(times, key=times.__getitem__)
                hint = "If it is only slow, set recovery.hung_after_s"
                self._on_hung(name, f"{_describe(times[name])}, and the others have finished. {hint}", True)

    async def _look(self, deadline_s: float) -> tuple[dict[str, float | None], float]:
        """Return how long each routine of a node that answers has been idle, and the longest round of any."""
        answers, _ = await self._members.call(Agent.routine_times, deadline_s=deadline_s)
        running = [(name, answers[node].get(name)) for name, node in self._running().items() if node in answers]
        longest_s = max((times.longest_s for answer in answers.values() for times in answer.values()), default=0.0)
        return {name: None if times is None else times.idle_s for name, times in running}, longest_s


def _describe(idle_s: float) -> str:
    return f"its node answers, but it has passed no safe point for {idle_s:.0f} s"
