"""Checks for Opacus's optimizers, which replace the gradients, and by default take their noise from the run's seed."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import filterfalse
from typing import Any

import numpy as np
import torch

from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.learn.data.dataset import Indices
from rolecall.learn.pytorch.internals import list_hook_tables, tree_leaves

_WRAPPER_FRAMES = 12


def is_opacus_optimizer(optimizer: object) -> bool:
    """Return whether this is a `DPOptimizer`, whose step overwrites `.grad` and then steps an inner optimizer."""
    return hasattr(optimizer, "original_optimizer") and hasattr(optimizer, "noise_multiplier")


def list_private_parameters(optimizer: Any) -> list[torch.Tensor] | None:
    """Return the parameters whose gradients a `DPOptimizer` replaces; those of the others would reveal single samples.

    Return None for any other optimizer. Raise `ConfigError` for one that leaves the clipping to a loss of its own.
    """
    if not is_opacus_optimizer(optimizer):
        return None
    if any(kind.__name__.endswith("FastGradientClipping") for kind in type(optimizer).__mro__):
        problem = "ghost clipping needs Opacus's own loss, so the built-in loop would not clip at all"
        raise ConfigError("optimizer", problem, hint="Call make_private in train=, or use a plain DPOptimizer")
    require_matching_bounds(optimizer)
    return [*optimizer.params]


def require_matching_bounds(optimizer: Any) -> None:
    """Raise `ConfigError` if a `DPPerLayerOptimizer` would clip a parameter with the bound of another."""
    bounds = getattr(optimizer, "max_grad_norms", ())
    if len(set(map(float, bounds))) > 1 and len(bounds) != len(optimizer.params):
        problem = f"Opacus has {len(bounds)} bounds, but {len(optimizer.params)} of its parameters are trainable"
        hint = "It pairs them by position, so give one max_grad_norm for all where layers are frozen, as in fedrep"
        raise ConfigError("optimizer", problem, hint=hint)


@contextmanager
def after_noise(optimizer: Any, function: Callable[[], None]) -> Iterator[None]:
    """Have a `DPOptimizer` call a function when it has written `.grad`, after the hook of its accountant."""

    def hook(stepping: Any) -> None:
        if own is not None:
            own(stepping)
        function()

    own = optimizer.step_hook
    optimizer.attach_step_hook(hook)
    try:
        yield
    finally:
        optimizer.attach_step_hook(own)


def require_plain_gradients(optimizers: object) -> None:
    """Raise `ConfigError` if gradients are about to be sent that the model's optimizer was meant to protect."""
    if any(map(is_opacus_optimizer, tree_leaves(optimizers))):
        problem = "Opacus acts in a step, so exchanged gradients would be neither clipped nor noised"
        raise ConfigError("optimizer", problem, hint="Use an architecture whose clients make steps, such as fedavg")


def follow_frozen_layers(module: torch.nn.Module) -> None:
    """Suspend the hooks of a `GradSampleModule` while their layer is frozen, where they would fail."""
    if not any(hasattr(each, "grad_sample") and not each.requires_grad for each in module.parameters()):
        return
    for table in (table for layer in module.modules() for table in list_hook_tables(layer)):
        for key, hook in list(table.items()):
            if isinstance(hook, partial) and getattr(hook.func, "__name__", "") == "capture_backprops_hook":
                table[key] = partial(_unless_frozen, hook)


def _unless_frozen(hook: Callable[..., Any], layer: torch.nn.Module, *gradients: Any) -> Any:
    return hook(layer, *gradients) if any(each.requires_grad for each in layer.parameters()) else None


def warn_of_penalties(objectives: Iterable[object]) -> None:
    """Warn that Opacus keeps only the gradients that pass through the outputs of layers."""
    for each in filterfalse(is_packaged, objectives):
        warn_once(
            f"Opacus drops any part of {type(each).__name__}.penalty that is computed directly from the weights. "
            "Add such a term in adjust_gradients instead."
        )


def warn_of_seeded_noise(optimizer: object) -> None:
    """Warn once if this is a `DPOptimizer` that adds noise and has no generator of its own."""
    if getattr(optimizer, "noise_multiplier", 0) and getattr(optimizer, "generator", True) is None:
        warn_once(
            "Opacus takes its noise from the run's seed, so anyone who knows the seed, such as the server, can remove "
            "it. Give it a generator with a secret seed; see docs/algorithms/threat-model.md."
        )


def warn_of_repeated_samples(batches: Sequence[Indices]) -> None:
    """Warn if a loader with these batches has a sample more than once: Opacus takes the copies for other samples."""
    samples = np.concatenate(batches)
    if len(np.unique(samples)) < len(samples):
        warn_once(
            "Opacus's epsilon may be too small: the steps of a round reach into another epoch, so its loader has some "
            "samples more than once, and Opacus counts each copy as another sample. Give epochs=, not local_steps=."
        )


def find_calling_optimizer(inner: torch.optim.Optimizer) -> object | None:
    """Return Opacus's wrapper of an optimizer that is making a step, if it has one.

    The hooks of torch see only the inner optimizer, which has no reference to its wrapper. So that is found among the
    callers.
    """
    if not any(hasattr(parameter, "summed_grad") for parameter in inner.param_groups[0]["params"]):
        return None
    frame = inspect.currentframe()
    for _ in range(_WRAPPER_FRAMES):
        if frame is None:
            break
        if frame.f_globals.get("__name__", "").startswith("opacus."):
            return frame.f_locals.get("self")
        frame = frame.f_back
    return None
