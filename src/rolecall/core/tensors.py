"""`Tensors`: an immutable, ordered set of named arrays, the form in which models go from role to role.

All arrays of one dtype lie in one flat buffer, in the order of their names, so that adding, averaging, hashing and
sending a model are a few operations on long vectors. torch is optional: its tensors are accepted where it is loaded.
"""

from __future__ import annotations

import hashlib
import math
import operator
import os
from collections.abc import Buffer, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, Self, SupportsFloat, TypeAlias, cast

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.core.errors import CallerError, WrongType, nearest
from rolecall.core.file_formats import warn_of_other_format
from rolecall.core.imports import require_package
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import (
    DTYPES,
    Array,
    Layout,
    Part,
    Spec,
    TensorSpec,
    add_difference,
    check_compatible,
    checked_weights,
    chunks,
    is_finite,
    layout_of,
    mean_of,
    narrow,
    read_tensors,
    reduced,
    squared_distances,
    to_array,
    widen,
    write_tensors,
)

if TYPE_CHECKING:
    import torch

_Buffers: TypeAlias = "tuple[Array, ...] | Callable[[], Tensors] | None"
"""The values on the host, a function that computes them on first use, or None if they are on a GPU."""


class DeviceMean(Protocol):
    """The sums of a `RunningMean` on a GPU."""

    def add(self, tensors: Tensors, weight: float, factor: float | None, rescale: float | None) -> None:
        """Multiply the sums by `rescale`, and add `factor * tensors`; None stands for 1."""
        ...

    def result(self, divisor: float) -> Tensors: ...


class DeviceValues(Protocol):
    """The values of `Tensors` on a GPU. A method returns None to leave its work to the host."""

    def download(self) -> tuple[Array, ...]:
        """Return the buffers on the host, where they are copied once."""
        ...

    def isfinite(self) -> bool | None: ...

    def gather(self, layout: Layout, sources: Sequence[Tensors], names: Mapping[str, str] | None) -> Tensors | None:
        """Return each tensor of a layout from the last source that has it, under the name that `names` gives."""
        ...

    def combine(
        self, operands: Sequence[Tensors], op: Callable[[Any, Any], Any], number: float | None
    ) -> Tensors | None:
        """Return `op` of two operands, or of one and a number."""
        ...

    def add_difference(self, operands: Sequence[Tensors]) -> Tensors | None: ...

    def mean(self, operands: Sequence[Tensors], weights: Sequence[float], dtype: str) -> Tensors | None: ...

    def start_mean(self, first: Tensors) -> DeviceMean | None: ...


