"""Which value a contender gets for an option that is given in several places, and warnings about the others."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, Final, NamedTuple

from rolecall.comparing.contenders import read_option
from rolecall.comparing.fingerprints import hash_contents
from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError
from rolecall.learn.part_names import read_objectives, read_transforms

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
LIST_READERS: Final[Mapping[str, Callable[[Any], Sequence[Any]]]] = {
    "transforms": read_transforms,
    "objective": read_objectives,
}
"""Options whose values a user may expect to add up, such as an attack and a defence."""
NOT_MERGED: Final = "Lists are not merged: to apply both, give them in one list"


class _Place(NamedTuple):
    """An option in one source."""

    source: Source
    key: str

    def __str__(self) -> str:
        return f"{_NAMES[self.source]} {self.key}="


def choose_options(given: Given) -> tuple[dict[str, Any], dict[str, Sequence[Any]]]:
    """Return the fixed and the swept options of a contender, without its partial's. The swept ones override the fixed.

    Raises:
        ConfigError: a field of a swept objective is given too, so that the labels would show values that do not run.
    """
    shared, bound, shared_sweep, own, own_sweep = (given[source] for source in Source)
    fixed = {key: of for key, of in shared.items() if key not in bound and _find_winner(given, key).key == key}
    swept = {key: values for key, values in shared_sweep.items() if key not in own} | {**own_sweep}
    for key in (*shared, *own, *swept):
        if key.startswith("objective.") and len(swept.get("objective", ())) > 1:
            hint = "To vary objectives, give each its own values. To vary a field, give only one objective"
            raise ConfigError(key, "this field would change each objective of the sweep", hint=hint)
    return {key: values[0] for key, values in {**fixed, **own}.items()}, swept


def _find_source(given: Given, key: str) -> Source:
    return max((source for source, options in given.items() if key in options), default=Source.SHARED)


def _find_winner(given: Given, key: str) -> _Place:
    """Return the source and the option that decide a value. A shared field belongs to the shared objective."""
    source, holder = _find_source(given, key), _find_source(given, "objective")
    is_shared_field = key.startswith("objective.") and source is Source.SHARED and "objective" in given[source]
    if is_shared_field and holder > source:
        return _Place(holder, "objective")
    return _Place(source, key)


def warn_of_replaced(contenders: Mapping[str, Given]) -> None:
    """Warn of each value that a contender loses, unless a setting for that contender evidently replaces it."""
    in_use = {at for given in contenders.values() for at in _list_places(given) if _find_winner(given, at.key) == at}
    affected: dict[str, list[str]] = {}
    for name, given in contenders.items():
        for place in _list_places(given):
            # A partial has uses outside this comparison, and a shared value may still reach another contender.
            is_unused = place.source is Source.OWN or (place.source is not Source.PARTIAL and place not in in_use)
            if text := _describe_loss(given, place, is_unused):
                affected.setdefault(text, []).append(name)
    for text, names in affected.items():
        logger.warning("compare: for %s, %s.", ", ".join(names), text)


def _list_places(given: Given) -> list[_Place]:
    return [_Place(source, key) for source, options in given.items() for key in options]


def _describe_loss(given: Given, place: _Place, is_unused: bool) -> str | None:
    """Return the warning for a setting of one contender, or None if it applies or is replaced on purpose."""
    if (winner := _find_winner(given, place.key)) == place:
        return None
    kept, lost = ([_list_items(place.key, value) for value in given[at.source][at.key]] for at in (winner, place))
    if len(lost) <= len(kept) and all(any(each <= other for other in kept) for each in lost):
        return None  # each value runs nevertheless
    text = f"{winner} replaces {place}{', which no run uses' if is_unused else ''}"
    if place.key in LIST_READERS and any(kept):
        return f"{text}. {NOT_MERGED}"
    if is_unused or winner.source is Source.SHARED_SWEEP or winner.key != place.key:
        return f"{text}. Remove one of the two, or set it for each contender by name"
    return None


def _list_items(key: str, value: Any) -> set[str]:
    """Return a value as text to compare: one for each transform or objective, and one in all for any other option."""
    value = read_option(key, value)
    if key not in LIST_READERS:
        return {repr(value)}
    items = value if isinstance(value, list | tuple) else [value]
    return {_identify(key, item) for item in items if not means_none(item)}


def _identify(key: str, part: object) -> str:
    if isinstance(part, str):
        with suppress(ConfigError):  # a user's builder may have names of its own
            (part,) = LIST_READERS[key](part)
    return hash_contents(part)  # `repr` hides the attributes of a class with its own `__init__`
