"""What MessagePack does not know: arrays, `Tensors`, role ids and subclasses of plain types.

An array is left out of the MessagePack. In its place stands an extension that says its dtype and shape, and
which of the segments beside it has its bytes. The extension is recognised whatever type the receiver expects,
`Any` included.
"""

from __future__ import annotations

import math
import sys
import threading
import typing
from collections import Counter, OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec.msgpack import Ext

from rolecall.core.annotations import type_name
from rolecall.core.errors import RolecallError
from rolecall.core.python_internals import is_runtime_protocol
from rolecall.core.tensor_buffers import DTYPES, TensorSpec, name_dtype
from rolecall.core.tensors import Tensors
from rolecall.wire.serialization.devices import restore_device
from rolecall.wire.serialization.limits import DEFAULT_LIMITS, DecodingContext, Malformed

STORAGE: Mapping[str, np.dtype[Any]] = {**DTYPES, "complex64": np.dtype("c8"), "complex128": np.dtype("c16")}
"""The dtypes an array may have on the wire, and what holds them in numpy."""

TEXT = (np.str_, np.bytes_)
"""What numpy makes of a `str` and of `bytes`; they travel as these."""

_DIMENSIONS_MAX = 32  # what numpy 1 allows; numpy 2 allows 64
_BYTES_MAX = (1 << 63) - 1  # numpy counts bytes in 64 bits, those that an empty array would have included

_ADVICE = f"Convert it to one of {', '.join(STORAGE)}"
_ADVICE_BY_KIND = {
    **dict.fromkeys("US", "Send a list of text or bytes: `array.tolist()`"),
    **dict.fromkeys("mM", "Send it as text (`str(value)`) or as a number (`value.astype('int64')`)"),
}


class Unencodable(TypeError):
    """A value that cannot travel: what was found, and what to do instead."""

    def __init__(self, found: str, hint: str = "") -> None:
        super().__init__(found)
        self.found, self.hint = found, hint


def raw_parts(value: Any) -> tuple[str, npt.NDArray[Any]]:
    """Return the dtype (a key of `STORAGE`) of an array of numpy or torch, and its values in C order."""
    if not isinstance(value, np.ndarray | np.generic):
        return _torch_parts(value)
    if isinstance(value, np.ma.MaskedArray):
        raise Unencodable("numpy.ma.MaskedArray", "Send its data and its mask as two arrays")
    array = np.asarray(value)
    name = array.dtype.newbyteorder("=").name
    if name not in STORAGE:
        raise Unencodable(f"{_described(value)} of dtype {name}", _ADVICE_BY_KIND.get(array.dtype.kind, _ADVICE))
    # Not ascontiguousarray, which would turn a single value into an array of one dimension.
    return name, np.asarray(array, STORAGE[name], order="C")


def _torch_parts(value: Any) -> tuple[str, npt.NDArray[Any]]:
    torch = sys.modules["torch"]
    name = name_dtype(value.dtype)
    if name not in STORAGE or value.layout != torch.strided or value.is_meta:
        found = f"torch.Tensor of dtype {name}, {value.layout}, on {value.device}"
        raise Unencodable(found, f"Send a dense tensor. {_ADVICE}")
    value = value.detach().cpu().resolve_conj().resolve_neg().contiguous()
    if name == "bfloat16":
        return name, value.view(torch.int16).numpy().view(np.uint16)
    return name, value.numpy()