class Tensors(Mapping[str, Array]):
    """An immutable, ordered set of named arrays.

    `Tensors({"w": array, ...})` copies numpy arrays or torch tensors, from any device. `t["w"]` is a read-only numpy
    view, and `t.torch()` returns writable torch tensors. `+ - * /` work with a number, or with `Tensors` of equal
    names, dtypes and shapes, and keep the dtypes: each operation rounds integers and booleans, and may overflow them,
    so average with `mean`. `t["w"]` shows bfloat16 as raw `uint16` bits, but arithmetic uses its values.

    `parts` sets each tensor's `Part`, by default `trained`. Only trained tensors count in `norm` and `distance`, and
    `mean` does not average frozen tensors and counters.

    `==` compares names, dtypes, shapes and values, so NaN differs from itself; `digest()` compares bits. The hash is by
    identity.

    The results of a model on a GPU stay there until their values are read.
    """

    __slots__ = ("__weakref__", "_finite", "_host", "_layout", "_resident", "_views")
    __array_ufunc__ = None  # numpy scalars on the left leave arithmetic to __radd__ and its kin

    _layout: Layout
    _host: _Buffers
    _resident: DeviceValues | None
    _views: dict[str, Array] | None
    _finite: bool | None

    def __init__(self, arrays: Mapping[str, Any], parts: Mapping[str, Part] | None = None) -> None:
        given = parts or {}
        if isinstance(arrays, Tensors):  # whose views show neither bfloat16 nor the parts
            sources = {entry.name: (entry.dtype, arrays[entry.name]) for entry in arrays.spec}
            given = {entry.name: entry.part for entry in arrays.spec} | dict(given)
        else:
            sources = {_name(name): to_array(name, value) for name, value in arrays.items()}
        if unknown := next((name for name in given if name not in sources), None):
            raise CallerError(f"Tensors: parts names {unknown!r}, which is not a tensor.{nearest(unknown, sources)}")
        spec = (TensorSpec(n, dtype, a.shape, given.get(n, "trained")) for n, (dtype, a) in sources.items())
        layout = layout_of(tuple(spec))
        self._adopt(layout, layout.filled({name: array for name, (_, array) in sources.items()}))

    # ------------------------------------------------------------------------------------- other constructors

    @classmethod
    def from_buffers(cls, spec: Sequence[TensorSpec], buffers: Sequence[tuple[str, Buffer]]) -> Self:
        """Return tensors that view `buffers` without a copy; the inverse of `spec` and `buffers()`.

        `buffers` has one (dtype, bytes) pair for each dtype, in order of first appearance in `spec`. The caller must
        not write to them afterwards. Raises `WrongType` if they do not match the spec.
        """
        layout = layout_of(tuple(spec))
        found = [dtype for dtype, _ in buffers]
        if found != list(layout.sizes):
            raise WrongType("Tensors.from_buffers", f"buffers of {list(layout.sizes)}", str(found))
        arrays = tuple(_over(dtype, raw, layout.sizes[dtype]) for dtype, raw in buffers)
        return cls._of(layout, arrays)

    @classmethod
    def from_flat(cls, spec: Sequence[TensorSpec], flat: npt.ArrayLike) -> Self:
        """Return tensors of `spec` with the values of a vector, in the order of the property `flat`.

        Copies and converts to the dtypes of the spec. Raises `WrongType` for another length.
        """
        layout = layout_of(tuple(spec))
        return cls._of(layout, layout.split(flat))

    def like(self, flat: npt.ArrayLike) -> Self:
        """Return tensors of this spec with the values of the vector `flat` (see `from_flat`)."""
        return self._of(self._layout, self._layout.split(flat))

    @classmethod
    def mean(
        cls,
        tensors: Iterable[Tensors],
        weights: Iterable[float] | None = None,
        *,
        dtype: Literal["float64", "float32"] = "float64",
    ) -> Self:
        """Return the (weighted) mean of tensors of equal names, dtypes and shapes, with the parts of the first.

        It sums in the given order in float64 and rounds once, so the result is the same on every engine. Weights must
        be finite, non-negative and not all zero. Frozen tensors come from the first, and counters take their maximum.

        `dtype="float32"` rounds at each step, unless the tensors are float64, and takes a third of the time. Use it for
        a few tensors, such as a node and its neighbours.
        """
        items = cls._of_one_spec(tensors, "Tensors.mean", "average")
        factors, layout = checked_weights(weights, len(items)), items[0]._layout
        if len(items) == 1:
            return cls._of(layout, items[0]._host, items[0]._resident)
        if (device := _find_device(items)) and (found := device.mean(items, factors, dtype)) is not None:
            may_overflow = dtype == "float32" and "statistics" in layout.parts  # a mask of the smallest float32 does
            if not may_overflow or found.isfinite():
                return cast("Self", found)
        columns = zip(layout.sizes, *(item._buffers for item in items), strict=True)
        means = tuple(mean_of(layout, kind, arrays, factors, dtype) for kind, *arrays in columns)
        return cls._of(layout, means)

    @classmethod
    def reduce(cls, tensors: Iterable[Tensors], function: Callable[[Array], Array]) -> Self:
        """Apply `function` elementwise across `tensors`, which must have equal specs.

        `function` gets a float64 array with one row for each of `tensors` and a block of the values as columns, and
        returns one number for each column. The result is rounded once.
        """
        items = cls._of_one_spec(tensors, "Tensors.reduce", "reduce")
        columns = zip(items[0]._layout.sizes, *(item._buffers for item in items), strict=True)
        return cls._of(items[0]._layout, tuple(reduced(dtype, arrays, function) for dtype, *arrays in columns))

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Read a safetensors file, written by `save` or by any other program.

        Raises `DataError` when it is missing, damaged, or holds a dtype that `DTYPES` does not list.
        """
        return cls._of(*read_tensors(Path(path)))

    @classmethod
    def _of(cls, layout: Layout, buffers: _Buffers, resident: DeviceValues | None = None) -> Self:
        made = cls.__new__(cls)
        made._adopt(layout, buffers, resident)
        return made

    def _adopt(self, layout: Layout, buffers: _Buffers, resident: DeviceValues | None = None) -> None:
        """Take ownership of `buffers` (one flat array per dtype of the layout) and freeze them."""
        for buffer in () if callable(buffers) else buffers or ():
            buffer.flags.writeable = False
        self._layout, self._host, self._resident, self._views, self._finite = layout, buffers, resident, None, None

    @property
    def _buffers(self) -> tuple[Array, ...]:
        if callable(host := self._host):
            self._host = host = host()._buffers
        return cast("DeviceValues", self._resident).download() if host is None else host

    def _gather(self, layout: Layout, *others: Tensors, names: Mapping[str, str] | None = None) -> Self | None:
        sources: tuple[Tensors, ...] = (self, *others)
        device = _find_device(sources)
        return cast("Self | None", device and device.gather(layout, sources, names))

    @staticmethod
    def _of_one_spec(tensors: Iterable[Tensors], where: str, purpose: str) -> list[Tensors]:
        items = list(tensors)
        if not items:
            raise CallerError(f"{where}: there is nothing to {purpose}. Give at least one Tensors.")
        first = _require_tensors(items[0], where)
        for item in items[1:]:
            first._require_equal_spec(item, where)
        return items

    # ------------------------------------------------------------------------------------------ reading

    def __getitem__(self, name: str) -> Array:
        if self._views is None:
            self._views = self._layout.views(self._buffers)
        try:
            return self._views[name]
        except KeyError:
            raise KeyError(f"There is no tensor {name!r}.{nearest(str(name), self._layout.places)}") from None

    def __iter__(self) -> Iterator[str]:
        return iter(self._layout.places)

    def __len__(self) -> int:
        return len(self._layout.spec)

    def __contains__(self, name: object) -> bool:
        return name in self._layout.places

    @property
    def spec(self) -> Spec:
        """The name, dtype, shape and part of each tensor, in order."""
        return self._layout.spec

    @property
    def size(self) -> int:
        """The number of values in all tensors."""
        return sum(self._layout.sizes.values())

    @property
    def nbytes(self) -> int:
        """The number of bytes in all tensors."""
        return self._layout.nbytes

    @property
    def flat(self) -> Array:
        """All values as one read-only vector, dtype by dtype in the order in which these first appear.

        Of a single dtype that numpy knows, it is a view. Otherwise it is a copy, in a dtype that holds them all:
        float32 for bfloat16.
        """
        if not self._buffers:
            return np.empty(0, np.float32)
        pairs = zip(self._layout.sizes, self._buffers, strict=True)
        numbers = [widen(dtype, buffer) if dtype == "bfloat16" else buffer for dtype, buffer in pairs]
        vector = numbers[0].view() if len(numbers) == 1 else np.concatenate(numbers)
        vector.flags.writeable = False
        return vector

    def only(self, *parts: Part) -> Self:
        """Return the tensors that belong to one of `parts`; `self` if all do."""
        layout = self._layout.only(parts)
        if layout is self._layout:
            return self
        if (found := self._gather(layout)) is not None:
            return found
        triples = zip(self._layout.sizes, self._buffers, self._layout.runs(parts), strict=True)
        kept = {dtype: np.concatenate([buffer[run] for run in runs]) for dtype, buffer, runs in triples if runs}
        return self._of(layout, tuple(kept[dtype] for dtype in layout.sizes))

    def replace(self, other: Tensors) -> Self:
        """Return these tensors with those of the same names replaced by `other`'s.

        Raises `WrongType` if `other` has an unknown name, or another dtype or shape.
        """
        if not len(other):
            return self
        if _require_tensors(other, "Tensors.replace")._layout.signature == self._layout.signature:
            return self._of(self._layout, other._host, other._resident)
        mine = {entry.name: entry for entry in self.spec}
        for entry in other.spec:
            if entry.name not in mine or entry.signature != mine[entry.name].signature:
                expected = f"{entry.name!r} {mine[entry.name]}" if entry.name in mine else "an existing tensor"
                raise WrongType("Tensors.replace", expected, f"{entry.name!r} {entry}")
        if (found := self._gather(self._layout, other)) is not None:
            return found
        touched = other._layout.sizes
        pairs = zip(self._layout.sizes, self._buffers, strict=True)
        buffers = tuple(buffer.copy() if dtype in touched else buffer for dtype, buffer in pairs)
        views = self._layout.views(buffers)
        for name, array in other.items():
            np.copyto(views[name], array)
        return self._of(self._layout, buffers)

    def select(self, names: Mapping[str, str]) -> Self:
        """Return the tensors named by the keys of `names`, renamed to its values; they keep no others in memory."""
        chosen = (entry for entry in self.spec if entry.name in names)
        layout = layout_of(tuple(msgspec.structs.replace(entry, name=names[entry.name]) for entry in chosen))
        if (found := self._gather(layout, names={new: old for old, new in names.items() if old in self})) is not None:
            return found
        if len(layout.spec) == len(self):  # only the names differ, and buffers are immutable
            return self._of(layout, self._buffers)
        return self._of(layout, layout.filled({new: self[old] for old, new in names.items() if old in self}))

    def __or__(self, other: Tensors) -> Self:
        """Return the tensors of both; of two that have one name, that of `other` counts, as with dicts."""
        if not len(other):
            return self
        if not len(self) and type(other) is type(self):
            return other
        layout = _joined_layout(self, other)
        if (found := self._gather(layout, other)) is not None:
            return found
        return self._of(layout, layout.filled({**self, **other}))

    def of_spec(self, spec: Spec, where: str) -> Self:
        """Return these tensors with the parts of `spec`, without a copy.

        Raises `WrongType`, with `where` and the first difference, if names, dtypes or shapes differ.
        """
        self.require_spec(spec, where)
        return self if self.spec == spec else self._of(layout_of(spec), self._host, self._resident)

    def buffers(self) -> list[tuple[str, memoryview]]:
        """Return the raw bytes of each dtype, read-only and without a copy (see `from_buffers`)."""
        raw = (buffer.view(np.uint8).data for buffer in self._buffers)
        return list(zip(self._layout.sizes, raw, strict=True))

    def torch(self) -> dict[str, torch.Tensor]:
        """Return copies as torch tensors, which may be written; they share one storage for each dtype."""
        torch = require_torch("Tensors.torch()")
        copies = tuple(buffer.copy() for buffer in self._buffers)
        dtypes = {s.name: getattr(torch, s.dtype) for s in self.spec}
        return {name: torch.from_numpy(view).view(dtypes[name]) for name, view in self._layout.views(copies).items()}

    def digest(self) -> str:
        """Return a hash (32 hexadecimal digits, BLAKE2b) of names, dtypes, shapes and bytes."""
        digest = hashlib.blake2b(msgspec.msgpack.encode(self._layout.signature), digest_size=16)
        for _, raw in self.buffers():
            digest.update(raw)
        return digest.hexdigest()

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a safetensors file atomically."""
        warn_of_other_format(Path(path), "safetensors", ".safetensors")
        write_tensors(Path(path), self.spec, self.buffers())

    # ------------------------------------------------------------------------------------------ arithmetic

    def __add__(self, other: Tensors | SupportsFloat) -> Self:
        return self._combine(other, operator.add, "+")

    def __sub__(self, other: Tensors | SupportsFloat) -> Self:
        return self._combine(other, operator.sub, "-")

    def __mul__(self, other: Tensors | SupportsFloat) -> Self:
        return self._combine(other, operator.mul, "*")

    def __truediv__(self, other: Tensors | SupportsFloat) -> Self:
        return self._combine(other, operator.truediv, "/")

    def __radd__(self, other: SupportsFloat) -> Self:
        return self._combine(other, operator.add, "+")

    def __rsub__(self, other: SupportsFloat) -> Self:
        return self._combine(other, lambda mine, theirs: theirs - mine, "-")

    def __rmul__(self, other: SupportsFloat) -> Self:
        return self._combine(other, operator.mul, "*")

    def __rtruediv__(self, other: SupportsFloat) -> Self:
        return self._combine(other, lambda mine, theirs: theirs / mine, "/")

    def __neg__(self) -> Self:
        return self._combine(-1, operator.mul, "*")

    def _combine(self, other: Tensors | SupportsFloat, op: Callable[[Any, Any], Any], symbol: str) -> Self:
        operands: list[Tensors]
        if isinstance(other, Tensors):
            self._require_equal_spec(other, f"Tensors {symbol} Tensors")
            operands, number = [self, other], None
        elif (number := _number(other)) is None:
            return cast("Self", NotImplemented)
        else:
            operands = [self]
        if (device := _find_device(operands)) and (found := device.combine(operands, op, number)) is not None:
            return cast("Self", found)
        right = map(widen, self._layout.sizes, operands[1]._buffers) if number is None else repeat(number)
        left: Iterable[Array] = map(widen, self._layout.sizes, self._buffers)
        if number and not 2**-14 <= abs(number) <= 65_504:  # numpy would convert the number to float16 first
            left = (each.astype(np.float32) if each.dtype == np.float16 else each for each in left)
        results = map(narrow, self._layout.sizes, map(op, left, right))
        return self._of(self._layout, tuple(results))

    def add_difference(self, after: Tensors, before: Tensors) -> Self:
        """Return `self + (after - before)`, bit for bit, without the memory for the difference."""
        self._require_equal_spec(after, "Tensors.add_difference")
        self._require_equal_spec(before, "Tensors.add_difference")
        operands = (self, after, before)
        if (device := _find_device(operands)) and (found := device.add_difference(operands)) is not None:
            return cast("Self", found)
        buffers = map(add_difference, self._layout.sizes, self._buffers, after._buffers, before._buffers)
        return self._of(self._layout, tuple(buffers))

    def norm(self) -> float:
        """Return the Euclidean norm of the trained tensors, summed in float64."""
        return math.sqrt(sum(float(np.sum(np.square(part))) for part in self._float64_chunks("trained")))

    def distance(self, other: Tensors) -> float:
        """Return the Euclidean distance between the trained tensors of two equal specs, computed in float64."""
        self._require_equal_spec(other, "Tensors.distance")
        theirs = other.of_spec(self.spec, "Tensors.distance")
        pairs = zip(self._float64_chunks("trained"), theirs._float64_chunks("trained"), strict=True)
        return math.sqrt(sum(float(np.sum(np.square(mine - theirs))) for mine, theirs in pairs))

    @classmethod
    def _squared_distances(cls, tensors: Iterable[Tensors]) -> Array:
        """Return the matrix of the squares of `distance`, in a fraction of the time that all pairs would take."""
        items = cls._of_one_spec(tensors, "Tensors.distance", "compare")
        return squared_distances(items[0]._layout, [item._buffers for item in items])

    def isfinite(self) -> bool:
        """Return whether no value is infinite or NaN; the answer is cached."""
        if self._finite is None and self._resident is not None:
            self._finite = self._resident.isfinite()
        if self._finite is None:
            self._finite = all(map(is_finite, self._layout.sizes, self._buffers))
        return self._finite

    def allclose(self, other: Tensors, *, rtol: float = 1e-5, atol: float = 1e-8) -> bool:
        """Return whether `|self - other| <= atol + rtol * |other|` holds everywhere."""
        self._require_equal_spec(other, "Tensors.allclose")
        pairs = zip(self._float64_chunks(), other._float64_chunks(), strict=True)
        return all(np.allclose(mine, theirs, rtol=rtol, atol=atol) for mine, theirs in pairs)

    def _float64_chunks(self, *parts: Part) -> Iterator[Array]:
        """Yield the values of these parts, or all, some at a time."""
        for dtype, buffer, runs in zip(self._layout.sizes, self._buffers, self._layout.runs(parts), strict=True):
            for run in runs:
                for part in chunks(run):
                    yield widen(dtype, buffer[part]).astype(np.float64)

    def require_spec(self, spec: Spec, where: str) -> None:
        """Raise `WrongType`, with `where` and the first difference, if names, dtypes or shapes differ from `spec`."""
        check_compatible(spec, self.spec, where)

    def _require_equal_spec(self, other: Tensors, where: str) -> None:
        if _require_tensors(other, where)._layout is not self._layout:
            other.require_spec(self.spec, where)

    # ------------------------------------------------------------------------------------------ a value

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Tensors):
            return NotImplemented
        if self._layout.signature != other._layout.signature:
            return False
        wide = (map(widen, t._layout.sizes, t._buffers) for t in (self, other))
        return all(map(np.array_equal, *wide))

    __hash__ = object.__hash__

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return self._of, (self._layout, self._buffers)  # without what is on a GPU

    def __repr__(self) -> str:
        arrays = f"{len(self)} array{'' if len(self) == 1 else 's'}"
        dtypes = "+".join(self._layout.sizes) or "empty"
        return f"Tensors({arrays}, {self.size:,} values, {dtypes}, {_readable_size(self.nbytes)})"


