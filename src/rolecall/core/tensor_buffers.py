"""The memory of `Tensors`: one flat buffer for each dtype, the layout of tensors in them, and arithmetic on them."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, get_args

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.core.errors import CallerError, DataError, WrongType
from rolecall.core.file_formats import read_at_most
from rolecall.core.files import write_whole

if TYPE_CHECKING:
    import torch

Array: TypeAlias = npt.NDArray[Any]

DTYPES: Mapping[str, np.dtype[Any]] = {
    name: np.dtype(storage)
    for name, storage in {
        "float16": "f2",
        "float32": "f4",
        "float64": "f8",
        "bfloat16": "u2",
        "int8": "i1",
        "int16": "i2",
        "int32": "i4",
        "int64": "i8",
        "uint8": "u1",
        "uint16": "u2",
        "uint32": "u4",
        "uint64": "u8",
        "bool": "?",
    }.items()
}
"""The dtypes a tensor may have, and what holds them in numpy (raw 16 bits for bfloat16, which it lacks)."""

_CHUNK = 1 << 14  # values handled at a time where float64 is needed: 128 KiB, which stay in a core's own cache
_SUMMED = 1 << 16  # values summed at a time: more are no faster
_IN_FLOAT32 = ("float32", "float16", "bfloat16")  # dtypes whose values float32 holds

Part: TypeAlias = Literal["trained", "frozen", "statistics", "counter"]
"""The part of a tensor in its model.

`trained` is a parameter that an optimizer moves, `frozen` one that it does not. `statistics` are floating buffers that
training updates by itself, such as the running mean of batch normalisation; `counter` is any other buffer.
"""
_PARTS: tuple[Part, ...] = get_args(Part)
_AVERAGED = frozenset(("trained", "statistics"))


class TensorSpec(msgspec.Struct, frozen=True, array_like=True):
    """The name, dtype (a key of `DTYPES`), shape and part of one tensor."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    part: Part = "trained"

    @property
    def size(self) -> int:
        """The number of values."""
        return math.prod(self.shape)

    @property
    def signature(self) -> tuple[str, str, tuple[int, ...]]:
        """Name, dtype and shape: tensors of equal signatures can be computed with each other."""
        return self.name, self.dtype, self.shape

    def __str__(self) -> str:
        return f"{self.dtype} {list(self.shape)}"


Spec: TypeAlias = tuple[TensorSpec, ...]


