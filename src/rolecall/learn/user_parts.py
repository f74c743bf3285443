"""Warnings for a user's parts, such as transforms and rules, that use global generators or keep hidden state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from rolecall.core.attributes import EMPTY, find_changed, mark_attributes
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged, watch_imported

T = TypeVar("T")


def call_part(part: object, cure: str, function: Callable[..., T], *args: Any) -> T:
    """Return `function(*args)`; warn if `part` is the user's and uses a global generator.

    Seeding them would make the event loop wait for clients that take turns with them.
    """
    if is_packaged(part):
        return function(*args)
    with watch_imported() as watch:
        result = function(*args)
    for used in sorted(watch.used):
        name = getattr(getattr(part, "func", part), "__name__", type(part).__name__)
        problem = f"{name}, or code in another thread, has used the global generator of {used}"
        warn_once(f"{problem}, so the run's seed may not reproduce the results. {cure}.")
    return result


def watch_attributes(*parts: object) -> Callable[[], None]:
    """Return a function that warns if an objective or a transform of the user's has changed an attribute since now.

    Filling a new or empty attribute does not count, since it may be a cache; nor does emptying or freezing one.
    """
    marked = [(part, mark_attributes(part)) for part in parts if not is_packaged(type(part))]

    def warn_of_changes() -> None:
        for part, before in marked:
            after = mark_attributes(part, before)
            filled = {name: mark for name, mark in after.items() if mark not in EMPTY and before[name] not in EMPTY}
            if (name := find_changed(before, filled)) is not None:
                warn_once(
                    f"{type(part).__name__} changes its attribute {name!r}, which the clients of a process may share, "
                    "and checkpoints do not hold. If results depend on it, keep it in context.state."
                )

    return warn_of_changes
