"""Timers of links: periodic ticks, coalesced flushes, and the mark of background timers.

Heartbeats and the like go on for ever. The simulator tells a run that waits in vain from one that waits for something
by not counting them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, Protocol

DAEMON: ContextVar[bool] = ContextVar("rolecall_daemon", default=False)
"""Whether what is scheduled now goes on by itself, and nobody waits for it."""


@contextmanager
def daemon(is_daemon: bool = True) -> Iterator[None]:
    """Mark what is scheduled inside, and what that schedules in turn, as background work (or as none)."""
    token = DAEMON.set(is_daemon)
    try:
        yield
    finally:
        DAEMON.reset(token)


# -------------------------------------------------------------------------------------------------------------- ticker


class PeriodicTimer:
    """Calls `on_tick` with the time every `interval_s`, and before it `on_stall` with how late it was, if it was.

    Such a delay means that this process has not been listening: no silence during it is a peer's fault.
    """

    __slots__ = ("_due_s", "_interval_s", "_on_stall", "_on_tick", "_timer")

    def __init__(self, interval_s: float, on_tick: Callable[[float], None], on_stall: Callable[[float], None]) -> None:
        self._interval_s, self._on_tick, self._on_stall = interval_s, on_tick, on_stall
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0

    def start(self, first_s: float | None = None) -> None:
        """Begin, with the first tick at that time of the loop if one is given; do nothing while it runs."""
        if self._timer is None:
            self._again(asyncio.get_running_loop(), first_s)

    def stop(self) -> None:
        """End."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _again(self, loop: asyncio.AbstractEventLoop, due_s: float | None = None) -> None:
        self._due_s = loop.time() + self._interval_s if due_s is None else due_s
        with daemon():
            self._timer = loop.call_at(self._due_s, self._tick, loop)

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        now_s = loop.time()
        late_s = now_s - self._due_s
        self._again(loop)
        if late_s > self._interval_s:
            self._on_stall(late_s)
        self._on_tick(now_s)


# -------------------------------------------------------------------------------------------------------------- turns

_ACK_DELAY_S: Final = 0.02  # in the hope that an answer takes the acknowledgement along


class Writer(Protocol):
    """What takes turns: a link."""

    def flush(self) -> None:
        """Write what there is to write."""

    def acknowledge(self) -> None:
        """Tell the other side what has come, unless it knows."""


class FlushScheduler:
    """Gives each link a turn soon after it has asked for one; one callback of the event loop does for all of them."""

    __slots__ = ("_acknowledging", "_daemons", "_loop", "_writing")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._writing: list[Writer] = []
        self._daemons: list[Writer] = []  # who only says that it lives, which must not pass for more
        self._acknowledging: list[Writer] = []

    def write_soon(self, link: Writer) -> None:
        """Have a link write what it has by the end of this turn of the loop."""
        waiting = self._daemons if DAEMON.get() else self._writing
        waiting.append(link)
        if len(waiting) == 1:
            self._loop.call_soon(self._write, waiting)

    def acknowledge_later(self, link: Writer) -> None:
        """Have a link acknowledge what has come, within 20 ms."""
        self._acknowledging.append(link)
        if len(self._acknowledging) == 1:
            self._loop.call_later(_ACK_DELAY_S, self._acknowledge)

    def _write(self, waiting: list[Writer]) -> None:
        links = waiting.copy()
        waiting.clear()
        for link in links:
            try:
                link.flush()
            except Exception as error:
                self._failed(error)

    def _acknowledge(self) -> None:
        links, self._acknowledging = self._acknowledging, []
        for link in links:
            try:
                link.acknowledge()
            except Exception as error:
                self._failed(error)

    def _failed(self, error: Exception) -> None:
        """Report what went wrong with one link, which is none of the others' business."""
        self._loop.call_exception_handler({"message": "a link could not write", "exception": error})
