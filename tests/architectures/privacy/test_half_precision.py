"""Private updates of models whose weights have half precision."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import TorchModel
from rolecall.learn.privacy import CentralDP, LocalDP


def shift(net, loader, context):
    with torch.no_grad():
        net.weight += 0.5


@pytest.mark.parametrize("kind", [CentralDP, LocalDP])
@pytest.mark.parametrize(
    ("dtype", "clip", "is_lost"),
    [
        (torch.bfloat16, 0.01, True),
        (torch.float16, 0.001, True),
        (torch.bfloat16, 2, False),
        (torch.float32, 0.01, False),
    ],
)
def test_an_update_that_rounding_undoes_gets_a_warning(kind, dtype, clip, is_lost, caplog):
    forget_warnings()
    net = nn.Linear(10, 10, bias=False).to(dtype)
    nn.init.ones_(net.weight)
    data = TensorDataset(torch.ones(4, 10, dtype=dtype), torch.arange(4))
    privacy = kind(0.01, clip=clip, noise_seed=1)
    app = fedavg.app(TorchModel(net, train=shift), [data] * 3, test=data, rounds=1, privacy=privacy)
    assert (rc.run_sync(app, engine="sim").final.flat == 1).all() == is_lost
    assert caplog.text.count("half precision loses much") == is_lost
