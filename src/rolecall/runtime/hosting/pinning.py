"""The rule that says which roles never leave their node by a policy or a planner."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from itertools import islice
from typing import Any, Final, get_args

from rolecall.core.declarations import declarations
from rolecall.core.elements import ElementDeclaration
from rolecall.core.role import Role
from rolecall.core.site_policy import get_site_policy

_DATA_WORDS: Final = ("data", "dataset", "datasets", "trainset", "loader", "dataloader", "trainloader")
_HELD_OUT: Final = ("test_data", "validation_data")
_DATA_CLASSES: Final = (("torch.utils.data", "Dataset"), ("torch.utils.data", "DataLoader"), ("pandas", "DataFrame"))
_SEARCHED_ITEMS: Final = 100
_SEARCHED_DEPTH: Final = 3


def is_pinned(role: Role | type[Role]) -> bool:
    """Return whether a role is tied to its node: its class says `movable = False`, or an element may be training data.

    That is told by the element's name, its annotation or its value. A lazy or fresh element without a type counts while
    its value is unknown. `test_data` does not count: every node can read it again. A private site's roles are all tied.
    """
    role_class = role if isinstance(role, type) else type(role)
    elements = [each for each in declarations(role_class).elements.values() if each.name != "test_data"]
    if not role_class.movable or get_site_policy().is_private or any(map(_is_declared_as_data, elements)):
        return True
    return not isinstance(role, type) and any(_may_hold_data(each, vars(role).get(each.name)) for each in elements)


def _is_declared_as_data(element: ElementDeclaration) -> bool:
    is_named = element.name.lower().rpartition("_")[2] in _DATA_WORDS
    return element.name not in _HELD_OUT and (is_named or any(map(_names_data_class, element.types)))


def _names_data_class(hint: Any) -> bool:
    """Return whether an annotation is a class of data sets, or a union or a container with one."""
    return (isinstance(hint, type) and _is_data(hint, hint)) or any(map(_names_data_class, get_args(hint)))


def _may_hold_data(element: ElementDeclaration, value: Any) -> bool:
    if element.load != "eager":
        if not getattr(value, "loaded", False):
            return all(hint in (Any, object) for hint in element.types)
        value = value.value
    is_for_training = not {"train", "training"}.isdisjoint(element.name.lower().split("_"))
    return _contains_data(value, is_for_training, _SEARCHED_DEPTH)


def _contains_data(value: Any, with_arrays: bool, depth: int) -> bool:
    if _is_data(value, type(value)) or (with_arrays and getattr(value, "ndim", 0) > 0):
        return True
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return depth > 0 and any(_contains_data(item, with_arrays, depth - 1) for item in islice(items, _SEARCHED_ITEMS))


def _is_data(value: Any, kind: type) -> bool:
    """Return whether an object, or a class, is a data set of rolecall, torch or pandas, or has the members of one."""
    known = tuple(getattr(sys.modules[module], name, ()) for module, name in _DATA_CLASSES if module in sys.modules)
    if issubclass(kind, known) or callable(getattr(value, "fingerprint", None)):
        return True
    if not hasattr(kind, "__len__"):
        return False
    if hasattr(value, "x") and hasattr(value, "y"):
        return True
    # Sequences, arrays and containers of layers can be indexed, too.
    is_other = issubclass(kind, str | bytes | list | tuple | Mapping) or hasattr(kind, "ndim")
    is_other = is_other or hasattr(kind, "parameters") or kind.__module__.startswith(("builtins", "collections"))
    return hasattr(kind, "__getitem__") and not is_other and not kind.__module__.startswith("rolecall.")
