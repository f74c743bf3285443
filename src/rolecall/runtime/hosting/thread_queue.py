"""The order in which functions get a worker thread."""

from __future__ import annotations

import asyncio
import heapq
from typing import Final

from rolecall.core.context import CURRENT, PRIORITY, Priority
from rolecall.runtime.messaging.invocation import SERIALS, Invocation

FRONT: Final = -1
"""The place before all others."""


def take_place() -> int:
    """Return the place of a computation: the first one of a call queues as of when that call was made.

    A role that is activated by its call would otherwise fall behind active roles that were called after it.
    """
    if PRIORITY.get() is Priority.NEXT:
        return FRONT
    call = CURRENT.get()
    if not isinstance(call, Invocation) or call.serial is None:
        return next(SERIALS)
    place, call.serial = call.serial, None
    return place


class ThreadQueue:
    """Admits at most `size` holders at a time, the lowest place first."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.holders = 0
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    async def acquire(self, place: int) -> None:
        """Wait until it is this place's turn."""
        if self.holders < self.size:
            self.holders += 1
            return
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (place, next(SERIALS), admitted))
        try:
            await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Make room for the next one."""
        self.holders -= 1
        self.resize(self.size)

    def resize(self, size: int) -> None:
        """Change the number of holders; those above it are not interrupted."""
        self.size = size
        while self._waiting and self.holders < size:
            admitted = heapq.heappop(self._waiting)[-1]
            if not admitted.cancelled():
                self.holders += 1
                admitted.set_result(None)
