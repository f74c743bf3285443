"""Periodic work of an engine that must not keep a simulation from reporting a deadlock."""

from __future__ import annotations

import anyio

from rolecall.runtime.hosting.event_loop import is_virtual_time
from rolecall.wire.link.timers import PeriodicTimer


async def wait_while_idle(interval_s: float) -> None:
    """In a simulation, wait without running a task while nothing is scheduled, so that a deadlock is still reported."""
    if not is_virtual_time():
        return
    from rolecall.sim.loop.loop import virtual_loop

    loop = virtual_loop()
    if loop is None or loop.scheduler.timers.foreground:
        return
    timers, active = loop.scheduler.timers, anyio.Event()
    timer = PeriodicTimer(interval_s, lambda now_s: active.set() if timers.foreground else None, lambda late_s: None)
    timer.start()
    try:
        await active.wait()
    finally:
        timer.stop()
