"""Objectives, personal heads and kept schedules beside a LightningModule's own way to train."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedrep, local_only
from rolecall.core.notices import forget_warnings
from rolecall.errors import ApplicationFailed
from rolecall.learn import Objective, TorchModel

L = pytest.importorskip("pytorch_lightning")

X = torch.randn(2, 24, 4, generator=torch.Generator().manual_seed(0))
DATA = [TensorDataset(x, (x[:, 0] > 0).long()) for x in X]


@pytest.fixture(autouse=True)
def _warn_again():
    forget_warnings()


def run(module, model, rounds=1, **options):
    return rc.run_sync(module.app(model, DATA, rounds=rounds, batch_size=8, seed=1, **options), engine="sim")


class Net(L.LightningModule):
    """`forward` gives the embedding, and `training_step` applies the head."""

    def __init__(self, order=("body", "head"), automatic=True):
        super().__init__()
        layers = {"body": nn.Linear(4, 6), "head": nn.Linear(6, 2)}
        for name in order:
            self.add_module(name, layers[name])
        self.automatic_optimization = automatic

    def forward(self, x):
        return self.body(x).relu()

    def loss(self, batch):
        return nn.functional.cross_entropy(self.head(self(batch[0])), batch[1])

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        if not self.automatic_optimization:
            optimizers = self.optimizers()
            self.zero_grad()
            self.manual_backward(loss)
            (optimizers[batch_idx % 2] if isinstance(optimizers, list) else optimizers).step()
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.loss(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)


class Center(Objective):
    def adjust_gradients(self, parameters, context):
        weight = parameters["body.weight"]
        weight.grad = weight.grad @ (torch.eye(4, device=weight.device) - 1 / 4)


def test_gradients_are_adjusted_without_autocast_in_manual_optimization():
    def train(automatic):
        torch.manual_seed(0)
        return run(fedavg, TorchModel(Net(automatic=automatic), autocast="bfloat16"), objective=Center()).final

    assert train(True) == train(False)


@pytest.mark.parametrize(("order", "assumed"), [(("body", "head"), "head"), (("head", "body"), "body")])
def test_head_that_forward_does_not_call_is_assumed_with_a_warning(order, assumed, caplog):
    models = run(fedrep, Net(order), head_epochs=1).models
    first, second = models["client1/trainer"], models["client2/trainer"]
    assert {name.partition(".")[0] for name in first if (first[name] != second[name]).any()} == {assumed}
    assert f"the head is assumed to be its last layer, {assumed!r}" in caplog.text


class Cycling(Net):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=20)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def test_scheduler_that_cycles_the_momentum_is_not_reported_as_changed(caplog):
    net = Cycling()
    history = rc.run_sync(
        local_only.app(net, [(each, each) for each in DATA], rounds=4, keep_optimizer=True, batch_size=24), engine="sim"
    )
    assert "other settings" not in caplog.text
    [optimizer], [config] = net.configure_optimizers()
    for _ in range(4):
        optimizer.zero_grad()
        net.loss(DATA[0].tensors).backward()
        optimizer.step()
        config["scheduler"].step()
    torch.testing.assert_close(dict(history.models["client1/trainer"].torch()), dict(net.state_dict()))


class Alternating(Net):
    def configure_optimizers(self):
        return [torch.optim.SGD(each.parameters(), 0.1) for each in (self.body, self.head)]


@pytest.mark.parametrize("steps", [1, 2])
def test_optimizer_that_never_steps_in_short_rounds_gets_a_warning(steps, caplog):
    run(dpsgd, Alternating(automatic=False), rounds=2, local_steps=steps)
    assert ("optimizer 2 of 2 made no step" in caplog.text) == (steps == 1)


class Wrapping(torch.optim.Optimizer):
    """Calls no constructor of its base, as many implementations of Lookahead do."""

    def __init__(self, inner):
        self.inner, self.defaults, self.state, self.param_groups = (
            inner,
            inner.defaults,
            inner.state,
            inner.param_groups,
        )

    def step(self, closure=None):
        return self.inner.step(closure)


class Wrapped(Net):
    def configure_optimizers(self):
        return Wrapping(super().configure_optimizers())


def test_optimizer_that_wraps_another_is_not_taken_for_idle(caplog):
    run(fedavg, Wrapped(automatic=False), local_steps=1)
    assert "made no step" not in caplog.text


@pytest.mark.parametrize("option", [{"clip_norm": 1.0}, {"accumulate": 2}], ids=str)
def test_options_that_manual_optimization_lacks_are_named(option):
    with pytest.raises((rc.errors.ConfigError, ApplicationFailed), match=f"{next(iter(option))}=.*optimizes manually"):
        run(fedavg, TorchModel(Net(automatic=False), **option))
