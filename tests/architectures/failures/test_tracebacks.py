"""A mistake in the user's code is the first thing in what a script prints."""

from __future__ import annotations

import os
import re
import traceback

import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import TorchModel

SOAK = os.environ.get("ROLECALL_SOAK", "") not in ("", "0")


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(4, 2)

    def forward(self, x):
        return self.linear(x)


class MistypedNet(Net):
    def forward(self, x):
        return self.lineer(x)


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 10

    def __getitem__(self, index):
        return torch.zeros(4), index % 2


class MistypedRows(Rows):
    def __getitem__(self, index):
        return self.rowz[index] if index > 5 else super().__getitem__(index)


def train(module, loader, context):
    module.trian()


APPS = {
    "forward": lambda: fedavg.app(MistypedNet, [Rows(), Rows()], rounds=1),
    "train": lambda: fedavg.app(TorchModel(Net, train=train), [Rows(), Rows()], rounds=1),
    "__getitem__": lambda: fedavg.app(Net, [MistypedRows(), MistypedRows()], rounds=1),
}


@pytest.mark.parametrize("function", APPS)
@pytest.mark.parametrize("engine", ["local", "processes"] if SOAK else ["local"])
def test_the_first_frame_is_the_users(function, engine, caplog):
    with pytest.raises(rc.errors.ApplicationFailed) as raised:
        rc.run_sync(APPS[function](), engine=engine)
    for text in "".join(traceback.format_exception(raised.value)), caplog.text:
        assert re.search(r'File "(.*)", line \d+, in (.*)', text).groups() == (__file__, function)
