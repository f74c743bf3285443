"""The warning that a user's role keeps state in a plain attribute, which a snapshot does not hold."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType

from rolecall.core.attributes import Marks, find_changed, mark_attributes
from rolecall.core.declarations import declarations
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role, State


def mark_unsaved(role: Role) -> Marks | None:
    """Return the marks of the plain attributes that a user's code names; None if it names none."""
    names = _list_unsaved(type(role))
    return mark_attributes(role, names) if names else None


def warn_of_unsaved(role: Role, before: Marks | None) -> None:
    """Warn if such an attribute has changed since `mark_unsaved`."""
    if before is not None and (name := find_changed(before, mark_unsaved(role) or {})) is not None:
        problem = f"{_list_unsaved(type(role))[name]} changes its attribute {name!r} after setup()"
        cure = "If later steps depend on it, keep it in rc.State, or override snapshot() and restore()"
        warn_once(f"{problem}, and a resume, a restart or a move resets it. {cure}.")


@lru_cache(maxsize=256)
def _list_unsaved(cls: type[Role]) -> dict[str, str]:
    """Return the undeclared names in the code of the user's classes, each with the name of such a class."""
    own = [base for base in cls.__mro__ if not is_packaged(base)]
    if any("snapshot" in vars(base) for base in own):
        return {}
    packaged = [base for base in cls.__mro__ if base not in own]
    declared = {name for base in packaged for name in (*vars(base), *inspect.get_annotations(base))}
    declared.update(declarations(cls).elements, declarations(cls).relationships, declarations(cls).names)
    return {
        name: base.__name__
        for base in own
        for member in vars(base).values()
        for name in _list_names(getattr(inspect.unwrap(getattr(member, "handler", member)), "__code__", None))
        if name not in declared and not isinstance(inspect.getattr_static(cls, name, None), State)
    }


def _list_names(code: object) -> Iterator[str]:
    if isinstance(code, CodeType):
        yield from code.co_names
        for constant in code.co_consts:
            yield from _list_names(constant)
