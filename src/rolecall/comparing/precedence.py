"""Which value a contender gets for an option that is given in several places, and warnings about the others."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, Final

from rolecall.comparing.contenders import read_option
from rolecall.comparing.fingerprints import Fingerprint
from rolecall.core.errors import ConfigError

logger = logging.getLogger(__name__)


class Source(IntEnum):
    """Where an option is given. A later source takes precedence."""

    SHARED = 0
    PARTIAL = 1
    SHARED_SWEEP = 2
    OWN = 3
    OWN_SWEEP = 4


Given = Mapping[Source, Mapping[str, Sequence[Any]]]
"""The options of one contender by their source, each with all values of its sweep or with its only one."""

_NAMES: Final = ("the shared", "the partial's", "the shared sweep of", "the contender's", "the contender's sweep of")
_LISTS: Final = ("transforms", "objective")
"""Options whose values a user may expect to add up, such as an attack and a defence."""


def choose_options(given: Given) -> tuple[dict[str, Any], dict[str, Sequence[Any]]]:
    """Return the fixed and the swept options of a contender, without its partial's. The swept ones override the fixed.

    Raises:
        ConfigError: a field of a swept objective is given too, so that the labels would show values that do not run.
    """
    shared, bound, shared_sweep, own, own_sweep = (given[source] for source in Source)
    fixed = {key: of for key, of in shared.items() if key not in bound and _find_winner(given, key)[1] == key} | {**own}
    swept = {key: values for key, values in shared_sweep.items() if key not in own} | {**own_sweep}
    for key in (*shared, *own, *swept):
        if key.startswith("objective.") and len(swept.get("objective", ())) > 1:
            hint = "To vary objectives, give each its own values. To vary a field, give only one objective"
            raise ConfigError(key, "this field would change each objective of the sweep", hint=hint)
    return {key: values[0] for key, values in fixed.items()}, swept


def _find_source(given: Given, key: str) -> Source:
    return max((source for source, options in given.items() if key in options), default=Source.SHARED)


def _find_winner(given: Given, key: str) -> tuple[Source, str]:
    """Return the source and the option that decide a value. A shared field belongs to the shared objective."""
    source, holder = _find_source(given, key), _find_source(given, "objective")
    is_shared_field = key.startswith("objective.") and source is Source.SHARED and "objective" in given[source]
    if is_shared_field and holder > source:
        return holder, "objective"
    return source, key


def warn_of_replaced(contenders: Mapping[str, Given]) -> None:
    """Warn of each value that a contender loses, unless a setting for that contender evidently replaces it."""
    used = {(_find_winner(given, key), key) for given in contenders.values() for of in given.values() for key in of}
    warnings: dict[str, list[str]] = {}
    for name, given in contenders.items():
        for source, key in ((source, key) for source, options in given.items() for key in options):
            winner, winning_key = _find_winner(given, key)
            values = given[winner][winning_key]
            if winner is source or _includes(key, values, given[source][key]):
                continue
            is_unused = source is Source.OWN or (source is not Source.PARTIAL and ((source, key), key) not in used)
            is_list = key in _LISTS and any(_list_items(key, value) for value in values)
            if winner is not Source.SHARED_SWEEP and winning_key == key and not is_unused and not is_list:
                continue
            text = f"{_NAMES[winner]} {winning_key}= replaces {_NAMES[source]} {key}="
            text += ", which no run uses" if is_unused else ""
            if is_list:
                text += ". Lists are not merged: to apply both, give them in one list"
            else:
                text += ". Remove one of the two, or set it for each contender by name"
            warnings.setdefault(text, []).append(name)
    for text, names in warnings.items():
        logger.warning("compare: for %s, %s.", ", ".join(names), text)


def _includes(key: str, values: Sequence[Any], replaced: Sequence[Any]) -> bool:
    """Return whether each replaced value runs nevertheless, as one of the values or as a part of one."""
    kept = [_list_items(key, value) for value in values]
    return len(replaced) <= len(kept) and all(any(_list_items(key, each) <= of for of in kept) for each in replaced)


def _list_items(key: str, value: Any) -> set[str]:
    """Return a value as text to compare: one for each transform or objective, and one in all for any other option."""
    value = read_option(key, value)
    if key not in _LISTS:
        return {repr(value)}
    items = value if isinstance(value, list | tuple) else [value]
    return {_identify(item) for item in items if str(item).lower() != "none"}


def _identify(part: object) -> str:
    fingerprint = Fingerprint()  # `repr` hides the attributes of a class with its own `__init__`
    return f"{fingerprint.reference(part)} {fingerprint.digest()}"
