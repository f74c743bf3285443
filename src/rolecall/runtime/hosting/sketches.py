"""Compares the weights that roles build for themselves, also between machines that round differently."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

_TOLERANCE: Final = 1e-3
_RUNS: Final = 16
_RUN_LENGTH: Final = 256
OTHER_WEIGHTS: Final = (
    "and no server replaces them. Unless that is intended or they are uninitialized, load the same file everywhere, "
    "create the random generator inside the constructor with a fixed seed, or give a module instead of its class or "
    "function."
)


class Sketch(NamedTuple):
    """The number of values in some arrays, and the norm and a fixed projection of a sample of them."""

    size: int
    norm: float
    projection: float


def sketch_arrays(arrays: Iterable[Any]) -> Sketch | None:
    """Return the sketch of some arrays or tensors, or None if they have no real values that can be read."""
    import numpy as np  # runs without models need no numpy

    size, samples = 0, []
    for array in arrays:
        with suppress(TypeError, ValueError, RuntimeError):  # objects, sparse and quantized tensors, lazy layers
            samples.append(_sample(array).astype(np.float64, casting="same_kind"))
            size += math.prod(array.shape)
    if not size:
        return None
    with np.errstate(all="ignore"):  # uninitialized values
        values = np.concatenate(samples)
        values = np.where(np.isfinite(values), values, 0.0)  # a mask may have infinities
        weights = np.cos(np.arange(len(values), dtype=np.float64) ** 2)
        return Sketch(size, float(np.sqrt(np.sum(values**2))), float(np.sum(values * weights)))


def _sample(array: Any) -> Any:
    """Return evenly spaced runs of an array's values, or all of a small one."""
    import numpy as np

    at = np.arange(min(size := math.prod(array.shape), _RUNS * _RUN_LENGTH))
    if size > len(at):
        at = at // _RUN_LENGTH * (size - _RUN_LENGTH) // (_RUNS - 1) + at % _RUN_LENGTH
    if isinstance(array, np.ndarray):
        return array.flat[at]
    values = array.detach().reshape(-1)[at].cpu()
    return (values.double() if values.is_floating_point() else values).numpy()


def find_differing_sketch(sketches: Mapping[str, Sketch], others: Mapping[str, Sketch]) -> str | None:
    """Return the first name that both have, with as many values, which differ by more than rounding."""

    def differs(own: Sketch, other: Sketch) -> bool:
        distance = max(abs(own.norm - other.norm), abs(own.projection - other.projection))
        return own.size == other.size and distance > _TOLERANCE * max(own.norm, other.norm)

    return min((name for name, own in sketches.items() if differs(own, others.get(name, own))), default=None)
