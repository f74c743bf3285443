"""Tasks that a test leaves behind."""

from __future__ import annotations

import asyncio


async def find_leaked_tasks(before):
    """Return the new tasks. That of short calls belongs to no node, and ends by itself just after its last result."""
    left = asyncio.all_tasks() - before
    if ending := [task for task in left if task.get_name() == "short calls"]:
        done, _ = await asyncio.wait(ending, timeout=10)
        left -= done
    return left
