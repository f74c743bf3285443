"""The models of clients and peers when two layers share a weight."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import ditto, dpsgd, fedavg, fedrep, ifca, local_only
from rolecall.learn import TorchModel

X = torch.linspace(-1, 1, 16).reshape(8, 2)
SITES = [TensorDataset(X, slope * X + 1) for slope in (3.0, -1.0, 1.0, 0.5)]


def make_net():
    net = nn.Sequential(nn.Linear(2, 2), nn.Tanh(), nn.Linear(2, 2), nn.Linear(2, 2))
    for parameter in net.parameters():
        nn.init.constant_(parameter, 0.5)  # equal values do not show which weights are tied
    net[3].weight = net[2].weight
    return net


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "local", "options", "engine"),
    [
        (local_only, (), {}, "sim"),
        (ditto, (), {}, "local"),
        (ifca, (), {}, "sim"),
        (fedavg, "3.*", {}, "sim"),
        (dpsgd, (), {"topology": "ring"}, "sim"),
        (dpsgd, "3.*", {"topology": "ring"}, "sim"),
        pytest.param(ditto, (), {}, "processes", marks=pytest.mark.integration),
    ],
)
def test_a_loaded_model_has_the_loss_that_its_client_logged(builder, local, options, engine):
    model = TorchModel(make_net(), loss="mse", local=local)
    app = builder.app(model, [(site, site) for site in SITES], rounds=3, seed=1, **options)
    history = rc.run_sync(app, engine=engine)
    roles = sorted(role for role in history.models if not role.startswith("server"))
    for role, site in zip(roles, SITES, strict=True):
        net = make_net()
        net.load_state_dict(history.models[role].torch())
        loss = nn.functional.mse_loss(net(X), site.tensors[1]).item()
        assert loss == pytest.approx(history.last("client_loss", role), rel=1e-5)


def test_a_weight_with_three_names_has_the_clients_value_under_each():
    net = make_net()
    net[0].weight = net[2].weight
    history = rc.run_sync(local_only.app(TorchModel(net, loss="mse"), SITES, rounds=1))
    own = history.models["client1/trainer"]
    assert own["0.weight"].tolist() == own["2.weight"].tolist() == own["3.weight"].tolist() != [[0.5, 0.5]] * 2
    assert history.tied_names == {"2.weight": "0.weight", "3.weight": "0.weight"}


def test_fedrep_does_not_take_the_bias_of_a_tied_layer_for_its_head():
    with pytest.raises(
        rc.errors.RolecallError, match=r"'3.weight' is tied to '2.weight'.*local=\['3.\*', '2.weight'\]"
    ):
        rc.run_sync(fedrep.app(TorchModel(make_net(), loss="mse"), SITES, rounds=1))
