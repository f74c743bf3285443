"""Data that are on the GPU already give the same run as on the CPU."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, SubsetRandomSampler, TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, TorchModel
from tests.emulated_gpu import DEVICE

X, Y = torch.rand(40, 4, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 2


class Items(Dataset):
    def __init__(self, x, y):
        self._x, self._y = x, y

    def __len__(self):
        return len(self._x)

    def __getitem__(self, index):
        return self._x[index], self._y[index]


def with_targets(x, y, convert):
    data = Items(x, y)
    data.targets = convert(y)
    return data


FORMS = {
    "arrays": ArrayDataset,
    "tensors": TensorDataset,
    "items": Items,
    "targets": lambda x, y: with_targets(x, y, torch.clone),
    "list of targets": lambda x, y: with_targets(x, y, list),
    "subset": lambda x, y: Subset(TensorDataset(x, y), torch.arange(30, device=x.device)),
    "concatenated": lambda x, y: ConcatDataset([TensorDataset(x, y)] * 2),
    "sampler": lambda x, y: DataLoader(Items(x, y), 8, sampler=SubsetRandomSampler(torch.arange(30, device=x.device))),
}


@pytest.mark.parametrize("device", ["cpu", "auto"])
@pytest.mark.parametrize("form", FORMS)
def test_data_on_the_device_are_partitioned_by_their_labels(form, device):
    def run(data):
        model = TorchModel(lambda: nn.Linear(4, 2), device=device)
        return rc.run_sync(fedavg.app(model, data, clients=2, rounds=1, test=data, partition="shards(1)"), seed=1).final

    assert run(FORMS[form](X.to(DEVICE), Y.to(DEVICE))) == run(FORMS[form](X, Y))