class Layout:
    """The place of each tensor of a spec: its buffer, its range there, and its shape."""

    __slots__ = ("_chosen", "_names", "nbytes", "parts", "places", "signature", "sizes", "spec")

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.signature = tuple(entry.signature for entry in spec)
        self._chosen: dict[tuple[Part, ...], tuple[Layout, list[list[slice]]]] = {}
        self.sizes: dict[str, int] = {}
        self.places: dict[str, tuple[int, int, int, tuple[int, ...]]] = {}
        self._names: dict[str, list[str]] = {}  # by dtype
        for entry in spec:
            _check_entry(entry, self.places)
            self._names.setdefault(entry.dtype, []).append(entry.name)
            start = self.sizes.get(entry.dtype, 0)
            self.sizes[entry.dtype] = stop = start + entry.size
            self.places[entry.name] = (list(self.sizes).index(entry.dtype), start, stop, entry.shape)
        self.nbytes = sum(size * DTYPES[dtype].itemsize for dtype, size in self.sizes.items())
        self.parts = frozenset(entry.part for entry in spec)

    def filled(self, arrays: Mapping[str, Array]) -> tuple[Array, ...]:
        """Return new buffers that hold copies of these arrays."""
        buffers = tuple(np.empty(size, DTYPES[dtype]) for dtype, size in self.sizes.items())
        for buffer, names in zip(buffers, self._names.values(), strict=True):
            np.concatenate([arrays[name] for name in names], axis=None, out=buffer)
        return buffers

    def split(self, flat: npt.ArrayLike) -> tuple[Array, ...]:
        """Return new buffers with the values of one vector, converted to their dtypes."""
        values, size = np.asarray(flat), sum(self.sizes.values())
        if values.shape != (size,):
            raise WrongType("Tensors.from_flat", f"a vector of {size:,} values", f"shape {list(values.shape)}")
        parts = np.split(values, list(accumulate(self.sizes.values()))[:-1])
        return tuple(np.array(narrow(dtype, part)) for dtype, part in zip(self.sizes, parts, strict=False))

    def views(self, buffers: Sequence[Array]) -> dict[str, Array]:
        """Return each tensor as a view of the buffers."""
        return {name: buffers[at][i:j].reshape(shape) for name, (at, i, j, shape) in self.places.items()}

    def list_spans(self) -> list[tuple[TensorSpec, slice]]:
        """Return the tensors in the order of `Tensors.flat`, each with its place there."""
        entries = [entry for dtype in self.sizes for entry in self.spec if entry.dtype == dtype]
        ends = accumulate(entry.size for entry in entries)
        return [(entry, slice(end - entry.size, end)) for entry, end in zip(entries, ends, strict=True)]

    def only(self, parts: tuple[Part, ...]) -> Layout:
        """Return the layout of the tensors of these parts alone; this one where that is all."""
        return self._choice(parts)[0]

    def runs(self, parts: tuple[Part, ...]) -> list[list[slice]]:
        """Return for each buffer where the values of these parts are; no parts are all."""
        return self._choice(parts or _PARTS)[1]

    def _choice(self, parts: tuple[Part, ...]) -> tuple[Layout, list[list[slice]]]:
        if parts not in self._chosen:
            if unknown := [part for part in parts if part not in _PARTS]:
                raise CallerError(f"Tensors: {unknown[0]!r} is no part. Give any of {', '.join(map(repr, _PARTS))}.")
            spec = tuple(entry for entry in self.spec if entry.part in parts)
            runs: list[list[slice]] = [[] for _ in self.sizes]
            for entry in spec:
                at, start, stop, _ = self.places[entry.name]
                if runs[at] and runs[at][-1].stop == start:
                    start = runs[at].pop().start
                runs[at].append(slice(start, stop))
            self._chosen[parts] = (self if len(spec) == len(self.spec) else layout_of(spec), runs)
        return self._chosen[parts]


@lru_cache(maxsize=64)
def layout_of(spec: Spec) -> Layout:
    """Return the layout of a spec; models of one spec share it."""
    return Layout(spec)


def _check_entry(entry: TensorSpec, seen: Mapping[str, Any]) -> None:
    if entry.name in seen:
        raise CallerError(f"Tensors: two tensors are named {entry.name!r}. Names must differ.")
    if entry.dtype not in DTYPES:
        raise WrongType(f"tensor {entry.name!r}", f"one of {', '.join(DTYPES)}", entry.dtype)
    if entry.part not in _PARTS:
        raise WrongType(f"the part of tensor {entry.name!r}", f"one of {', '.join(_PARTS)}", repr(entry.part))
    if any(dim < 0 for dim in entry.shape):
        raise WrongType(f"tensor {entry.name!r}", "dimensions of 0 or more", str(list(entry.shape)))


def check_compatible(expected: Spec, found: Spec, where: str) -> None:
    """Raise `WrongType`, naming `where` and the first difference, unless names, dtypes and shapes are equal."""
    if found is expected or found == expected:
        return
    if len(expected) != len(found) or any(a.signature != b.signature for a, b in zip(expected, found, strict=True)):
        raise WrongType(where, *_first_difference(expected, found))


def _first_difference(expected: Spec, found: Spec) -> tuple[str, str]:
    for mine, theirs in zip(expected, found, strict=False):
        if mine.signature != theirs.signature:
            is_reordered = {each.signature for each in expected} == {each.signature for each in found}
            return f"{mine.name!r} {mine}", f"{theirs.name!r} {theirs}" + " (only the order differs)" * is_reordered
    longer = expected if len(expected) > len(found) else found
    extra = longer[min(len(expected), len(found))].name
    note = f" ({'without' if longer is expected else 'with'} {extra!r})"
    return f"{len(expected)} tensors", f"{len(found)}{note}"


