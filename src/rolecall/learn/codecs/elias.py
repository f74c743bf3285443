"""Elias gamma codes of positive integers and of sorted indices, encoded and decoded without a loop over them.

The code of a number with `n` bits after its leading one is `n` in unary and then these bits: `2 n + 1` bits. Here all
unary parts come first, and then all other bits. That takes the same space, and lets the decoder find every boundary
at once. Two 64-bit integers precede them: the count of numbers, and the bytes of the unary parts.
"""

from __future__ import annotations

import struct

import numpy as np

from rolecall.core.tensor_buffers import Array
from rolecall.learn.codecs.base import MalformedUpdate

_HEADER = struct.Struct("<QQ")
_LONGEST = 32  # bits after the leading one: shifted by up to 31, they still fit into 64


def encode_gamma(numbers: Array) -> bytes:
    """Return the code of integers from 1 to 2**33 - 1."""
    if not numbers.size:
        return _HEADER.pack(0, 0)
    if numbers.min() < 1 or numbers.max() >= 2 << _LONGEST:
        raise ValueError(f"Elias gamma encodes integers from 1 to 2**33 - 1, got {numbers.min()} to {numbers.max()}")
    numbers = numbers.astype(np.int64, copy=False)
    lengths = (numbers.astype(np.float64).view(np.int64) >> 52) - 1023  # the exponent
    ends = lengths.cumsum()
    bits = int(ends[-1])
    unary = np.zeros(bits + numbers.size, np.bool_)
    unary[ends + np.arange(numbers.size)] = True
    starts = np.subtract(ends, lengths, out=ends)
    wide = np.zeros(bits // 32 + 1, np.int64)  # what begins in each 32-bit word; the upper half belongs to the next
    np.add.at(wide, starts >> 5, (numbers ^ (1 << lengths)) << (starts & 31))
    words = wide.astype("<u4")
    words[1:] |= (wide[:-1] >> 32).astype("<u4")
    packed = np.packbits(unary).tobytes()
    return _HEADER.pack(numbers.size, len(packed)) + packed + words.tobytes()[: (bits + 7) // 8]


def decode_gamma(code: bytes, most: int) -> Array:
    """Return the integers, as int64; raise `MalformedUpdate` for a damaged code or for more than `most` of them."""
    if len(code) < _HEADER.size:
        raise MalformedUpdate(f"an Elias gamma code has {len(code)} bytes, fewer than its header")
    count, unary_bytes = _HEADER.unpack_from(code)
    rest = len(code) - _HEADER.size - unary_bytes
    if count > most:
        raise MalformedUpdate(f"it holds {count:,} numbers, at most {most:,} are allowed")
    if rest < 0 or unary_bytes * 8 > count * (_LONGEST + 1) + 7:
        raise MalformedUpdate("the header of an Elias gamma code does not fit its length")
    unary = np.unpackbits(np.frombuffer(code, np.uint8, unary_bytes, _HEADER.size)).view(np.bool_)
    if np.count_nonzero(unary) != count:
        raise MalformedUpdate(f"an Elias gamma code does not hold the {count:,} numbers that it announces")
    bounds = np.zeros(count + 1, np.int64)
    np.subtract(unary.nonzero()[0], np.arange(count), out=bounds[1:])
    starts, bits = bounds[:-1], int(bounds[-1])
    lengths = bounds[1:] - starts
    if lengths.max(initial=0) > _LONGEST or rest != (bits + 7) // 8 or unary_bytes != (bits + count + 7) // 8:
        raise MalformedUpdate("an Elias gamma code is truncated or too long")
    padded = code[_HEADER.size + unary_bytes :] + bytes(8)
    windows = np.ndarray(rest // 4 + 1, "<i8", padded, strides=4).copy()  # the 64 bits from each 32-bit word on
    numbers: Array = windows.take(starts >> 5)
    numbers >>= starts & 31
    leading = np.left_shift(1, lengths, out=lengths)
    numbers &= leading - 1
    numbers |= leading
    return numbers


def encode_indices(indices: Array) -> bytes:
    """Return the code of increasing indices: that of the gaps between them."""
    gaps = indices.astype(np.int64)
    gaps[1:] -= indices[:-1]
    gaps[:1] += 1
    return encode_gamma(gaps)


def decode_indices(code: bytes, size: int) -> Array:
    """Return increasing indices below `size`; raise `MalformedUpdate`. Gaps are positive, so none can occur twice."""
    gaps = decode_gamma(code, size)
    gaps[:1] -= 1
    indices: Array = gaps.cumsum(out=gaps)
    if indices.size and (last := indices.view(np.uint64).max()) >= size:  # unsigned, in case the sum overflowed
        raise MalformedUpdate(f"it holds the index {last:,}, but there are {size:,} values")
    return indices
