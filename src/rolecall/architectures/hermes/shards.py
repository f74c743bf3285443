"""Shards: samples in the form in which the data server sends them. Nothing is pickled."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal, cast

import msgspec
import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.randomness import PrivateRandom
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn import ArrayDataset, Dataset, ItemDataset
from rolecall.learn.adapters.base import has_named_images
from rolecall.learn.data.items import loader_batch_size
from rolecall.wire import size_bytes


class Column(msgspec.Struct, frozen=True, omit_defaults=True):
    """One field of all items. Arrays are joined into one, so that a message has few, and may differ in shape."""

    kind: Literal["torch", "numpy", "tuple", "list", "dict", "plain"]
    joined: Tensors | None = None
    shapes: list[list[int]] = []
    fields: list[Column] = []
    names: list[str] = []
    values: list[Any] = []


class ArrayShard(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """The samples of an `ArrayDataset`."""

    x: Array
    y: Array
    classes: int | None
    name: str = "shard"


class ItemShard(msgspec.Struct, frozen=True, tag=True):
    """The items of a dataset of torch or Hugging Face, after its transforms."""

    items: Column


def pack(parts: Sequence[Dataset]) -> ArrayShard | ItemShard:
    """Return all samples of some parts of one dataset; raise `ConfigError` for items that cannot be sent."""
    of_items = [part for part in parts if isinstance(part, ItemDataset)]
    if of_items:
        return ItemShard(_pack_column([item for part in of_items for item in part.fetcher()(np.arange(len(part)))]))
    x = np.concatenate([part.x for part in parts])
    y = np.concatenate([part.y for part in parts])
    name = cast(ArrayDataset, parts[0]).name if has_named_images(parts[0]) else "shard"  # adapters scale by it
    return ArrayShard(x, y, getattr(parts[0], "classes", None), name)


def unpack(shard: ArrayShard | ItemShard, like: Dataset | None = None) -> Dataset:
    """Return a shard as a dataset; items are batched with the collate function and loader options of `like`."""
    if isinstance(shard, ArrayShard):
        return ArrayDataset(shard.x, shard.y, shard.classes, name=shard.name)
    items = _unpack_column(shard.items)
    if isinstance(like, ItemDataset):
        return ItemDataset(items, collate=like.collate, loading=like.loading)
    return ItemDataset(items)


def measure_sample_bytes(data: Dataset) -> float:
    """Return the mean size of a sample with its label."""
    if not isinstance(data, ItemDataset):
        return (data.x.nbytes + data.y.nbytes) / len(data)
    with PrivateRandom(0).drawing(once=True):  # transforms use random numbers
        rows = data.fetcher()(np.arange(len(data)))
        batches = [[row] for row in rows] if loader_batch_size(data) == 1 else [rows]  # they may differ in size
        return sum(size_bytes(data.batch(batch)) for batch in batches) / len(data)


def _pack_column(values: list[Any]) -> Column:
    import torch

    first = values[0]
    if all(map(_is_plain, values)):
        return Column("plain", values=values)
    if all(isinstance(value, torch.Tensor) for value in values):
        joined = Tensors({"all": torch.cat([value.reshape(-1) for value in values])})
        return Column("torch", joined, [list(value.shape) for value in values])
    if all(isinstance(value, np.ndarray | np.number | np.bool_) for value in values):
        joined = Tensors({"all": np.concatenate([value.reshape(-1) for value in values])})
        return Column("numpy", joined, [list(value.shape) for value in values])
    if isinstance(first, Mapping) and all(value.keys() == first.keys() for value in values):
        names = list(cast("Mapping[str, Any]", first))
        return Column("dict", fields=[_pack_column([value[name] for value in values]) for name in names], names=names)
    kind = type(cast(object, first))
    if kind in (tuple, list) and len({len(value) for value in values}) == 1:
        fields = [_pack_column(list(field)) for field in zip(*values, strict=True)]
        return Column("tuple" if kind is tuple else "list", fields=fields)
    hint = "Let items hold tensors, arrays, numbers and text, or give data_server=False: each worker then reads its own"
    raise ConfigError("hermes", f"the data server cannot send items that hold a {kind.__name__}", hint=hint)


def _is_plain(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_plain, cast("Sequence[object]", value)))
    return value is None or (isinstance(value, int | float | str | bytes) and not isinstance(value, np.number))


def _unpack_column(column: Column) -> list[Any]:
    if column.joined is not None:
        joined = column.joined.torch()["all"] if column.kind == "torch" else column.joined["all"].copy()
        ends = np.cumsum([math.prod(shape) for shape in column.shapes]).tolist()
        spans = zip([0, *ends], ends, column.shapes, strict=False)
        return [joined[start:end].reshape(shape)[()] for start, end, shape in spans]  # numpy's scalars again
    if column.kind == "plain":
        return column.values
    rows = zip(*map(_unpack_column, column.fields), strict=True)
    if column.kind == "dict":
        return [dict(zip(column.names, row, strict=True)) for row in rows]
    return list(rows) if column.kind == "tuple" else [list(row) for row in rows]
