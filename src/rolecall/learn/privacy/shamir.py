"""Shamir's secret sharing of 32-byte keys, which `cryptography` does not provide."""

from __future__ import annotations

import functools
import secrets
from collections.abc import Mapping
from typing import Final

from rolecall.learn.privacy.keystream import KEY_BYTES

PRIME: Final = 2**256 + 297
"""The smallest prime above all keys."""
SHARE_BYTES: Final = KEY_BYTES + 1


def split_secret(secret: bytes, count: int, threshold: int) -> list[bytes]:
    """Return `count` shares of a key: any `threshold` of them give the key, and fewer say nothing about it."""
    coefficients = [*(secrets.randbelow(PRIME) for _ in range(threshold - 1)), int.from_bytes(secret)]
    shares = []
    for x in range(1, count + 1):
        value = 0
        for coefficient in coefficients:
            value = (value * x + coefficient) % PRIME
        shares.append(value.to_bytes(SHARE_BYTES))
    return shares


def combine_shares(shares: Mapping[int, bytes]) -> bytes:
    """Return a key from its shares, given by their index from 0. Too few or wrong shares give a wrong key."""
    weights = _lagrange_weights(tuple(index + 1 for index in shares))
    value = sum(weight * int.from_bytes(share) for weight, share in zip(weights, shares.values(), strict=True))
    return (value % PRIME).to_bytes(SHARE_BYTES)[-KEY_BYTES:]


@functools.lru_cache(maxsize=64)
def _lagrange_weights(points: tuple[int, ...]) -> list[int]:
    weights = []
    for x in points:
        numerator = denominator = 1
        for other in points:
            if other != x:
                numerator *= other
                denominator *= other - x
        weights.append(numerator * pow(denominator, -1, PRIME) % PRIME)
    return weights
