"""Rounds: what a main routine, or a task that the application starts, does from one safe point to the next."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

import anyio

from rolecall.core.ids import RoleId
from rolecall.core.records import MetricValue


class RoundWatcher(Protocol):
    """Follows the rounds of the roles of a node; it is called on the event loop."""

    def on_metric(self, instance: Any, values: Mapping[str, MetricValue]) -> None:
        """Note what a role has logged."""

    def on_safe_point(self, role: RoleId) -> None:
        """Note that a role is between two rounds."""


class RoundGate:
    """Has the routines of a node wait at a safe point after `limit` rounds each, while a checkpoint is taken.

    Those are its main routines, and the tasks `started` by the application; other tasks have callers, who would wait
    too. `waits` is called with the name of one that waits, such as `server/coordinator.run`, and its rounds.
    Main routines that are not in lockstep count only where the run `is_asynchronous`, and so has no others.
    """

    def __init__(
        self, started: Collection[str], limit: int, waits: Callable[[str, int], None], is_asynchronous: bool
    ) -> None:
        self.is_asynchronous = is_asynchronous
        self.started, self.limit, self._waits = started, limit, waits
        self.begun: dict[str, int] = {}
        """How many rounds each routine has begun since all went on together."""
        self.round: int | None = None
        """After how many rounds of the run that was, if this node took part."""
        self.waiting: set[str] = set()
        """The routines that wait at a safe point now."""
        self._news = anyio.Event()

    def holds(self, routine: str) -> bool:
        """Return whether a routine at a safe point is to wait there."""
        return self.begun.get(routine, 0) >= self.limit

    async def changed(self, routine: str) -> None:
        """Say that a routine waits; return when it may look again whether it still has to."""
        self._waits(routine, self.begun.get(routine, 0))
        self.waiting.add(routine)
        try:
            await self._news.wait()
        finally:
            self.waiting.discard(routine)

    def begin(self, routine: str) -> None:
        """Count a round that begins now."""
        self.begun[routine] = self.begun.get(routine, 0) + 1

    def hold_at(self, limit: int) -> None:
        """Let routines wait after so many rounds."""
        self.limit = limit
        self.wake()

    def go_on(self, limit: int, round: int | None = None) -> None:
        """Let all routines go on together, for so many rounds."""
        self.begun.clear()
        self.round = round
        self.hold_at(limit)

    def wake(self) -> None:
        """Wake the routines that wait, to look whether they still have to."""
        self._news.set()
        self._news = anyio.Event()
