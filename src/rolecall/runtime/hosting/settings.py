"""The numbers and texts in an element that a resumed run may configure differently, such as a learning rate.

A snapshot has them as they were after `setup()`. Another value after the resumed role's is a new setting.
"""

from __future__ import annotations

import copy
from typing import Any, Final

import msgspec
import numpy as np

from rolecall.runtime.hosting.contents import SCALARS, is_module, kind_of, list_members

BUILT: Final = "@built"
"""The suffix of the path under which the settings of a part are kept as they were before `setup()` changed it."""
_MOST_ITEMS: Final = 256
_MOST_DEPTH: Final = 6
_SCHEDULED: Final = ("param_groups", "base_lrs", "_last_lr")
"""The keys of torch's optimizers and schedulers under which a new setting also replaces a value that has changed."""


def has_settings(part: Any) -> bool:
    """Return whether the content of a part may include settings, unlike weights or the state of a generator."""
    if is_module(part) or type(part).__module__.startswith("rolecall."):
        return False
    return kind_of(part) == "methods" or hasattr(part, "state_dict")


def read_settings(value: Any) -> Any:
    """Return a copy of a scalar or a short sequence of them; for other values, a dict of this for their members."""
    seen = set[int]()

    def read(item: Any, depth: int) -> Any:
        if _is_scalar(item):
            return item
        if type(item) in (list, tuple) and len(item) <= _MOST_ITEMS and all(map(_is_scalar, item)):
            return copy.copy(item)
        if id(item) in seen or depth == _MOST_DEPTH or kind_of(item) not in ("whole", None):
            return {}
        seen.add(id(item))
        members = list_members(item, _MOST_ITEMS)
        return {} if "bit_generator" in members else {key: read(each, depth + 1) for key, each in members.items()}

    return read(value, 0)


def mark_rebuilt(old: Any, new: Any, old_built: Any, new_built: Any) -> Any:
    """Return `old` with a mark for each setting that is built differently now, but is equal after `setup()`."""
    trees = old, new, old_built, new_built
    if all(isinstance(tree, dict) for tree in trees):
        common = old.keys() & new.keys() & old_built.keys() & new_built.keys()
        return old | {key: mark_rebuilt(*(tree[key] for tree in trees)) for key in common}
    is_hidden = repr(old) == repr(new) and repr(old_built) != repr(new_built)
    return f"{old!r} from {old_built!r}" if is_hidden else old


def apply_settings(saved: Any, old: Any, new: Any, path: str, conflicts: list[str]) -> Any:
    """Return a saved value with the settings that differ between `old` and `new`; it is changed in place if possible.

    Settings that the role has changed too are described in `conflicts`.
    """
    if repr(old) == repr(new):
        return saved
    if isinstance(old, dict) and isinstance(new, dict):
        return _apply_to_members(saved, old, new, path, conflicts)
    now = read_settings(saved)
    if repr(now) == repr(new):
        return saved
    if not isinstance(new, dict):
        if repr(now) == repr(old):
            return new
        if any(f"[{key!r}]" in path for key in _SCHEDULED):
            conflicts.append(f"{path} continues with the new value {new!r}, not with the saved {now!r}")
            return new
    conflicts.append(f"{path} now starts as {new!r} instead of {old!r}, but continues with the saved {now!r}")
    return saved


def _apply_to_members(saved: Any, old: dict[Any, Any], new: dict[Any, Any], path: str, conflicts: list[str]) -> Any:
    members = list_members(saved, None)
    for key, before in old.items():
        if key not in members:
            continue
        if key in new:
            value = apply_settings(members[key], before, new[key], f"{path}[{key!r}]", conflicts)
            saved = saved if value is members[key] else _set_member(saved, key, value)
        elif isinstance(saved, dict) and not isinstance(before, dict) and repr(members[key]) == repr(before):
            del saved[key]
    for key, value in new.items():
        if key not in old and key not in members and isinstance(saved, dict) and not isinstance(value, dict):
            saved[key] = value
    return saved


def _set_member(holder: Any, key: Any, value: Any) -> Any:
    if isinstance(holder, tuple):
        return getattr(holder, "_make", tuple)([*holder[:key], value, *holder[key + 1 :]])
    if isinstance(holder, dict | list):
        holder[key] = value
    elif isinstance(holder, msgspec.Struct):
        msgspec.structs.force_setattr(holder, key, value)
    else:
        object.__setattr__(holder, key, value)
    return holder


def _is_scalar(value: Any) -> bool:
    return (type(value) in SCALARS and type(value) is not bytes) or isinstance(value, np.number)
