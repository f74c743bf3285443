"""Samples keep their labels if a collate function changes their order, or a warning says that they may not."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from rolecall.core.notices import forget_warnings
from rolecall.learn import batches, dataset_of, mapped, sample

SEQUENCES = [(torch.full((label + 1,), float(label)), label) for label in range(8)]
TABLE = TensorDataset(torch.arange(8.0)[:, None], torch.arange(8))


@pytest.fixture(autouse=True)
def _all_warnings():
    forget_warnings()


def make_sorting_loader(data, join=torch.tensor):
    def sort_and_pad(rows):
        samples, labels = zip(*sorted(rows, key=lambda row: -row[0][0]), strict=True)
        return torch.nn.utils.rnn.pad_sequence(list(samples), batch_first=True), join(labels)

    return DataLoader(data, 4, collate_fn=sort_and_pad)


@pytest.mark.parametrize(
    ("data", "join"), [(SEQUENCES, torch.tensor), (TABLE, torch.stack), (TABLE, np.array), (TABLE, tuple)]
)
def test_views_keep_their_labels(data, join, caplog):
    loader = make_sorting_loader(data, join)
    for view in (*batches(loader, 4, seed=1), sample(loader, 6, seed=1), mapped(loader, x=np.copy)):
        assert view.x[:, 0].tolist() == view.y.tolist()
    assert not caplog.text


def test_labels_that_are_not_collated_to_one_array_get_a_warning(caplog):
    pairs = TensorDataset(TABLE.tensors[0], torch.arange(16).reshape(8, 2))
    next(batches(make_sorting_loader(pairs, tuple), 4))
    assert "labels keep the items' order" in caplog.text


@pytest.mark.parametrize("is_sorted", [False, True])
def test_samples_in_another_order_than_their_labels_get_a_warning(is_sorted, caplog):
    data = dataset_of(make_sorting_loader(SEQUENCES[:: -1 if is_sorted else 1]))
    assert np.array_equal(data.x[:, 0], data.y) == is_sorted
    assert ("`x` may not match `y`" in caplog.text) != is_sorted


def test_samples_whose_labels_cannot_be_compared_get_a_warning(caplog):
    pairs = TensorDataset(TABLE.tensors[0], torch.arange(16).reshape(8, 2))
    np.asarray(dataset_of(make_sorting_loader(pairs, list)).x)
    assert "If the function reorders items" in caplog.text


def test_a_last_batch_may_have_a_squeezed_label(caplog):
    table = TensorDataset(torch.arange(257.0)[:, None], torch.arange(257))
    loader = make_sorting_loader(table, lambda labels: torch.stack(labels).squeeze())
    for view in (*batches(loader, 4), mapped(loader)):
        assert view.x[:, 0].tolist() == view.y.tolist()
    assert not caplog.text


def test_numpy_labels_keep_the_stored_dtype_and_shape():
    loader = make_sorting_loader(TABLE, lambda labels: np.array(labels, np.float32)[:, None])
    view = mapped(loader)
    assert view.y.dtype == np.int64
    assert view.y.tolist() == view.x[:, 0].tolist()


class Words(torch.utils.data.Dataset):
    targets = np.arange(300) // 100

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return torch.zeros(2), torch.ones(self.targets[index] + 1 if index < 256 else 1)


@pytest.mark.parametrize(
    "join",
    [
        lambda labels: torch.nn.utils.rnn.pad_sequence(labels, batch_first=True),
        torch.cat,
        lambda labels: np.ones((len(labels), 3)),
    ],
    ids=["padded", "flattened", "numpy"],
)
def test_labels_that_do_not_fit_are_replaced_by_those_of_the_items(join, caplog):
    def collate(rows):
        samples, labels = zip(*rows, strict=True)
        return torch.stack(samples), join(list(labels))

    loader = DataLoader(Words(), 4, collate_fn=collate)
    assert np.array_equal(mapped(loader).y, dataset_of(loader).y)
    assert "labels keep the items' order" in caplog.text
