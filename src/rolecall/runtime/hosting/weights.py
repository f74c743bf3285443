"""Hashes the weights that a role keeps outside of `Tensors` in its state, for the digest of a run."""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

import anyio.to_thread
import msgspec
import numpy as np

from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.runtime.hosting.contents import SCALARS, is_module, kind_of, list_members
from rolecall.wire.serialization.extensions import is_torch, raw_bytes, raw_parts

T = TypeVar("T")

_LARGE_BYTES: Final = 1 << 20
_SAMPLE_RUNS: Final = 16
_RUN_LENGTH: Final = 256
_NOT_CONSTANT: Final = ("requires_grad", "is_meta")
_UNHASHABLE: Final = (TypeError, ValueError, RuntimeError)  # objects, sparse tensors, lazy layers


class BuiltWeights(msgspec.Struct, frozen=True):
    """The hash of an element's weights when it was built, and the `samples` that stand for its large constants."""

    digest: str | None = None
    samples: frozenset[bytes] = frozenset()


async def record_weights(value: Any) -> BuiltWeights:
    """Hash a new element. Of large arrays that are read-only, memory-mapped or frozen, only a sample is read."""

    def record(arrays: Sequence[Any]) -> BuiltWeights:
        sampled = (_hash_array(each, is_sampled=True) for each in arrays if _is_large_constant(each))
        samples = frozenset(filter(None, sampled))
        return BuiltWeights(hash_weights(arrays, samples), samples)

    return await run_hashing(record, list(find_weights(value)))


async def hash_if_changed(value: Any, built: BuiltWeights) -> str | None:
    """Return a hash of the weights of an element, or None if it has none or they are as they were built."""
    found = await run_hashing(lambda arrays: hash_weights(arrays, built.samples), list(find_weights(value)))
    return None if found == built.digest else found


async def run_hashing(function: Callable[[Sequence[Any]], T], arrays: Sequence[Any]) -> T:
    """Return `function(arrays)`, computed in a thread if they are large, so that the node keeps answering."""
    if sum(map(_count_bytes, arrays)) < _LARGE_BYTES:
        return function(arrays)
    return await anyio.to_thread.run_sync(function, arrays)


def hash_weights(arrays: Sequence[Any], samples: Collection[bytes] = ()) -> str | None:
    """Return a hash of some arrays, or None without any. A large one whose sample is in `samples` is not read whole."""
    hashes = []
    for each in arrays:
        # By content and not by identity or flags, which a checkpoint or a message does not keep.
        sample = _hash_array(each, is_sampled=True) if samples and _count_bytes(each) >= _LARGE_BYTES else b""
        hashes.append(sample if sample in samples else _hash_array(each, is_sampled=False))
    return hashlib.blake2b(b"".join(hashes), digest_size=16).hexdigest() if any(hashes) else None


def hash_roughly(arrays: Iterable[Any]) -> str | None:
    """Return a hash of some arrays, or None without any. Of the large ones, only a sample is read."""
    hashes = [_hash_array(each, is_sampled=_count_bytes(each) >= _LARGE_BYTES) for each in arrays]
    return hashlib.blake2b(b"".join(hashes), digest_size=16).hexdigest() if any(hashes) else None


def _hash_array(array: Any, *, is_sampled: bool) -> bytes:
    """Return a hash of an array or of evenly spaced runs of its values; empty if it cannot be read."""
    with suppress(*_UNHASHABLE):
        hashed = hashlib.blake2b(str(tuple(array.shape)).encode(), digest_size=16)
        for dtype, values in map(raw_parts, sample_runs(array) if is_sampled else [array]):
            hashed.update(dtype.encode())
            hashed.update(raw_bytes(values))
        return hashed.digest()
    return b""


def sample_runs(array: Any) -> list[Any]:
    """Return evenly spaced runs of the values of a large array or tensor."""
    flat = array.detach().reshape(-1) if is_torch(array) else array.flat
    last = math.prod(array.shape) - _RUN_LENGTH
    starts = (last * run // (_SAMPLE_RUNS - 1) for run in range(_SAMPLE_RUNS))
    return [flat[start : start + _RUN_LENGTH] for start in starts]


def _count_bytes(array: Any) -> int:
    with suppress(*_UNHASHABLE):
        return int(array.nbytes)
    return 0


def _is_large_constant(array: Any) -> bool:
    if _count_bytes(array) < _LARGE_BYTES:
        return False
    if is_torch(array):
        return isinstance(array, sys.modules["torch"].nn.Parameter) and not array.requires_grad
    return not array.flags.writeable or isinstance(array, np.memmap) or isinstance(array.base, np.memmap)


def find_weights(value: Any) -> Iterator[Any]:
    """Yield the arrays and tensors in a value, including those of modules."""
    seen, todo = set[int](), [value]
    while todo:
        item = todo.pop()
        if isinstance(item, np.ndarray) or is_torch(item):
            yield item
        elif isinstance(item, Tensors):
            yield from item.values()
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


def hash_unsaved(module: Any) -> dict[str, str | None]:
    """Hash the arrays of each name in `find_unsaved`."""
    return {name: hash_roughly(arrays) for name, arrays in find_unsaved(module).items()}


def find_unsaved(module: Any) -> dict[str, list[Any]]:
    """Return the arrays of each buffer and attribute that is neither in `state_dict()` nor computed from that."""
    import torch

    saved, builtin = module.state_dict(keep_vars=True), vars(torch.nn.Module())
    known, found = {id(each) for each in saved.values()}, dict[str, list[Any]]()
    for prefix, layer in module.named_modules():
        for name, value in (*layer.named_buffers(recurse=False), *vars(layer).items()):
            key = f"{prefix}.{name}".lstrip(".")
            is_derived = not saved.keys().isdisjoint((key, f"{key}_orig", f"{key}_v"))  # by pruning or `weight_norm`
            if name not in builtin and not is_derived and not name.endswith("example_input_array"):  # Lightning
                arrays = (each for each in find_weights(value) if id(each) not in known)
                found[key] = [each for each in arrays if not any(getattr(each, flag, False) for flag in _NOT_CONSTANT)]
    return found
