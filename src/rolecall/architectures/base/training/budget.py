"""Work that is bounded by time: a fast node makes more steps than a slow one, and both finish together."""

from __future__ import annotations

from collections.abc import Iterator

import anyio

_ROUNDING = 1e-9  # virtual time is a sum of floats: five steps of 0.2 s must fit into 1 s


def steps_within(budget_s: float, max_steps: int) -> Iterator[int]:
    """Yield 0, 1, ... for as long as another step is expected to end within `budget_s` seconds.

    A step is the body of the caller's loop, timed on the node's virtual or real clock. The next step is predicted to
    take the average time of the earlier ones. The first step always runs. `max_steps` ends the loop when steps take no
    time, as on a simulated node without a device.
    """
    began_s = anyio.current_time()
    for step in range(max_steps):
        yield step
        elapsed_s = anyio.current_time() - began_s
        if elapsed_s + elapsed_s / (step + 1) > budget_s * (1 + _ROUNDING):
            return
