"""The warning for a tensor that is sent with its gradients, which reach its sender only within a process."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from rolecall.core.notices import warn_once
from rolecall.wire.serialization.extensions import is_torch

_ITEMS: Final = 16
_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes})


def warn_of_gradients(value: object, what: str, channel: str) -> None:
    """Warn if a value of a channel holds a tensor that requires gradients; only its first items are looked at."""
    if _requires_gradients(value, 3):
        problem = "so backward() at its receiver changes the sender's gradients if both are in one process"
        warn_once(f"{what} of {channel} holds a tensor that requires gradients, {problem}. Send tensor.detach().")


def _requires_gradients(value: Any, levels: int) -> bool:
    kind = type(value)
    if kind in _PLAIN or kind.__module__.startswith(("rolecall.", "numpy")):
        return False
    items: Iterable[object]
    if isinstance(value, tuple | list | dict):
        items = islice(value.values() if isinstance(value, dict) else value, _ITEMS)
    elif is_torch(value):
        return bool(value.requires_grad)
    else:
        names = getattr(kind, "__struct_fields__", getattr(kind, "__dataclass_fields__", ()))
        items = (getattr(value, name, None) for name in names)
    return levels > 0 and any(_requires_gradients(item, levels - 1) for item in items)
