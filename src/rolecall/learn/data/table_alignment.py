"""One order of columns and one numbering of classes for tables that were read separately."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any, TypeAlias

import numpy as np

from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.table_names import find_name

TableLegend: TypeAlias = dict[str, dict[str, int]]


def choose_legend(data: Iterable[Any], is_personal: bool) -> TableLegend:
    """Return the columns of the first table, and the classes of the first that has all, or else all in sorted order."""
    parts = (part for each in data if isinstance(each, ArrayDataset) for part in (each, each.held_out))
    tables = {id(part.legend): part for part in parts if isinstance(part, ArrayDataset) and part.legend}.values()
    if not tables:
        return {}
    numberings = [found for each in tables if not is_personal and (found := _get_numbers(each, "class"))]
    names = {name for each in numberings for name in each}
    classes = next((each for each in numberings if all(find_name(name, each) for name in names)), None)
    pairs = {pair for each in numberings for pair in each.items()}
    # Names that merely differ, such as `neg` and `negative`, may be the same classes.
    if classes is None and (len(pairs) > len(names) or all(len(each) == 1 for each in numberings)):
        classes = {name: at for at, name in enumerate(sorted(names))}
    features = next((found for each in tables if (found := _get_numbers(each, "feature"))), {})
    return {"feature": features, "class": classes or {}}


def align_table(data: Any, legend: TableLegend) -> Any:
    """Return a table with the numbers of `legend`, where that has all its names; anything else is returned as it is."""
    if not legend or not isinstance(data, ArrayDataset) or not data.legend:
        return data
    changes: dict[str, Any] = {}
    order = _match(_get_numbers(data, "feature"), legend["feature"])
    if order is not None and data.x.shape[1:] == (len(order),) == (len(legend["feature"]),):
        changes |= {"x": data.x.take(np.argsort(order), axis=1), "legend": data.legend | {"feature": legend["feature"]}}
    if (numbers := _match(_get_numbers(data, "class"), legend["class"])) is not None:
        renamed = changes.get("legend", data.legend) | {"class": legend["class"]}
        changes |= {"y": np.array(numbers)[data.y], "classes": len(legend["class"]), "legend": renamed}
    if (held_out := align_table(data.held_out, legend)) is not data.held_out:
        changes["held_out"] = held_out
    aligned = copy.copy(data) if changes else data
    for name, value in changes.items():
        if isinstance(value, np.ndarray):
            value.flags.writeable = False
        setattr(aligned, name, value)
    return aligned


def _get_numbers(data: ArrayDataset, kind: str) -> dict[str, int]:
    return {} if kind in data.legend.get("mapped", ()) else data.legend.get(kind, {})


def _match(own: dict[str, int], wanted: dict[str, int]) -> list[int] | None:
    """Return the new number for each old one; None if nothing changes, or a name is not among those wanted."""
    if own is wanted:
        return None
    numbers = [wanted[found] for name in own if (found := find_name(name, wanted)) is not None]
    return numbers if len(set(numbers)) == len(own) and numbers != list(own.values()) else None
