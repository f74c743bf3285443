"""The objects in an element that attributes of its role may refer to, and how a snapshot is loaded into them.

`setup()` runs before the contents of elements are restored, and may keep a list, an array or a layer of one. So a
snapshot notes which of its objects have been there since `setup()`, and these are filled instead of replaced.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
import numpy as np

from rolecall.runtime.hosting.contents import SCALARS, SEARCHED_ITEMS, list_members
from rolecall.wire.serialization.extensions import is_torch
from rolecall.wire.serialization.objects import ObjectUnpacker


def find_anchors(name: str, value: Any, parts: Collection[int]) -> dict[str, Any]:
    """Return an element and the objects in it by path, except for the parts with these ids, which load themselves."""
    found: dict[str, Any] = {}
    seen, todo = set(parts), deque([(name, value)])
    while todo and len(found) < SEARCHED_ITEMS:
        path, item = todo.popleft()
        if type(item) not in SCALARS and id(item) not in seen:
            seen.add(id(item))
            found[path] = item
            todo.extend((f"{path}[{key!r}]", member) for key, member in list_members(item, SEARCHED_ITEMS).items())
    return found


class AnchoredUnpacker(ObjectUnpacker):
    """Builds the objects of a table; `anchors` are existing objects, by index, that are filled if they fit."""

    def __init__(self, table: list[Any], find: Callable[[str], Any], anchors: Mapping[int, Any]) -> None:
        super().__init__(table, find)
        self._anchors = anchors

    def _make(self, index: int, kind: str, *parts: Any) -> None:
        anchor = self._anchors.get(index)
        if anchor is None or kind == "gradient":  # which makes its tensor with another call
            super()._make(index, kind, *parts)
        elif kind in ("array", "tensor"):
            super()._make(index, kind, *parts)
            if _copy_array(self._made[index], anchor):
                self._made[index] = anchor
        else:
            self._made[index] = anchor  # it may contain itself
            if not self._refill(anchor, kind, parts):
                del self._made[index]
                super()._make(index, kind, *parts)

    def _refill(self, anchor: Any, kind: str, parts: tuple[Any, ...]) -> bool:
        """Give an object the content of an entry; return False if it cannot have it."""
        if kind == "list" and type(anchor) is list:
            anchor[:] = self._all(parts[0])
        elif kind in ("dict", "set") and type(anchor).__name__ == kind:
            content = self._pairs(parts[0]) if kind == "dict" else self._all(parts[0])
            anchor.clear()
            anchor.update(content)
        elif kind in ("object", "called") and type(anchor) is self._import(parts[0]):
            return self._refill_object(anchor, *parts[1:])
        else:
            return False
        return True

    def _refill_object(self, anchor: Any, arguments: Any, keywords: Any, state: Any, items: Any, pairs: Any) -> bool:
        given = self._all(arguments)
        if isinstance(anchor, msgspec.Struct):
            for name, value in self._pairs(keywords).items():
                msgspec.structs.force_setattr(anchor, name, value)
        elif isinstance(anchor, np.random.Generator):
            return given[0] is anchor.bit_generator
        elif isinstance(anchor, dict | list | deque):
            anchor.clear()
            if isinstance(anchor, dict) and given and isinstance(given[0], dict):  # a Counter
                anchor.update(given[0])
        elif given and not hasattr(anchor, "__setstate__"):  # its arguments are its content, as those of a date
            return False
        self._fill(anchor, self.value(state), items, pairs)
        return True


def _copy_array(source: Any, target: Any) -> bool:
    """Copy an array or a tensor into another; return False if that is of another kind, or read-only."""
    if type(source) is not type(target) or (source.shape, source.dtype) != (target.shape, target.dtype):
        return False
    if is_torch(target):
        if not target.is_leaf or 0 in target.stride():
            return False
        target.detach().copy_(source.detach())
        target.requires_grad, target.grad = source.requires_grad, None
    elif target.flags.writeable:
        target[...] = source
    else:
        return False
    return True
