"""Conversion of `Tensors` to other dtypes."""

from __future__ import annotations

from msgspec import structs

from rolecall.core.tensor_buffers import Spec, layout_of, narrow, widen
from rolecall.core.tensors import Tensors

_HALVES = ("float16", "bfloat16")
KEEP_FLOAT32 = 'Keep the weights in float32 (a TorchModel can still compute with autocast="bfloat16")'


def cast_to_spec(tensors: Tensors, spec: Spec) -> Tensors:
    """Return tensors in the order and the dtypes of `spec`, which has their names and shapes; no copy if they agree."""
    if [entry.signature for entry in tensors.spec] == [entry.signature for entry in spec]:
        return tensors.of_spec(spec, "cast_to_spec")
    own, layout = {entry.name: entry.dtype for entry in tensors.spec}, layout_of(spec)
    arrays = {entry.name: narrow(entry.dtype, widen(own[entry.name], tensors[entry.name])) for entry in spec}
    return Tensors.from_buffers(
        spec, list(zip(layout.sizes, (each.data for each in layout.filled(arrays)), strict=True))
    )


def has_half_precision(tensors: Tensors) -> bool:
    """Return whether any of the tensors is float16 or bfloat16."""
    return not tensors._layout.sizes.keys().isdisjoint(_HALVES)


def cast_to_float32(tensors: Tensors) -> Tensors:
    """Return tensors with those of half precision as float32; the same object if there are none."""
    if not has_half_precision(tensors):
        return tensors
    spec = (structs.replace(entry, dtype="float32") if entry.dtype in _HALVES else entry for entry in tensors.spec)
    return cast_to_spec(tensors, tuple(spec))
