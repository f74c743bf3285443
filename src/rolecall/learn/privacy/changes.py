"""The change that training made to a model, as the vector that is clipped, noised or masked."""

from __future__ import annotations

import re
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import Part, Spec
from rolecall.core.tensor_casts import KEEP_FLOAT32, has_half_precision
from rolecall.core.tensors import Tensors

AVERAGED: Final[tuple[Part, ...]] = ("trained", "statistics")


def find_running_statistics(spec: Spec) -> dict[str, str]:
    """Return the name of each normalization layer's running variance, with that of its mean."""
    found: dict[str, str] = {}
    for entry in spec:
        if torch := re.fullmatch(r"(.*)num_batches_tracked", entry.name):
            found[f"{torch[1]}running_var"] = f"{torch[1]}running_mean"
        elif keras := re.fullmatch(r"(\d+)\.moving_variance", entry.name):  # KerasModel numbers the weights
            found[entry.name] = f"{int(keras[1]) - 1}.moving_mean"
        elif flax := re.fullmatch(r"(batch_stats\b.*)\.var(\.value|)", entry.name):
            found[entry.name] = f"{flax[1]}.mean{flax[2]}"
    return found


def list_counters(params: Tensors) -> list[str]:
    """Return the counters other than BatchNorm's. They are not updated, as they reveal a client's size.

    Several integers that are not all zero are taken for a constant, such as a mask or a table of positions.
    """
    names = (name for name, values in params.only("counter").items() if values.size == 1 or not values.any())
    return [name for name in names if not name.endswith("num_batches_tracked")]


def list_fixed_buffers(spec: Spec) -> list[str]:
    """Return the float buffers that differential privacy neither updates nor adds noise to.

    These are all but the running statistics of normalization layers: most are constants, such as masks, which noise
    would break. Only the names decide, because whether a buffer has changed depends on private data.
    """
    running = {name for pair in find_running_statistics(spec).items() for name in pair}
    return [entry.name for entry in spec if entry.part == "statistics" and entry.name not in running]


def freeze_buffers(params: Tensors) -> Tensors:
    """Return the model with its fixed buffers marked as frozen, so that no change from it includes them."""
    fixed = set(list_fixed_buffers(params.spec))
    spec = (msgspec.structs.replace(entry, part="frozen") if entry.name in fixed else entry for entry in params.spec)
    return params.of_spec(tuple(spec), "the model") if fixed else params


def compute_change(after: Tensors, before: Tensors, parts: tuple[Part, ...] = AVERAGED) -> npt.NDArray[np.float64]:
    """Return `after - before` for these parts of a model."""
    after = after.of_spec(before.spec, "the trained model")
    return np.subtract(after.only(*parts).flat, before.only(*parts).flat, dtype=np.float64)


def apply_change(params: Tensors, change: npt.NDArray[np.float64], parts: tuple[Part, ...] = AVERAGED) -> Tensors:
    """Return `params + change`; the other parts of the model stay as they are."""
    before = params.only(*parts)
    if (values := before.flat).dtype.kind == "f":
        return params.replace(before.like(values + change))
    values, moved = values.copy(), change != 0  # float64 would round a large constant, such as that of a hash
    values[moved] = np.rint(values[moved] + change[moved])
    return params.replace(before.like(values))


def apply_noisy_change(params: Tensors, change: npt.NDArray[np.float64]) -> Tensors:
    """Like `apply_change` from `freeze_buffers(params)`; a variance that would not be positive keeps its value."""
    origin = freeze_buffers(params)
    moved = apply_change(origin, change).of_spec(params.spec, "the model")
    if has_half_precision(params):
        kept = compute_change(moved, origin)
        if np.linalg.norm(kept - change) > np.linalg.norm(change) / 2:
            problem = "rounding to the model's half precision loses much of a private update, whose epsilon is spent"
            warn_once(f"privacy: {problem}. {KEEP_FLOAT32}, or raise clip.")
    names = {name: name for name in find_running_statistics(params.spec) if name in params}
    before, after = params.select(names), moved.select(names)
    return moved.replace(after.like(np.where(after.flat > 0, after.flat, before.flat)))
