"""The kinds of errors that decide an exit code. They are sent with an error, whose causes stay on its node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from rolecall.core import errors

CAUSE_KINDS: Final = "cause_kinds"
"""The attribute of an error from another node that lists the kinds of its causes."""
_CAUSES_FOLLOWED: Final = 50
_KINDS: Final[dict[str, tuple[type[BaseException], ...]]] = {
    "dependency": (errors.MissingDependency,),
    "data": (errors.DataError,),
    "file": (FileNotFoundError,),
    "element": (errors.ElementError,),
    "configuration": (errors.ConfigError, errors.DeclarationError, errors.InvalidName, errors.RelationshipError),
}


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error, its causes, and the members of error groups, outermost first."""
    waiting, seen = [error], 0
    while waiting and seen < _CAUSES_FOLLOWED:
        current = waiting.pop(0)
        seen += 1
        yield current
        if isinstance(current, BaseExceptionGroup):
            waiting.extend(current.exceptions)
        if current.__cause__ is not None:
            waiting.append(current.__cause__)


def find_kinds(error: BaseException) -> set[str]:
    """Return the kinds of an error and of its causes, on this node and on others."""
    found: set[str] = set()
    for cause in causes(error):
        sent = vars(cause).get(CAUSE_KINDS)
        remote = sent if isinstance(sent, list) else []
        found.update(kind for kind, types in _KINDS.items() if isinstance(cause, types) or kind in remote)
        if isinstance(cause, OSError) and cause.filename is not None:
            found.add("file")
    return found


def describe_causes(error: BaseException) -> dict[str, list[str]]:
    """Return the facts to send with an error so that `find_kinds` gives the same result at the receiver."""
    kinds = find_kinds(error)
    is_evident = all(isinstance(error, _KINDS[kind]) for kind in kinds)
    return {} if is_evident else {CAUSE_KINDS: sorted(kinds)}
