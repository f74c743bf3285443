"""Caches that end with a run, since the user may change their keys before the next, with a class or with an object."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, wraps
from typing import Any, Final, ParamSpec, Protocol, TypeVar, cast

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


class ClassCache:
    """What has been computed for a class, which keeps it as `__rolecall_cache__`."""

    def __init__(self) -> None:
        self.results: dict[tuple[object, ...], Any] = {}

    def __reduce__(self) -> tuple[type[ClassCache], tuple[()]]:
        """Be empty in a copy of the class, such as joblib sends to its workers."""
        return ClassCache, ()


_of_other_classes: Final = ClassCache()


def cache_in_class(function: Callable[P, T]) -> Callable[P, T]:
    """Cache the results of a function in the role class that is its first argument.

    A search may define a class in each trial, which a cache elsewhere would keep alive with all that it refers to.
    If first calls overlap, all get the same result; a lock could deadlock with imports in the user's code.
    """

    @wraps(function)
    def cached(*args: Any) -> Any:
        results, key = getattr(args[0], "__rolecall_cache__", _of_other_classes).results, (function, args)
        try:
            return results[key]
        except KeyError:
            pass  # so that an error of the function is not chained to this one
        return results.setdefault(key, cast(Any, function)(*args))

    return cast("Callable[P, T]", cached)
