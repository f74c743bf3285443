"""An optimizer's step on a model's tensors, or on some of them, without loading them into a module."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from rolecall.core.tensor_buffers import DTYPES, Array, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.model import Gradient, Trained, Update
from rolecall.learn.pytorch.optimizers import SGD, Resumed, Stepper
from rolecall.learn.pytorch.training import is_unused


def step_tensors(
    module: nn.Module,
    make_optimizer: Callable[[list[nn.Parameter], float], Any],
    params: Tensors,
    gradient: Gradient,
    lr: float,
    memory: Tensors | None,
) -> Trained | None:
    """Return `params` after a step, with one copy of them; None if the module or the optimizer needs the real module.

    `params` may be some of the module's tensors. The optimizer still gets all parameters, in their order, and keeps no
    state for those without a gradient. `module` is only read.
    """
    known = dict(module.named_parameters())
    is_plain = all(type(value) is nn.Parameter and not vars(value) for value in known.values())
    trained = {entry.name for entry in params.spec if entry.part == "trained"}  # a worker may have unfrozen some
    if not is_plain or not trained <= known.keys():
        return None
    buffers = {dtype: np.frombuffer(raw, DTYPES[dtype]).copy() for dtype, raw in params.buffers()}
    views = layout_of(params.spec).views([*buffers.values()])
    parameters = {
        name: nn.Parameter(
            _as_torch(views[name], value) if name in views else value.data, value.requires_grad or name in trained
        )
        for name, value in known.items()
    }
    optimizer = make_optimizer([*parameters.values()], lr)
    stepper = Stepper(optimizer, module, [*parameters.values()])
    if stepper.is_custom:
        return None
    _set_gradients(parameters, gradient.values, copy=type(optimizer) is not SGD)
    resumed = Resumed(optimizer, memory)
    stepper.step()
    for name, values in gradient.buffers.items():
        np.copyto(views[name], values)
    moved = Tensors.from_buffers(params.spec, [(dtype, array.view(np.uint8).data) for dtype, array in buffers.items()])
    return Trained(Update(moved, gradient.samples, gradient.loss), resumed.state())


def _set_gradients(parameters: Mapping[str, nn.Parameter], values: Tensors, *, copy: bool) -> None:
    """Give the parameters their gradients; without `copy`, the optimizer must not write to those."""
    for name, parameter in parameters.items():
        if parameter.requires_grad and name in values:
            gradient = _as_torch(values[name].copy() if copy else _unlock(values[name]), parameter)
            parameter.grad = None if is_unused(gradient) else gradient


def _as_torch(array: Array, like: torch.Tensor) -> torch.Tensor:
    return torch.from_numpy(array).view(like.dtype)  # numpy has bfloat16 as its bits


def _unlock(array: Array) -> Array:
    """Return a view that is not marked read-only, which torch would warn of."""
    interface = array.__array_interface__
    return np.asarray(
        SimpleNamespace(owner=array, __array_interface__=interface | {"data": (interface["data"][0], False)})
    )
