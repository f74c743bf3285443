"""A function in a worker thread that also notices asyncio's own cancellation, which passes anyio's shields."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final

import anyio

from rolecall.core.context import IS_CANCELLED

POLL_S: Final = 0.002


class Cancellable:
    """One call of a function, which is its `__wrapped__`."""

    __slots__ = ("__wrapped__", "_function", "_is_cancelled", "_running")

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function, self.__wrapped__ = function, getattr(function, "__wrapped__", function)
        self._is_cancelled, self._running = False, threading.Lock()

    def __call__(self, *args: Any) -> Any:
        """Call the function, unless the call is cancelled."""
        with self._running:
            if self._is_cancelled:
                raise asyncio.CancelledError
            token = IS_CANCELLED.set(lambda: self._is_cancelled)
            try:
                return self._function(*args)
            finally:
                IS_CANCELLED.reset(token)

    async def cancel(self, limit_s: float, should_give_up: Callable[[], bool]) -> bool:
        """Stop the function at its next `stop_if_cancelled()`; return whether it has ended within the limit."""
        self._is_cancelled, end_s = True, monotonic() + limit_s
        while self._running.locked() and monotonic() < end_s and not should_give_up():
            # A cancelled scope around `asyncio.gather` cancels its tasks again in each turn of the loop.
            with anyio.CancelScope(shield=True), suppress(asyncio.CancelledError):
                await asyncio.sleep(POLL_S)
        return not self._running.locked()
