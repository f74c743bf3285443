"""Snapshots of roles that run a resumable task for another role, taken at the task's own safe points.

Such a task is never held, since its caller would wait too. Between two safe points, its role's state is not consistent.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, Final

import anyio

from rolecall.core.context import CURRENT
from rolecall.core.ids import RoleId
from rolecall.runtime.hosting.activity import awaits_input
from rolecall.runtime.hosting.role_host import RoleInstance, RoleSnapshot
from rolecall.runtime.messaging.invocation import RUNNING, Invocation

PATIENCE_S: Final = 10.0
LONGEST_WAIT_S: Final = 60.0
"""A checkpoint waits for a task's next safe point for `PATIENCE_S` and twice its longest step, but at most so long."""
POLL_S: Final = 0.05
RENEW_S: Final = 2.0
"""In a run with restarts, the least time between two snapshots of a task."""
STALE_S: Final = 10.0
"""A role that has served calls since a safe point of this age is saved as it is, or their effects would be lost."""


def count_handled(instance: RoleInstance) -> int:
    """Return a number that changes when a role begins or ends handling a message."""
    return 2 * sum(mailbox.handled for mailbox in instance.mailboxes.values()) - len(instance.running)


@dataclass(slots=True)
class _Steps:
    instance: RoleInstance
    call: Invocation
    restarts: bool
    passed_s: float
    longest_s: float = 0.0
    is_wanted: bool = False
    """Whether a checkpoint waits for the next safe point."""
    is_stalled: bool = False
    """Whether one has waited for it in vain."""
    saved: RoleSnapshot[Any, Any] | None = None
    saved_s: float = -inf
    handled: int = 0


class TaskSteps:
    """Follows the called resumable tasks of a node."""

    __slots__ = ("_steps",)

    def __init__(self) -> None:
        self._steps: dict[RoleId, _Steps] = {}

    def pass_safe_point(self, instance: RoleInstance, *, restarts: bool) -> None:
        """Take a snapshot at a safe point of the current call, for a checkpoint that waits or a run that `restarts`."""
        call, now_s = CURRENT.get(), anyio.current_time()
        if not (isinstance(call, Invocation) and call.target.options.resumable and instance.node.cache.takes_snapshots):
            return
        if (steps := self._find(instance.id)) is None:
            steps = self._steps[instance.id] = _Steps(instance, call, restarts, now_s)
            call.released().add_done_callback(lambda _: self._find(instance.id))  # which releases the snapshot
        if steps.call is not call:
            return
        if not steps.is_stalled:  # else the checkpoint itself may have prolonged the step
            steps.longest_s = max(steps.longest_s, now_s - steps.passed_s)
        steps.passed_s, steps.is_stalled = now_s, False
        if steps.is_wanted or (restarts and now_s - steps.saved_s >= RENEW_S):
            steps.is_wanted, steps.saved = False, None  # or two would be in memory
            with suppress(Exception):  # the next request meets the error again, and reports it
                steps.saved, steps.saved_s, steps.handled = instance.snapshot(), now_s, count_handled(instance)

    def _find(self, role: RoleId) -> _Steps | None:
        if (steps := self._steps.get(role)) is not None and steps.call.state != RUNNING:
            del self._steps[role]
        return self._steps.get(role)

    def take(self, instance: RoleInstance) -> RoleSnapshot[Any, Any]:
        """Return a role's snapshot from a safe point of its task, or else of now."""
        steps = self._find(instance.id)
        if steps is None or steps.instance is not instance or (saved := steps.saved) is None:
            return instance.snapshot()
        if not steps.restarts:
            steps.saved = None
        is_stale = anyio.current_time() - steps.saved_s > STALE_S and count_handled(instance) != steps.handled
        return instance.snapshot() if is_stale else saved

    async def refresh(self, roles: Collection[RoleId] | None) -> None:
        """Wait for the next safe points of the tasks of some roles, or of all, and take snapshots there."""
        waiting = [
            each for role in list(self._steps) if (roles is None or role in roles) and (each := self._find(role))
        ]
        for steps in waiting:
            steps.is_wanted, steps.saved, steps.saved_s = True, None, -inf
        end_s = anyio.current_time() + LONGEST_WAIT_S
        # No event says that a task has begun to wait for input.
        while waiting := [steps for steps in waiting if self._is_worth_waiting(steps, end_s)]:  # noqa: ASYNC110
            await anyio.sleep(POLL_S)

    def _is_worth_waiting(self, steps: _Steps, end_s: float) -> bool:
        if not steps.is_wanted or steps.call.state != RUNNING:
            return False
        # A task that waits for input may need a routine that the checkpoint holds, and is usually between two steps.
        if not steps.is_stalled and not awaits_input(getattr(steps.call.worker, "task", None)):
            if anyio.current_time() < min(end_s, steps.passed_s + 2 * steps.longest_s + PATIENCE_S):
                return True
            steps.is_stalled = True
            text = (
                f"its task {steps.call.target.name!r} has reached no safe point, so it is saved in the middle of a step"
            )
            steps.instance.node.log("warning", steps.instance.id, text)
        steps.is_wanted = False
        return False
