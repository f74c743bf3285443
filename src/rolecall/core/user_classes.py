"""What the methods of a user's class refer to, and a warning for those that were meant to override a hook."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Collection
from functools import cached_property
from types import FunctionType

from rolecall.core.annotations import list_captured, list_codes
from rolecall.core.channels import Channel
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged


def list_used_names(member: object) -> list[str]:
    """Return the names of the attributes and globals in the code of a method or a channel."""
    function = member.handler if isinstance(member, Channel) else member
    code = getattr(inspect.unwrap(function), "__code__", None) if isinstance(function, FunctionType) else None
    return [] if code is None else [name for each in list_codes(code) for name in each.co_names]


def _list_functions(member: object) -> list[object]:
    """Return a member, and the functions that it wraps as a descriptor or a decorator."""
    if isinstance(member, property):
        return [member.fget]
    if isinstance(member, cached_property):
        return [member.func]
    if isinstance(member, classmethod | staticmethod):
        return [member.__func__]
    function = member.handler if isinstance(member, Channel) else member
    return [function, *list_captured(function)] if isinstance(function, FunctionType) else []


def warn_of_misspelled_hooks(cls: type, handlers: Collection[str] = ()) -> None:
    """Warn of each method that the class never calls, and whose name is almost that of a hook which it inherits."""
    own = [(base, name, member) for base in cls.__mro__ if not is_packaged(base) for name, member in vars(base).items()]
    packaged = {name: member for base in cls.__mro__ if is_packaged(base) for name, member in vars(base).items()}
    overridden = {name for _, name, _ in own}
    hooks = [name for name, member in packaged.items() if isinstance(member, FunctionType | Channel)]
    hooks = [name for name in hooks if not name.startswith("_") and name not in overridden]
    used = {*packaged, *handlers}
    for _, name, member in own:
        for function in _list_functions(member):
            used |= set(list_used_names(function)) - {name}  # a misspelled override calls super() by the same name
    for base, name, member in own:
        is_unused = isinstance(member, FunctionType) and not name.startswith("_") and name not in used
        if is_unused and (meant := difflib.get_close_matches(name, hooks, n=1, cutoff=0.85)):
            warn_once(f"{base.__name__}.{name} is not a method that rolecall calls. Did you mean {meant[0]!r}?")
