"""A cheap comparison of a user's attributes, to report state that is kept where it is lost or shared."""

from __future__ import annotations

import inspect
import random
import sys
from collections import deque
from collections.abc import Container, Iterable, Mapping
from functools import cached_property
from itertools import islice
from typing import Any, Final, TypeAlias

import numpy as np

Marks: TypeAlias = Mapping[str, object]

_ITEMS: Final = 64
"""Only so many items of a container or an array are compared."""
_UNKNOWN: Final = object()
EMPTY: Final[tuple[object, ...]] = (None, (0, []))
"""The marks of None, and of an empty container or a module without trained parameters."""


def mark_attributes(owner: object, names: Iterable[str] | None = None, ignored: Container[int] = ()) -> Marks:
    """Return for some attributes, by default all, a value that differs after most changes of them.

    Changes within the objects whose `id` is `ignored` do not count.
    """
    held, marks = dict(getattr(owner, "__dict__", {})), dict[str, object]()
    for name in held if names is None else names:
        if name in held and not isinstance(inspect.getattr_static(type(owner), name, None), cached_property):
            try:
                marks[name] = _mark(held[name], 2, ignored)
            except Exception:  # of an unusual object, or one that another thread is changing
                marks[name] = _UNKNOWN
    return marks


def find_changed(before: Marks, after: Marks) -> str | None:
    """Return an attribute that has been added or changed."""
    changed = (name for name, mark in after.items() if name not in before or before[name] != mark)
    return next((name for name in changed if _UNKNOWN not in (before.get(name), after[name])), None)


def _mark(value: Any, depth: int, ignored: Container[int]) -> object:
    if value is None or isinstance(value, int | str):
        return value
    if isinstance(value, float):
        return value.hex()  # NaN equals itself then
    if id(value) in ignored:
        return id(value)
    if isinstance(value, dict | list | tuple | set | deque):
        items = islice(dict.values(value) if isinstance(value, dict) else value, _ITEMS if depth else 0)
        return len(value), [_mark(item, depth - 1, ignored) for item in items]
    if isinstance(value, np.random.Generator | np.random.RandomState):
        return repr(value.bit_generator.state if isinstance(value, np.random.Generator) else value.get_state())
    if isinstance(value, random.Random):
        return value.getstate()
    if type(value).__module__ == "numpy" and value.dtype.kind in "biuf":
        return value.flat[:_ITEMS].tobytes()
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        return repr(value.detach().flatten()[:_ITEMS].tolist())
    if torch is not None and isinstance(value, torch.nn.Module):
        return _mark([each for each in value.parameters() if each.requires_grad][-2:], 1, ignored)
    if torch is not None and isinstance(value, torch.Generator):
        return value.get_state().numpy().tobytes()
    if torch is not None and isinstance(value, torch.optim.Optimizer):  # its rate may be set anew in each round
        return _mark(list(value.state.values())[-2:], 2, ignored)
    if torch is not None and isinstance(value, torch.optim.lr_scheduler.LRScheduler):
        return value.last_epoch
    return id(value)
