"""Where functions run that would block the event loop: in worker threads, or wherever an engine says."""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from math import frexp
from time import monotonic, process_time, thread_time
from typing import Any, Final, Protocol, TypeAlias

import anyio
import anyio.to_thread

from rolecall.core.anyio_internals import run_in_thread
from rolecall.core.context import CURRENT, PRIORITY, Batchable, Computation, Priority
from rolecall.core.ids import RoleId
from rolecall.core.vector_math import initialize_vector_math
from rolecall.runtime.hosting.short_calls import LONG_S, NOT_RUN, SHORT_S, ShortCalls
from rolecall.runtime.hosting.thread_queue import FRONT, ThreadQueue, take_place
from rolecall.runtime.messaging.failures import contained
from rolecall.runtime.messaging.tracing import COMPUTE_TIMES

_JOB_ERRORS: Final = (Exception, asyncio.CancelledError)  # `stop_if_cancelled` raises the second
THREADS_MAX: Final = 256
"""Worker threads of a process, where the application does not say how many, however many functions wait."""
PROBATION: Final = 4
"""Runs between `SHORT_S` and `LONG_S`, as on a busy machine, that are forgiven; short ones after one that was long."""
LOOK_S: Final = 0.1
"""Time between two looks at whether the worker threads compute, while functions wait for one."""
GATHER_S: Final = 0.001
"""A batch of calls is computed when no further call has come for so long."""
HOLD_S: Final = 1.0
"""The longest that an exclusive computation delays the start of another, for which it may be waiting."""
HANDOVER_S: Final = 0.001
"""How long an exclusive computation holds others back after its end, so that the next one can follow it."""

_Key: TypeAlias = tuple[RoleId, int, object]


