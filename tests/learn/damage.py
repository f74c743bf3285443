"""Models with every kind of tensor, and messages damaged at random, for the tests of codecs and sharing methods."""

from __future__ import annotations

import numpy as np

import rolecall as rc
from rolecall.core.tensor_buffers import TensorSpec
from rolecall.learn.codecs import Encoded
from rolecall.wire.serialization.codec import decode, encode

MIXED = (
    TensorSpec("embedding", "float32", (5, 4), "frozen"),
    TensorSpec("a", "float32", (20, 15)),
    TensorSpec("variance", "float32", (15,), "statistics"),
    TensorSpec("b", "bfloat16", (77,)),
    TensorSpec("mask", "bool", (3,), "counter"),
    TensorSpec("batches", "int64", (), "counter"),
    TensorSpec("c", "float16", (31,)),
    TensorSpec("empty", "float32", (0, 3)),
    TensorSpec("d", "float32", (9,)),
)


def mixed_model(rng, batches=2**40 + 1):
    model = rc.Tensors.from_flat(MIXED, rng.normal(size=sum(entry.size for entry in MIXED)))
    buffers = {
        "variance": rng.uniform(1e-6, 1e-3, 15).astype("f4"),
        "mask": np.array([True, False, True]),
        "batches": np.array(batches),
    }
    return model.replace(rc.Tensors(buffers))


def over_the_wire(encoded):
    return decode([bytes(segment) for segment in encode(encoded)], Encoded)


def wire_bytes(value):
    return sum(map(len, encode(value)))


def damage(encoded, rng):
    """Return a message with one entry removed, cut, extended, overwritten in part, or of another type."""
    arrays, blobs = dict(encoded.arrays), dict(encoded.blobs)
    name = rng.choice([*arrays, *blobs]).item()
    entries = arrays if name in arrays else blobs
    raw = bytearray(arrays[name].tobytes() if entries is arrays else blobs[name])
    dtype = arrays[name].dtype if entries is arrays else np.dtype("u1")
    how = rng.integers(7)
    if how == 0:
        del entries[name]
        return Encoded(arrays, blobs)
    if how == 1:
        del raw[rng.integers(len(raw) + 1) :]
    elif how == 2:
        raw += rng.bytes(int(rng.integers(1, 20)))
    elif how == 3:
        dtype = np.dtype(rng.choice(["u1", "i4", "f2", "f8", "?"]))
    elif raw:
        for at in rng.integers(min(len(raw), 16) if how == 4 else len(raw), size=3):
            raw[at] = 255 if how == 5 else rng.integers(256)
    entries[name] = np.frombuffer(raw, dtype, len(raw) // dtype.itemsize) if entries is arrays else bytes(raw)
    return Encoded(arrays, blobs)
