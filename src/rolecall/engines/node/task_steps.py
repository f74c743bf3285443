"""Snapshots of roles that run a resumable task for another role, taken at the task's own safe points.

Such a task is never held, since its caller would wait too. Between two safe points, its role's state is not consistent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import anyio

from rolecall.core.context import CURRENT
from rolecall.core.ids import RoleId
from rolecall.runtime.hosting.role_host import RoleInstance, RoleSnapshot
from rolecall.runtime.messaging.invocation import RUNNING, Invocation

PATIENCE_S: Final = 10.0
"""How long a checkpoint waits for a task's next safe point, besides twice its longest step."""


@dataclass(slots=True)
class _Steps:
    instance: RoleInstance
    call: Invocation
    passed_s: float
    is_wanted: bool
    """Whether a snapshot is to be taken at the next safe point."""
    longest_s: float = 0.0
    is_stalled: bool = False
    saved: RoleSnapshot[Any, Any] | None = None
    taken: asyncio.Future[None] | None = None


class TaskSteps:
    """Follows the called resumable tasks of a node. A snapshot is taken only after somebody has asked for one."""

    __slots__ = ("_steps",)

    def __init__(self) -> None:
        self._steps: dict[RoleId, _Steps] = {}

    def pass_safe_point(self, instance: RoleInstance, *, restarts: bool) -> None:
        """Note a safe point of the current call; in a run that `restarts` roles, its first needs a snapshot."""
        call, now_s = CURRENT.get(), anyio.current_time()
        if not (isinstance(call, Invocation) and call.target.options.resumable and instance.node.cache.takes_snapshots):
            return
        if (steps := self._find(instance.id)) is None:
            steps = self._steps[instance.id] = _Steps(instance, call, now_s, is_wanted=restarts)
            call.released().add_done_callback(lambda _: self._find(instance.id))  # which releases the snapshot
        if steps.call is call:
            steps.longest_s, steps.passed_s, steps.is_stalled = (
                max(steps.longest_s, now_s - steps.passed_s),
                now_s,
                False,
            )
            if steps.is_wanted:
                steps.is_wanted, steps.saved = False, None  # or two would be in memory
                with suppress(Exception):  # the next request meets the error again, and reports it
                    steps.saved = instance.snapshot()
            if steps.taken is not None:
                steps.taken.set_result(None)
                steps.taken = None

    def _find(self, role: RoleId) -> _Steps | None:
        if (steps := self._steps.get(role)) is not None and steps.call.state != RUNNING:
            del self._steps[role]
        return self._steps.get(role)

    def take(self, instance: RoleInstance) -> RoleSnapshot[Any, Any]:
        """Return a role's snapshot of its task's latest saved safe point, or else of now; ask for a newer one."""
        if (steps := self._find(instance.id)) is None or steps.instance is not instance:
            return instance.snapshot()
        steps.is_wanted = True
        return instance.snapshot() if steps.saved is None else steps.saved

    async def refresh(self, roles: Collection[RoleId] | None) -> None:
        """Wait until the tasks of some roles, or of all, have reached their next safe points or have ended."""
        found = [
            steps for role in list(self._steps) if (roles is None or role in roles) and (steps := self._find(role))
        ]
        waits: list[tuple[_Steps, list[asyncio.Future[None]]]] = []
        for steps in (steps for steps in found if not steps.is_stalled):
            steps.is_wanted, steps.taken = True, steps.taken or asyncio.get_running_loop().create_future()
            waits.append((steps, [steps.taken, steps.call.released()]))
        for steps, ends in waits:
            left_s = steps.passed_s + 2 * steps.longest_s + PATIENCE_S - anyio.current_time()
            done, _ = await asyncio.wait(ends, timeout=max(left_s, 0.0), return_when=asyncio.FIRST_COMPLETED)
            if not done:
                steps.is_stalled = True
                when = "in the middle of a step" if steps.saved is None else "as it was at an earlier one"
                text = f"its task {steps.call.target.name!r} has reached no safe point, so the checkpoint has it {when}"
                steps.instance.node.log("warning", steps.instance.id, text)
