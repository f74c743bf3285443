"""Checks that the classes of settings share."""

from __future__ import annotations

import math
from numbers import Integral, Real

from rolecall.core.errors import ConfigError


def is_number(value: object) -> bool:
    """Return whether a value is a finite number."""
    return not isinstance(value, bool) and isinstance(value, Real) and math.isfinite(value)


def is_integer(value: object) -> bool:
    """Return whether a value is an integer."""
    return not isinstance(value, bool) and isinstance(value, Integral)


def require(settings: object, name: str, is_valid: bool, hint: str) -> None:
    """Raise `ConfigError`, which names a field of `settings` and its value, unless it is valid."""
    if not is_valid:
        raise ConfigError(type(settings).__name__, f"{name} is {getattr(settings, name)!r}", hint=hint)
