"""Decides whether two models that were built from one specification can share their module."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Mapping
from contextlib import suppress
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import torch
from torch import nn

from rolecall.core.protocols import conforms
from rolecall.learn.pytorch.batching import has_hooks
from rolecall.learn.pytorch.losses import Criterion
from rolecall.learn.pytorch.measuring import Accumulator
from rolecall.learn.pytorch.module_pool import PLAIN

_CONSTANT = (type(None), bool, int, float, str, torch.dtype, torch.device)


def are_equal_modules(first: nn.Module, second: nn.Module) -> bool:
    """Return whether two modules are known to be equal in all that they hold."""
    if first is second:
        return True
    if has_hooks(first) or has_hooks(second):  # a hook may write to something that belongs to one client
        return False
    with suppress(RecursionError):
        return _Comparison().are_equal(first, second)
    return False


class _Comparison:
    """Compares two graphs of objects. What cannot be inspected, such as a random generator, counts as different."""

    def __init__(self) -> None:
        self._seen: dict[tuple[int, int], object] = {}  # with the objects, so that no others get their ids

    def are_equal(self, first: Any, second: Any) -> bool:
        if first is second or (id(first), id(second)) in self._seen:
            return True
        if type(first) is not type(second):
            return False
        self._seen[id(first), id(second)] = first, second
        if isinstance(first, torch.Tensor):
            kinds = [(value.dtype, value.layout, value.device, value.requires_grad) for value in (first, second)]
            return kinds[0] == kinds[1] and first.layout == torch.strided and torch.equal(first, second)
        if isinstance(first, np.ndarray):
            return first.dtype == second.dtype and np.array_equal(first, second)
        if isinstance(first, FunctionType):
            return self._are_equal_functions(first, second)
        if isinstance(first, weakref.ref):  # recurrent layers have such references to their own weights
            return self.are_equal(first(), second())
        if isinstance(first, MethodType):
            return self.are_equal((first.__func__, first.__self__), (second.__func__, second.__self__))
        if isinstance(first, functools.partial):
            return self.are_equal(*((each.func, each.args, each.keywords) for each in (first, second)))
        if isinstance(first, (*PLAIN, set, frozenset)):
            return bool(first == second)
        if isinstance(first, dict):
            is_hooks = all(type(key) is int and callable(value) for key, value in first.items())  # numbered anew
            return (is_hooks or [*first] == [*second]) and self.are_equal([*first.values()], [*second.values()])
        if isinstance(first, list | tuple):
            return len(first) == len(second) and all(map(self.are_equal, first, second))
        kind: Any = type(first)
        is_plain = kind.__reduce_ex__ is object.__reduce_ex__ and kind.__reduce__ is object.__reduce__
        return is_plain and hasattr(first, "__dict__") and self.are_equal(vars(first), vars(second))

    def _are_equal_functions(self, first: FunctionType, second: FunctionType) -> bool:
        """Copies of a module share its functions, so a closure may hold only what is constant or already shared."""
        held = [[cell.cell_contents for cell in each.__closure__ or ()] for each in (first, second)]
        defaults = [(each.__defaults__, each.__kwdefaults__) for each in (first, second)]
        return first.__code__ is second.__code__ and all(map(_are_interchangeable, *held)) and self.are_equal(*defaults)


def _are_interchangeable(first: Any, second: Any) -> bool:
    """Return whether two settings of models are equal, and hold nothing that could belong to one client.

    A closure or an object of the user's may: a privacy accountant, for example.
    """
    if first is second:
        return True
    if type(first) is not type(second):
        return False
    if isinstance(first, _CONSTANT):
        return bool(first == second)
    if isinstance(first, tuple):
        return len(first) == len(second) and all(map(_are_interchangeable, first, second))
    if isinstance(first, functools.partial):
        parts = [(each.func, each.args, tuple(each.keywords.items())) for each in (first, second)]
        return _are_interchangeable(*parts)
    if isinstance(first, FunctionType):
        is_pure = first.__closure__ is None and first.__kwdefaults__ is None and first.__code__ is second.__code__
        return is_pure and _are_interchangeable(first.__defaults__, second.__defaults__)
    if isinstance(first, Criterion):
        return _are_interchangeable(tuple(vars(first).items()), tuple(vars(second).items()))
    if isinstance(first, nn.Module) and type(first).__module__ == "torch.nn.modules.loss":
        return are_equal_modules(first, second)
    return False


def are_interchangeable_models(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether the attributes of two `TorchModel`s that share their module are interchangeable."""
    if first.keys() != second.keys() or first["_metrics"].keys() != second["_metrics"].keys():
        return False
    pairs = [(first[name], second[name]) for name in first if name not in ("_metrics", "_make")]
    for name, metric in first["_metrics"].items():
        other = second["_metrics"][name]
        if conforms(metric, Accumulator):  # it is copied and reset before each use
            pairs.append((type(metric), type(other)))
        else:
            pairs.append((metric, other))
    return all(_are_interchangeable(*pair) for pair in pairs)
