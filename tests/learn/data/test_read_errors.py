"""Errors that a user's dataset raises while it is read."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.errors import ApplicationFailed
from rolecall.learn import dataset_of


class Samples(Dataset):
    def __init__(self, exhausted_at=None):
        self.inputs = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
        self.targets, self.exhausted_at = (self.inputs[:, 0] > 0).long(), exhausted_at

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        if index == self.exhausted_at:
            next(iter(()))
        return self.inputs[index], self.targets[index]


def collate_nothing(rows):
    return next(row for row in rows if row is None)


@pytest.mark.parametrize("test", [Samples(77), DataLoader(Samples(), 8, collate_fn=collate_nothing)])
def test_stop_iteration_in_test_data_is_named(test):
    with pytest.raises(ApplicationFailed, match="reading the data raised StopIteration"):
        rc.run_sync(fedavg.app(nn.Linear(4, 2), Samples(), test=test, clients=2, rounds=1), seed=1)


def test_stop_iteration_in_training_data_is_named(caplog):
    rc.run_sync(fedavg.app(nn.Linear(4, 2), [Samples(), Samples(77)], test=Samples(), rounds=1), seed=1)
    assert "reading the data raised StopIteration" in caplog.text


@pytest.mark.parametrize(("column", "part"), [("x", "samples"), ("y", "labels")])
def test_ragged_column_is_named(column, part):
    items = [(torch.ones(2 + index % 3), torch.ones(2 + index % 3)) for index in range(6)]
    data = dataset_of(DataLoader(items, batch_size=1))
    with pytest.raises(ValueError, match=rf"its {part} differ in shape, such as \[2\] and \[3\]"):
        getattr(data, column)[0]
