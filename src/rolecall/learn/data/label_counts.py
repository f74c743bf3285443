"""Count the samples of each label for the trace of a run, without reading any sample."""

from __future__ import annotations

import sys
from typing import Final

import numpy as np

from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.dataset import class_labels
from rolecall.learn.data.items import ItemDataset, _labels

MAX_LABELS: Final = 100
OTHER_LABELS: Final = "(other)"
_NAME_CHARS: Final = 60


def count_labels(data: object) -> dict[str, int]:
    """Return the number of samples of each label; beyond the 100 most frequent ones, their sum under "(other)".

    The result is empty for targets that are not classes, and where the labels are known only by reading the samples,
    which would take time and could use random numbers.
    """
    try:
        stored = _find_stored_labels(data)
        labels = None if stored is None else class_labels(stored)
    except (TypeError, ValueError, IndexError, RuntimeError):  # `targets` of a user's data set can be anything
        return {}
    if labels is None or stored is None:
        return {}
    values, counts = np.unique(labels, return_counts=True)
    if stored.dtype.kind == "f" and len(values) > MAX_LABELS:  # a regression on whole numbers
        return {}
    legend = getattr(data, "legend", None)
    names = {number: name for name, number in legend.get("class", {}).items()} if isinstance(legend, dict) else {}
    found: dict[str, int] = {}
    if len(values) > MAX_LABELS:
        kept = np.sort(np.argsort(-counts, kind="stable")[:MAX_LABELS])
        values, counts = values[kept], counts[kept]
    for value, count in zip(values.tolist(), counts.tolist(), strict=True):
        name = str(names.get(value, value))[:_NAME_CHARS].encode(errors="backslashreplace").decode()
        found[name] = found.get(name, 0) + count
    if rest := len(labels) - sum(found.values()):
        found[OTHER_LABELS] = found.get(OTHER_LABELS, 0) + rest
    return found


def _find_stored_labels(data: object) -> Array | None:
    if isinstance(data, ItemDataset):
        labels = _labels(data.items) if "torch" in sys.modules else None
        return None if labels is None else np.asarray(labels)[data.indices]
    if isinstance(getattr(type(data), "y", None), property):  # a user's code, which may read files
        return None
    labels = getattr(data, "y", None)
    return labels if isinstance(labels, np.ndarray) else None
