"""Warnings about options that are valid, but useless beside others. `who` is a name or a role."""

from __future__ import annotations

import logging
from numbers import Real
from typing import Any

logger = logging.getLogger(__name__)


def warn_of_no_effect(who: object, option: str, reason: str, hint: str) -> None:
    """Warn of an option, given as `name=value`, that has no effect in its combination with others."""
    logger.warning("%s: %s has no effect, since %s. %s.", _name(who), option, reason, hint)


def warn_of_long_period(who: object, rounds: Any, event: str, **periods: Any) -> None:
    """Warn of a number of rounds between two `event`s that is larger than that of the run."""
    for name, period in periods.items():
        if isinstance(period, Real) and isinstance(rounds, Real) and 0 < float(rounds) < float(period):
            text = "%s: rounds=%s is less than %s=%s, so there is no %s. Raise rounds, or lower %s."
            logger.warning(text, _name(who), rounds, name, period, event, name)


def _name(who: object) -> str:
    return who if isinstance(who, str) else type(who).__name__
