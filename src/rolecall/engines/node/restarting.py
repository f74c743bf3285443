"""The agents' part in restarting roles: it follows safe points, ends roles, and starts them again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.spec import App
from rolecall.app.structure import calls
from rolecall.core.context import CURRENT
from rolecall.core.errors import RoleLost
from rolecall.core.records import Status
from rolecall.engines.node.concurrent_loops import ConcurrentLoops
from rolecall.engines.node.reports import DeployRequest
from rolecall.engines.node.task_steps import TaskSteps, count_handled, takes_messages
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance, RoleSnapshot
from rolecall.runtime.hosting.waits import name_work

CANCEL_S: Final = 1.0
"""How long the threads of a role that is ended may take to notice, before nobody waits for them any more."""


class RoutineTimes(msgspec.Struct, frozen=True):
    """The seconds since a routine passed its last safe point, and those of its longest round.

    `has_served` says whether its role may have handled a message since that safe point.
    """

    idle_s: float
    longest_s: float
    has_served: bool = False


class _Progress(msgspec.Struct):
    instance: Any
    passed_s: float
    longest_s: float = 0.0
    rounds: int = 0
    handled: int = 0

    @property
    def has_served(self) -> bool:
        return takes_messages(self.instance) or count_handled(self.instance) != self.handled

    def end_round(self) -> None:
        now_s = anyio.current_time()
        self.longest_s = max(self.longest_s, now_s - self.passed_s)
        self.passed_s = now_s


class RoutineProgress:
    """Follows the routines of a node from one safe point to the next, where it has snapshots taken.

    `request_snapshots` gets a routine and the rounds that it has begun since the last checkpoint, and returns when the
    conductor has the snapshots.
    """

    __slots__ = (
        "_given_up",
        "_loops",
        "_node",
        "_passed_s",
        "_progress",
        "_request_snapshots",
        "_snapshot_every",
        "_start_calls",
        "_steps",
    )

    def __init__(self, node: Node, request_snapshots: Callable[[str, int], Awaitable[None]], steps: TaskSteps) -> None:
        self._node, self._request_snapshots, self._steps = node, request_snapshots, steps
        self._loops = ConcurrentLoops()
        self._progress: dict[str, _Progress] = {}
        """By routine, such as `server/coordinator.run`."""
        self._passed_s: dict[str, float] = {}
        """When each routine, and each caller's call of a task, passed its last safe point."""
        self._given_up: list[RoleInstance] = []
        """Roles whose end the conductor has judged already, with main routines that have yet to end."""
        self._snapshot_every: int | None = None
        self._start_calls: tuple[str, ...] = ()

    @property
    def rounds(self) -> int:
        """The safe points that all routines have passed."""
        return sum(progress.rounds for progress in self._progress.values())

    def begin_run(self, app: App, request: DeployRequest) -> None:
        """Follow the main routines and the start calls of an application."""
        self._snapshot_every, self._start_calls = request.snapshot_every, tuple(call.call for call in calls(app))
        self._node.on_safe_point = self._reach_safe_point
        self._node.watches_waits = app.recovery.hung_after_s is not None

    def forget_run(self) -> None:
        """Release the roles of a run that has ended."""
        self._progress.clear()
        self._given_up.clear()
        self._loops.clear()
        self._passed_s.clear()
        self._node.on_safe_point, self._node.watches_waits = None, False

    def measure_idle(self) -> dict[str, float]:
        """Return the seconds since the last safe point of each routine and call that has passed one."""
        return {work: anyio.current_time() - passed_s for work, passed_s in self._passed_s.items()}

    async def _reach_safe_point(self, instance: Any, routine: str) -> None:
        self._loops.pass_safe_point(instance, routine)
        if self._node.watches_waits:
            self._passed_s[name_work(instance.id, CURRENT.get())] = anyio.current_time()
        progress = self._progress.get(routine)
        if progress is None or progress.instance is not instance:
            if routine != f"{instance.id}.main" and routine not in self._start_calls:
                self._steps.pass_safe_point(instance)
                return
            progress = self._progress[routine] = _Progress(instance, anyio.current_time())
            instance.check_fast_forward(routine)
        progress.end_round()
        if self._snapshot_every is not None and progress.rounds % self._snapshot_every == 0:
            progress.handled = count_handled(instance)
            gate = self._node.gate
            try:
                await self._request_snapshots(routine, 0 if gate is None else gate.begun.get(routine, 0))
            except RoleLost:  # the conductor has given this node up, and may restart the role elsewhere
                await anyio.sleep_forever()
        progress.rounds += 1

    def give_up(self, instance: RoleInstance, why: str) -> None:
        """End a role that has failed or hangs."""
        if instance.main_goes_on:
            self._given_up.append(instance)
        instance.mark_lost(why, RoleLost)
        self._node.loop.call_later(CANCEL_S, instance.abandon_threads)

    def end_main(self, instance: RoleInstance) -> bool:
        """Note the end of a main routine; return whether the conductor has yet to judge it."""
        if instance in self._given_up:
            self._given_up.remove(instance)
            return False
        if (progress := self._progress.get(f"{instance.id}.main")) is not None:
            progress.end_round()
        return True

    def times(self) -> dict[str, RoutineTimes]:
        """Return the times of the routines that have passed a safe point; one that is held there is not idle."""
        now_s, gate = anyio.current_time(), self._node.gate
        for routine, progress in self._progress.items():
            is_held = progress.instance.id in self._node.waits.excused or (gate is not None and routine in gate.waiting)
            if is_held or progress.instance.status is not Status.READY:
                progress.passed_s = now_s
        return {
            name: RoutineTimes(now_s - each.passed_s, each.longest_s, each.has_served)
            for name, each in self._progress.items()
        }


async def start_together(instances: list[RoleInstance]) -> None:
    """Set up roles side by side; raise what the `setup()` of one raises."""
    errors: list[Exception] = []

    async def start(instance: RoleInstance) -> None:
        try:
            await instance.start()
        except Exception as error:  # raised below: a task group would wrap it
            errors.append(error)

    async with anyio.create_task_group() as tasks:
        for instance in instances:
            tasks.start_soon(start, instance)
    for error in errors:
        raise error


async def reset_state(instance: RoleInstance) -> None:
    """Take a living role back to the state with which it started."""
    declared = instance.declared.state
    state = None if declared is None else declared.read(object.__new__(type(instance.role)))
    await instance.roll_back(RoleSnapshot(state=state, extra=None))
