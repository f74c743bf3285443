"""Checks of the options of codecs and sharing methods."""

from __future__ import annotations

from numbers import Integral, Real

from rolecall.core.errors import ConfigError, nearest


def check_fraction(who: object, name: str, value: object, *, zero: bool = False) -> float:
    """Return a number above 0, or from 0 with `zero`, and at most 1."""
    if isinstance(value, bool) or not isinstance(value, Real) or not 0 <= float(value) <= 1 or not (value or zero):
        hint = f"Give a number {'from 0 to' if zero else 'above 0 and at most'} 1"
        raise ConfigError(type(who).__name__, f"{name} is {value!r}", hint=hint)
    return float(value)


def check_integer(who: object, name: str, value: object, least: int, most: int | None = None) -> int:
    """Return an integer from `least` to `most`."""
    if not isinstance(value, bool) and isinstance(value, Integral):
        number = int(value)
        if number >= least and (most is None or number <= most):
            return number
    hint = f"Give an integer of {least} or more" if most is None else f"Give an integer from {least} to {most}"
    raise ConfigError(type(who).__name__, f"{name} is {value!r}", hint=hint)


def check_choice(who: object, name: str, value: object, *choices: str) -> str:
    """Return one of the choices."""
    if not isinstance(value, str) or value not in choices:
        hint = f"Give one of {', '.join(choices)}.{nearest(str(value), choices)}"
        raise ConfigError(type(who).__name__, f"{name} is {value!r}", hint=hint)
    return value


def check_flag(who: object, name: str, value: object) -> bool:
    """Return True or False."""
    if not isinstance(value, bool):
        raise ConfigError(type(who).__name__, f"{name} is {value!r}", hint="Give True or False")
    return value
