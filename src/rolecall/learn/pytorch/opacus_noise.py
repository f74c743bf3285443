"""A warning for Opacus's optimizers, whose noise by default comes from the generator that the run's seed decides."""

from __future__ import annotations

import inspect

import torch

from rolecall.learn.pytorch.notices import warn_once

_WRAPPER_FRAMES = 12


def warn_of_seeded_noise(optimizer: object) -> None:
    """Warn once if this is a `DPOptimizer` that adds noise and has no generator of its own."""
    if getattr(optimizer, "noise_multiplier", 0) and getattr(optimizer, "generator", True) is None:
        warn_once(
            "Opacus takes its noise from the run's seed, so anyone who knows the seed, such as the server, can remove "
            "it. Give it a generator with a secret seed; see docs/algorithms/threat-model.md."
        )


def check_calling_optimizer(inner: torch.optim.Optimizer) -> None:
    """Do the same during the step of an optimizer that Opacus may have wrapped.

    The hooks of torch see only the inner optimizer, which has no reference to its wrapper. So that is found among the
    callers.
    """
    if not any(hasattr(parameter, "summed_grad") for parameter in inner.param_groups[0]["params"]):
        return
    frame = inspect.currentframe()
    for _ in range(_WRAPPER_FRAMES):
        if frame is None:
            return
        if frame.f_globals.get("__name__", "").startswith("opacus."):
            warn_of_seeded_noise(frame.f_locals.get("self"))
            return
        frame = frame.f_back
