"""Tells a role that is at work from one that waits for nothing, by what its tasks await.

Neither asyncio nor anyio has a public way to ask that. A wait that is not recognised counts as work, because ending a
healthy role is worse than waiting for a hung one.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterable, Iterator
from contextlib import suppress
from math import inf
from types import AsyncGeneratorType, FrameType, MethodType
from typing import Any, Final
from weakref import WeakSet

from rolecall.core.anyio_internals import list_tasks
from rolecall.core.python_internals import count_callbacks, get_awaited_future, get_gathered, is_shield

ENDLESS_S: Final = 7 * 86_400.0
"""A sleep, a timeout or a modelled computation that is longer than this is taken to have no end."""

_LIBRARIES: Final = ("asyncio.", "anyio.", "contextlib", "rolecall.core.", "rolecall.runtime.", "rolecall.sim.")
_PASSIVE: Final = ("asyncio.locks", "asyncio.queues", "rolecall.")
"""The modules whose waits end only when another task acts."""
_WAITS_FOR_TASKS: Final = ("__aexit__", "_aexit", "_wait", "wait_for", "wait", "acquire", "get", "put")
_IN_THREAD: Final = "run_sync_in_worker_thread"
_DURATIONS: Final = {("asyncio.tasks", "sleep"): "delay", ("rolecall.sim.models.devices", "_work"): "took_s"}
"""The functions that wait for a known time, and the variable that holds it."""


class ActivityProbe:
    """Looks at the tasks of the roles of one node, from time to time."""

    def __init__(self) -> None:
        self._awaited = WeakSet[Any]()
        """The futures that the user's code awaited at the last look."""

    def is_any_busy(self, instances: Iterable[Any], least_s: float) -> bool:
        """Return whether a role computes or waits for something that will come, or the user's code has advanced.

        Packaged roles poll and retry for as long as others hang, so only their waits above `least_s` count.
        """
        before, self._awaited = self._awaited, WeakSet[Any]()
        now_s = asyncio.get_running_loop().time()
        scopes = [scope for instance in instances for scope in instance.scopes]
        try:
            tasks = [(task, end_s - now_s) for scope in scopes for task, end_s in list_tasks(scope, inf)]
            found = [self._is_busy(task, timeout_s, least_s) for task, timeout_s in tasks]
        except AttributeError, KeyError:  # another release of asyncio or anyio
            return True
        return any(found) or not self._awaited <= before

    def _is_busy(self, task: Any, timeout_s: float, least_s: float) -> bool:
        frames, waiter = list(_list_frames(task)), get_awaited_future(task)
        if not frames:
            return False
        modules = [str(frame.f_globals.get("__name__")) for frame in frames]
        owner = next((module for module in reversed(modules) if not module.startswith(_LIBRARIES)), "rolecall.")
        if not owner.startswith("rolecall."):
            if waiter is None:
                return True
            self._awaited.add(waiter)
            least_s = 0.0
        if any(least_s < each < ENDLESS_S for each in (timeout_s, *_list_timeouts(task))):
            return True
        if any(frame.f_code.co_name == "wait_for_members" for frame in frames):
            return True
        module, function = modules[-1], frames[-1].f_code.co_name
        if (variable := _DURATIONS.get((module, function))) is not None:
            return (least_s if function == "sleep" else 0.0) < float(frames[-1].f_locals[variable]) < ENDLESS_S
        if children := [waiter] if isinstance(waiter, asyncio.Task) else get_gathered(waiter):
            found = [not isinstance(each, asyncio.Task) or self._is_busy(each, inf, least_s) for each in children]
            return any(found)
        if waiter is None or module.startswith(_PASSIVE) or (function == "__aexit__" and module.startswith("anyio.")):
            return False
        if module == owner:  # a bare future; one that an executor will resolve has a second callback
            return count_callbacks(waiter) > 1
        return function == _IN_THREAD or not owner.startswith("rolecall.")


def is_occupied(instance: Any) -> bool:
    """Return whether a role is in a computation, a sleep or the user's code, and so not only waiting for messages."""
    with suppress(AttributeError):
        for task, _ in (found for scope in instance.scopes for found in list_tasks(scope, inf)):
            for frame in list(_list_frames(task))[-2:]:
                module, function = str(frame.f_globals.get("__name__")), frame.f_code.co_name
                if (module, function) in _DURATIONS or function == _IN_THREAD:
                    return True
                if not module.startswith((*_LIBRARIES, "rolecall.")):
                    return True
    return False


def is_main_passive(instance: Any) -> bool:
    """Return whether the main routine of a role waits only for other tasks."""
    with suppress(AttributeError):
        tasks = (task for scope in instance.scopes for task, _ in list_tasks(scope, inf))
        return any(task.get_name() == f"{instance.id}.main" and is_passive(task) for task in tasks)
    return False


def is_passive(task: asyncio.Task[Any]) -> bool:
    """Return whether a task waits only for other tasks: to end, or to release a lock, set an event or fill a queue."""
    waiter, frames = get_awaited_future(task), list(_list_frames(task))
    if isinstance(waiter, asyncio.Task) or get_gathered(waiter) or is_shield(waiter):
        return True
    module = str(frames[-1].f_globals.get("__name__")) if frames else ""
    return module.startswith(("asyncio.", "anyio.")) and frames[-1].f_code.co_name in _WAITS_FOR_TASKS


def _list_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of a suspended task, the outermost first."""
    return (frame for _, frame in _list_suspended(task))


def _list_suspended(task: asyncio.Task[Any]) -> Iterator[tuple[Any, FrameType]]:
    """Yield the coroutines of a suspended task and the user's asynchronous generators, each with its frame."""
    awaited: Any = task.get_coro()
    while True:
        if (frame := getattr(awaited, "cr_frame", None)) is not None:
            yield awaited, frame
            awaited = None if frame.f_code.co_name == _IN_THREAD else awaited.cr_await  # however anyio waits there
        elif (generator := _find_users_generator(awaited)) is not None:
            yield generator, generator.ag_frame
            awaited = generator.ag_await
        else:
            return


def _find_users_generator(awaited: Any) -> Any | None:
    """Return the generator whose next item is awaited, unless it is a library's; no attribute leads to it."""
    for each in gc.get_referents(awaited) if type(awaited).__name__ == "async_generator_asend" else ():
        frame = each.ag_frame if isinstance(each, AsyncGeneratorType) else None
        if frame is not None and not str(frame.f_globals.get("__name__")).startswith((*_LIBRARIES, "rolecall.")):
            return each
    return None


def _list_timeouts(task: asyncio.Task[Any]) -> Iterator[float]:
    """Yield the seconds left of each `asyncio.timeout` that a task has entered, as `wait_for` does.

    Only the stack of the coroutine refers to it, through its `__aexit__`.
    """
    for suspended, _ in _list_suspended(task):
        for each in gc.get_referents(suspended):
            timeout = each.__self__ if type(each) is MethodType else each
            if type(timeout) is asyncio.Timeout and (end_s := timeout.when()) is not None:
                yield end_s - task.get_loop().time()