def _described(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def raw_bytes(array: npt.NDArray[Any]) -> memoryview:
    """Return the bytes of an array in C order, read-only and without a copy."""
    return array.reshape(-1).view(np.uint8).data.toreadonly()


def check_shape(dtype: str, shape: Sequence[int]) -> int:
    """Return how many bytes an array takes; raise `Malformed` where there cannot be such an array."""
    storage = STORAGE.get(dtype)
    if storage is None:
        raise Malformed(f"An array arrived with the unknown dtype {dtype[:40]!r}.")
    if len(shape) > _DIMENSIONS_MAX:
        raise Malformed(f"An array arrived with {len(shape)} dimensions; {_DIMENSIONS_MAX} are allowed.")
    if any(size < 0 for size in shape):
        raise Malformed(f"An array arrived with a negative dimension: {list(shape)}.")
    if math.prod(size or 1 for size in shape) * storage.itemsize > _BYTES_MAX:
        raise Malformed(f"An array arrived with an impossible shape: {list(shape)}.")
    return math.prod(shape) * storage.itemsize


def aligned(dtype: str, raw: bytes | memoryview) -> bytes | memoryview:
    """Return `raw`, or a copy of it where values of that dtype do not start at an address that suits them.

    Computing with unaligned arrays is slower, and sums come out with other last digits: numpy adds in another
    order.
    """
    storage = STORAGE[dtype]
    if not raw or len(raw) % storage.itemsize or np.frombuffer(raw, storage).flags.aligned:
        return raw
    return bytes(raw)


def array_from(dtype: str, shape: Sequence[int], raw: bytes | memoryview) -> npt.NDArray[Any]:
    """Return a read-only array of that dtype and shape over `raw` (see `aligned`); raises `Malformed`."""
    expected = check_shape(dtype, shape)
    raw = aligned(dtype, raw)
    if len(raw) != expected:
        raise Malformed(f"A {dtype} array {list(shape)} takes {expected:,} bytes, but {len(raw):,} arrived.")
    flat = np.frombuffer(raw, STORAGE[dtype]) if expected else np.empty(0, STORAGE[dtype])
    array = flat.reshape(shape)
    array.flags.writeable = False
    return array


def widened(bits: npt.NDArray[Any]) -> npt.NDArray[np.float32]:
    """Return bfloat16 values, given as their bits, as float32, which holds each of them exactly."""
    return (bits.astype(np.uint32) << np.uint32(16)).view(np.float32)


Segment: typing.TypeAlias = bytes | memoryview
_T = typing.TypeVar("_T")

# The codes of extensions; MessagePack itself has those below zero.
_TENSORS, _ARRAY, _TORCH, _ON_DEVICE, _TRAINABLE = 1, 2, 3, 4, 5
_COPIED_BYTES = 256 << 10  # as large as a payload can be that shares its chunk with others
_SPARED_BYTES = 256  # not worth an object of its own
_NUMPY = (np.ndarray, np.generic)
_UNWRAP: dict[type, typing.Callable[[Any], Any]] = {  # None and bool have no subclasses
    str: str.__str__,
    float: float.__float__,
    int: int.__int__,
    bytes: lambda value: bytes(memoryview(value)),
}


class _TensorsHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    first: int  # the segment of the first dtype; those of the others follow it
    spec: tuple[TensorSpec, ...]


class _ArrayHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    segment: int
    dtype: str
    shape: tuple[int, ...]


class _DeviceHeader(_ArrayHeader, frozen=True):
    device: str


_pack_header = msgspec.msgpack.Encoder().encode
_tensors_header = msgspec.msgpack.Decoder(_TensorsHeader)
_array_header = msgspec.msgpack.Decoder(_ArrayHeader)
_device_header = msgspec.msgpack.Decoder(_DeviceHeader)


# ---------------------------------------------------------------------------------- on the way out


class EncodingContext(threading.local):
    """Where the hook leaves the bytes of the arrays it meets in the value that this thread is encoding."""

    segments: list[Segment] | None = None
    dtypes: list[str] | None = None  # of the segments after the first, where someone wants to know
    keeps_torch = False
    shared: dict[int, tuple[Any, Any]] | None = None  # see `sharing_arrays`


outgoing = EncodingContext()


@contextmanager
def keeping_torch() -> Iterator[None]:
    """Encode tensors of torch so that they come back as such where no type is declared: for states, not messages."""
    before, outgoing.keeps_torch = outgoing.keeps_torch, True
    try:
        yield
    finally:
        outgoing.keeps_torch = before


@contextmanager
def sharing_arrays() -> Iterator[None]:
    """Encode and decode values that have arrays in common, and that do not change meanwhile.

    The same array or `Tensors` becomes the same segments, and the same segments become the same `Tensors`.
    """
    before = outgoing.shared, incoming.shared
    outgoing.shared, incoming.shared = {}, {}
    try:
        yield
    finally:
        outgoing.shared, incoming.shared = before


def _once(convert: typing.Callable[[Any], _T], value: Any) -> _T:
    shared = outgoing.shared
    if shared is None:
        return convert(value)
    if id(value) not in shared:
        shared[id(value)] = value, convert(value)  # the value is kept, so that no other gets its id
    return typing.cast(_T, shared[id(value)][1])


def enc_hook(value: Any) -> Any:
    """Return what stands for `value` in the MessagePack; raise `Unencodable` where nothing can."""
    if isinstance(value, Tensors):
        return _packed_tensors(value)
    if isinstance(value, TEXT) or (
        isinstance(value, np.generic) and value.dtype.kind in "biuf" and value.dtype.itemsize <= 8
    ):
        return value.item()
    if isinstance(value, _NUMPY) or is_torch(value):
        return _packed_array(value)
    for plain, unwrap in _UNWRAP.items():
        if isinstance(value, plain):
            return unwrap(value)
    raise Unencodable(type_name(type(value)))


def is_torch(value: object) -> bool:
    """Return whether `value` is a torch tensor; there is none where torch has not been imported."""
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    return tensor is not None and isinstance(value, tensor)


def _packed_tensors(value: Tensors) -> Ext:
    # Empty Tensors have no segment, and then it does not matter which one they name.
    first = [_leave(dtype, raw) for dtype, raw in _once(Tensors.buffers, value)][:1] or [0]
    return Ext(_TENSORS, _pack_header(_TensorsHeader(first[0], value.spec)))


def _packed_array(value: Any) -> Ext:
    dtype, shape, raw = _once(_array_parts, value)
    code = _TORCH if outgoing.keeps_torch and is_torch(value) else _ARRAY
    fields = _leave(dtype, raw), dtype, shape
    if code == _TORCH and ((is_trainable := value.requires_grad and value.is_leaf) or not value.is_cpu):
        return Ext(_TRAINABLE if is_trainable else _ON_DEVICE, _pack_header(_DeviceHeader(*fields, str(value.device))))
    return Ext(code, _pack_header(_ArrayHeader(*fields)))


def _array_parts(value: Any) -> tuple[str, tuple[int, ...], memoryview]:
    dtype, array = raw_parts(value)
    return dtype, array.shape, raw_bytes(array)


def _leave(dtype: str, raw: memoryview) -> int:
    """Put the bytes of an array beside the MessagePack, and return their place."""
    segments, dtypes = outgoing.segments, outgoing.dtypes
    if segments is None:
        raise RuntimeError("enc_hook works only within rolecall.wire.serialization.codec.pack")
    segments.append(raw)
    if dtypes is not None:
        dtypes.append(dtype)
    return len(segments) - 1


# ---------------------------------------------------------------------------------------------- on the way in


class Incoming(threading.local):
    """What a hook is to look at: msgspec has no other way to tell it."""

    message = DecodingContext((), DEFAULT_LIMITS)
    shared: dict[bytes, tuple[slice, Sequence[Segment], Tensors]] | None = None  # see `sharing_arrays`


incoming = Incoming()


def ext_hook(code: int, data: memoryview) -> Any:
    """Return the array or `Tensors` that an extension stands for; raise `Malformed` or `LimitExceeded`."""
    try:
        if code == _TENSORS:
            return _tensors_of(bytes(data))
        if code in (_ARRAY, _TORCH):
            array = _unpacked_array(_array_header.decode(data))
            return _as_torch(array) if code == _TORCH and "torch" in sys.modules else array
        if code in (_ON_DEVICE, _TRAINABLE):
            placed = _device_header.decode(data)
            array = _unpacked_array(placed)
            if "torch" not in sys.modules:
                return array
            return restore_device(_as_torch(array), placed.device, is_trainable=code == _TRAINABLE)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(f"The header of an array is damaged: {error}.") from None
    raise Malformed(f"MessagePack extension {code} is not known here.")


def _checked_header(data: bytes | memoryview) -> tuple[_TensorsHeader, tuple[str, ...]]:
    """Return the header of `Tensors`, and the dtypes of its segments."""
    header = _tensors_header.decode(data)
    for entry in header.spec:
        check_shape(entry.dtype, entry.shape)
    return header, tuple(dict.fromkeys(entry.dtype for entry in header.spec))


# A model comes again and again with the same header. Long ones are left out: nobody shall fill our memory.
_known_header = lru_cache(maxsize=32)(_checked_header)
_CACHED_MAX = 65_536


def _tensors_of(data: bytes) -> Tensors:
    shared, segments = incoming.shared, incoming.message.segments
    if shared is not None and data in shared:
        place, made_of, tensors = shared[data]
        if list(map(id, segments[place])) == list(map(id, made_of)):
            _count_tensors(len(tensors))
            return tensors
    header, dtypes = _known_header(data) if len(data) < _CACHED_MAX else _checked_header(data)
    tensors = _unpacked_tensors(header, dtypes)
    if shared is not None:
        place = slice(header.first, header.first + len(dtypes))
        shared[data] = place, segments[place], tensors
    return tensors


def _unpacked_tensors(header: _TensorsHeader, dtypes: tuple[str, ...]) -> Tensors:
    _count_tensors(len(header.spec))
    buffers = [(dtype, aligned(dtype, _segment(header.first + i))) for i, dtype in enumerate(dtypes)]
    try:
        return Tensors.from_buffers(header.spec, buffers)
    except RolecallError as error:
        raise Malformed(f"Tensors arrived that do not fit together: {error}") from error


def _unpacked_array(header: _ArrayHeader) -> npt.NDArray[Any]:
    _count_tensors(1)
    array = array_from(header.dtype, header.shape, _segment(header.segment))
    if header.dtype != "bfloat16":
        return array
    array = widened(array)
    array.flags.writeable = False
    incoming.message.bfloat16 += (array,)
    return array


def _count_tensors(more: int) -> None:
    message = incoming.message
    message.tensors += more
    message.limits.check("tensors", message.tensors)


def _segment(index: int) -> Segment:
    segments = incoming.message.segments
    if not 0 < index < len(segments):
        raise Malformed(f"An array should be in segment {index}, but there are {len(segments)} (from 0).")
    segment = segments[index]
    return bytes(segment) if _holds_more(segment) else segment


def _holds_more(segment: Segment) -> bool:
    """Return whether an array over a segment would keep much more memory than its own.

    Small messages share the buffer of a chunk, and small arrays that of a large message. A role that kept one of these
    arrays would keep all of it.
    """
    size = len(segment)
    if type(segment) is not memoryview or size > _COPIED_BYTES:
        return False
    return len(typing.cast(typing.Sized, segment.obj)) > 2 * size + _SPARED_BYTES


# ---------------------------------------------------------------------------------- into declared types


def dec_hook(hint: Any, found: Any) -> Any:
    """Return `found` as `hint`, a type that msgspec does not know; raise `TypeError` if it is not of it."""
    if type(found) is hint:
        return found
    target = typing.get_origin(hint) or hint
    if not isinstance(target, type):
        return found  # a TypeVar: nothing to check it by
    if typing.is_protocol(target) and not is_runtime_protocol(target):
        raise TypeError(f"{type_name(target)} is a Protocol without @runtime_checkable, and cannot be checked")
    if issubclass(target, np.ndarray):
        return _as_array(hint, target, found.cpu().numpy() if is_torch(found) else found)
    if issubclass(target, np.generic) and not issubclass(target, TEXT):
        return _as_scalar(target, found)
    if isinstance(found, target):
        return found
    if (torch := sys.modules.get("torch")) is not None:
        if target is torch.Tensor and isinstance(found, np.ndarray):
            return _as_torch(found)
        if target is torch.nn.Parameter and is_torch(found):  # in a state; in a message it would be a new parameter
            return target(found, found.requires_grad)
        if target is torch.Size and isinstance(found, list):
            return target(msgspec.convert(found, list[int]))
    if target in (OrderedDict, Counter) and isinstance(found, dict):
        keys, values, *_ = (*(typing.get_args(hint) or (Any,)), int if target is Counter else Any)
        try:
            return target(msgspec.convert(found, dict[keys, values], dec_hook=dec_hook))  # type: ignore[valid-type]
        except msgspec.ValidationError:  # whose path would replace that of the whole value
            raise _mismatch(hint, "other keys or values") from None
    if any(issubclass(target, plain) and isinstance(found, plain) for plain in _UNWRAP):
        return typing.cast(Any, target)(found)
    raise _mismatch(hint, type_name(type(found)))


def _mismatch(hint: Any, found: str) -> TypeError:
    # In the words of msgspec, which adds where in the value it was.
    return TypeError(f"Expected `{type_name(hint)}`, got `{found}`")


def _as_array(hint: Any, target: type, found: Any) -> npt.NDArray[Any]:
    if not isinstance(found, np.ndarray) or not isinstance(found, target):
        raise _mismatch(hint, type_name(type(found)))
    kind = _declared_scalar(hint)
    if kind is not None and not issubclass(found.dtype.type, kind):
        raise _mismatch(hint, f"ndarray of {found.dtype}")
    return found


def _declared_scalar(hint: Any) -> type[np.generic] | None:
    """Return `numpy.float32` for `NDArray[numpy.float32]`, and nothing for an array of any dtype."""
    dtype = next(iter(typing.get_args(hint)[1:]), None)
    scalar = next(iter(typing.get_args(dtype)), None)
    return scalar if isinstance(scalar, type) and issubclass(scalar, np.generic) else None


def _as_scalar(target: type[np.generic], found: Any) -> np.generic:
    if isinstance(found, int | float):
        found = np.asarray(found)
    if not isinstance(found, np.ndarray) or found.ndim:
        raise _mismatch(target, type_name(type(found)))
    scalar = found.dtype.type(found[()])
    if isinstance(scalar, target):
        return scalar
    fits = {"f": "iuf", "c": "iufc", "i": "iu", "u": "iu"}.get(_kind(target), "")
    converted = scalar.astype(target) if scalar.dtype.kind in fits else None
    if converted is None or (_kind(target) in "iu" and converted != scalar):
        raise _mismatch(target, f"{type_name(type(scalar))} {scalar}")
    return typing.cast(np.generic, converted)


def _kind(scalar: type[np.generic]) -> str:
    """Return numpy's letter for a kind of number; nothing for an abstract type like `numpy.floating`."""
    return np.dtype(scalar).kind if scalar.__name__ in STORAGE else ""


def _as_torch(found: npt.NDArray[Any]) -> Any:
    # A copy: torch has no read-only tensors, and whoever writes to one must not reach the bytes that arrived.
    torch = sys.modules["torch"]
    tensor = torch.from_numpy(found.copy())
    return tensor.to(torch.bfloat16) if any(found is each for each in incoming.message.bfloat16) else tensor
