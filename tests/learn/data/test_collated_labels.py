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
    assert "stored labels are used" in caplog.text


@pytest.mark.parametrize("is_sorted", [False, True])
def test_samples_in_another_order_than_their_labels_get_a_warning(is_sorted, caplog):
    data = dataset_of(make_sorting_loader(SEQUENCES[:: -1 if is_sorted else 1]))
    assert np.array_equal(data.x[:, 0], data.y) == is_sorted
    assert ("`x` may not match `y`" in caplog.text) != is_sorted