def to_array(name: str, value: Any) -> tuple[str, Array]:
    """Return the dtype of an array or torch tensor, and its values as a numpy array, without a copy if possible."""
    torch = sys.modules.get("torch")
    if torch is not None and hasattr(torch, "Tensor") and isinstance(value, torch.Tensor):  # it may be half imported
        return _torch_source(torch, name, value)
    array = np.asarray(value)
    dtype = array.dtype.newbyteorder("=").name
    if dtype not in DTYPES:
        raise WrongType(f"tensor {name!r}", f"an array of {', '.join(DTYPES)}", f"{type(value).__name__} of {dtype}")
    return dtype, array.view(np.uint16) if dtype == "bfloat16" else array  # that of JAX


@lru_cache(maxsize=64)
def name_dtype(dtype: torch.dtype) -> str:
    """Return the name of a dtype of torch, as `DTYPES` has it."""
    return str(dtype).removeprefix("torch.")


def _torch_source(torch: Any, name: str, value: torch.Tensor) -> tuple[str, Array]:
    dtype = name_dtype(value.dtype)
    if dtype not in DTYPES or value.layout != torch.strided:
        found = f"{dtype}, {value.layout}"
        if value.layout != torch.strided:
            found += ". Call to_dense(), or register a constant buffer with persistent=False"
        elif value.is_complex():
            found += ". Store it as torch.view_as_real(value)"
        raise WrongType(f"tensor {name!r}", f"a dense tensor of {', '.join(DTYPES)}", found)
    if dtype == "bfloat16":
        return dtype, value.detach().cpu().contiguous().view(torch.int16).numpy().view(np.uint16)
    return dtype, value.numpy(force=True)


# ---------------------------------------------------------------------------------------------------------- arithmetic


def chunks(run: slice, size: int = _CHUNK) -> Iterator[slice]:
    """Cut a range into pieces whose float64 copies stay in the cache."""
    return (slice(i, min(i + size, run.stop)) for i in range(run.start, run.stop, size))


def widen(dtype: str, array: Array) -> Array:
    """Return `array` in a dtype that numpy computes with."""
    if dtype == "bfloat16":
        return (array.astype(np.uint32) << np.uint32(16)).view(np.float32)
    return array.astype(np.int8) if dtype == "bool" else array


def narrow(dtype: str, result: Array) -> Array:
    """Return `result` in the numpy dtype that stores `dtype`; a new array or `result` itself."""
    if dtype == "bfloat16":
        return _bfloat16_bits(result.astype(np.float32, copy=False))
    if dtype.startswith("float"):
        return result.astype(DTYPES[dtype], copy=False)
    whole = np.rint(result) if result.dtype.kind == "f" else result
    return whole.astype(DTYPES[dtype], copy=False)


def _bfloat16_bits(values: npt.NDArray[np.float32]) -> Array:
    """Round float32 to the nearest bfloat16, ties to even; NaN stays NaN."""
    bits = np.ascontiguousarray(values).view(np.uint32)
    rounded = bits + np.uint32(0x7FFF) + ((bits >> np.uint32(16)) & np.uint32(1))
    return np.where(np.isnan(values), np.uint32(0x7FC0), rounded >> np.uint32(16)).astype(np.uint16)


def checked_weights(weights: Iterable[float] | None, count: int) -> list[float]:
    """Return one weight for each of `count` tensors; raise `CallerError` for weights that give no mean."""
    if isinstance(weights, Mapping):
        raise CallerError("Tensors.mean: the weights are a mapping. Give its .values(), in the order of the tensors.")
    values = [1.0] * count if weights is None else [float(weight) for weight in weights]
    if len(values) != count:
        raise CallerError(f"Tensors.mean: {count} tensors but {len(values)} weights. Give one weight for each.")
    wrong = [w for w in values if not (math.isfinite(w) and w >= 0)]
    if wrong:
        raise CallerError(f"Tensors.mean: a weight is {wrong[0]}. Weights must be finite and not negative.")
    if not sum(values) > 0:
        raise CallerError("Tensors.mean: all weights are zero. At least one must be positive.")
    return values


