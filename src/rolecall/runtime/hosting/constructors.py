"""Finds out from its code whether the constructor of a role may wait until the role is first called."""

from __future__ import annotations

import dis
from collections.abc import Mapping
from itertools import chain
from types import FunctionType, ModuleType
from typing import Any, Final

import numpy as np

from rolecall.core.annotations import list_codes
from rolecall.core.caching import cache_in_class
from rolecall.core.python_internals import resolve_lazy
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role, State
from rolecall.runtime.hosting.contents import SCALARS

CONSTRUCTORS: Final = frozenset(("__init__", "__post_init__"))
_DEPTH: Final = 8


def may_construct_late(role_class: type[Role], options: Mapping[str, Any]) -> bool:
    """Return whether no constructor of the user's can set the role's state or draw from a process-wide generator.

    The state of a dormant role is read from its class. And the event loop cannot wait for the generators while a job
    has them, so a later draw would not be seeded.
    """
    written = _list_written(role_class)
    return not written or (_are_inert(role_class) and _is_inert(list(options.values())))


@cache_in_class
def _list_written(role_class: type[Role]) -> tuple[Any, ...]:
    """Return the user's constructors, without those that are generated from options."""
    found = (vars(base).get(name) for base in role_class.__mro__ if not is_packaged(base) for name in CONSTRUCTORS)
    return tuple(each for each in found if each is not None and getattr(each, "generated", (None,))[0] is not each)


@cache_in_class
def _are_inert(role_class: type[Role]) -> bool:
    """Return whether the user's constructors name no state, no method, and nothing that may run unknown code."""
    for function in _list_written(role_class):
        if not isinstance(function, FunctionType):
            return False
        try:
            named = [cell.cell_contents for cell in function.__closure__ or ()]
        except ValueError:  # a variable has no value yet
            return False
        for step in chain.from_iterable(map(dis.get_instructions, list_codes(function.__code__))):
            if step.opname == "IMPORT_NAME":
                return False
            if step.opname == "LOAD_GLOBAL":
                named.append(resolve_lazy(function.__globals__.get(step.argval)))
            elif step.opcode in dis.hasname and step.argval not in CONSTRUCTORS:
                named.append(member := getattr(role_class, step.argval, None))
                if isinstance(member, State | FunctionType | property):
                    return False
        others = [each for each in named if not any(each is base for base in role_class.__mro__)]
        if not _is_inert([others, function.__defaults__, function.__kwdefaults__]):
            return False
    return True


def _is_inert(value: Any, depth: int = _DEPTH) -> bool:
    """Return whether a value is plain data or a part of rolecall, which draws from generators of its own."""
    if isinstance(value, (*SCALARS, np.ndarray, np.generic)):
        return True
    if type(value) in (tuple, list, set, frozenset, dict):
        items = value.values() if type(value) is dict else value
        return depth > 0 and all(_is_inert(item, depth - 1) for item in items)
    module = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    if isinstance(value, type) and module == "builtins":
        return True
    return str(module).partition(".")[0] in ("rolecall", "math")