class ComputeBackend(Protocol):
    """Runs functions for the roles of one node; raises what they raise."""

    async def run(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None) -> Any:
        """Return the result of a function that a role gave to `compute`, with what it said that would cost."""

    async def load(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Return the result of a function that makes or reads an element of a role."""

    async def save(self, role: RoleId, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Run a function that writes an element of a role that is ending: it waits for no other work."""


class _CallBatch:
    """Calls that are computed in one pass, and their results by place once it is `over`."""

    def __init__(self) -> None:
        self.calls: list[Batchable[Any]] = []
        self.results: dict[int, Any] = {}
        self.times: list[float] = []
        self.over = asyncio.Event()


class Threads:
    """Runs functions in worker threads, at most `threads` at a time for all nodes that share this object.

    More threads than cores only take the interpreter's lock from each other. So the default is one for each core, and
    more, up to `THREADS_MAX`, only while functions wait for a thread and those that have one do not compute: they may
    wait for each other. Short functions of all roles share one of the threads; see `ShortCalls`.

    Only a `Computation` ever runs without a thread. Where it has taken a role less than `SHORT_S`, it runs on the event
    loop from then on, one for each turn of the loop.
    """

    def __init__(self, threads: int | None = None) -> None:
        self._least = threads or usable_cores()
        self._may_grow = threads is None
        self._queue = ThreadQueue(self._least)
        self._first = anyio.CapacityLimiter(self._least)  # for those with priority, which must not queue behind others
        self._exclusive = 0
        self._released = threading.Event()
        self._in_threads = 0  # functions that have a thread or wait for one
        self._look_timer: asyncio.TimerHandle | None = None
        self._computed_s = 0.0
        self._trust: dict[_Key, tuple[float | None, int]] = {}  # by function: a cost, and the trust it has at that
        self._turn = asyncio.Lock()
        self._short = ShortCalls(self._queue)
        self._gathering: dict[object, _CallBatch] = {}
        self._batch_turn = asyncio.Lock()

    async def run(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None) -> Any:
        """Run the function in a worker thread, or on the event loop if it is a computation known to be short."""
        computation = getattr(function, "__wrapped__", function)  # as `contained` has it
        if isinstance(computation, Batchable) and (result := await self._batched(computation)) is not None:
            return result
        kind = _kind_of(computation, cost)
        if not isinstance(computation, Computation):
            return await self._off_loop(kind, function, args)
        key = (role, *_identity(computation))
        if self._trust_in(key, cost) > 0:
            return await self._on_loop(key, cost, function, args)
        return await self._off_loop(kind, self._measured, (key, cost, function, args))

    async def load(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Run the function in a worker thread, unless it is a `Computation`: such a one only copies references."""
        if isinstance(function, Computation):
            return function(*args)
        kind = _kind_of(getattr(function, "__wrapped__", function), None)
        return await self._off_loop(kind, function, args, FRONT)  # the call that waits for it keeps its place

    async def save(self, role: RoleId, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Run the function in a worker thread beyond those for other work."""
        await anyio.to_thread.run_sync(function, *args)

    async def _batched(self, call: Batchable[Any]) -> Any:
        """Return the result of a call from a pass with others, or None where it has to be made by itself.

        The first caller makes the pass. If that role is cancelled, the others make their own calls.
        """
        batch = self._gathering.setdefault(call.together, _CallBatch())
        place = len(batch.calls)
        batch.calls.append(call)
        if place == 0:
            try:
                async with self._batch_turn:  # the calls that come during one pass make up the next
                    known = 0
                    while known < len(batch.calls):
                        known = len(batch.calls)
                        await asyncio.sleep(GATHER_S)
                    del self._gathering[call.together]
                    together = contained(call.together, "batched training")
                    batch.results.update(enumerate(await self._in_thread(together, (batch.calls,))))
                    batch.times = COMPUTE_TIMES.get() or []
            finally:
                if self._gathering.get(call.together) is batch:
                    del self._gathering[call.together]
                batch.over.set()
        await batch.over.wait()
        if place and (times := COMPUTE_TIMES.get()) is not None:
            times += batch.times[:2]
        return batch.results.get(place)

    # ------------------------------------------------------------------------------------------ short functions

    def _trust_in(self, key: _Key, cost: float | None) -> int:
        """Return above 0 how many longer runs a function may have on the event loop, below 0 its probation."""
        known_cost, trust = self._trust.get(key, (cost, 0))
        return trust if known_cost == cost else 0

    async def _on_loop(self, key: _Key, cost: float | None, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        async with self._turn:
            await asyncio.sleep(0)  # messages and other roles have their turn between two computations
            return copy_context().run(_run_timed, self._measured, (key, cost, function, args))

    def _measured(self, key: _Key, cost: float | None, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        began_s = thread_time()
        try:
            return function(*args)
        finally:
            took_s, trust = thread_time() - began_s, self._trust_in(key, cost)
            if took_s > LONG_S:
                trust = -PROBATION
            elif took_s > SHORT_S:
                trust = max(trust - 1, min(trust, 0))
            else:
                trust = PROBATION if trust >= 0 else trust + 1
            self._trust[key] = cost, trust

    # ------------------------------------------------------------------------------------------ threads

    async def _off_loop(
        self, kind: Hashable, function: Callable[..., Any], args: tuple[Any, ...], place: int | None = None
    ) -> Any:
        def is_short() -> bool:
            return self._short.takes(kind) and PRIORITY.get() < Priority.FIRST

        place = take_place() if place is None else place
        measured, result = (kind, function, args), NOT_RUN
        if is_short() and (self._in_threads or self._short.is_busy):
            result = await self._short.run(kind, _run_timed, (function, args), place, self._in_thread)
        if result is NOT_RUN and self._in_threads >= self._queue.size:  # it may prove short while this call waits
            result = await self._in_thread(self._short.measure, measured, place, unless=is_short)
            if result is NOT_RUN:
                result = await self._short.run(kind, _run_timed, (function, args), place, self._in_thread)
        return await self._in_thread(self._short.measure, measured, place) if result is NOT_RUN else result

    async def _in_thread(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        place: int | None = None,
        *,
        unless: Callable[[], bool] = bool,
    ) -> Any:
        """Return the function's result, or `NOT_RUN` if `unless` holds when a thread is free."""
        if (priority := PRIORITY.get()) >= Priority.FIRST:
            return await self._ahead(function, args, priority)
        self._in_threads += 1
        if self._may_grow and self._look_timer is None and self._in_threads > self._queue.size:
            self._look_later()
        try:
            await self._queue.acquire(take_place() if place is None else place)
            try:
                if unless():
                    return NOT_RUN
                return await _to_thread(self._when_released, function, args)
            finally:  # a moment later, so that the next slice of short calls has queued
                asyncio.get_running_loop().call_soon(self._queue.release)
        finally:
            self._in_threads -= 1

    def _when_released(self, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        if self._exclusive:
            self._released.wait(HOLD_S)
        return _run_timed(function, args)

    async def _ahead(self, function: Callable[..., Any], args: tuple[Any, ...], priority: Priority) -> Any:
        if priority is Priority.EXCLUSIVE:
            self._exclusive += 1
            self._released.clear()
        try:
            async with self._first:
                return await _to_thread(_run_timed, function, args)
        finally:
            if priority is Priority.EXCLUSIVE:
                asyncio.get_running_loop().call_later(HANDOVER_S, self._release)

    def _release(self) -> None:
        self._exclusive -= 1
        if not self._exclusive:
            self._released.set()

    def _look_later(self) -> None:
        self._computed_s = process_time()
        # The caller's context would keep its call, and so its result, for as long as the timer is renewed.
        self._look_timer = asyncio.get_running_loop().call_later(LOOK_S, self._look, context=Context())

    def _look(self) -> None:
        """Add threads if functions wait for one while the process hardly computes; else go back to the least."""
        self._look_timer = None
        waiting, idle = self._in_threads > self._queue.size, process_time() - self._computed_s < LOOK_S / 2
        more = min(2 * self._queue.size, max(THREADS_MAX, self._least))
        self._queue.resize(more if waiting and idle and not self._is_held_up() else self._least)
        if waiting:
            self._look_later()

    def _is_held_up(self) -> bool:
        return self._exclusive > 0 or _has_runnable_thread()


async def _to_thread(run: Callable[..., Any], function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Return `run(function, args)` from a worker thread.

    Its error comes back as a value: with anyio's frames it would form a cycle, which keeps the job's models.
    """
    errors = deque[BaseException]()
    result = await run_in_thread(_catch, run, function, args, weakref.ref(errors))
    if errors:
        raise errors.pop()
    return result


def _catch(
    run: Callable[..., Any],
    function: Callable[..., Any],
    args: tuple[Any, ...],
    errors: weakref.ref[deque[BaseException]],
) -> Any:
    try:
        return run(function, args)
    except _JOB_ERRORS as error:
        if (kept := errors()) is not None:
            kept.append(error)
        del kept  # a caller that asyncio has cancelled never takes it out, and the error refers to this frame
        return None


def _run_timed(function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Call a function; in a traced run, note when it began and ended, by the clock that real event loops use."""
    initialize_vector_math()
    times = COMPUTE_TIMES.get()
    began_s = 0.0 if times is None else monotonic()
    try:
        return function(*args)
    except _JOB_ERRORS:
        CURRENT.set(None)  # in this call's copy of the context, by which the error's frames would form a cycle with it
        raise
    finally:
        if times is not None:
            times += (began_s, monotonic())


def _has_runnable_thread() -> bool:
    """Return whether another thread of this process wants a core, as far as the system tells.

    On a busy machine, threads that compute get little processor time, too; more of them would only take memory.
    """
    own = str(threading.get_native_id())
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with suppress(OSError), open(f"/proc/self/task/{thread}/stat", "rb") as stat:
                if thread != own and stat.read().rpartition(b") ")[2].startswith(b"R"):
                    return True
    return False


def usable_cores() -> int:
    """Return how many cores this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _unwrap_partial(function: Callable[..., Any]) -> Callable[..., Any]:
    while isinstance(function, partial):
        function = function.func
    return function


def _kind_of(function: Callable[..., Any], cost: float | None) -> Hashable:
    """Return what calls of any role have in common that take about equally long; it keeps none of their data alive."""
    function = _unwrap_partial(function)
    code: object = getattr(function, "__code__", None) or getattr(function, "__qualname__", None) or type(function)
    return code, frexp(cost)[1] if isinstance(cost, int | float) else None


def _identity(function: Callable[..., Any]) -> tuple[int, object]:
    """Return what the calls of a function have in common: the object it is bound to, and the function of its class."""
    function = _unwrap_partial(function)
    return id(getattr(function, "__self__", None)), getattr(function, "__func__", function)