def mean_of(layout: Layout, dtype: str, arrays: Sequence[Array], weights: Sequence[float], accumulated: str) -> Array:
    """Return the weighted mean of the buffers of one dtype; `accumulated` is the dtype of the sums."""
    if accumulated == "float32" and dtype in _IN_FLOAT32:
        with suppress(FloatingPointError), np.errstate(over="raise"):  # as with a mask of the smallest float32
            return _mean_in(DTYPES["float32"], layout, dtype, arrays, weights)
    return _mean_in(DTYPES["float64"], layout, dtype, arrays, weights)


def _mean_in(
    kind: np.dtype[Any], layout: Layout, dtype: str, arrays: Sequence[Array], weights: Sequence[float]
) -> Array:
    at, total = list(layout.sizes).index(dtype), sum(weights)
    counting = [(array, weight) for array, weight in zip(arrays, weights, strict=True) if weight]
    if len({weight for _, weight in counting}) == 1:
        counting, total = [(array, 1.0) for array, _ in counting], len(counting)
    if layout.parts <= _AVERAGED and arrays[0].dtype == kind and arrays[0].size <= _SUMMED:
        return _weighted_mean(counting, total, np.empty_like(arrays[0]), None)  # splitting it would take longer
    mean = arrays[0].copy() if layout.runs(("frozen",))[at] else np.empty_like(arrays[0])
    for run in layout.runs(("counter",))[at]:
        mean[run] = narrow(dtype, np.maximum.reduce([widen(dtype, array[run]) for array, _ in counting]))
    reused = np.empty((2, min(mean.size, _SUMMED)), kind)  # new memory for each part would take longer than the sums
    for run in layout.runs(("trained", "statistics"))[at]:
        for part in chunks(run, _SUMMED):
            stored = mean[part]
            summed, weighted = reused[:, : stored.size]
            if stored.dtype == kind:
                summed = stored
            _weighted_mean([(widen(dtype, array[part]), weight) for array, weight in counting], total, summed, weighted)
            if summed is not stored:
                stored[:] = narrow(dtype, summed)
    return mean


def _weighted_mean(terms: Sequence[tuple[Array, float]], total: float, summed: Array, weighted: Array | None) -> Array:
    """Add up arrays in `summed`, in its dtype, and divide by `total`; `weighted` is memory to use."""
    (so_far, first), *others = terms
    if first != 1 or not others:
        so_far = np.multiply(so_far, first, out=summed, dtype=summed.dtype)
    for array, weight in others:
        if weight != 1:
            array = np.multiply(array, weight, out=weighted, dtype=summed.dtype)
        so_far = np.add(so_far, array, out=summed, dtype=summed.dtype)
    if total != 1:
        summed /= total
    return summed


def _add_float_difference(base: Array, after: Array, before: Array, out: Array) -> Array:
    np.subtract(after, before, out=out)  # nested in `np.add`, it would take mypy minutes
    np.add(base, out, out=out)
    return out


def add_difference(dtype: str, base: Array, after: Array, before: Array) -> Array:
    """Return `base + (after - before)` of the buffers of one dtype, without a temporary array of their size."""
    result = np.empty_like(base)
    if result.dtype.kind == "f" and result.size <= _SUMMED:
        return _add_float_difference(base, after, before, result)
    for part in chunks(slice(0, result.size), _SUMMED):
        if result.dtype.kind == "f":
            _add_float_difference(base[part], after[part], before[part], result[part])
        else:
            difference = narrow(dtype, widen(dtype, after[part]) - widen(dtype, before[part]))
            result[part] = narrow(dtype, widen(dtype, base[part]) + widen(dtype, difference))
    return result


def is_finite(dtype: str, array: Array) -> bool:
    """Return whether a buffer has no infinite value and no NaN, without a temporary array of its size."""
    if "float" not in dtype:
        return True
    if dtype in ("float32", "float64") and math.isfinite(np.einsum("i->", array)):
        return True  # in half the time; a sum that is not finite proves nothing, since it may have overflowed
    return all(np.isfinite(widen(dtype, array[part])).all() for part in chunks(slice(0, array.size), _SUMMED))


