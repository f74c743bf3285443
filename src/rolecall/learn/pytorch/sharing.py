"""Decides whether two models that were built from one specification can share their module."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from types import FunctionType
from typing import Any

import torch
from torch import nn

from rolecall.learn.pytorch.batching import has_hooks
from rolecall.learn.pytorch.losses import Criterion
from rolecall.learn.pytorch.measuring import Accumulator
from rolecall.learn.pytorch.module_pool import beside_state

_CONSTANT = (type(None), bool, int, float, str, torch.dtype, torch.device)


def are_equal_modules(first: nn.Module, second: nn.Module) -> bool:
    """Return whether two modules have the same layers, settings, parameters and buffers."""
    if first is second:
        return True
    if has_hooks(first) or has_hooks(second):  # a hook may write to something that belongs to one client
        return False
    if [*map(type, first.modules())] != [*map(type, second.modules())] or _settings(first) != _settings(second):
        return False
    mine, theirs = _tensors(first), _tensors(second)
    return mine.keys() == theirs.keys() and all(_are_equal(mine[name], theirs[name]) for name in mine)


def _settings(module: nn.Module) -> list[Any]:
    constants = [value for value in beside_state(module) or () if isinstance(value, _CONSTANT)]
    return [repr(module), *(part.training for part in module.modules()), *constants]


def _tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    return {**dict(module.named_buffers()), **module.state_dict(keep_vars=True)}


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    kinds = [(value.dtype, value.layout, value.device, value.requires_grad) for value in (first, second)]
    return kinds[0] == kinds[1] and first.layout == torch.strided and torch.equal(first, second)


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
    if isinstance(first, nn.Module) and type(first).__module__.startswith("torch."):
        return are_equal_modules(first, second)
    return False


def are_interchangeable_models(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether the attributes of two `TorchModel`s that share their module are interchangeable."""
    if first.keys() != second.keys() or first["_metrics"].keys() != second["_metrics"].keys():
        return False
    pairs = [(first[name], second[name]) for name in first if name not in ("_metrics", "_make")]
    for name, metric in first["_metrics"].items():
        other = second["_metrics"][name]
        if isinstance(metric, Accumulator):  # it is copied and reset before each use
            pairs.append((type(metric), type(other)))
        else:
            pairs.append((metric, other))
    return all(_are_interchangeable(*pair) for pair in pairs)
