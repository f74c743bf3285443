"""Copies the state of a role, which may hold tensors that torch refuses to copy."""

from __future__ import annotations

import copy
import sys
from typing import Any, TypeVar

T = TypeVar("T")


def copy_state(state: T) -> T:
    """Return a deep copy, in which a tensor that is part of an autograd graph is detached."""
    try:
        return copy.deepcopy(state)
    except RuntimeError:
        if "torch" not in sys.modules:
            raise
    import torch

    class Detaching(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if func is torch.Tensor.__deepcopy__ and not args[0].is_leaf:
                return args[0].detach().clone()
            return func(*args, **kwargs or {})

    with Detaching():
        return copy.deepcopy(state)
