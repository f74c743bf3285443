"""Every use of anyio's private parts. This module can be imported with any release of anyio.

Deadlines fall back to the public API. Simulations have no fallback, so `patch_anyio` refuses an unknown release.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from importlib import import_module
from math import inf
from typing import Any, Final, NoReturn, TypeVar, cast

import anyio
import anyio.from_thread
import anyio.lowlevel
import anyio.to_thread

from rolecall.core.errors import ConfigError

T = TypeVar("T")


def _import_private(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        return None


_backend: Final = _import_private("anyio._backends._asyncio")
_eventloop: Final = _import_private("anyio._core._eventloop")

# ------------------------------------------------------------------------------------------------------- cancel scopes


def _find_task_states() -> Mapping[Any, Any] | None:
    """Return anyio's states by task, or None if this release stores them or its cancel scopes differently."""
    try:
        scope, states, _ = _backend.CancelScope(), _backend._task_states, _backend.TaskState.cancel_scope
    except AttributeError:
        return None
    is_known = all(hasattr(scope, name) for name in ("_cancel_called", "_deadline", "_shield", "_parent_scope"))
    return states if is_known else None


_states = _find_task_states()
_CAN_LEND_SCOPES: Final = _states is not None and hasattr(_eventloop, "threadlocals")


def effective_deadline(loop: asyncio.AbstractEventLoop) -> float:
    """Return what `anyio.current_effective_deadline` returns in a task of `loop`, several times as fast.

    Every call needs it, and the public function looks up its backend and the loop each time.
    """
    task = asyncio.current_task(loop)
    if _states is None:
        return inf if task is None else anyio.current_effective_deadline()
    state: Any = None if task is None else _states.get(task)
    scope: Any = None if state is None else state.cancel_scope
    nearest = inf
    while scope is not None:
        if scope._cancel_called:
            return -inf
        if scope._deadline < nearest:
            nearest = scope._deadline
        if scope._shield:
            break
        scope = scope._parent_scope
    return nearest


def list_tasks(scope: Any, end_s: float) -> Iterator[tuple[Any, float]]:
    """Yield the tasks within a cancel scope, each with its deadline; raise `AttributeError` in an unknown release."""
    end_s = min(end_s, scope.deadline)
    yield from ((task, end_s) for task in scope._tasks)
    for child in scope._child_scopes:
        yield from list_tasks(child, end_s)


def find_cancel_scope() -> object | None:
    """Return the current task's cancel scope for `run_in_scope`; None if it has none, or in an unknown release."""
    if _states is None or not _CAN_LEND_SCOPES:
        return None
    return getattr(_states.get(asyncio.current_task()), "cancel_scope", None)


def run_in_scope(scope: object, function: Callable[..., T], args: tuple[Any, ...]) -> T:
    """In a worker thread, call a function for another task than the one that has the thread, unless it is cancelled."""
    _eventloop.threadlocals.current_cancel_scope = scope  # anyio removes it with the thread's own work
    anyio.from_thread.check_cancelled()
    return function(*args)


