"""Caches that last for one run, since they are keyed by objects that the user may change before the next."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])
_clearers: list[Callable[[], None]] = []
_runs: set[object] = set()


def cache_for_run(function: F) -> F:
    """Cache the last results of a function until a run begins or ends in this process."""
    cached = lru_cache(maxsize=8)(function)
    _clearers.append(cached.cache_clear)
    return cast(F, cached)


def clear_with_run_caches(clear: Callable[[], None]) -> None:
    """Have a cache of another kind cleared together with these."""
    _clearers.append(clear)


def clear_run_caches() -> None:
    """Forget the results of all functions with `cache_for_run`, unless a run is still using them."""
    for clear in () if _runs else _clearers:
        clear()


@contextmanager
def using_run_caches() -> Generator[None]:
    """Clear the caches before and after a run."""
    clear_run_caches()
    _runs.add(run := object())
    try:
        yield
    finally:
        _runs.remove(run)
        clear_run_caches()
