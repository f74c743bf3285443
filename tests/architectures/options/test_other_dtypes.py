"""Weights of half precision, and buffers that are not floats, when changes are combined."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import diloco, dpsgd, fedavg, fedbuff
from rolecall.architectures.base.peers.peer import carried
from rolecall.learn import ClipNorm, FedAdam, TorchModel


def shift(net, loader, context):
    with torch.no_grad():
        net.weight += 2**-5


def train_ones(builder, dtype, **options):
    net = nn.Linear(10, 10, bias=False).to(dtype)
    nn.init.ones_(net.weight)
    data = TensorDataset(torch.ones(4, 10, dtype=dtype), torch.arange(4))
    app = builder.app(TorchModel(net, train=shift), [data] * 3, rounds=2, **options)
    return rc.run_sync(app, engine="sim").final.flat


@pytest.mark.parametrize(
    ("dtype", "limit", "is_lost"),
    [
        (torch.bfloat16, 0.01, True),
        (torch.float16, 0.001, True),
        (torch.bfloat16, 0.16, False),
        (torch.float32, 0.01, False),
    ],
)
def test_a_clipped_change_that_rounding_undoes_gets_a_warning(dtype, limit, is_lost, caplog):
    assert (train_ones(fedavg, dtype, transforms=ClipNorm(limit)) == 1).all() == is_lost
    assert caplog.text.count("alters a transformed change") == is_lost


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (fedavg, {"optimizer": FedAdam()}),
        (fedbuff, {"optimizer": FedAdam(), "buffer_size": 2}),
        (diloco, {"local_steps": 1}),
    ],
)
def test_a_server_optimizer_warns_that_it_gets_a_rounded_mean(builder, options, dtype, caplog):
    assert (train_ones(builder, dtype, **options) > 1).all()
    assert caplog.text.count("gets the mean after it is rounded") == (dtype == torch.bfloat16)


class Pruning(nn.Linear):
    def forward(self, x):
        if self.training:
            self.keep[1] = 0
        return super().forward(x) * self.keep


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.int64])
def test_peers_can_clear_an_entry_of_a_mask(dtype):
    net = Pruning(2, 2)
    net.register_buffer("keep", torch.ones(2, dtype=dtype))
    data = TensorDataset(torch.eye(2), torch.arange(2))
    history = rc.run_sync(dpsgd.app(net, [data] * 3, rounds=3), engine="sim")
    assert [model["keep"].tolist() for model in history.models.values()] == [[1, 0]] * 3


@pytest.mark.parametrize(
    ("dtype", "current", "before", "after", "expected"),
    [
        (torch.uint8, 1, 2, 0, 0),
        (torch.uint8, 250, 240, 255, 255),
        (torch.int64, 7, 5, 6, 7),
        (torch.int64, 2**60 + 1, 2**60 + 1, 2**60 + 1, 2**60 + 1),
    ],
)
def test_a_carried_counter_does_not_wrap_around(dtype, current, before, after, expected):
    models = (rc.Tensors({"n": torch.tensor([n], dtype=dtype)}, {"n": "counter"}) for n in (current, before, after))
    assert carried(*models)["n"].tolist() == [expected]
