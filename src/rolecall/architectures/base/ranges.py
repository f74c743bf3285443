"""Checks of the options that only one architecture has; `options.check_ranges` knows the common ones."""

from __future__ import annotations

import math
from numbers import Real
from typing import Any

from rolecall.core.errors import ConfigError


def check_at_least(who: str, least: float, **options: Any) -> None:
    """Raise `ConfigError` for a number that is below `least` or not finite. Other values, such as None, pass."""
    for name, value in options.items():
        if isinstance(value, Real) and not least <= float(value) < math.inf:
            raise ConfigError(who, f"{name} is {value}", hint=f"Give a finite number, {least} or more")


def check_positive(who: str, at_most: float = math.inf, **options: Any) -> None:
    """Raise `ConfigError` for a number that is not above 0, not finite, or above `at_most`. Other values pass."""
    for name, value in options.items():
        if isinstance(value, Real) and not (0 < float(value) <= at_most and math.isfinite(value)):
            hint = "Give a finite number above 0" if at_most == math.inf else f"It is above 0 and at most {at_most}"
            raise ConfigError(who, f"{name} is {value}", hint=hint)
