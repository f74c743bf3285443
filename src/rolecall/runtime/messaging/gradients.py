"""The warning for a tensor that is sent with its gradients, which reach its sender only within a process."""

from __future__ import annotations

import sys
from itertools import islice
from typing import Any, Final

from rolecall.core.notices import warn_once
from rolecall.wire.serialization.extensions import is_torch

_BUDGET: Final = 16
"""How many parts of a value are looked at, so that the check takes microseconds."""
_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes})


def warn_of_gradients(value: object, what: str, channel: str) -> None:
    """Warn if a value of a channel holds a tensor that requires gradients."""
    if type(value) not in _PLAIN and "torch" in sys.modules and _requires_gradients(value):
        problem = "so backward() at its receiver changes the sender's gradients if both are in one process"
        warn_once(f"{what} of {channel} holds a tensor that requires gradients, {problem}. Send tensor.detach().")


def _requires_gradients(value: object) -> bool:
    parts: list[Any] = [value]
    for part in islice(parts, _BUDGET):  # it grows meanwhile
        kind = type(part)
        if kind in _PLAIN or str(kind.__module__).startswith(("rolecall.", "numpy")):
            continue
        if isinstance(part, list):
            parts += islice(part, 1)  # its items are usually alike
        elif isinstance(part, tuple | dict):
            parts += islice(dict.values(part) if isinstance(part, dict) else part, _BUDGET)
        elif not is_torch(part):
            names = getattr(kind, "__struct_fields__", getattr(kind, "__dataclass_fields__", ()))
            parts += (getattr(part, name, None) for name in names)
        elif part.requires_grad:
            return True
    return False
