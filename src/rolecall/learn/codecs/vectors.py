"""A model as the vector that is compressed, and the tensors beside it that are not."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np

from rolecall.core.tensor_buffers import DTYPES, Array, Spec, TensorSpec, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS

_NAMES = {dtype: name for name, dtype in DTYPES.items() if name != "bfloat16"}  # `dtype.name` takes microseconds


class VectorPlan:
    """Splits models of one spec into the vector of trained floats, the buffers and the frozen tensors.

    Buffers are statistics, counters, and any other tensor of integers or booleans that is not frozen.
    """

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self._split = tuple(map(_as_buffer_unless_float, spec))
        self.trained = tuple(entry for entry in self._split if entry.part == "trained")
        self.buffer_spec = tuple(entry for entry in self._split if entry.part in ("statistics", "counter"))
        self.frozen = tuple(entry for entry in spec if entry.part == "frozen")
        dtypes = list(layout_of(self.trained).sizes)
        self.dtype: np.dtype[Any] = np.dtype(np.float64 if "float64" in dtypes else np.float32)
        layers = [entry for entry, _ in layout_of(self.trained).list_spans()]
        self._layers = tuple(msgspec.structs.replace(entry, dtype=self.dtype.name) for entry in layers)
        self.layer_sizes = [entry.size for entry in layers]
        self.size = sum(self.layer_sizes)
        self.mixes_dtypes = len(dtypes) > 1
        self._is_vector = len(self.trained) == len(spec) and dtypes == [self.dtype.name]

    def vector(self, model: Tensors) -> Array:
        """Return the trained floats, in the order of `Tensors.flat`."""
        if self._is_vector and model.spec == self.spec:
            return model.flat
        return self.floats(model).flat.astype(self.dtype, copy=False)

    def floats(self, model: Tensors) -> Tensors:
        """Return the trained floats in their own dtypes."""
        return model.of_spec(self._split, "the model").only("trained")

    def as_layers(self, vector: Array) -> Tensors:
        """Return a vector with the names and shapes of the trained floats, without rounding it or copying it."""
        return plan_of(self._layers).assemble(vector)

    def buffers(self, model: Tensors) -> Tensors:
        """Return the tensors that are sent exactly."""
        if not self.buffer_spec:
            return NO_TENSORS
        return model.of_spec(self._split, "the model").only("statistics", "counter")

    def assemble(self, vector: Array, *others: Tensors, base: Tensors | None = None) -> Tensors:
        """Return a model of a vector, which it takes over, and other tensors; the rest is that of `base`, or zero."""
        if self._is_vector and vector.dtype == self.dtype and vector.flags.c_contiguous:
            return Tensors.from_buffers(self.spec, [(_NAMES[self.dtype], vector.data)])
        model = Tensors.from_flat(self.trained, vector)
        if len(self.trained) == len(self.spec):
            return model
        arrays = {**(base or {}), **model}
        for other in others:
            arrays.update(other)
        layout = layout_of(self.spec)
        buffers = [np.zeros(size, DTYPES[dtype]) for dtype, size in layout.sizes.items()]
        for name, view in layout.views(buffers).items():
            if name in arrays:
                np.copyto(view, arrays[name])
        return Tensors.from_buffers(self.spec, [(d, b.data) for d, b in zip(layout.sizes, buffers, strict=True)])


@lru_cache(maxsize=64)
def plan_of(spec: Spec) -> VectorPlan:
    """Return the plan of a spec."""
    return VectorPlan(spec)


def hold(vector: Array, name: str = "vector") -> Tensors:
    """Return a vector as `Tensors`, the form of role state, without a copy; the caller must not write to it again."""
    dtype = _NAMES[vector.dtype]
    return Tensors.from_buffers([TensorSpec(name, dtype, vector.shape)], [(dtype, np.ascontiguousarray(vector).data)])


def join_tensors(parts: Iterable[Tensors], spec: Spec) -> Tensors:
    """Return the model that is made of these parts, with one copy; of two tensors with one name, the later counts."""
    layout = layout_of(spec)
    buffers = layout.filled({name: array for part in parts for name, array in part.items()})
    raw = (buffer.view(np.uint8).data for buffer in buffers)
    return Tensors.from_buffers(spec, list(zip(layout.sizes, raw, strict=True)))


def _as_buffer_unless_float(entry: TensorSpec) -> TensorSpec:
    is_whole = entry.part == "trained" and "float" not in entry.dtype
    return msgspec.structs.replace(entry, part="statistics") if is_whole else entry