# ------------------------------------------------------------------------------------------------------------- sources


def order_like(found: Tensors, model: Tensors) -> Tensors:
    """Return `found` in the order of `model` if only their order differs, as after JAX has sorted a dict."""
    if not all(isinstance(each, Tensors) for each in (found, model)) or found._layout is model._layout:
        return found
    mine, theirs = found._layout.signature, model._layout.signature
    return model.replace(found) if mine != theirs and set(mine) == set(theirs) else found


def find_not_finite(tensors: Tensors) -> str:
    """Return the name of the first tensor with an infinite value or NaN; there must be one."""
    return next(entry.name for entry in tensors.spec if not is_finite(entry.dtype, tensors[entry.name].reshape(-1)))


def join_lazily(first: Tensors, second: Tensors) -> Tensors:
    """Return `first | second`, which takes no memory on the host until its values are read."""
    if _find_device((first, second)):
        return first | second
    return Tensors._of(_joined_layout(first, second), lambda: first | second)


def _joined_layout(first: Tensors, second: Tensors) -> Layout:
    return layout_of(tuple({entry.name: entry for entry in (*first.spec, *second.spec)}.values()))


def _find_device(operands: Iterable[Tensors]) -> DeviceValues | None:
    for each in operands:
        if each._resident is not None:
            return each._resident
    return None


