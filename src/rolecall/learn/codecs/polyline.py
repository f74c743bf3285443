"""The encoded polyline format of Google Maps, with which FedAT (Chai et al. 2021) compresses models."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.options import check_integer
from rolecall.core.tensor_buffers import Array
from rolecall.learn.codecs.base import Encoded, MalformedUpdate, VectorCodec, pack_setting, unpack_setting

_BITS: Final = 5
_MORE: Final = 1 << _BITS  # set in every character of a number but its last
_OFFSET: Final = 63
_PRECISIONS: Final = 0, 12
_LARGEST: Final = 2**52
_LONGEST: Final = 11  # characters for the difference of two numbers below `_LARGEST`, with its sign


class Polyline(VectorCodec):
    """Rounds each value to `precision` decimals, and sends its difference from the one before as ASCII characters.

    A character holds five bits, so with four decimals a difference of up to 0.05 takes two bytes, and one of up to 1.6
    three. Values below half of the last decimal become zero: raise `precision` for small learning rates.
    """

    encodes_models = True

    def __init__(self, precision: int = 4) -> None:
        self.precision = check_integer(self, "precision", precision, *_PRECISIONS)

    def pack(self, vector: Array, rng: np.random.Generator) -> Encoded:
        scaled = np.rint(vector.astype(np.float64) * 10**self.precision)
        if not (largest := np.abs(scaled).max(initial=0)) < _LARGEST:
            problem = f"Polyline({self.precision}) cannot encode a value of {largest / 10**self.precision:g}"
            raise CallerError(f"{problem}. The learning rate may be too large, or the data may hold NaN.")
        differences = np.diff(scaled.astype(np.int64), prepend=0)
        rest = (differences << 1) ^ (differences >> 63)  # the sign becomes the lowest bit
        lengths = np.searchsorted(_MORE ** np.arange(1, _LONGEST), rest, side="right") + 1
        text = np.empty(lengths.sum(), np.uint8)
        places = np.cumsum(lengths) - lengths
        while rest.size:
            has_more = rest >= _MORE
            text[places] = (rest & (_MORE - 1)) + has_more * _MORE + _OFFSET
            rest = rest[has_more] >> _BITS
            places = places[has_more] + 1
        encoded = Encoded({"polyline": text})  # FedAT's default keeps its size, on which simulated times depend
        return encoded if self.precision == 4 else encoded | pack_setting("polyline.p", self.precision)

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> Array:
        codes = encoded.array("polyline", np.uint8) - np.uint8(_OFFSET)  # smaller characters wrap around
        if codes.max(initial=0) >= 2 * _MORE:
            raise MalformedUpdate("the polyline holds a character outside of ? to ~")
        ends = np.flatnonzero(codes < _MORE) + 1
        lengths = np.diff(ends, prepend=0)
        if ends.size != size or lengths.sum() != codes.size or lengths.max(initial=0) > _LONGEST:
            raise MalformedUpdate(f"expected a polyline of {size:,} numbers of at most {_LONGEST} characters")
        numbers = np.zeros(size, np.int64)
        for place in range(lengths.max(initial=0)):
            longer = np.flatnonzero(lengths > place)
            bits = codes[ends[longer] - lengths[longer] + place] & (_MORE - 1)
            numbers[longer] |= bits.astype(np.int64) << (_BITS * place)
        if self.precision != 4 and "polyline.p" not in encoded.blobs:
            problem = f"Polyline({self.precision}) has received a message that states no precision, and assumes its own"
            warn_once(f"{problem}. That is wrong if the sender has the default, 4. Give both the same precision.")
        precision = unpack_setting(encoded, "polyline.p", self.precision, *_PRECISIONS)
        values: Array = np.cumsum((numbers >> 1) ^ -(numbers & 1)) / 10**precision
        return values.astype(dtype)
