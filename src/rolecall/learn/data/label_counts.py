"""Count the samples of each label for the trace of a run, without reading any sample."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import numpy as np

from rolecall.core.records import sound_text
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.dataset import class_labels, is_regression
from rolecall.learn.data.items import ItemDataset

MAX_LABELS: Final = 100
OTHER_LABELS: Final = "(other)"
_NAME_CHARS: Final = 60
_FEW_SAMPLES: Final = 500


def count_labels(data: object) -> dict[str, int]:
    """Return the number of samples of each label; beyond the 100 most frequent ones, their sum under "(other)".

    The result is empty for targets that are not classes, and where the labels are known only by reading the samples,
    which would take time and could use random numbers.
    """
    try:
        stored = _find_stored_labels(data)
        labels = None if stored is None or is_regression(data) else class_labels(stored)
    except TypeError, ValueError, IndexError, RuntimeError:  # `targets` of a user's data set can be anything
        return {}
    if labels is None or stored is None:
        return {}
    counts = _count_values(labels)
    if len(counts) > MAX_LABELS:
        if stored.dtype.kind == "f":  # a regression on whole numbers
            return {}
        counts = dict(Counter(counts).most_common(MAX_LABELS))
    legend = getattr(data, "legend", None)
    names = {number: name for name, number in legend.get("class", {}).items()} if isinstance(legend, dict) else {}
    found: dict[str, int] = {}
    for value in sorted(counts):
        name = sound_text(str(names.get(value, value))[:_NAME_CHARS])
        found[name] = found.get(name, 0) + counts[value]
    if rest := len(labels) - sum(found.values()):
        found[OTHER_LABELS] = found.get(OTHER_LABELS, 0) + rest
    return found


def _count_values(labels: Array) -> dict[Any, int]:
    if len(labels) <= _FEW_SAMPLES:  # the overhead of `np.unique` adds up over thousands of small clients
        return Counter(labels.tolist())
    values, counts = np.unique(labels, return_counts=True)
    return dict(zip(values.tolist(), counts.tolist(), strict=True))


def _find_stored_labels(data: object) -> Array | None:
    if isinstance(data, ItemDataset):
        return data.find_stored_labels()
    if isinstance(getattr(type(data), "y", None), property):  # a user's code, which may read files
        return None
    labels = getattr(data, "y", None)
    return labels if isinstance(labels, np.ndarray) else None
