"""Warnings about what a snapshot of a user's role does not hold: plain attributes, and messages that wait."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from rolecall.core.attributes import Marks, find_changed, mark_attributes
from rolecall.core.caching import cache_in_class
from rolecall.core.declarations import declarations, find_declaring_class
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role, State
from rolecall.core.user_classes import list_used_names
from rolecall.runtime.hosting.contents import find_parts, is_module


def mark_unsaved(role: Role) -> Marks | None:
    """Return the marks of the plain attributes that a user's code names; None if it names none."""
    names = _list_unsaved(type(role))
    if not names:
        return None
    return mark_attributes(role, names, _list_saved(role)) if names.keys() & vars(role).keys() else {}


def _list_saved(role: Role) -> set[int]:
    """Return the ids of what snapshots hold: elements and their parts, the state's fields, and modules' tensors."""
    declared = declarations(type(role))
    state = None if declared.state is None else vars(role).get(declared.state.name)
    saved: list[Any] = [*map(vars(role).get, declared.elements)]
    saved += [part for element in saved for part in find_parts("", element).values()]
    saved += astuple(state) if isinstance(state, Struct) else ()
    tensors = [each for part in saved if is_module(part) for each in (*part.parameters(), *part.buffers())]
    return set(map(id, (*saved, *tensors)))


def warn_of_unsaved(role: Role, before: Marks | None) -> None:
    """Warn if such an attribute has changed since `mark_unsaved`."""
    if before is not None and (name := find_changed(before, mark_unsaved(role) or {})) is not None:
        problem = f"{_list_unsaved(type(role))[name]} changes its attribute {name!r} after setup()"
        cure = "If later steps depend on it, keep it in rc.State or an element, or override snapshot() and restore()"
        warn_once(f"{problem}, and a resume, a restart or a move resets it. {cure}.")


def warn_of_waiting(role: Role, names: Iterable[str], *, is_final: bool) -> None:
    """Warn of the inboxes and event handlers in `names` that a user has declared, for which something waits."""
    for name in names:
        owner = find_declaring_class(type(role), name)  # an ended role has none
        is_inbox, where = name in declarations(type(role)).inboxes, f"{owner.__name__}.{name}"
        if is_packaged(owner) or (is_final and is_inbox):
            continue
        if is_final:
            cure = "Call a service instead, or let a main routine wait until they are handled"
            warn_once(f"{where} has events waiting when the run ends, which are dropped. {cure}.")
        else:
            cure = "Move them into rc.State before the safe point, or call a service instead"
            problem = f"{where} has {'messages' if is_inbox else 'events'} waiting at a checkpoint"
            warn_once(f"{problem}, and a resume or a restart loses them. {cure}.")


@cache_in_class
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
        for name in list_used_names(member)
        if name not in declared and not isinstance(inspect.getattr_static(cls, name, None), State)
    }
