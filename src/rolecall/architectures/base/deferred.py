"""Work of one round that runs beside the next, such as the test of the global model."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio

T = TypeVar("T")


class DeferredWork:
    """Holds at most one piece of work until the next round starts; `is_allowed` says whether to defer any now."""

    def __init__(self, is_allowed: Callable[[], bool]) -> None:
        self._is_allowed = is_allowed
        self._work: Callable[[], Awaitable[None]] | None = None
        self._is_busy = False

    def defer(self, work: Callable[[], Awaitable[None]]) -> bool:
        """Keep work for later; return False if the caller has to do it now."""
        if self._is_busy or self._is_allowed():  # work must not overtake that of the round before
            self._work = work
        return self._work is work

    async def finish(self) -> None:
        """Do the work that is kept."""
        work, self._work = self._work, None
        if work is not None:
            await work()

    async def beside(self, next_round: Awaitable[T]) -> T:
        """Await a round while the kept work is done; both end before the error of either is raised."""
        work, self._work = self._work, None
        if work is None:
            return await next_round
        errors: list[Exception] = []  # a task group would wrap them
        results: list[T] = []

        async def do_work() -> None:
            try:
                await work()
            except Exception as error:
                errors.insert(0, error)  # it belongs to the earlier round

        self._is_busy = True
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(do_work)
            try:
                results.append(await next_round)
            except Exception as error:
                errors.append(error)
        self._is_busy = False
        if errors:
            raise errors[0]
        return results[0]
