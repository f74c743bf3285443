"""The valid ranges of options.

`check_ranges` knows those of the common options by name; the other checks are given the range. `who` is a name or a
role. Values that are not numbers, such as None or a schedule, pass unless stated: `rc.validate` checks the types.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from numbers import Integral, Real
from typing import Any

from rolecall.core.errors import ConfigError

logger = logging.getLogger(__name__)

_Range = tuple[Callable[[Any], bool], str]
_POSITIVE: _Range = (lambda value: value >= 1, "Give 1 or more")
_COUNT: _Range = (lambda value: value >= 0, "Give 0 or more")
_FINITE: _Range = (lambda value: 0 <= value < math.inf, "It must be finite, and must not be negative")
_FRACTION: _Range = (lambda value: 0 < value <= 1, "It must be above 0 and at most 1")
_RANGES: dict[str, _Range] = {
    "batch_size": _POSITIVE,
    "clients": _POSITIVE,
    "deadline_s": (lambda value: value > 0, "Give a number of seconds above 0, or None to wait without a limit"),
    "epochs": _POSITIVE,
    "fanout": _POSITIVE,
    "fraction": _FRACTION,
    "local_steps": _POSITIVE,
    "lr": _FINITE,
    "min_clients_wait_s": _FINITE,
    "mixing": _FRACTION,
    "most": _POSITIVE,
    "mu": _FINITE,
    "organize_every": _POSITIVE,
    "period_s": _FINITE,
    "q": _FINITE,
    "quorum": (
        lambda value: 0 < value <= 1 or (value >= 0 and isinstance(value, Integral)),
        "Give a fraction above 0 and at most 1, or an int for a number of replies",
    ),
    "rounds": _COUNT,
    "samples": _POSITIVE,
    "steps": _POSITIVE,
    "tau": _POSITIVE,
    "test_every": _POSITIVE,
    "tries": _COUNT,
}


def check_ranges(who: object, **options: Any) -> None:
    """Raise `ConfigError` for a number that is outside the range of its option."""
    for name, value in options.items():
        if name in _RANGES:
            _check(who, {name: value}, *_RANGES[name])


def check_at_least(who: object, least: float, **options: Any) -> None:
    """Raise `ConfigError` for a number that is below `least` or not finite."""
    _check(who, options, lambda value: least <= value < math.inf, f"Give a finite number, {least} or more")


def check_positive(who: object, at_most: float = math.inf, **options: Any) -> None:
    """Raise `ConfigError` for a number that is not above 0, not finite, or above `at_most`."""
    hint = "Give a finite number above 0" if at_most == math.inf else f"It must be above 0 and at most {at_most}"
    _check(who, options, lambda value: 0 < value <= at_most and math.isfinite(value), hint)


def check_count(who: object, least: int, **options: Any) -> None:
    """Raise `ConfigError` for None, and for anything but an integer of at least `least`."""
    for name, value in options.items():
        if isinstance(value, bool) or not isinstance(value, Integral) or int(value) < least:
            raise _make_error(who, f"{name} is {value!r}", f"Give an integer, {least} or more")


def warn_of_no_effect(who: object, option: str, reason: str, hint: str) -> None:
    """Warn of an option, given as `name=value`, that has no effect in its combination with others."""
    logger.warning("%s: %s has no effect, since %s. %s.", _name(who), option, reason, hint)


def warn_of_long_period(who: object, rounds: Any, event: str, **periods: Any) -> None:
    """Warn of a number of rounds between two `event`s that is larger than that of the run."""
    for name, period in periods.items():
        if isinstance(period, Real) and isinstance(rounds, Real) and 0 < float(rounds) < float(period):
            text = "%s: rounds=%s is less than %s=%s, so there is no %s. Raise rounds, or lower %s."
            logger.warning(text, _name(who), rounds, name, period, event, name)


def _check(who: object, options: Mapping[str, Any], is_valid: Callable[[Any], bool], hint: str) -> None:
    for name, value in options.items():
        if isinstance(value, Real) and not is_valid(value):
            raise _make_error(who, f"{name} is {value}", hint)


def _make_error(who: object, problem: str, hint: str) -> ConfigError:
    return ConfigError(_name(who), problem, hint=hint)


def _name(who: object) -> str:
    return who if isinstance(who, str) else type(who).__name__
