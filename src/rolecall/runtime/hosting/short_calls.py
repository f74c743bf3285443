"""Short functions, which one worker thread runs back to back.

They are mostly Python. Two threads would pass the interpreter's lock to each other at each operation of torch or
numpy, which takes longer than the operations, and so would a hand-over to a thread for each call.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextvars import copy_context
from time import monotonic, process_time, thread_time
from typing import Any, Final, TypeAlias

import anyio

from rolecall.core.anyio_internals import find_cancel_scope, run_in_scope
from rolecall.core.context import context_of, set_library
from rolecall.runtime.hosting.event_loop import is_virtual_time
from rolecall.runtime.hosting.thread_queue import ThreadQueue

SHORT_S: Final = 0.003
"""Processor time up to which a function is short: handing it to a thread of its own would cost as much."""
LONG_S: Final = 4 * SHORT_S
"""Processor time above which a function is never short. Below, it is if threads of their own were found no faster."""
SLICE_S: Final = 0.03
"""How long the thread runs calls before their callers get the results."""
STUCK_S: Final = 0.2
"""Duration of a slice after which the calls that have not begun get threads of their own."""
PATIENCE: Final = 4
"""How often that time begins again because the event loop was busy."""
TRIAL: Final = 8
"""Calls that a function gets to prove short, after it was not long in a thread of its own."""
CREDIT: Final = 16
"""Slow calls in a row, as on a busy machine, after which a function that has been short no longer counts as such."""
RETRY: Final = 200
"""Calls in threads of their own before such a function gets another trial."""

NOT_RUN: Final = object()
InThread: TypeAlias = Callable[[Callable[..., None], tuple[Any, ...], int], Awaitable[None]]
"""Runs a function in a worker thread, at its place in the `ThreadQueue`."""


class _Call:
    """One call. The worker thread acquires `claim` to run it, or the event loop to withdraw it."""

    __slots__ = ("args", "claim", "context", "error", "function", "kind", "over", "result", "scope")

    def __init__(self, kind: Hashable, function: Callable[..., Any], args: tuple[Any, ...], scope: object) -> None:
        self.kind, self.function, self.args, self.scope = kind, function, args, scope
        self.context, self.claim = copy_context(), threading.Lock()
        self.context.run(set_library, None)
        self.result: Any = NOT_RUN
        self.error: BaseException | None = None
        self.over: asyncio.Future[None] | None = asyncio.get_running_loop().create_future()

    def wake(self) -> None:
        over, self.over = self.over, None
        if over is not None and not over.done():
            over.set_result(None)


class ShortCalls:
    """Learns which kinds of functions are short, and runs those."""

    def __init__(self, threads: ThreadQueue) -> None:
        self._threads = threads
        self._credit: dict[Hashable, int] = {}
        self._parallel_s: dict[Hashable, float] = {}  # from the end of one call to the next, in threads of their own
        self._waiting: list[tuple[int, int, _Call]] = []  # a heap, by place and arrival
        self._arrivals = itertools.count()
        self._ended: deque[_Call] = deque()
        self._task: asyncio.Task[None] | None = None
        self._is_stuck = False

    @property
    def is_busy(self) -> bool:
        """Whether calls are running or waiting here."""
        return self._task is not None

    def takes(self, kind: Hashable) -> bool:
        """Return whether a function of this kind should be given to `run`."""
        return self._credit.get(kind, 0) > 0 and not self._is_stuck

    def measure(self, kind: Hashable, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Call a function in a thread of its own, and note whether it may be short."""
        began_s, computed_s = monotonic(), thread_time()
        try:
            return function(*args)
        finally:
            credit, is_long = self._credit.get(kind, 0), thread_time() - computed_s > LONG_S
            self._credit[kind] = min(credit, 0) if is_long else credit + 1 if credit < 0 else max(credit, TRIAL)
            if not is_long and (running := self._threads.holders) > 1:
                share_s = (monotonic() - began_s) / running
                self._parallel_s[kind] = 0.9 * self._parallel_s.get(kind, share_s) + 0.1 * share_s

    async def run(
        self, kind: Hashable, function: Callable[..., Any], args: tuple[Any, ...], place: int, in_thread: InThread
    ) -> Any:
        """Return the function's result, or `NOT_RUN` if it needs a thread of its own after all.

        A caller that is cancelled waits for a function that has begun.
        """
        if (scope := find_cancel_scope()) is None or is_virtual_time():
            return NOT_RUN
        call, loop = _Call(kind, function, args, scope), asyncio.get_running_loop()
        heapq.heappush(self._waiting, (place, next(self._arrivals), call))
        if self._task is None:  # a task of no role, since any of the callers may be cancelled
            self._task = loop.create_task(self._serve(in_thread), name="short calls", context=context_of(None))
        try:
            assert call.over is not None
            await call.over
        except asyncio.CancelledError:
            if not call.claim.acquire(blocking=False) and call.over is not None:
                call.over = loop.create_future()
                with anyio.CancelScope(shield=True):
                    await call.over
            call.error = None  # its traceback has the call
            raise
        if call.error is None:
            return call.result
        try:
            raise call.error
        finally:
            call.error = None  # its traceback has this frame

    async def _serve(self, in_thread: InThread) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._waiting:
                self._watch(PATIENCE)
                try:
                    # In turn with the long calls: results that overtake others wait in memory to be folded.
                    await in_thread(self._run_slice, (loop,), self._waiting[0][0])
                except RuntimeError:  # there is no thread to be had; each caller gets that error by itself
                    return
                finally:
                    self._timer.cancel()
                self._is_stuck = False
        finally:
            self._give_up()
            self._task, self._is_stuck = None, False

    def _watch(self, patience: int) -> None:
        """Give up after `STUCK_S`, or later if a busy event loop has kept the interpreter's lock from the thread."""
        began_s = thread_time()

        def look() -> None:
            if patience and thread_time() - began_s > STUCK_S / 4:
                self._watch(patience - 1)
            else:
                self._give_up()

        self._timer: asyncio.TimerHandle = asyncio.get_running_loop().call_later(STUCK_S, look)

    def _give_up(self) -> None:
        """Return the waiting calls to their callers: the running one is long, or may be waiting for one of them."""
        self._is_stuck = True
        self._wake_callers()
        while (call := self._take()) is not None:
            call.wake()

    def _wake_callers(self) -> None:
        while self._ended:
            self._ended.popleft().wake()

    def _take(self) -> _Call | None:
        while True:
            try:
                call = heapq.heappop(self._waiting)[-1]  # one step: the thread and the event loop never get the same
            except IndexError:
                return None
            if call.claim.acquire(blocking=False):
                return call

    def _run_slice(self, loop: asyncio.AbstractEventLoop) -> None:
        end_s = monotonic() + SLICE_S
        while (call := self._take()) is not None:
            if self._credit[call.kind] > 0:
                self._run_call(call)
            self._ended.append(call)
            if monotonic() > end_s:
                break
        loop.call_soon_threadsafe(self._wake_callers)  # also if the task that waits for this slice was cancelled

    def _run_call(self, call: _Call) -> None:
        began_s, computed_s, busy_s = monotonic(), thread_time(), process_time()
        try:
            call.result = call.context.run(run_in_scope, call.scope, call.function, call.args)
        except BaseException as error:
            call.error = error
        computed_s, busy_s = thread_time() - computed_s, process_time() - busy_s
        credit, took_s = self._credit[call.kind], monotonic() - began_s
        if computed_s > LONG_S:
            self._credit[call.kind] = 0
        elif max(computed_s, took_s - busy_s) <= SHORT_S or took_s < self._parallel_s.get(call.kind, 0.0):
            self._credit[call.kind] = CREDIT
        else:
            self._credit[call.kind] = credit - 1 or -RETRY
