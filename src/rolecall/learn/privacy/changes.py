"""The change that training made to a model, as the vector that is clipped, noised or masked."""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from rolecall.core.tensor_buffers import Part
from rolecall.core.tensors import Tensors

AVERAGED: Final[tuple[Part, ...]] = ("trained", "statistics")


def compute_change(after: Tensors, before: Tensors, parts: tuple[Part, ...] = AVERAGED) -> npt.NDArray[np.float64]:
    """Return `after - before` for these parts of a model."""
    after = after.of_spec(before.spec, "the trained model")
    return np.subtract(after.only(*parts).flat, before.only(*parts).flat, dtype=np.float64)


def apply_change(params: Tensors, change: npt.NDArray[np.float64], parts: tuple[Part, ...] = AVERAGED) -> Tensors:
    """Return `params + change`; the other parts of the model stay as they are."""
    before = params.only(*parts)
    return params.replace(before.like(before.flat + change))


def apply_noisy_change(params: Tensors, change: npt.NDArray[np.float64]) -> Tensors:
    """Like `apply_change`, but a running variance that would not be positive keeps its value."""
    moved = apply_change(params, change)
    names = {entry.name: entry.name for entry in params.spec if entry.name.endswith("running_var")}
    before, after = params.select(names), moved.select(names)
    return moved.replace(after.like(np.where(after.flat > 0, after.flat, before.flat)))
