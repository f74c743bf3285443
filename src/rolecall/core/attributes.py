"""A cheap comparison of a user's attributes, to report state that is kept where it is lost or shared."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final, TypeAlias

Marks: TypeAlias = Mapping[str, object]

_ITEMS: Final = 256
"""Only so many items of a container or an array are compared."""


def mark_attributes(owner: object, names: Iterable[str] | None = None) -> Marks:
    """Return for some attributes, by default all, a value that differs after most changes of them."""
    held = dict(getattr(owner, "__dict__", {}))
    return {name: _mark(held[name], 2) for name in (held if names is None else names) if name in held}


def find_changed(before: Marks, after: Marks) -> str | None:
    """Return an attribute that has been added or changed."""
    return next((name for name, mark in after.items() if name not in before or before[name] != mark), None)


def _mark(value: Any, depth: int) -> object:
    if value is None or isinstance(value, int | str):
        return value
    if isinstance(value, float):
        return value.hex()  # NaN equals itself then
    if isinstance(value, dict | list | tuple | set | deque):
        try:
            items = list(islice(value.values() if isinstance(value, dict) else value, _ITEMS if depth else 0))
        except RuntimeError:  # another thread is changing it
            return object()
        return len(value), [_mark(item, depth - 1) for item in items]
    if type(value).__module__ == "numpy" and hasattr(value, "flat"):
        return value.flat[:_ITEMS].tobytes()
    return id(value)