async def run_in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function in a worker thread, however many others are in use.

    A cancel scope waits for the thread, which sees it. asyncio's own cancellation, which the thread cannot see, returns
    at once, unlike in `anyio.to_thread.run_sync`. So the caller can tell the function to stop, or leave it.
    """
    own = anyio.CapacityLimiter(1)  # a wait for a shared one could not be cancelled behind the shield
    if not _CAN_LEND_SCOPES:
        return await anyio.to_thread.run_sync(function, *args, limiter=own)
    await anyio.lowlevel.checkpoint_if_cancelled()
    scope = find_cancel_scope()
    with anyio.CancelScope(shield=True):
        try:
            return await anyio.to_thread.run_sync(_lend, scope, function, args, abandon_on_cancel=True, limiter=own)
        except asyncio.CancelledError as error:
            error.__traceback__ = None  # `asyncio.wait` refers to the task, and that cycle would keep the arguments
            raise
    raise AssertionError("nothing cancels this scope")


def _lend(scope: object, function: Callable[..., T], args: tuple[Any, ...]) -> T:
    _eventloop.threadlocals.current_cancel_scope = scope
    return function(*args)


# --------------------------------------------------------------------------------------------------------- simulations

_THREAD_METHODS: Final = ("run_sync_in_worker_thread", "run_sync_from_thread", "run_async_from_thread")
_RETRIES: Final = 100
_PAUSES: Final = 80
"""After `_RETRIES` in a row, a cancellation is repeated with growing pauses, three hours in all; then at once again."""


def _awaits_task_group(scope: Any) -> bool:
    """Return whether a task within a cancel scope is waiting at the end of an `asyncio.TaskGroup`."""
    for task, _ in list_tasks(scope, inf):
        coroutine = task.get_coro()
        while (code := getattr(coroutine, "cr_code", None)) is not None:
            if code is asyncio.TaskGroup.__aexit__.__code__:
                return True
            coroutine = coroutine.cr_await
    return False


def run_inline(function: Callable[[], T]) -> T:
    """Run the work of a worker thread in this thread; `anyio.from_thread.check_cancelled()` works inside."""
    threadlocals = _eventloop.threadlocals
    if hasattr(threadlocals, "current_token"):  # nested
        return function()
    task = asyncio.current_task()
    state = _backend._task_states.get(task) if task is not None else None
    with _eventloop.claim_worker_thread(_backend.AsyncIOBackend, asyncio.get_running_loop()):
        threadlocals.current_cancel_scope = state.cancel_scope if state is not None else None
        try:
            return function()
        finally:
            del threadlocals.current_cancel_scope


def _find_cancelled(scope: Any) -> Any:
    """Return the nearest scope whose cancellation reaches this one, or None."""
    while scope is not None and not scope._cancel_called:
        scope = None if scope._shield else scope._parent_scope
    return scope


def patch_anyio(virtual: Any, refuse: Callable[[str, str], NoReturn]) -> None:
    """Make cancel scopes hash by serial number and run worker threads inline, on loops of the class `virtual` only.

    Raises:
        ConfigError: this release of anyio lacks a private part that simulations need.
    """
    needed = [(_backend, "CancelScope"), (_backend, "_task_states")]
    needed += [(getattr(_backend, "TaskGroup", None), "_spawn")]
    needed += [(_eventloop, "claim_worker_thread"), (_eventloop, "threadlocals")]
    needed += [(getattr(_backend, "AsyncIOBackend", None), name) for name in _THREAD_METHODS]
    if missing := [name for owner, name in needed if not hasattr(owner, name)]:
        from importlib.metadata import version  # slow to import

        raise ConfigError(
            f"anyio {version('anyio')}", f"simulations do not support this release (it has no {', '.join(missing)})",
            hint="Install anyio 4.17, or a later release of rolecall. The other engines run with it",
        )  # fmt: skip
    _patch_once(virtual, refuse)


@cache
def _patch_once(virtual: Any, refuse: Callable[[str, str], NoReturn]) -> None:
    real_thread, real_call_back, real_await_back = (getattr(_backend.AsyncIOBackend, name) for name in _THREAD_METHODS)
    real_spawn = _backend.TaskGroup._spawn

    class SerialScope(_backend.CancelScope):  # type: ignore[misc, name-defined]
        __slots__ = ("_has_new_tasks", "_hash", "_is_paused", "_pauses", "_retries")

        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options)
            loop: Any = asyncio._get_running_loop()
            self._hash: int = next(loop.serials) if isinstance(loop, virtual) else object.__hash__(self)
            self._retries, self._pauses, self._is_paused = 0, 0, False
            self._has_new_tasks = False  # since its cancellation was last delivered

        def _deliver_cancellation(self, origin: Any) -> Any:
            # anyio retries at once until the tasks end, but `asyncio.TaskGroup` may need time to end its own.
            is_left = super()._deliver_cancellation(origin)
            if origin is self and isinstance(loop := asyncio.get_running_loop(), virtual):
                self._retries = self._retries + 1 if is_left else 0
                self._has_new_tasks = False
                if self._retries >= _RETRIES and self._pauses < _PAUSES and _awaits_task_group(self):
                    cast(Any, self._cancel_handle).cancel()
                    self._cancel_handle: object = None  # so that a task which leaves a shield is cancelled at once
                    if not self._is_paused:
                        self._is_paused = True
                        loop.call_later(0.001 * 1.2**self._pauses, self._end_pause)
            return is_left

        def _restart_cancellation_in_parent(self) -> None:
            # anyio visits all tasks of a cancelled scope whenever one leaves a shield. In virtual time they leave one
            # by one, which would be quadratic; most end in the same step, and then there is nothing to cancel.
            restart = super()._restart_cancellation_in_parent
            loop: Any = asyncio._get_running_loop()
            if self._active or not isinstance(loop, virtual):
                restart()
            elif (cancelled := _find_cancelled(self._parent_scope)) is not None:
                loop.call_soon(cancelled._restart_if_needed, self._host_task, restart)

        def _restart_if_needed(self, task: asyncio.Task[Any], restart: Callable[[], None]) -> None:
            if not task.done() or self._has_new_tasks:
                restart()

        def _end_pause(self) -> None:
            self._is_paused, self._pauses = False, self._pauses + 1
            if self._cancel_handle is None:
                self._deliver_cancellation(self)

        def __hash__(self) -> int:
            return self._hash

        def __eq__(self, other: object) -> bool:
            return self is other

    def spawn(group: Any, *args: Any, **options: Any) -> Any:
        if isinstance(cancelled := _find_cancelled(group.cancel_scope), SerialScope):
            cancelled._has_new_tasks = True
        return real_spawn(group, *args, **options)

    async def run_sync(
        cls: Any, func: Callable[..., Any], args: tuple[Any, ...], abandon_on_cancel: bool = False, limiter: Any = None
    ) -> Any:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, virtual):
            return await real_thread(func, args, abandon_on_cancel=abandon_on_cancel, limiter=limiter)
        await cls.checkpoint()
        async with limiter or cls.current_default_thread_limiter():
            return await loop.run_in_executor(None, func, *args)

    def call_back(cls: Any, func: Callable[..., Any], args: tuple[Any, ...], token: Any) -> Any:
        if isinstance(asyncio._get_running_loop(), virtual):
            return func(*args)  # the event loop runs in this very thread
        return real_call_back(func, args, token)

    def await_back(cls: Any, func: Callable[..., Any], args: tuple[Any, ...], token: Any) -> Any:
        if isinstance(asyncio._get_running_loop(), virtual):
            what = "a coroutine to be awaited from a worker thread"
            refuse(what, "Do it before or after the work, on the event loop")
        return real_await_back(func, args, token)

    _backend.CancelScope, _backend.TaskGroup._spawn = SerialScope, spawn
    methods: list[Callable[..., Any]] = [run_sync, call_back, await_back]
    for name, method in zip(_THREAD_METHODS, methods, strict=True):
        setattr(_backend.AsyncIOBackend, name, classmethod(method))
