"""Codecs that send every value as a float: unchanged, in 16 bits, or compressed without loss."""

from __future__ import annotations

from typing import Any

import numpy as np
import zstandard

from rolecall.core.options import check_choice, check_integer
from rolecall.core.tensor_buffers import Array, narrow, widen
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Encoded, MalformedUpdate, VectorCodec, pack_exactly, unpack_exactly
from rolecall.learn.codecs.vectors import VectorPlan

_SIXTEEN_BITS = {"bfloat16": np.uint16, "float16": np.float16}
_PROBED = 32  # values that are tried in 16 bits before all are


class Uncompressed(VectorCodec):
    """Sends the values as they are. Those of a 16-bit model take 16 bits."""

    encodes_models = True

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        with np.errstate(all="ignore"):
            for dtype in _SIXTEEN_BITS:
                if all((widen(dtype, narrow(dtype, part)) == part).all() for part in (vector[:_PROBED], vector)):
                    return Encoded({dtype: narrow(dtype, vector)})
        return Encoded({"values": vector})

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        for name, stored in _SIXTEEN_BITS.items():
            if name in encoded.arrays:
                return widen(name, encoded.array(name, stored, size)).astype(dtype, copy=False)
        return encoded.array("values", dtype, size)

    def _pack_trained(self, plan: VectorPlan, delta: Tensors, rng: np.random.Generator) -> Encoded:
        if plan.mixes_dtypes and type(self) is Uncompressed:  # one vector would have the widest of them
            return pack_exactly("mixed", plan.floats(delta))
        return super()._pack_trained(plan, delta, rng)

    def _unpack_trained(self, plan: VectorPlan, encoded: Encoded) -> Array:
        if "mixed" in encoded.arrays:
            return unpack_exactly(encoded, "mixed", plan.trained).flat.astype(plan.dtype, copy=False)
        return super()._unpack_trained(plan, encoded)


class Half(VectorCodec):
    """Rounds every value to 16 bits.

    Args:
        dtype: `float16` keeps 11 significant bits, and `bfloat16` keeps 8. For `float16` the vector is scaled by a
            power of two, so that large values do not overflow and small updates do not vanish.
    """

    encodes_models = True

    def __init__(self, dtype: str = "float16") -> None:
        self.dtype = check_choice(self, "dtype", dtype, *_SIXTEEN_BITS)

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        if self.dtype == "bfloat16":
            return Encoded({"bfloat16": narrow("bfloat16", vector)})
        largest = np.maximum(vector.max(initial=0), -vector.min(initial=0))
        exponent = 15 - int(np.frexp(largest)[1]) if np.isfinite(largest) else 0
        with np.errstate(over="ignore"):  # only beside a value that is not finite
            values = np.ldexp(vector, exponent).astype(np.float16)
        return Encoded({"float16": values}, {"exponent": exponent.to_bytes(2, "little", signed=True)})

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        values = widen(self.dtype, encoded.array(self.dtype, _SIXTEEN_BITS[self.dtype], size)).astype(dtype)
        if self.dtype == "float16":
            np.ldexp(values, -int.from_bytes(encoded.blob("exponent", 2), "little", signed=True), out=values)
        return values


class Lossless(VectorCodec):
    """Compresses floats without loss, with Zstandard at `level`.

    The first bytes of all values are compressed together, then the second, and so on. Signs and exponents compress
    well and the other bytes hardly, so float32 weights shrink to about 85 %.
    """

    encodes_models = True

    def __init__(self, level: int = 1) -> None:
        self.level = check_integer(self, "level", level, 1, 22)

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        planes = np.ascontiguousarray(vector).view(np.uint8).reshape(vector.size, vector.itemsize).T
        stream = zstandard.ZstdCompressor(self.level, write_checksum=True).compressobj(size=vector.nbytes)
        blocks = []
        for plane in planes:  # each ends a block, so that it gets a Huffman table of its own
            blocks += [stream.compress(plane.tobytes()), stream.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)]
        return Encoded(blobs={"zstd": b"".join([*blocks, stream.flush()])})

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        frame, expected = encoded.blob("zstd"), size * dtype.itemsize
        try:
            if (announced := zstandard.frame_content_size(frame)) != expected:  # before any memory is taken
                raise MalformedUpdate(f"it would decompress to {announced:,} bytes, expected {expected:,}")
            raw = zstandard.ZstdDecompressor().decompress(frame, allow_extra_data=False)
        except zstandard.ZstdError as error:
            raise MalformedUpdate(f"it cannot be decompressed: {error}") from None
        values = np.empty((size, dtype.itemsize), np.uint8)
        for at, plane in enumerate(np.frombuffer(raw, np.uint8).reshape(dtype.itemsize, size)):
            values[:, at] = plane
        return values.reshape(-1).view(dtype)
