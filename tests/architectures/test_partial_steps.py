"""A step along some workers' gradients is shortened, also if the model's optimizer sets its own learning rate."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import ebsp, rna, ssp
from rolecall.architectures.base import ParameterShard
from rolecall.learn import TorchModel

X = torch.linspace(-1, 2, 16, dtype=torch.float64).reshape(8, 2)
SITES = [TensorDataset(X, slope * X + 1) for slope in (3.0, -1.0, 1.0, 0.5)]


def make_net():
    torch.manual_seed(0)
    return nn.Linear(2, 2).double()


def make_lightning_module():
    class Regression(pytest.importorskip("pytorch_lightning").LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_net()

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, index):
            return nn.functional.mse_loss(self(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.05)

    return Regression()


def make_fixed_model():
    return TorchModel(make_net(), loss="mse", optimizer=lambda parameters, lr: torch.optim.Adam(parameters, 0.05))


class FixedAdam(torch.optim.Adam):
    def __init__(self, parameters, lr):
        super().__init__(parameters, 0.05)


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    ("module", "options", "make_model"),
    [
        (ssp, {}, make_fixed_model),
        (ssp, {"shards": 2}, make_fixed_model),
        (ssp, {"shards": 2, "transforms": "clip_norm(1)"}, make_fixed_model),
        (ssp, {}, lambda: TorchModel(make_net(), loss="mse", optimizer=FixedAdam)),
        (ebsp, {}, make_fixed_model),
        (rna, {"probes": 4}, make_fixed_model),
        (ssp, {}, make_lightning_module),
    ],
)
def test_an_own_rate_gives_the_steps_of_the_builders_rate(module, options, make_model):
    def train(model, **rate):
        app = module.app(model, SITES, rounds=3, batch_size=8, devices=[1, 0.55, 0.3, 0.2], **options, **rate)
        return rc.run_sync(app, engine="sim", seed=1).final.flat

    assert train(make_model()) == pytest.approx(train(TorchModel(make_net(), loss="mse", optimizer="adam"), lr=0.05))


def test_a_function_that_uses_the_rate_gives_the_bits_of_its_class():
    def train(optimizer):
        model = TorchModel(make_net(), loss="mse", optimizer=optimizer)
        return rc.run_sync(ssp.app(model, SITES, rounds=3, devices=[1, 0.55, 0.3, 0.2]), engine="sim", seed=1).final

    assert train(lambda parameters, lr: torch.optim.Rprop(parameters, lr)) == train(torch.optim.Rprop)


class HalvingShard(ParameterShard):
    @rc.service
    async def step(self, lr: float, staleness: int) -> None:
        await super().step(lr / 2, staleness)


def test_a_shard_that_overrides_its_step_gets_the_scaled_rate():
    def train(kind, lr):
        app = ssp.app(TorchModel(make_net(), loss="mse"), SITES, rounds=3, lr=lr, shards=2, devices=[1, 0.55, 0.3, 0.2])
        return rc.run_sync(rc.replace(app, "shard*/shard", kind), engine="sim", seed=1).final

    assert train(HalvingShard, 0.2) == train(ParameterShard, 0.1)
