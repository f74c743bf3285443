"""The call of a transform, a rule, a codec or a server optimizer, for which the global generators are not seeded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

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
