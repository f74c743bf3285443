"""What a codec is, what it sends, and the base class of codecs that compress one vector."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, Protocol, runtime_checkable

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec import structs

from rolecall.core.attributes import find_changed, mark_attributes
from rolecall.core.errors import CallerError, ConfigError, WrongType, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.core.tensor_buffers import DTYPES, Array, Spec, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.vectors import VectorPlan, plan_of
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.user_parts import call_part


class MalformedUpdate(CallerError):
    """Raised when a message cannot be decoded. The role that receives it excludes the sender."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"the encoded update is malformed: {problem}")


class Encoded(msgspec.Struct, frozen=True, array_like=True):
    """A message as it is sent: named numpy arrays and named byte strings.

    It comes from another node, so read it with `array` and `blob`, which raise `MalformedUpdate`.
    """

    arrays: dict[str, npt.NDArray[Any]] = {}
    blobs: dict[str, bytes] = {}

    def __post_init__(self) -> None:
        """Turn numbers, such as a scale, into arrays of one value: only arrays can be sent to another process."""
        entries: Any = self.arrays
        for name, value in entries.items() if isinstance(entries, dict) else ():
            if isinstance(value, np.generic | int | float):
                entries[name] = np.array([value])

    @property
    def nbytes(self) -> int:
        """The size of the contents. Names and headers add about 20 bytes for each entry on the wire."""
        return sum(array.nbytes for array in self.arrays.values()) + sum(map(len, self.blobs.values()))

    def array(self, name: str, dtype: npt.DTypeLike, size: int | None = None) -> Array:
        """Return an array of this dtype, and of this size if one is given, as a vector, whatever its shape was."""
        found = self.arrays.get(name)
        if not isinstance(found, np.ndarray):
            raise MalformedUpdate(f"it has no array {name!r}")
        if found.dtype != dtype or size not in (None, found.size):
            expected = f"{np.dtype(dtype)} [{'n' if size is None else size}]"
            raise MalformedUpdate(f"array {name!r} is {found.dtype} {list(found.shape)}, expected {expected}")
        return found if found.ndim == 1 else found.reshape(-1)

    def blob(self, name: str, size: int | None = None) -> bytes:
        """Return a byte string, of this length if one is given."""
        found = self.blobs.get(name)
        if not isinstance(found, bytes):
            raise MalformedUpdate(f"it has no bytes {name!r}")
        if size not in (None, len(found)):
            raise MalformedUpdate(f"{name!r} has {len(found):,} bytes, expected {size:,}")
        return found

    def __or__(self, other: Encoded) -> Encoded:
        """Return the entries of both, whose names must differ."""
        if twice := (self.arrays.keys() & other.arrays.keys()) | (self.blobs.keys() & other.blobs.keys()):
            raise ConfigError("Encoded", f"two parts of a codec both send {min(twice)!r}", hint="Rename one entry")
        return Encoded(self.arrays | other.arrays, self.blobs | other.blobs)


@runtime_checkable
class UpdateCodec(Protocol):
    """Turns an update, which is the difference of two models, into a message and back.

    Both methods are pure functions and may run in any thread: what a sender remembers is in `state`, and random numbers
    come from `rng`. A codec that keeps every value approximately, and so can also encode a model itself, says so with
    the attribute `encodes_models = True`.
    """

    def encode(self, delta: Tensors, state: Tensors | None, rng: np.random.Generator) -> tuple[Encoded, Tensors | None]:
        """Return the message and the sender's next state; the first state is None."""
        ...

    def decode(self, encoded: Encoded, like: Tensors) -> Tensors:
        """Return the update, with the names, dtypes and shapes of `like`; raise `MalformedUpdate`."""
        ...


Codec = UpdateCodec  # the public name; in errors, the class's own tells it from the wire's codec of any value


class VectorCodec(ABC):
    """Base class of codecs that compress all trained parameters as one vector: implement `pack` and `unpack`.

    The vector is float32, or float64 if a parameter is. Other tensors, such as BatchNorm statistics and counters, are
    sent exactly. Frozen tensors are omitted if they are zero, as they are in an update.
    """

    @abstractmethod
    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        """Return the message for a read-only vector."""

    @abstractmethod
    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        """Return a vector of `size` values; `dtype` is that of the vector that was packed."""

    def encode(self, delta: Tensors, state: Tensors | None, rng: np.random.Generator) -> tuple[Encoded, Tensors | None]:
        """Return the message, and the state unchanged."""
        plan = plan_of(delta.spec)
        encoded = self._pack_trained(plan, delta, rng) | pack_exactly("buffers", plan.buffers(delta))
        frozen = delta.only("frozen") if plan.frozen else NO_TENSORS
        if any(np.frombuffer(raw, np.uint8).any() for _, raw in frozen.buffers()):
            encoded |= pack_exactly("frozen", frozen)
        return encoded, state

    def decode(self, encoded: Encoded, like: Tensors) -> Tensors:
        """Return the update; raise `MalformedUpdate`."""
        plan = plan_of(like.spec)
        with np.errstate(all="ignore"):  # validation reports values that are not finite
            vector = self._unpack_trained(plan, encoded)
            if vector.shape != (plan.size,):
                raise MalformedUpdate(f"it decodes to shape {list(vector.shape)}, expected [{plan.size}]")
            frozen = [unpack_exactly(encoded, "frozen", plan.frozen)] if "frozen" in encoded.arrays else []
            return plan.assemble(vector, unpack_exactly(encoded, "buffers", plan.buffer_spec), *frozen)

    def _pack_trained(self, plan: VectorPlan, delta: Tensors, rng: np.random.Generator) -> Encoded:
        return self.pack(plan.vector(delta), rng)

    def _unpack_trained(self, plan: VectorPlan, encoded: Encoded) -> Array:
        return np.asarray(self.unpack(encoded, plan.size, plan.dtype))


