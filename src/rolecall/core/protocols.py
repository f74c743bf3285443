"""Checks of users' objects against protocols."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeIs, get_protocol_members


@lru_cache(maxsize=256)
def list_members(protocol: type) -> list[str]:
    """Return the names that a protocol asks for."""
    return sorted(get_protocol_members(protocol))


def conforms[T](value: object, protocol: Callable[..., T]) -> TypeIs[T]:
    """Return `isinstance(value, protocol)`, also for a wrapper: `isinstance` does not ask its `__getattr__`."""
    cls: Any = protocol  # mypy admits no protocol as a `type[T]`
    if isinstance(value, cls):
        return True
    return hasattr(type(value), "__getattr__") and all(hasattr(value, name) for name in list_members(cls))
