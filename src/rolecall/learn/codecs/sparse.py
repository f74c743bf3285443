"""Codecs that send some of the values, and the ways to select them."""

from __future__ import annotations

import struct
from typing import Any

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_flag, check_fraction
from rolecall.core.tensor_buffers import Array
from rolecall.learn.codecs.base import Encoded, MalformedUpdate, VectorCodec
from rolecall.learn.codecs.elias import decode_indices, encode_indices
from rolecall.learn.codecs.floats import Uncompressed

_SUBSET = struct.Struct("<Qd")  # a seed and a probability
_SAMPLED_FROM = 1 << 18  # from this size on, a sample rules out most values before they are ranked
_SAMPLE = 1 << 15
_CHUNK = 1 << 16


class Sparsify(VectorCodec):
    """Top-k: sends the `fraction` of values of the largest magnitude, and their indices in Elias gamma code.

    The others decode to zero. It is biased, and learns better inside `ErrorFeedback`.

    Args:
        fraction: of all trained parameters; one value at least. Of equal values the first are taken.
        values: the codec of the selected values, such as `Half()`; by default they are sent as they are.
    """

    encodes_models = False

    def __init__(self, fraction: float = 0.1, values: VectorCodec | None = None) -> None:
        self.fraction = check_fraction(self, "fraction", fraction)
        self.values = check_values(self, values)

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        indices = select_largest(vector, count_of(self.fraction, vector.size))
        values = vector.take(indices)
        if not values.all():
            indices, values = indices[values != 0], values[values != 0]
        return Encoded(blobs={"indices": encode_indices(indices)}) | self.values.pack(values, rng)

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        indices = decode_indices(encoded.blob("indices"), size)
        vector = np.zeros(size, dtype)
        vector[indices] = unpack_values(self.values, encoded, indices.size, dtype)
        return vector


class Subsample(VectorCodec):
    """Random-k: sends each value with probability `fraction`, and a seed instead of the indices.

    Args:
        fraction: the probability.
        values: the codec of the selected values.
        unbiased: divide the values by `fraction`, for use without error feedback.
    """

    encodes_models = False

    def __init__(self, fraction: float = 0.1, values: VectorCodec | None = None, *, unbiased: bool = False) -> None:
        self.fraction = check_fraction(self, "fraction", fraction)
        self.values = check_values(self, values)
        self.unbiased = check_flag(self, "unbiased", unbiased)

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        subset = draw_subset(self.fraction, rng)
        return Encoded(blobs={"subset": subset}) | self.values.pack(vector[expand_subset(subset, vector.size)], rng)

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        indices = expand_subset(subset := encoded.blob("subset"), size)
        _, fraction = _SUBSET.unpack(subset)  # the sender's
        values = unpack_values(self.values, encoded, indices.size, dtype)
        vector = np.zeros(size, dtype)
        vector[indices] = values / fraction if self.unbiased else values
        return vector


def check_values(who: object, values: object) -> VectorCodec:
    """Return the codec of selected values."""
    if values is None:
        return Uncompressed()
    if not isinstance(values, VectorCodec) or isinstance(values, Sparsify | Subsample):
        hint = "Give a VectorCodec that sends all of its values, such as Half(), Quantize(8) or Lossless()"
        raise ConfigError(type(who).__name__, f"values is of type {type(values).__name__}", hint=hint)
    return values


def unpack_values(codec: VectorCodec, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
    """Return `size` values, also where the codec is a user's that checks nothing."""
    values = np.asarray(codec.unpack(encoded, size, dtype))
    if values.shape != (size,):
        raise MalformedUpdate(f"its values have shape {list(values.shape)}, expected [{size}]")
    return values.astype(dtype, copy=False)


def count_of(fraction: float, size: int) -> int:
    """Return the number of values that a fraction is: rounded half to even, and one at least unless it is 0."""
    return min(size, max(1, round(fraction * size))) if fraction else 0


def select_largest(vector: Array, count: int) -> Array:
    """Return the increasing indices of the `count` values of the largest magnitude; of equal ones, the first.

    NaN counts as the largest, so that it is sent and the receiver notices a sender that diverged.
    """
    if count >= vector.size or count <= 0:
        return np.arange(min(max(count, 0), vector.size))
    if vector.size >= _SAMPLED_FROM and count < vector.size // 2:
        candidates = _find_candidates(vector, count)
        if candidates.size >= count:
            return candidates if candidates.size == count else candidates[_mark_largest(vector.take(candidates), count)]
    return _mark_largest(vector, count).nonzero()[0]


def _magnitudes(vector: Array) -> Array:
    """Return integers in the order of the magnitudes: the bits of floats without their sign."""
    magnitudes = np.abs(vector)
    return magnitudes.view(f"i{magnitudes.itemsize}")


def _mark_largest(vector: Array, count: int) -> Array:
    magnitudes = _magnitudes(vector)
    cutoff = np.partition(magnitudes, vector.size - count)[vector.size - count]
    chosen: Array = magnitudes >= cutoff
    if surplus := np.count_nonzero(chosen) - count:
        chosen[np.flatnonzero(magnitudes == cutoff)[-surplus:]] = False
    return chosen


def _find_candidates(vector: Array, count: int) -> Array:
    """Return the indices of the values above a bound that, going by a sample, a few more than `count` exceed.

    Of the values at the bound, which may be nearly all if it is 0, only the first are added, as far as needed.
    """
    sample = _magnitudes(vector.take(np.random.default_rng(0).integers(vector.size, size=_SAMPLE)))
    expected = _SAMPLE * count / vector.size
    rank = _SAMPLE - int(expected + 5 * expected**0.5 + 5)
    bound = np.partition(sample, rank)[rank]
    starts = range(0, vector.size, _CHUNK)  # pieces stay in the cache
    above = np.concatenate([(_magnitudes(vector[at : at + _CHUNK]) > bound).nonzero()[0] + at for at in starts])
    found, missing = [above], count - above.size
    for at in starts:
        if missing <= 0:
            break
        found.append((_magnitudes(vector[at : at + _CHUNK]) == bound).nonzero()[0][:missing] + at)
        missing -= found[-1].size
    return above if len(found) == 1 else np.sort(np.concatenate(found))


def draw_subset(fraction: float, rng: np.random.Generator) -> bytes:
    """Return 16 bytes that stand for a random subset, which holds each index with probability `fraction`."""
    return _SUBSET.pack(int(rng.integers(2**63)), fraction)


def expand_subset(subset: bytes, size: int) -> Array:
    """Return the increasing indices below `size` that `draw_subset` drew."""
    if len(subset) != _SUBSET.size:
        raise MalformedUpdate(f"its seed has {len(subset):,} bytes, expected {_SUBSET.size}")
    seed, fraction = _SUBSET.unpack(subset)
    if not 0 <= fraction <= 1:
        raise MalformedUpdate(f"its fraction is {fraction}")
    return np.flatnonzero(draw_integers(seed, size) < round(fraction * 2**32))


def draw_integers(seed: int, size: int) -> Array:
    """Return uniform 32-bit integers. Unlike a `Generator`, the raw stream is the same in every version of numpy."""
    return np.random.PCG64(seed).random_raw((size + 1) // 2).view(np.uint32)[:size]