def reduced(dtype: str, arrays: Sequence[Array], function: Callable[[Array], Array]) -> Array:
    """Return `function` of the columns of the buffers of one dtype, some columns at a time."""
    result = np.empty_like(arrays[0])
    for part in chunks(slice(0, result.size)):
        rows = np.stack([widen(dtype, array[part]).astype(np.float64) for array in arrays])
        if (found := np.asarray(function(rows))).size != rows.shape[1]:
            raise CallerError("Tensors.reduce: the function must return one number for each column. Give it axis=0.")
        if dtype in ("int64", "uint64"):  # float64 rounds large constants, so an unchanged one is taken as it was
            is_kept = (np.abs(rows[0]) >= 2**53) & np.isclose(found.reshape(-1), rows[0], rtol=1e-15, atol=0)
            result[part] = np.where(is_kept, arrays[0][part], narrow(dtype, np.where(is_kept, 0, found.reshape(-1))))
        else:
            result[part] = narrow(dtype, found)
    return result


def squared_distances(layout: Layout, models: Sequence[Sequence[Array]]) -> Array:
    """Return the squared distance between the trained values of each two models, given as their buffers.

    It sums differences: a Gram matrix would be faster, but loses small distances between large values.
    """
    squares = np.zeros((len(models), len(models)))
    for dtype, runs, *buffers in zip(layout.sizes, layout.runs(("trained",)), *models, strict=True):
        for block in _join_ranges(runs, max(_SUMMED // len(models), 1024)):
            rows = np.array([widen(dtype, np.concatenate([each[at] for at in block])) for each in buffers], np.float64)
            for at in range(1, len(rows)):
                differences = rows[:at] - rows[at]
                squares[at, :at] += np.einsum("ij,ij->i", differences, differences)
    return squares + squares.T


def _join_ranges(runs: Iterable[slice], size: int) -> Iterator[list[slice]]:
    """Yield ranges in groups of about `size` values: long ones are cut, and short ones are joined."""
    block, count = list[slice](), 0
    for part in (part for run in runs for part in chunks(run, size)):
        block.append(part)
        if (count := count + part.stop - part.start) >= size:
            yield block
            block, count = [], 0
    if block:
        yield block


# ---------------------------------------------------------------------------------------------------------------- files


T = TypeVar("T")
CHECKPOINT_FORMAT_KEY = "rolecall.format"
_ORDER_KEY, _PARTS_KEY = "rolecall.order", "rolecall.parts"
SAFETENSORS = {
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    "bfloat16": "BF16",
    "bool": "BOOL",
}
"""The names that safetensors has for dtypes."""
_BY_STORED = {stored: dtype for dtype, stored in SAFETENSORS.items()}


def read_tensors(path: Path) -> tuple[Layout, tuple[Array, ...]]:
    """Return the layout and the buffers of a file; raise `DataError` if it is missing, damaged or of unknown dtypes."""
    with _open_safetensors(path) as (metadata, entries, read_into):
        if CHECKPOINT_FORMAT_KEY in metadata:
            hint = "The weights are in model.safetensors and best-model.safetensors beside it"
            raise DataError(path, "this is a checkpoint, not a model", hint)
        order = _stored(metadata, _ORDER_KEY, list[str]) or []
        parts = _stored(metadata, _PARTS_KEY, dict[str, Part]) or {}
        for name, entry in entries.items():
            if entry["dtype"] not in _BY_STORED:
                known = f"Supported dtypes: {', '.join(_BY_STORED)}"
                raise DataError(path, f"tensor {name!r} is of dtype {entry['dtype']}", known)
        spec = tuple(
            TensorSpec(n, _BY_STORED[entries[n]["dtype"]], tuple(entries[n]["shape"]), parts.get(n, "trained"))
            for n in (order if sorted(order) == sorted(entries) else entries)
        )
        layout = layout_of(spec)
        buffers = tuple(np.empty(size, DTYPES[dtype]) for dtype, size in layout.sizes.items())
        for name, view in layout.views(buffers).items():
            read_into(name, view.reshape(-1).view(np.uint8))
    return layout, buffers


def read_safetensors(path: Path) -> tuple[dict[str, str], dict[str, dict[str, Any]]]:
    """Return a file's metadata and the dtype, shape and data of its tensors; raise `DataError` where it has none."""
    with _open_safetensors(path) as (metadata, entries, read_into):
        for name, entry in entries.items():
            begin, end = entry["data_offsets"]
            entry["data"] = bytearray(end - begin)
            read_into(name, entry["data"])
    return metadata, entries


@contextmanager
def _open_safetensors(path: Path) -> Iterator[tuple[dict[str, str], dict[str, Any], Callable[[str, Any], None]]]:
    """Yield a file's metadata, its entries, and a function that reads one tensor into a buffer.

    The header is first checked against the real size of the file, so no claim in it can cost more memory than that.
    """
    import safetensors

    def read_into(name: str, buffer: Any) -> None:
        file.seek(start + entries[name]["data_offsets"][0])
        if file.readinto(buffer) != len(buffer):
            raise ValueError(f"tensor {name!r} is truncated")

    try:
        if path.exists() and not path.is_file():  # a device may never end
            raise DataError(path, "cannot be read: it is not a regular file", "Give a .safetensors file")
        with path.open("rb") as file:
            with safetensors.safe_open(path, "numpy"):
                pass
            entries = msgspec.json.decode(read_at_most(file, int.from_bytes(file.read(8), "little")))
            start = file.tell()
            yield entries.pop("__metadata__", None) or {}, entries, read_into
    except OSError as error:
        raise DataError(path, f"cannot be read: {error.strerror or error}") from error
    except MemoryError as error:
        problem = f"its {path.stat().st_size:,} bytes do not fit into memory"
        raise DataError(path, problem, "Free some, or raise the limit of this process") from error
    except (safetensors.SafetensorError, ValueError, msgspec.DecodeError) as error:
        hint = "Copy or save it again; convert a file of torch.save with safetensors.torch.save_file"
        raise DataError(path, f"is not a complete safetensors file: {error}", hint) from error


def _stored(metadata: Mapping[str, str], key: str, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(metadata[key], type=kind)
    except KeyError, msgspec.DecodeError:
        return None  # written by another program: the order of the file will do, and a model knows its parts


def write_tensors(path: Path, spec: Spec, buffers: Sequence[tuple[str, memoryview]]) -> None:
    """Write tensors that lie in one buffer for each dtype, in the order of `spec`.

    The widest dtype comes first, so that every tensor in the file is aligned to its width.
    """
    buffers = sorted(buffers, key=lambda item: -DTYPES[item[0]].itemsize)
    ends = accumulate((raw.nbytes for _, raw in buffers), initial=0)
    free = {dtype: start for (dtype, _), start in zip(buffers, ends, strict=False)}
    parts = {entry.name: entry.part for entry in spec if entry.part != "trained"}
    metadata = {_ORDER_KEY: [entry.name for entry in spec]} | ({_PARTS_KEY: parts} if parts else {})
    entries = {}
    for entry in spec:
        begin = free[entry.dtype]
        free[entry.dtype] = end = begin + entry.size * DTYPES[entry.dtype].itemsize
        entries[entry.name] = {
            "dtype": SAFETENSORS[entry.dtype], "shape": entry.shape, "data_offsets": [begin, end],
        }  # fmt: skip
    header = safetensors_header({key: msgspec.json.encode(value).decode() for key, value in metadata.items()}, entries)
    write_whole(path, [header, *(raw for _, raw in buffers)])


def safetensors_header(metadata: Mapping[str, str], entries: Mapping[str, Any]) -> bytes:
    """Return the length of the header and the header itself: JSON, padded to 8 bytes."""
    text = msgspec.json.encode({"__metadata__": metadata, **entries})
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
