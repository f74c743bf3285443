"""Datasets whose items are not what their attributes say, and objects that only resemble a dataset."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, TensorDataset, default_collate

from rolecall.errors import ConfigError
from rolecall.learn import batches, label_histogram, mapped, sample, shard
from rolecall.learn.data.items import dataset_of
from rolecall.learn.data.label_counts import count_labels

X, Y = torch.arange(12.0).reshape(12, 1), torch.arange(12) % 4


class Stored(Dataset):
    """Keeps `targets`, and may change them by `target_transform`."""

    def __init__(self, target_transform: Any = None) -> None:
        self.targets, self.target_transform, self.reads = Y.tolist(), target_transform, 0

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> Any:
        self.reads += 1
        return X[index], (self.target_transform or int)(self.targets[index])


class OneMislabeled(Stored):
    def __getitem__(self, index: int) -> Any:
        return X[index], 0 if index == 7 else self.targets[index]


class FlippedTensors(TensorDataset):
    def __getitem__(self, index: int) -> Any:
        x, y = super().__getitem__(index)
        return x, 3 - y


class Arrays:
    """Not a dataset of torch."""

    def __init__(self) -> None:
        self.x, self.y = X.numpy(), Y.numpy()

    def __len__(self) -> int:
        return len(self.y)

    def __getitem__(self, index: int) -> Any:
        return self.x[index], self.y[index]


class ScaledArrays(Arrays):
    def __getitem__(self, index: int) -> Any:
        return self.x[index] / 2, self.y[index]


def collate_flipped(rows: Any) -> Any:
    x, y = default_collate(rows)
    return x, 3 - y


def flip(label: int) -> int:
    return 3 - label


CHANGED = {
    "target_transform": lambda: Stored(flip),
    "one label": OneMislabeled,
    "tensors": lambda: FlippedTensors(X, Y),
    "nested": lambda: Subset(ConcatDataset([Stored(), Stored(flip)]), [1, 13, 22]),
    "collate_fn": lambda: DataLoader(TensorDataset(X, Y), 4, collate_fn=collate_flipped),
    "not of torch": ScaledArrays,
}


@pytest.mark.parametrize("kind", CHANGED)
def test_views_have_the_samples_and_labels_of_the_items(kind: str) -> None:
    data = CHANGED[kind]()
    read = list(data if isinstance(data, DataLoader) else DataLoader(data, 4))
    x, y = (torch.cat(part).numpy() for part in zip(*read, strict=True))
    for view in mapped(data), sample(data, len(y)), next(batches(data, len(y))):
        assert sorted(zip(view.x[:, 0], view.y, strict=True)) == sorted(zip(x[:, 0], y, strict=True))
    assert np.array_equal(label_histogram(data), np.bincount(y))


def test_the_transform_of_a_hugging_face_dataset_applies_to_its_labels() -> None:
    datasets = pytest.importorskip("datasets")
    table = datasets.Dataset.from_dict({"x": X.tolist(), "label": Y.tolist()})
    flipped = table.with_transform(lambda rows: {**rows, "label": [*map(flip, rows["label"])]})
    assert np.array_equal(dataset_of(flipped).y, 3 - Y)


def test_a_partition_goes_by_the_transformed_labels() -> None:
    data = Stored(lambda label: label % 2)
    assert sorted(np.unique(shard(data, "shards(1)", index, 2).y).tolist() for index in range(2)) == [[0], [1]]
    assert count_labels(dataset_of(data)) == {}  # unknown without reading


def test_a_partition_goes_by_the_stored_labels_if_the_transform_makes_no_classes() -> None:
    data = Stored(lambda label: torch.full((2,), label + 0.5))
    assert len(np.unique(shard(data, "shards(1)", 0, 4).y)) == 1


def test_a_partition_reads_no_item_if_labels_are_stored() -> None:
    data = Stored()
    assert len(shard(data, "shards(1)", 0, 4)) == 3 and data.reads == 0


def test_an_own_dataset_whose_items_are_its_arrays_stays_as_it_is() -> None:
    data = Arrays()
    assert dataset_of(data) is data


@pytest.mark.parametrize(
    ("item", "is_plain"),
    [
        (lambda x, y, index: (x, y, index), True),
        (lambda x, y, index: {"y": y, "x": x}, True),
        (lambda x, y, index: {"x": x, "y": y, "node": index}, False),
        (lambda x, y, index: {"x": x, "labels": y, "node": index}, False),
        (lambda x, y, index: (x, x, y), False),
        (lambda x, y, index: (x, y, 0.5), False),
        (lambda x, y, index: (x / 2, y, index), False),
        (lambda x, y, index: {"x": x, "mask": x > 0, "labels": y}, False),
    ],
)
def test_items_that_only_add_names_or_an_index_leave_the_arrays_in_use(item, is_plain) -> None:
    class Items(Arrays):
        def __getitem__(self, index):
            return item(self.x[index], self.y[index], index)

    data = Items()
    assert (dataset_of(data) is data) == is_plain


def test_an_object_whose_length_is_not_that_of_its_labels_is_refused() -> None:
    class Graph(NamedTuple):
        x: Any
        y: Any
        edges: Any

    with pytest.raises(ConfigError, match="a Graph has the length 3, but 12 labels"):
        dataset_of(Graph(X, Y, [(0, 1)]))


def test_a_frame_with_more_columns_than_x_and_y_is_refused() -> None:
    pandas = pytest.importorskip("pandas")
    with pytest.raises(ConfigError, match="columns besides x and y, such as 'label'"):
        dataset_of(pandas.DataFrame({"x": [0.0], "y": [1.0], "label": [1]}))
