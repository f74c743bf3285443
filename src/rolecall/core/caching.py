"""Caches that last for one run, since they are keyed by objects that the user may change before the next."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])
_clearers: list[Callable[[], None]] = []


def cache_for_run(function: F) -> F:
    """Cache the last results of a function until a run begins or ends in this process."""
    cached = lru_cache(maxsize=8)(function)
    _clearers.append(cached.cache_clear)
    return cast(F, cached)


def clear_run_caches() -> None:
    """Forget the results of all functions with `cache_for_run`."""
    for clear in _clearers:
        clear()
