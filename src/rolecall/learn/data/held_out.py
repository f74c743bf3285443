"""Divides one dataset's held-out samples among clients, so that each part resembles the client's training data."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast
from weakref import ref

import numpy as np

from rolecall.core.caching import cache_for_run
from rolecall.learn.data.dataset import ArrayDataset, Dataset, Indices, class_labels
from rolecall.learn.data.items import AnyDataset, dataset_of
from rolecall.learn.data.loading import as_plain_dataset, find_column, partition_indices
from rolecall.learn.data.partitioning import Partition, feature_noise, list_groupings
from rolecall.learn.data.views import part_of

logger = logging.getLogger(__name__)


def match_held_out(dataset: AnyDataset, partition: Partition, index: int, of: int, seed: int) -> Dataset:
    """Return the samples of a dataset's `held_out` that resemble the `shard` of a client.

    Each goes to the client that has its counterpart: a training sample of the same class, or the same user. If the
    partition goes by neither, the parts are equal.
    """
    whole = as_plain_dataset(dataset)
    held_out = as_plain_dataset(dataset_of(dataset).held_out)  # type: ignore[attr-defined]
    at = np.arange(index, len(held_out), of)
    if groupings := list_groupings(partition):
        counterparts = _find_counterparts(ref(whole), ref(held_out), groupings, callable(partition))
        if counterparts is not None:
            at = np.flatnonzero(np.isin(counterparts, partition_indices(whole, partition, of, seed)[index]))
    return feature_noise(part_of(held_out, at), partition, index, of, seed + 1)


@cache_for_run
def _find_counterparts(
    whole: ref[Any], held_out: ref[Any], groupings: tuple[tuple[str | None, ...], ...], is_guess: bool
) -> Indices | None:
    """Return a training sample for each held-out one, evenly spread over its group, or over all if it has none.

    The result is None if the datasets have no group in common.
    """

    def spread(among: Indices, count: int) -> Indices:
        return among[(2 * np.arange(count) + 1) * len(among) // (2 * count)]

    train, test = cast(Dataset, whole()), cast(Dataset, held_out())
    found, is_matched = spread(np.arange(len(train)), len(test)), False
    for columns in groupings:
        trained, tested = (_group_samples(data, columns, is_guess) for data in (train, test))
        if not tested and not is_guess:
            text = "partition: the held_out has no column %r, so clients are tested on other clients' samples."
            logger.warning(text, columns[0] or "labels")
        for group in trained.keys() & tested.keys():
            found[tested[group]], is_matched = spread(np.array(trained[group]), len(tested[group])), True
    return found if is_matched else None


def _group_samples(data: Any, columns: Sequence[str | None], is_guess: bool) -> dict[tuple[Any, ...], list[int]]:
    """Return the positions of the samples by their values in some columns. A guess uses only stored labels."""
    keys = list[list[Any]]()
    for column in columns:
        values = None
        with suppress(ValueError):  # such as sequences of unequal lengths
            if isinstance(data, ArrayDataset):
                values = data.y if column is None else find_column(data, column)
            elif column is not None:
                values = data.named(column)
            else:
                values = data.find_stored_labels() if is_guess else data.partition_labels
            values = class_labels(values) if column is None and values is not None else values
        if values is None or np.size(values) != len(data):
            return {}
        keys.append(np.ravel(values).tolist())
    groups: dict[tuple[Any, ...], list[int]] = {}
    for at, key in enumerate(zip(*keys, strict=True)):
        groups.setdefault(key, []).append(at)
    return groups
