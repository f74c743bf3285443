"""Notices a routine that awaits safe points in several tasks at once, so that none of them is safe for all."""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import ref

from rolecall.core.context import CURRENT
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.messaging.invocation import Invocation

_FOLLOWED: Final = 16
"""The most tasks of a routine that are remembered."""


class ConcurrentLoops:
    """Follows the tasks that pass the safe points of the user's routines on a node."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: dict[Invocation | str, list[ref[asyncio.Task[object]]]] = {}
        """The running tasks of each routine, in the order of their first safe points."""

    def clear(self) -> None:
        """Forget a run that has ended."""
        self._tasks.clear()

    def pass_safe_point(self, instance: RoleInstance, routine: str) -> None:
        """Warn if the current task passes another safe point while a later one of its routine is still running."""
        call, task, role_class = CURRENT.get(), asyncio.current_task(), type(instance.role)
        if call is None and not is_packaged(role_class.main):  # ours runs those of extensions, and parks each by itself
            known = self._tasks.setdefault(routine, [])
        elif isinstance(call, Invocation) and call.target.options.resumable and not is_packaged(role_class):
            if call not in self._tasks:
                call.released().add_done_callback(lambda _: self._tasks.pop(call, None))
            known = self._tasks.setdefault(call, [])
        else:
            return
        tasks = [each for found in known if (each := found()) is not None and not (each.done() or each.cancelling())]
        if task in tasks[:-1]:
            warn_once(
                f"{routine} awaits safe_point() in several tasks at once. A checkpoint, pause or move can catch the "
                "others in the middle of a step, which is then repeated. Await it in one place, between steps of all.",
                f"concurrent loops of {role_class.__qualname__}",
            )
        elif task is not None and task not in tasks and len(tasks) < _FOLLOWED:
            known[:] = map(ref, (*tasks, task))
