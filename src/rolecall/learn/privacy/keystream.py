"""Cryptographic randomness: key derivation, and a stream cipher as the source of masks, noise and samples."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from typing import Final, Self

import msgspec
import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from rolecall.core.tensor_buffers import Array

KEY_BYTES: Final = 32
_CHUNK_BYTES: Final = 1 << 17  # a chunk of a vector stays in the cache while all masks are added to it
_ZEROS: Final = memoryview(bytes(_CHUNK_BYTES))
_SPARE_BYTES: Final = 16  # `update_into` asks for room for one more block


def derive_key(secret: bytes, *context: str | int) -> bytes:
    """Return a key for one purpose (HKDF-SHA256); keys for different contexts are independent."""
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=msgspec.msgpack.encode(["rolecall", *context])).derive(secret)


def agree_on_key(private: X25519PrivateKey, public: bytes, *context: str | int) -> bytes:
    """Return the key that the owner of `public` also derives; raise `ValueError` for an invalid public key."""
    return derive_key(private.exchange(X25519PublicKey.from_public_bytes(public)), *context)


def is_public_key(public: object) -> bool:
    """Return whether a key can be agreed on with this value, which another node has sent."""
    try:
        return isinstance(public, bytes) and bool(agree_on_key(X25519PrivateKey.generate(), public))
    except ValueError:
        return False


class KeyStream:
    """Random numbers that cannot be predicted without the key (AES-256 in counter mode).

    Without a key, it takes a new one from the operating system.
    """

    def __init__(self, key: bytes | None = None) -> None:
        cipher = algorithms.AES256(os.urandom(KEY_BYTES) if key is None else key)
        self._cipher = Cipher(cipher, modes.CTR(bytes(16))).encryptor()  # each key has one stream, so no nonce

    @classmethod
    def from_seed(cls, seed: int | None, *context: str | int) -> Self:
        """Return the reproducible stream of a seed and a context, or an unpredictable one if the seed is None."""
        return cls(None if seed is None else derive_key(str(seed).encode(), *context))

    def fill(self, buffer: bytearray, size: int) -> None:
        """Write the next `size` bytes, at most one chunk, to the start of a buffer."""
        self._cipher.update_into(_ZEROS[:size], buffer)

    def uniform(self, size: int) -> npt.NDArray[np.float64]:
        """Return numbers that are uniform in [0, 1), with 53 random bits each."""
        words = np.frombuffer(self._cipher.update(bytes(8 * size)), "<u8")
        return (words >> np.uint64(11)).astype(np.float64) * 2.0**-53

    def normal(self, size: int) -> npt.NDArray[np.float64]:
        """Return standard normal numbers (Box-Muller)."""
        pairs = (size + 1) // 2
        radius = np.sqrt(-2 * np.log1p(-self.uniform(pairs)))
        angle = 2 * math.pi * self.uniform(pairs)
        return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:size]

    def permutation(self, size: int) -> list[int]:
        """Return the numbers below `size` in random order."""
        return [int(index) for index in np.argsort(self.uniform(size))]


def apply_masks(vectors: Sequence[Array], added: Sequence[bytes], subtracted: Sequence[bytes]) -> None:
    """Add and subtract the streams of keys to and from vectors of unsigned integers, in place and with wrap-around."""
    masks = [(np.add, KeyStream(key)) for key in added] + [(np.subtract, KeyStream(key)) for key in subtracted]
    buffer = bytearray(_CHUNK_BYTES + _SPARE_BYTES)
    for vector in vectors:
        length = _CHUNK_BYTES // vector.itemsize
        for start in range(0, vector.size, length):
            chunk = vector[start : start + length]
            mask = np.frombuffer(buffer, vector.dtype.newbyteorder("<"), chunk.size)
            for operation, stream in masks:
                stream.fill(buffer, chunk.nbytes)
                operation(chunk, mask, out=chunk)
