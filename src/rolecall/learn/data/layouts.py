"""Describe the columns, classes and shapes of datasets, and find where those of two sites differ."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from rolecall.core.data_layout import DataLayout
from rolecall.learn.data.classes import Numbering, have_conflict, numberings_of
from rolecall.learn.data.dataset import ArrayDataset, to_numpy
from rolecall.learn.data.hugging import is_hugging
from rolecall.learn.data.items import ItemDataset, is_of_torch
from rolecall.learn.data.table_names import MIN_COUNT, find_name, fold_name


class Conflict(NamedTuple):
    """Why two datasets cannot train one model, and what to do."""

    problem: str
    hint: str


def describe_element(name: str, data: Any, model: Any, *, is_own: bool) -> list[DataLayout]:
    """Return the layouts of an element and of the test data in it; `is_own` if no builder has seen its classes."""
    parts = {name: data}
    if isinstance(data, ArrayDataset):
        inner = {"held_out": data.held_out, **getattr(data, "test_sets", {})}
        parts |= {f"{name}.{key}": part for key, part in inner.items() if part is not None}
    return [_describe(key, part, model, is_own) for key, part in parts.items()]


def fingerprint_held_out(data: Any) -> str | None:
    """Return a hash that changes with the held-out samples of a dataset; None if it could reveal a few of them.

    Of torch datasets it covers only what is known without reading items: positions, and the labels of tensors.
    """
    held_out = getattr(data, "held_out", None)
    if not isinstance(held_out, ArrayDataset | ItemDataset) or len(held_out) < MIN_COUNT:
        return None
    if isinstance(held_out, ArrayDataset):
        return held_out.fingerprint()
    items, at = held_out.items, held_out.indices
    while is_of_torch(items, "Subset"):
        items, at = items.dataset, to_numpy(items.indices, np.int64)[at]
    at = at[:: max(1, len(at) // 16)]
    is_plain = is_of_torch(items, "TensorDataset") and type(items).__name__ == "TensorDataset"
    labels = to_numpy(items.tensors[-1][at.tolist()]) if is_plain else at
    return f"{len(held_out)} {ArrayDataset(at, labels, 0).fingerprint()}"


def _describe(name: str, data: Any, model: Any, is_own: bool) -> DataLayout:
    is_personal = getattr(model, "has_personal_layers", False) is True
    is_shared = model is not None and not is_personal
    if isinstance(data, ArrayDataset):
        legend = data.legend
        return DataLayout(
            element=name,
            features=tuple(legend.get("feature", {}).items()),
            classes=() if is_personal else tuple(legend.get("class", {}).items()),
            certain=tuple(kind for kind in ("feature", "class") if is_shared and kind not in legend.get("mapped", ())),
            shape=None if is_personal else data.x.shape[1:],
            unusual=tuple(legend.get("unusual", ())),
        )
    numbers, is_certain = (isinstance(data, ItemDataset) and data.shared_classes) or ({}, False)
    is_known = isinstance(data, ItemDataset) or is_of_torch(data, "Dataset") or is_hugging(data, "Dataset")
    if is_own and is_known and not is_personal and not numbers:
        own = numberings_of(data)
        numbers = {name: at for each in own for name, at in each.numbers.items()}
        is_certain = is_shared and all(each.is_certain for each in own)
    shape = None if is_personal else _find_shape(data)
    return DataLayout(element=name, classes=tuple(numbers.items()), certain=("class",) * is_certain, shape=shape)


def _find_shape(data: Any) -> tuple[int, ...] | None:
    """Return the shape of a sample if it is stored; reading one could take long, and use random numbers."""
    source = data.items if isinstance(data, ItemDataset) and data.collate is None else data
    if is_of_torch(source, "TensorDataset") and type(source).__name__ == "TensorDataset":
        return tuple(source.tensors[0].shape[1:])
    x = getattr(data, "__dict__", {}).get("x")
    return x.shape[1:] if isinstance(x, np.ndarray) else None


def find_conflict(known_role: str, known: DataLayout, role: str, new: DataLayout) -> Conflict | None:
    """Return how two datasets certainly give a column or class different numbers. Only names of `known` are quoted."""
    one, other = f"{known_role} ({known.element})", f"{role} ({new.element})"
    certain = set(known.certain) & set(new.certain)
    numbers = dict(new.features)
    for name, number in known.features if "feature" in certain else ():
        if (found := find_name(name, numbers)) is not None and numbers[found] != number:
            problem = f"the column {name!r} is number {number} at {one}, and number {numbers[found]} at {other}"
            names = list(dict(known.features)) if len(known.features) <= 50 else "[...]"
            return Conflict(problem, f"Give every site features={names}, or use a SiteTable")
    numberings = [Numbering(dict(each.classes), is_certain=True) for each in (known, new) if each.classes]
    if "class" in certain and len(numberings) == 2 and have_conflict(numberings):
        hint = "Give every site the same classes=, in read_tables or renumber_classes"
        return Conflict(f"{one} and {other} number their classes differently", hint)
    return None


def list_differences(known: DataLayout, new: DataLayout) -> Iterator[tuple[str, str]]:
    """Yield the kind and a description of each difference that may be intended."""
    if known.features and new.features:
        one, other = ({(fold_name(name), at) for name, at in each.features} for each in (known, new))
        if odd := sorted({name for name, _ in one ^ other}):
            yield "feature", f"differ in the columns {', '.join(map(repr, odd[:10]))}"
        pairs = {*known.classes, *new.classes}
        is_one_to_one = len(pairs) == len(dict(pairs)) == len({number for _, number in pairs})
        if not is_one_to_one or (bool(known.classes) != bool(new.classes) and known.certain and new.certain):
            yield "class", "name or number their classes differently"
    if known.shape is not None and new.shape is not None and known.shape != new.shape:
        yield "shape", f"have samples of different shapes, {list(known.shape)} and {list(new.shape)}"
