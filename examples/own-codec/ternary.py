"""TernGrad (Wen et al. 2017): each value is sent as -1, 0 or 1 times the largest magnitude, without bias."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from rolecall.learn.codecs import Encoded, VectorCodec


class Ternary(VectorCodec):
    def pack(self, vector: NDArray[Any], rng: np.random.Generator) -> Encoded:
        scale = np.abs(vector).max(keepdims=True)
        kept = rng.random(vector.size) * scale < np.abs(vector)
        return Encoded({"scale": scale, "bits": np.packbits(np.concatenate([kept, vector < 0]))})

    def unpack(self, encoded: Encoded, size: int, dtype: np.dtype[Any]) -> NDArray[Any]:
        bits = encoded.array("bits", np.uint8, (2 * size + 7) // 8)  # raises MalformedUpdate for anything else
        kept, negative = np.unpackbits(bits, count=2 * size).reshape(2, size)
        return kept * np.where(negative, -1, 1) * encoded.array("scale", dtype, 1)
