"""Snapshots of roles that run a resumable task for another role, taken at the task's own safe points.

Such a task is never held, since its caller would wait too. So an earlier snapshot stands in for the state in the
middle of a step, as long as no other role can tell the difference.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, Final

import anyio

from rolecall.core.context import CURRENT
from rolecall.core.ids import RoleId
from rolecall.runtime.hosting.role_host import RoleInstance, RoleSnapshot
from rolecall.runtime.messaging.invocation import RUNNING, Invocation
from rolecall.wire import size_bytes

RENEW_S: Final = 2.0
"""The period in which a task gets at least one snapshot, and if it has only a small `rc.State`, up to `RENEWALS`."""
RENEWALS: Final = 64
SMALL_BYTES: Final = 256 << 10


def count_handled(instance: RoleInstance) -> int:
    """Return a number that changes when a role begins or ends handling a message."""
    return 2 * instance.handled - len(instance.running)


def takes_messages(instance: RoleInstance) -> bool:
    """Return whether a role has an inbox or an open subscription, which `count_handled` does not cover."""
    return bool(instance.declared.inboxes or instance.watchers)


@dataclass(slots=True)
class _Step:
    instance: RoleInstance
    call: Invocation
    saved: RoleSnapshot[Any, Any] | None = None
    period_s: float = -inf
    renewals: int = 0
    expires_s: float = inf
    """After a safe point without a snapshot, the task may idle, and must not lose what it has done before."""
    messages: int = 0


class TaskSteps:
    """Follows the called resumable tasks of a node."""

    __slots__ = ("_steps",)

    def __init__(self) -> None:
        self._steps: dict[RoleId, _Step] = {}

    def pass_safe_point(self, instance: RoleInstance) -> None:
        """Take a snapshot at a safe point of the current call, unless it has had its share in this period."""
        call, now_s = CURRENT.get(), anyio.current_time()
        if not (isinstance(call, Invocation) and call.target.options.resumable and instance.node.cache.takes_snapshots):
            return
        if (step := self._find(instance.id)) is None:
            step = self._steps[instance.id] = _Step(instance, call)
            call.released().add_done_callback(lambda _: self._find(instance.id))  # which releases the snapshot
        if now_s - step.period_s >= RENEW_S:
            step.period_s, step.renewals = now_s, RENEWALS
        if step.renewals > 0 and _is_alone(instance):
            step.saved, step.expires_s = None, inf  # or two would be in memory
            with suppress(Exception):  # the next request meets the error again, and reports it
                step.saved, step.messages = instance.snapshot(), _count_exchanged(instance)
            step.renewals = step.renewals - 1 if step.saved is not None and _is_cheap(instance, step.saved) else 0
        else:
            step.expires_s = min(step.expires_s, now_s + 2 * RENEW_S)

    def _find(self, role: RoleId) -> _Step | None:
        if (step := self._steps.get(role)) is not None and step.call.state != RUNNING:
            del self._steps[role]
        return self._steps.get(role)

    def take(self, instance: RoleInstance) -> RoleSnapshot[Any, Any]:
        """Return a role's snapshot from a safe point of its task if it has exchanged no message since, else of now."""
        step = self._find(instance.id)
        if step is None or step.instance is not instance or step.saved is None or not _is_alone(instance):
            return instance.snapshot()
        is_valid = step.messages == _count_exchanged(instance) and anyio.current_time() < step.expires_s
        return step.saved if is_valid else instance.snapshot()


def _is_cheap(instance: RoleInstance, saved: RoleSnapshot[Any, Any]) -> bool:
    """Return whether a snapshot took little work; elements are inspected even if they have not changed."""
    return not instance.declared.elements and saved.extra is None and size_bytes(saved.state) <= SMALL_BYTES


def _count_exchanged(instance: RoleInstance) -> int:
    return count_handled(instance) + instance.sent


def _is_alone(instance: RoleInstance) -> bool:
    """Return whether only the task can be changing the state of its role."""
    return len(instance.running) == 1 and not instance.main_goes_on and not takes_messages(instance)