def _name(name: object) -> str:
    if not isinstance(name, str):
        raise WrongType("the name of a tensor", "str", type(name).__name__)
    return name


def _require_tensors(value: object, where: str) -> Tensors:
    if not isinstance(value, Tensors):
        raise WrongType(where, "Tensors", type(value).__name__)
    return value


def _over(dtype: str, raw: Buffer, size: int) -> Array:
    view = memoryview(raw)
    expected = size * DTYPES[dtype].itemsize
    if view.nbytes != expected:
        raise WrongType(f"Tensors.from_buffers: {dtype}", f"{expected:,} bytes", f"{view.nbytes:,}")
    return np.frombuffer(view, DTYPES[dtype]) if size else np.empty(0, DTYPES[dtype])


def _number(value: object) -> int | float | None:
    """Return `value` as a Python number, which unlike a numpy one never changes the dtype of an array."""
    if isinstance(value, np.ndarray | np.generic):  # np.float64 is a float too
        return cast("int | float", value.item()) if value.ndim == 0 and value.dtype.kind in "iufb" else None
    return found if isinstance(found := python_number(value), int | float) else None


def require_torch(needed_for: str) -> Any:
    """Return the module `torch`; raise `MissingDependency` where it is not installed."""
    with require_package("torch", needed_for=needed_for, extra="torch"):
        import torch
    return torch


def _readable_size(count: int) -> str:
    if count < 1000:
        return f"{count} B"
    power = min(int(math.log10(count)) // 3, 4)
    return f"{count / 1000**power:.1f} {('B', 'kB', 'MB', 'GB', 'TB')[power]}"
