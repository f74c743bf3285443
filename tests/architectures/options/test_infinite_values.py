"""Infinite values in what stays on a client, which no server can report."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import diloco, dpsgd, fedavg, fedbuff, fedrep, moon
from rolecall.learn import TorchModel

X = torch.linspace(-1, 1, 64).reshape(32, 2)
SITES = [TensorDataset(X, slope * X) for slope in (1.0, -1.0)]


def make_net(width=4):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, width), nn.Tanh(), nn.Linear(width, 2))


def train(builder, net, local=(), **options):
    app = builder.app(TorchModel(net, loss="mse", local=local), SITES, rounds=3, batch_size=4, seed=1, **options)
    return rc.run_sync(app, engine="sim")


def test_a_head_that_diverges_under_a_sound_body_is_reported(caplog):
    assert train(fedrep, make_net(512), head_epochs=20).final.isfinite()
    assert "round 1: 'local.2.weight' is not finite" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options"), [(fedavg, {}), (diloco, {"local_steps": 8}), (fedbuff, {"buffer_size": 2})]
)
def test_an_infinite_personal_buffer_is_named_with_a_remedy_that_works(builder, options, caplog):
    def run(**buffer):
        net = make_net()
        net[2].register_buffer("limit", **buffer)
        return train(builder, net, "2.*", **options).final["0.weight"].tolist()

    assert run(tensor=torch.tensor(torch.inf), persistent=False) == run(tensor=torch.tensor(1.0))
    assert "not finite" not in caplog.text
    run(tensor=torch.tensor(torch.inf))
    assert caplog.text.count("'local.2.limit' is not finite") == len(SITES) and "persistent=False" in caplog.text


def test_a_kept_model_may_have_a_causal_mask():
    net, mask = make_net(), nn.Transformer.generate_square_subsequent_mask(3)
    net[0].register_buffer("mask", mask)
    net[2].register_buffer("mask", mask)
    assert train(moon, net).final["0.weight"].tolist() == train(moon, make_net()).final["0.weight"].tolist()


def test_float16_is_named_when_adam_makes_it_infinite():
    sites = [TensorDataset(X.half() / 1000, X.half() / 1000)] * 2
    app = diloco.app(TorchModel(nn.Linear(2, 2).half(), loss="mse"), sites, rounds=1, local_steps=2)
    with pytest.raises(rc.errors.ApplicationFailed, match=r"float16.* bfloat16"):
        rc.run_sync(app, engine="sim")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("builder", [fedavg, dpsgd])
def test_a_shared_buffer_that_is_infinite_throughout_is_named(builder, dtype):
    net = make_net()
    net.register_buffer("fill", torch.tensor(-torch.inf, dtype=dtype))
    with pytest.raises(rc.errors.ApplicationFailed, match=r"'fill'.* exchange="):
        train(builder, net)
