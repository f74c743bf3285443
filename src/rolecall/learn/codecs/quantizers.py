"""Codecs that round every value to one of a few levels."""

from __future__ import annotations

from typing import Any

import numpy as np

from rolecall.core.options import check_flag, check_integer
from rolecall.core.tensor_buffers import Array
from rolecall.learn.codecs.base import Encoded, MalformedUpdate, VectorCodec, pack_setting, unpack_setting
from rolecall.learn.codecs.elias import decode_gamma, decode_indices, encode_gamma, encode_indices

_QSGD_LEVELS = 1, 2**16


class Quantize(VectorCodec):
    """Sends `bits` bits for each value: one of `2**bits - 1` evenly spaced levels from `-max|x|` to `max|x|`.

    Args:
        bits: from 2 to 16.
        bucket: the number of consecutive values that have one scale; None for all.
        stochastic: round up or down at random, so that the result is unbiased; otherwise to the nearest level.
    """

    encodes_models = True

    def __init__(self, bits: int = 8, *, bucket: int | None = 512, stochastic: bool = True) -> None:
        self.bits = check_integer(self, "bits", bits, 2, 16)
        self.bucket = None if bucket is None else check_integer(self, "bucket", bucket, 1)
        self.stochastic = check_flag(self, "stochastic", stochastic)
        self.levels = 2 ** (self.bits - 1) - 1

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        scales = np.maximum.reduceat(np.abs(vector), _bucket_starts(vector.size, self.bucket))
        scaled = _divide(vector, scales, self.bucket) * self.levels
        codes = ((_round_at_random(scaled, rng) if self.stochastic else np.rint(scaled)) + self.levels).astype(
            np.uint16
        )
        planes = [np.packbits((codes & (1 << bit)) != 0) for bit in range(self.bits)]
        return Encoded({"scales": scales, "levels": np.concatenate(planes)})

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        width = (size + 7) // 8
        codes = np.zeros(size, np.uint16)
        for bit, plane in enumerate(encoded.array("levels", np.uint8, self.bits * width).reshape(self.bits, width)):
            codes |= np.unpackbits(plane, count=size).astype(np.uint16) << bit
        if codes.max(initial=0) > 2 * self.levels:
            raise MalformedUpdate(f"it holds a level above {self.levels}")
        vector: Array = (codes.astype(dtype) - self.levels) / self.levels
        vector *= _read_scales(encoded, size, dtype, self.bucket)
        return vector


class QSGD(VectorCodec):
    """QSGD (Alistarh et al. 2017): rounds `|x| / norm` at random to a multiple of `1 / levels`, without bias.

    Most values become zero. The positions and levels of the others are sent in Elias gamma code.

    Args:
        levels: the paper's `s`.
        bucket: the number of consecutive values that have one Euclidean norm; None for all.
    """

    encodes_models = False

    def __init__(self, levels: int = 16, *, bucket: int | None = 512) -> None:
        self.levels = check_integer(self, "levels", levels, *_QSGD_LEVELS)
        self.bucket = None if bucket is None else check_integer(self, "bucket", bucket, 1)

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        squares = np.add.reduceat(np.square(vector, dtype=np.float64), _bucket_starts(vector.size, self.bucket))
        scales = np.sqrt(squares).astype(vector.dtype)
        levels = _round_at_random(np.minimum(_divide(np.abs(vector), scales, self.bucket), 1) * self.levels, rng)
        kept = np.flatnonzero(levels)
        blobs = {"nonzero": encode_indices(kept), "levels": encode_gamma(levels[kept])}
        encoded = Encoded({"scales": scales, "signs": np.packbits(vector[kept] < 0)}, blobs)
        return encoded | pack_setting("qsgd.s", self.levels)

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        kept = decode_indices(encoded.blob("nonzero"), size)
        levels = decode_gamma(encoded.blob("levels"), kept.size)
        highest = unpack_setting(encoded, "qsgd.s", self.levels, *_QSGD_LEVELS)
        if levels.size != kept.size or levels.max(initial=0) > highest:
            raise MalformedUpdate(f"expected {kept.size:,} levels of at most {highest}")
        vector = np.zeros(size, dtype)
        vector[kept] = levels / highest * _read_signs(encoded, kept.size, dtype)
        vector *= _read_scales(encoded, size, dtype, self.bucket)
        return vector


class ScaledSign(VectorCodec):
    """Sends one bit for each value, its sign, and the mean magnitude of all (Karimireddy et al. 2019).

    It is biased: use it with `ErrorFeedback`.
    """

    encodes_models = False

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        mean = np.abs(vector).sum(dtype=np.float64) / max(vector.size, 1)
        return Encoded({"scales": np.array([mean], vector.dtype), "signs": np.packbits(vector < 0)})

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        return _read_signs(encoded, size, dtype) * _check_scales(encoded.array("scales", dtype, 1))


def _round_at_random(values: Array, rng: np.random.Generator) -> Array:
    lower: Array = np.floor(values)
    lower += rng.random(values.size, np.float32) < values - lower
    return lower


def _bucket_starts(size: int, bucket: int | None) -> Array:
    return np.arange(0, size, bucket or max(size, 1))


def _spread(scales: Array, size: int, bucket: int | None) -> Array:
    """Return the scale of each value."""
    return np.repeat(scales, min(bucket or size, size))[:size]


def _divide(vector: Array, scales: Array, bucket: int | None) -> Array:
    """Return values over their scales. A bucket with NaN or infinity gives zeros: its scale tells the receiver."""
    usable = _spread(np.isfinite(scales) & (scales > 0), vector.size, bucket)
    return np.divide(vector, _spread(scales, vector.size, bucket), out=np.zeros_like(vector), where=usable)


def _read_scales(encoded: Encoded, size: int, dtype: np.dtype[Any], bucket: int | None) -> Array:
    return _spread(_check_scales(encoded.array("scales", dtype, _bucket_starts(size, bucket).size)), size, bucket)


def _check_scales(scales: Array) -> Array:
    if (scales < 0).any():
        raise MalformedUpdate("it holds a negative scale")
    return scales


def _read_signs(encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
    return 1 - 2 * np.unpackbits(encoded.array("signs", np.uint8, (size + 7) // 8), count=size).astype(dtype)
