"""Compares the weights that roles build for themselves, also between machines that round differently."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np

from rolecall.runtime.hosting.weights import sample_runs

_TOLERANCE: Final = 1e-3
_MOST_ARRAYS: Final = 64
_READ_WHOLE: Final = 1 << 18
MIN_REPORTED: Final = 16
"""The sketch of fewer values stays in its process: it could reveal them, and they may be a site's statistics."""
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


def sketch_arrays(arrays: Sequence[Any]) -> Sketch | None:
    """Return the sketch of some arrays or tensors, or None if they have no numbers that can be read."""
    size, squares, projection = 0, 0.0, 0.0
    for array in arrays[:: len(arrays) // _MOST_ARRAYS + 1]:
        # Objects, sparse and quantized tensors and lazy layers raise; uninitialized values may overflow.
        with suppress(TypeError, ValueError, RuntimeError), np.errstate(all="ignore"):
            parts = sample_runs(array) if math.prod(array.shape) > _READ_WHOLE else [array]
            values = np.concatenate([_flatten(part) for part in parts])
            values = values.real + values.imag if values.dtype.kind == "c" else values
            values = values.astype(np.float64, casting="same_kind")
            np.nan_to_num(values, copy=False, posinf=1.0, neginf=-1.0)  # a mask may have infinities
            squares += float(np.sum(values**2))
            projection += float(np.sum(values * _make_direction()[: len(values)]))
            size += math.prod(array.shape)
    return Sketch(size, math.sqrt(squares), projection) if size else None


@cache
def _make_direction() -> Any:
    return np.cos(np.arange(_READ_WHOLE, dtype=np.float64) ** 2)


def _flatten(array: Any) -> Any:
    if not isinstance(array, np.ndarray):
        array = array.detach().cpu()
        array = (array.double() if array.is_floating_point() else array).numpy()
    return np.asarray(array).ravel()


def find_differing_sketch(sketches: Mapping[str, Sketch], others: Mapping[str, Sketch]) -> str | None:
    """Return the first name that both have, with as many values, which differ by more than rounding."""

    def differs(own: Sketch, other: Sketch) -> bool:
        distance = max(abs(own.norm - other.norm), abs(own.projection - other.projection))
        return own.size == other.size and distance > _TOLERANCE * max(own.norm, other.norm)

    return min((name for name, own in sketches.items() if differs(own, others.get(name, own))), default=None)
