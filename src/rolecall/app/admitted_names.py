"""What `rolecall node` admits outside the allowed packages, and what it refuses inside rolecall's own.

Allowing all of torch would admit `torch.load` and `torch.hub.load`, which run code. So only the parts that a model
consists of are admitted: a name must be in one of a few modules, and its object of the kind that is expected there.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
import textwrap
import types
from functools import lru_cache
from typing import Any, Final

_VALUES: Final = frozenset({"rolecall.core.tensor_buffers:TensorSpec", "torch:Size", "torch:device"})
_TORCH: Final = re.compile(
    r"torch(\.nn(\.functional|\.modules\.[a-z]\w*)?|\._C\.\w+|\.optim(\.\w+)?|\.utils\.data(\.dataset)?)?:[A-Za-z]\w*"
)


def may_be_standard(name: str) -> bool:
    """Return whether the module of a name may be imported in order to ask `is_standard`."""
    return name in _VALUES or _TORCH.fullmatch(name) is not None


def is_standard(name: str, found: Any) -> bool:
    """Return whether an object is a plain value class, or a layer, loss, optimizer or tensor function of torch."""
    if name in _VALUES:
        return True
    if not may_be_standard(name):
        return False
    torch, origin = sys.modules["torch"], getattr(found, "__module__", None) or ""
    if isinstance(found, type):
        kinds = torch.nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.utils.data.Dataset
        homes = "torch.nn.modules.", "torch.optim.", "torch.utils.data.dataset"
        return issubclass(found, kinds) and origin.startswith(homes)
    if isinstance(found, types.BuiltinFunctionType):  # these name a private module, so their public place decides
        is_functional = any(found is each for each in vars(torch.nn.functional).values())
        return is_functional or (origin == "torch" and hasattr(torch.Tensor, found.__name__))
    return origin == "torch.nn.functional" or isinstance(found, torch.dtype | torch.memory_format)


def is_reflective(name: str, found: Any) -> bool:
    """Return whether an object is a helper of rolecall that would let its caller reach any attribute by name."""
    function = getattr(found, "__func__", found)
    if not isinstance(function, types.FunctionType) or not function.__module__.startswith("rolecall."):
        return False
    return name.endswith("__") or _computes_attributes(function)


@lru_cache(maxsize=1_024)
def _computes_attributes(function: types.FunctionType) -> bool:
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except OSError, SyntaxError:
        return not {"getattr", "setattr"}.isdisjoint(function.__code__.co_names)
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call) and len(node.args) > 1)
    return any(
        ast.unparse(call.func) in ("getattr", "setattr") and not isinstance(call.args[1], ast.Constant)
        for call in calls
    )
