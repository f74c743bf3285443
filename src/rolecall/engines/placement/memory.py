"""The rule that says whether a node has room for roles, for the planner and the policy "reassign"."""

from __future__ import annotations

from typing import Final

MEMORY_MARGIN: Final = 2
"""A target needs this multiple of a role's size: it holds the received copy while it restores the role."""
MEMORY_RESERVE: Final = 0.1
"""The fraction of a target's memory that must stay free."""


def why_no_room(size_bytes: int, free_bytes: int | None, total_bytes: int | None, arriving_bytes: int) -> str:
    """Return why a node cannot take roles of some size, or an empty string, also if its memory is unknown.

    `arriving_bytes` is the size of the roles that are already on their way there.
    """
    if free_bytes is None:
        return ""
    needed = MEMORY_MARGIN * size_bytes
    room = free_bytes - MEMORY_MARGIN * arriving_bytes - MEMORY_RESERVE * (total_bytes or 0)
    if needed <= room:
        return ""
    return f"it needs {needed / 1e6:,.1f} MB, and the node has room for {max(room, 0) / 1e6:,.1f} MB"