def encode_update(
    codec: Codec, delta: Tensors, state: Tensors | None, rng: np.random.Generator
) -> tuple[Encoded, Tensors | None]:
    """Return `codec.encode(delta, state, rng)`; report a user's codec that keeps state or draws numbers elsewhere."""
    if is_packaged(codec):
        return codec.encode(delta, state, rng)
    name, before = type(codec).__name__, mark_attributes(codec)
    try:
        result = call_part(codec, "Use the argument `rng`", codec.encode, delta, state, rng)
    except (KeyError, WrongType) as error:
        if state is None:
            raise
        problem = f"{name}.encode failed with {summary_of(error).rstrip('.')}. Its state has {list(state)[:5]}"
        raise CallerError(f"{problem}. If the run was resumed with another codec, use the earlier one.") from error
    if (changed := find_changed(before, mark_attributes(codec))) is not None:
        problem = "which the senders of a process may share, and checkpoints do not hold"
        warn_once(f"{name} changes its attribute {changed!r}, {problem}. Let encode() return such values as its state.")
    return result


def decode_update(codec: Codec, encoded: Encoded, like: Tensors) -> Tensors:
    """Return `codec.decode(encoded, like)`; raise `MalformedUpdate` for whatever goes wrong, also in a user's codec."""
    require_message(encoded)
    try:
        decoded = codec.decode(encoded, like)
        if not isinstance(decoded, Tensors):
            raise WrongType("its result", "rc.Tensors", type(decoded).__name__)
        return decoded.of_spec(like.spec, "its result")
    except MalformedUpdate:
        raise
    except Exception as error:
        raise MalformedUpdate(f"{type(codec).__name__}.decode failed with {type(error).__name__}: {error}") from error


def require_message(encoded: object) -> None:
    """Raise `MalformedUpdate` for anything but an `Encoded`: between roles of one process nothing else checks it."""
    if not isinstance(encoded, Encoded) or not all(isinstance(part, dict) for part in structs.astuple(encoded)):
        raise MalformedUpdate(f"it is of type {type(encoded).__name__}, expected Encoded with two dicts")


def pack_setting(name: str, value: int) -> Encoded:
    """Return a setting on which the scale of a message depends, since each sender may choose its own."""
    return Encoded(blobs={name: value.to_bytes(3, "little")})


def unpack_setting(encoded: Encoded, name: str, own: int, minimum: int, maximum: int) -> int:
    """Return the sender's setting, or the receiver's `own` if the message has none, as those in old checkpoints."""
    value = int.from_bytes(encoded.blob(name, 3), "little") if name in encoded.blobs else own
    if not minimum <= value <= maximum:
        raise MalformedUpdate(f"{name!r} is {value}, expected {minimum} to {maximum}")
    return value


def pack_exactly(name: str, tensors: Tensors) -> Encoded:
    """Return the bytes of tensors as one entry, without their names and shapes, which the receiver knows."""
    if not tensors.size:
        return Encoded()
    parts = [np.frombuffer(raw, np.uint8) for _, raw in tensors.buffers()]
    return Encoded({name: parts[0] if len(parts) == 1 else np.concatenate(parts)})


def unpack_exactly(encoded: Encoded, name: str, spec: Spec) -> Tensors:
    """Return the tensors that `pack_exactly` packed."""
    if not spec:
        return NO_TENSORS
    lengths = {dtype: size * DTYPES[dtype].itemsize for dtype, size in layout_of(spec).sizes.items()}
    total = sum(lengths.values())
    raw = encoded.array(name, np.uint8, total) if total else np.empty(0, np.uint8)
    buffers, start = [], 0
    for dtype, length in lengths.items():
        part = raw[start : start + length]
        if dtype == "bool" and part.max(initial=0) > 1:
            raise MalformedUpdate(f"{name!r} holds a boolean that is neither 0 nor 1")
        buffers.append((dtype, np.require(np.ascontiguousarray(part).view(DTYPES[dtype]), requirements="A").data))
        start += length
    return Tensors.from_buffers(spec, buffers)
