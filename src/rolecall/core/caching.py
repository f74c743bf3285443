"""Caches that last for one run, since they are keyed by objects that the user may change before the next."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, wraps
from typing import Any, Final, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class CacheOwner(Protocol):
    """A node."""

    @property
    def run_values(self) -> dict[object, Any]:
        """The caches of its current run, which the other nodes of that run in this process share."""


CACHE_OWNER: Final = ContextVar[CacheOwner | None]("rolecall_cache_owner", default=None)
_unowned: Final[dict[object, Any]] = {}


@contextmanager
def using_caches_of(owner: CacheOwner) -> Generator[None]:
    """Use the caches of a node in a task that it has not started."""
    token = CACHE_OWNER.set(owner)
    try:
        yield
    finally:
        CACHE_OWNER.reset(token)


def per_run(make: Callable[[], T]) -> Callable[[], T]:
    """Return a function that gives the current run's result of `make`; runs that overlap each have their own.

    Code outside of nodes shares one result until `clear_run_caches` is called.
    """

    def get() -> T:
        values = _unowned if (owner := CACHE_OWNER.get()) is None else owner.run_values
        found: T | None = values.get(get)
        return values.setdefault(get, make()) if found is None else found

    return get


def cache_for_run(function: Callable[P, T]) -> Callable[P, T]:
    """Cache the last results of a function in each run."""
    get: Callable[[], Any] = per_run(lambda: lru_cache(maxsize=8)(function))
    return wraps(function)(lambda *args, **kwargs: get()(*args, **kwargs))


def clear_run_caches() -> None:
    """Clear the caches of code outside of nodes; called when a run begins or ends."""
    _unowned.clear()
