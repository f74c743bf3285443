"""Hashes the weights that a role keeps outside of `Tensors` in its state, for the digest of a run."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec
import numpy as np

from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.runtime.hosting.contents import SCALARS, is_module, kind_of, list_members
from rolecall.wire.serialization.extensions import is_torch, raw_bytes, raw_parts


def hash_weights(value: Any) -> str | None:
    """Return a hash of the modules, tensors and arrays in a value, or None if it has none."""
    hashed, is_empty = hashlib.blake2b(digest_size=16), True
    for found in _find_weights(value):
        with suppress(TypeError, ValueError, RuntimeError):  # objects, sparse tensors, lazy layers
            if isinstance(found, Tensors):
                hashed.update(found.digest().encode())
            else:
                dtype, array = raw_parts(found)
                hashed.update(f"{dtype}{array.shape}".encode())
                hashed.update(raw_bytes(array))
            is_empty = False
    return None if is_empty else hashed.hexdigest()


def _find_weights(value: Any) -> Iterator[Any]:
    seen, todo = set[int](), [value]
    while todo:
        item = todo.pop()
        if isinstance(item, Tensors | np.ndarray) or is_torch(item):
            yield item
        elif type(item) not in SCALARS and id(item) not in seen:
            seen.add(id(item))
            if is_module(item):
                yield from (*item.parameters(), *item.buffers())
            elif isinstance(item, dict):
                todo += item.values()
            elif isinstance(item, list | tuple):
                todo += item
            elif is_packaged(type(item)):  # rolecall keeps its own weights in `Tensors` in the state
                parts = msgspec.structs.astuple(item) if isinstance(item, msgspec.Struct) else ()
                todo += (part for part in parts if isinstance(part, msgspec.Struct))
            elif kind_of(item) == "whole":
                todo += list_members(item, None).values()
