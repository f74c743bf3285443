"""An optimizer's step on a model's tensors, or on some of them, without loading them into a module."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import nn

from rolecall.core.tensor_buffers import layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.model import Gradient, Trained, Update
from rolecall.learn.pytorch.devices import CPU
from rolecall.learn.pytorch.optimizers import SGD, Resumed, Stepper
from rolecall.learn.pytorch.residence import capture, copy_values, view_as_torch
from rolecall.learn.pytorch.training import drop_unused

_Opened: TypeAlias = tuple[dict[str, torch.Tensor], Callable[[Tensors], Tensors]]
"""A writable copy of a model, and a function that returns it as `Tensors`, with new running statistics."""


def step_tensors(
    module: nn.Module,
    make_optimizer: Callable[[list[nn.Parameter], float], Any],
    params: Tensors,
    gradient: Gradient,
    lr: float,
    memory: Tensors | None,
    device: torch.device = CPU,
    is_lightning: bool = False,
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
    values, finish = _open_on_host(params) if device.type == "cpu" else _open_on_device(params, device)
    parameters = {
        name: nn.Parameter(values.get(name, value.data), value.requires_grad or name in trained)
        for name, value in known.items()
    }
    optimizer = make_optimizer([*parameters.values()], lr)
    stepper = Stepper(optimizer, module, [*parameters.values()])
    if stepper.is_custom:
        return None
    _set_gradients(parameters, gradient.values, copy=type(optimizer) is not SGD or device.type != "cpu")
    resumed = Resumed(optimizer, memory, among=[*parameters.values()] if is_lightning else ())
    stepper.step()
    return Trained(Update(finish(gradient.buffers), gradient.samples, gradient.loss), resumed.state())


def _open_on_host(params: Tensors) -> _Opened:
    layout = layout_of(params.spec)
    buffers = tuple(buffer.copy() for buffer in params._buffers)
    views = layout.views(buffers)

    def finish(statistics: Tensors) -> Tensors:
        for name, array in statistics.items():
            np.copyto(views[name], array)
        return Tensors._of(layout, buffers)

    return {
        each.name: torch.from_numpy(views[each.name]).view(getattr(torch, each.dtype)) for each in layout.spec
    }, finish


def _open_on_device(params: Tensors, device: torch.device) -> _Opened:
    values = {name: value.to(device) for name, value in copy_values(params, device).items()}
    parts = {entry.name: entry.part for entry in params.spec}
    return values, lambda statistics: capture(values, parts).replace(statistics)


def _set_gradients(parameters: Mapping[str, nn.Parameter], values: Tensors, *, copy: bool) -> None:
    """Give the parameters their gradients; without `copy`, the optimizer must not write to those."""
    stepped = {name: each for name, each in parameters.items() if each.requires_grad and name in values}
    found = (
        copy_values(values) if copy else {name: view_as_torch(values[name], stepped[name].dtype) for name in stepped}
    )
    for name, gradient in drop_unused({name: found[name] for name in stepped}).items():
        stepped[name].grad = gradient.to(stepped[name].device)
