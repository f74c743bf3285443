"""Keeps the values of `Tensors` on the GPU that has computed them, until something reads them on the host.

Roles see ordinary `Tensors`. Whatever needs their bytes, such as a message to another process, a checkpoint or a codec,
copies them to the host once. Sums and means run where they need fewer copies, with the same bits in both places.

Only arrays of floating-point numbers are resident. Scalars and integers, such as counters and the `step` of Adam, are
the "rest" and stay on the host.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from types import SimpleNamespace
from typing import Any, Final, cast
from weakref import WeakSet

import numpy as np
import torch

from rolecall.core.errors import ConfigError
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensor_buffers import DTYPES, Array, Layout, Part, TensorSpec, layout_of, name_dtype, to_array
from rolecall.core.tensors import Tensors

LIMIT: Final = "ROLECALL_RESIDENT_MB"
UNKNOWN_FREE_BYTES: Final = 1 << 30
"""What counts as the free memory of a device that does not report it."""
_COMPUTED: Final = ("float32", "bfloat16")
"""The dtypes in which torch rounds as numpy does."""

_lock = threading.RLock()  # the garbage collector may end a reservation in a thread that holds it
_uploading = threading.Lock()
_reserved = Counter[torch.device]()
_residents = WeakSet["Resident"]()


def capture(values: Mapping[str, Any], parts: Mapping[str, Part] | None = None) -> Tensors:
    """Return `Tensors(values, parts)`, on the device of the values if that has room for them."""
    devices = (value.device for value in values.values() if isinstance(value, torch.Tensor) and not value.is_cpu)
    if (device := next(devices, None)) is None:
        return Tensors(values, parts)
    rest = {name: to_array(name, value) for name, value in values.items() if not _is_float_array(value)}
    kinds = {name: (dtype, array.shape) for name, (dtype, array) in rest.items()}
    arrays = {name: value for name, value in values.items() if name not in rest}
    kinds |= {name: (name_dtype(value.dtype), tuple(value.shape)) for name, value in arrays.items()}
    layout = layout_of(tuple(TensorSpec(name, *kinds[name], (parts or {}).get(name, "trained")) for name in values))
    if arrays.keys() != {entry.name for entry in _list_arrays(layout)} or not (room := _reserve(device, layout)):
        return Tensors(values, parts)
    copies = {name: value.detach().to(device, copy=True) for name, value in arrays.items()}
    return Resident(layout, room, copies, {name: array.copy() for name, (_, array) in rest.items()}).wrap()


def copy_values(tensors: Tensors, device: torch.device | None = None) -> dict[str, torch.Tensor]:
    """Return `tensors.torch()`, without a detour through the host for values that are resident.

    With a `device` that has room, they become resident there first, so that the next use needs no upload.
    """
    arrays = _find_arrays(tensors)
    if arrays is None and device is not None and device.type != "cpu":
        arrays = _upload(tensors, device)
    if arrays is None:
        return tensors.torch()
    rest = _find_rest(tensors).torch()
    return {name: rest[name] if name in rest else arrays[name].to(device, copy=True) for name in tensors}


def _upload(tensors: Tensors, device: torch.device) -> dict[str, torch.Tensor] | None:
    layout = layout_of(tensors.spec)
    with _uploading:  # the clients of a round start from one model, at the same time
        if _find_arrays(tensors) is None and (room := _reserve(device, layout)):
            arrays = {entry.name: _read(tensors, entry, device) for entry in _list_arrays(layout)}
            tensors._resident = Resident(layout, room, arrays, dict(_find_rest(tensors)), tensors._buffers)
    return _find_arrays(tensors)


def release_all() -> None:
    """Move all resident values to the host, so that results hold no GPU memory and a forked process can read them."""
    if not _residents:  # without a GPU, no lock is taken that a forked process could find held
        return
    with _lock:
        residents = [*_residents]
    for resident in residents:
        resident.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=release_all)


class _Reservation:
    """Counts some bytes of a device as taken, for as long as it exists."""

    def __init__(self, device: torch.device, nbytes: int) -> None:
        self.device, self._nbytes, self._lock, self._reserved = device, nbytes, _lock, _reserved
        _reserved[device] += nbytes

    def __del__(self) -> None:
        with self._lock:  # the module's names may be gone at exit
            self._reserved[self.device] -= self._nbytes


def _reserve(device: torch.device, layout: Layout, itemsize: int | None = None) -> _Reservation | None:
    """Return room for the arrays of a layout, or None if they must stay on the host.

    Nothing is evicted: roles take turns, so each would push out the values that are needed next.
    """
    if device.type in ("cpu", "mps"):  # Apple's GPUs take one thread at a time, and any thread may read `Tensors`
        return None
    nbytes = sum(entry.size * (itemsize or DTYPES[entry.dtype].itemsize) for entry in _list_arrays(layout))
    if cast("int | None", device.index) is None:
        device = torch.device(device.type, torch.get_device_module(device).current_device())
    limit = _find_limit(device)
    with _lock:
        return _Reservation(device, nbytes) if nbytes and _reserved[device] + nbytes <= limit else None


def _find_limit(device: torch.device) -> float:
    """Return how many bytes may be resident: as many as stay free, which also holds if processes share the device."""
    if given := os.environ.get(LIMIT):
        if not given.isdecimal():
            raise ConfigError(LIMIT, f"it is {given!r}", hint="Give a whole number of megabytes, or unset it")
        return int(given) * 10**6
    try:
        return int(torch.get_device_module(device).mem_get_info(device)[0])
    except AttributeError, RuntimeError:
        return UNKNOWN_FREE_BYTES


class Resident:
    """The values of `Tensors` on a device, which nothing writes to; see `rolecall.core.tensors.DeviceValues`."""

    def __init__(
        self,
        layout: Layout,
        room: _Reservation,
        arrays: dict[str, torch.Tensor],
        rest: dict[str, Array],
        host: tuple[Array, ...] | None = None,
    ) -> None:
        self.device, self.rest, self.host = room.device, rest, host
        self.arrays: dict[str, torch.Tensor] | None = arrays
        self._layout = layout
        self._room: _Reservation | None = room
        self._downloading = threading.Lock()
        with _lock:
            _residents.add(self)

    def wrap(self) -> Tensors:
        """Return these values as `Tensors`."""
        return Tensors._of(self._layout, None, self)

    def download(self) -> tuple[Array, ...]:
        with self._downloading:
            if self.host is None:
                buffers = tuple(np.empty(size, DTYPES[dtype]) for dtype, size in self._layout.sizes.items())
                for name, view in self._layout.views(buffers).items():
                    if name in self.rest:
                        np.copyto(view, self.rest[name])
                    elif self.arrays is not None and view.size:
                        torch.from_numpy(view).view(self.arrays[name].dtype).copy_(self.arrays[name])
                for buffer in buffers:
                    buffer.flags.writeable = False
                self.host = buffers
            return self.host

    def release(self) -> None:
        """Keep the values on the host only."""
        self.download()
        self.arrays = self._room = None

    def isfinite(self) -> bool | None:
        if (arrays := self.arrays) is None or self.host is not None:
            return None
        is_finite = torch.stack([value.isfinite().all() for value in arrays.values()]).all()  # one wait for all
        return bool(is_finite) and _find_rest(self.wrap()).isfinite()

    def gather(self, layout: Layout, sources: Sequence[Tensors], names: Mapping[str, str] | None) -> Tensors | None:
        def find(entry: TensorSpec) -> tuple[Tensors, TensorSpec]:
            name = entry.name if names is None else names[entry.name]
            return next(each for each in reversed(sources) if name in each), TensorSpec(name, entry.dtype, entry.shape)

        found = {entry.name: find(entry) for entry in layout.spec}
        read = {name: each for name, each in found.items() if _is_resident(each[1])}
        if read and not self._saves_copies([*read.values()], layout):
            return None
        rest = {name: _read_rest(source, entry.name) for name, (source, entry) in found.items() if name not in read}
        if not read:
            return Tensors._of(layout, layout.filled(rest))
        if (room := _reserve(self.device, layout)) is None:
            return None
        return Resident(layout, room, {name: _read(*each, self.device) for name, each in read.items()}, rest).wrap()

    def combine(
        self, operands: Sequence[Tensors], op: Callable[[Any, Any], Any], number: float | None
    ) -> Tensors | None:
        def combine(entry: TensorSpec, left: torch.Tensor, right: torch.Tensor | None = None) -> torch.Tensor:
            left = left.float()
            result: torch.Tensor = op(left, right if number is None else _scalar(number, left))
            return result

        return self._compute(operands, combine, lambda left, right=number: left._combine(right, op, ""))

    def add_difference(self, operands: Sequence[Tensors]) -> Tensors | None:
        return self._compute(operands, lambda _, base, after, before: base + (after - before), Tensors.add_difference)

    def mean(self, operands: Sequence[Tensors], weights: Sequence[float], dtype: Any) -> Tensors | None:
        factors, total = [weight for weight in weights if weight], sum(weights)
        if len(set(factors)) == 1:
            factors, total = [1.0] * len(factors), len(factors)

        def average(entry: TensorSpec, *values: torch.Tensor) -> torch.Tensor:
            if entry.part == "frozen":
                return values[0]
            counted = (value.to(getattr(torch, dtype)) for value, weight in zip(values, weights, strict=True) if weight)
            terms = (value if factor == 1 else value * factor for value, factor in zip(counted, factors, strict=True))
            summed = reduce(torch.add, terms)
            return summed if total == 1 else summed / _scalar(total, summed)

        if dtype == "float64" and not _has_float64(self.device):
            return None
        return self._compute(operands, average, lambda *rest: Tensors.mean(rest, weights, dtype=dtype))

    def start_mean(self, first: Tensors) -> _RunningMean | None:
        layout = layout_of(first.spec)
        if self.host is not None or not _is_computable(layout) or not _has_float64(self.device):
            return None
        room = _reserve(self.device, layout, itemsize=8)
        return None if room is None else _RunningMean(layout, room)

    def _compute(
        self, operands: Sequence[Tensors], on_device: Callable[..., torch.Tensor], on_host: Callable[..., Tensors]
    ) -> Tensors | None:
        """Return `on_device(entry, *values)` for each array, and `on_host` of the rest, or None to use the host."""
        layout = layout_of(operands[0].spec)
        entries = _list_arrays(layout)
        read = [(each, entry) for each in operands for entry in entries]
        if not (
            _is_computable(layout) and self._saves_copies(read, layout) and (room := _reserve(self.device, layout))
        ):
            return None
        arrays = {
            entry.name: _narrow(on_device(entry, *(_read(each, entry, self.device) for each in operands)), entry)
            for entry in entries
        }
        return Resident(layout, room, arrays, dict(on_host(*map(_find_rest, operands)))).wrap()

    def _saves_copies(self, read: Sequence[tuple[Tensors, TensorSpec]], result: Layout) -> bool:
        """Return whether fewer values are uploaded than the host would download, and upload again as the result."""
        uploaded = sum(entry.size for source, entry in read if _find_arrays(source) is None)
        downloaded = sum(entry.size for source, entry in read if not _is_on_host(source))
        return uploaded < downloaded + sum(entry.size for entry in _list_arrays(result))


class _RunningMean:
    """What `RunningMean` does, with the sums on a device."""

    def __init__(self, layout: Layout, room: _Reservation) -> None:
        self._layout, self._room = layout, room
        self._sums: dict[str, torch.Tensor] = {}
        self._rest = RunningMean()

    def add(self, tensors: Tensors, weight: float, factor: float | None, rescale: float | None) -> None:
        self._rest.add(_find_rest(tensors), weight)
        for entry in _list_arrays(self._layout):
            if (summed := self._sums.get(entry.name)) is None:
                self._sums[entry.name] = _read(tensors, entry, self._room.device).double()
            elif entry.part != "frozen":
                value = _read(tensors, entry, self._room.device).double()
                if rescale is not None:
                    summed *= rescale
                summed += value if factor is None else value * factor

    def result(self, divisor: float) -> Tensors:
        means: dict[str, Any] = self._rest.result().torch()
        for entry in _list_arrays(self._layout):
            summed = self._sums[entry.name]
            means[entry.name] = _narrow(summed if entry.part == "frozen" else summed / _scalar(divisor, summed), entry)
        spec = self._layout.spec
        return capture({entry.name: means[entry.name] for entry in spec}, {entry.name: entry.part for entry in spec})


def _is_float_array(value: object) -> bool:
    if not isinstance(value, torch.Tensor) or value.layout != torch.strided:
        return False
    return value.is_floating_point() and value.ndim > 0


def _is_resident(entry: TensorSpec) -> bool:
    return "float" in entry.dtype and bool(entry.shape)


def _list_arrays(layout: Layout) -> list[TensorSpec]:
    return [entry for entry in layout.spec if _is_resident(entry)]


def _is_computable(layout: Layout) -> bool:
    return all(entry.dtype in _COMPUTED and entry.part != "counter" for entry in _list_arrays(layout))


def _has_float64(device: torch.device) -> bool:
    try:
        torch.zeros(1, dtype=torch.float64, device=device)
    except TypeError, RuntimeError:
        return False
    return True


def _find_arrays(tensors: Tensors) -> dict[str, torch.Tensor] | None:
    return tensors._resident.arrays if isinstance(tensors._resident, Resident) else None


def _is_on_host(tensors: Tensors) -> bool:
    return not isinstance(tensors._resident, Resident) or tensors._resident.host is not None


def _read(tensors: Tensors, entry: TensorSpec, device: torch.device) -> torch.Tensor:
    """Return an array of `tensors` on a device; the caller must not write to it."""
    if (arrays := _find_arrays(tensors)) is not None:
        return arrays[entry.name].to(device)
    return view_as_torch(tensors[entry.name], getattr(torch, entry.dtype)).to(device)


def _read_rest(tensors: Tensors, name: str) -> Array:
    if isinstance(tensors._resident, Resident):
        return tensors._resident.rest[name]
    return tensors[name].copy()  # a view would keep the whole buffer


def _find_rest(tensors: Tensors) -> Tensors:
    layout = layout_of(tuple(entry for entry in tensors.spec if not _is_resident(entry)))
    return Tensors._of(layout, layout.filled({name: _read_rest(tensors, name) for name in layout.places}))


def _narrow(value: torch.Tensor, entry: TensorSpec) -> torch.Tensor:
    return value.float().to(getattr(torch, entry.dtype))


def _scalar(number: float, like: torch.Tensor) -> torch.Tensor:
    """Return a number on the device: CUDA divides by one of the host by multiplying with its rounded inverse."""
    return torch.full((), number, dtype=like.dtype, device=like.device)


def view_as_torch(array: Array, dtype: torch.dtype) -> torch.Tensor:
    """Return a tensor over the memory of an array, also of a read-only one, which torch would warn of."""
    interface = array.__array_interface__
    unlocked = SimpleNamespace(owner=array, __array_interface__=interface | {"data": (interface["data"][0], False)})
    return torch.from_numpy(np.asarray(unlocked)).view(dtype)  # numpy has bfloat16 as its bits
