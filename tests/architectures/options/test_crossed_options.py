"""Options of `TorchModel` and of Lightning beside the formulas of the architectures."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import allreduce, diloco, fedavg, fednova, fedsgd, selsync
from rolecall.core.notices import forget_warnings
from rolecall.learn import Objective, TorchModel

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
SITES = [TensorDataset(X, X[:, :1] * 2 + 1), TensorDataset(X * 3, X[:, 1:2].square())]


@pytest.fixture(autouse=True)
def new_warnings():
    forget_warnings()


def run(builder, model, sites=SITES, **options):
    app = builder.app(model, sites, test=SITES[0], rounds=1, batch_size=12, lr=0.1, seed=1, **options)
    return rc.run_sync(app, engine="sim")


def solve(net, loader, context):
    inputs, targets = next(iter(loader))
    optimizer = torch.optim.LBFGS(net.parameters(), max_iter=20, line_search_fn="strong_wolfe")

    def closure():
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(net(inputs), targets)
        loss.backward()
        return loss

    for _ in range(2):
        optimizer.step(closure)


def test_fednova_counts_a_step_once_however_often_it_calls_its_closure():
    model = TorchModel(lambda: nn.Linear(3, 1), train=solve, loss="mse", seed=1)
    history = run(fednova, model)
    assert history.last("train_steps") == 2
    assert history.final.flat == pytest.approx(run(fedavg, model).final.flat, abs=1e-5)


def test_an_objective_sees_one_step_number_in_all_calls_of_a_closure():
    seen = []

    class Watching(Objective):
        def adjust_gradients(self, net, context):
            seen.append(context.step)

    run(fedavg, TorchModel(nn.Linear(3, 1), train=solve, loss="mse"), SITES[:1], objective=Watching())
    assert set(seen) == {0, 1} and seen.count(0) > 1


def test_an_objective_sees_one_step_number_for_optimizers_that_step_within_another():
    seen = []

    class Watching(Objective):
        def adjust_gradients(self, net, context):
            seen.append(context.step)

    class Both(torch.optim.Optimizer):
        def __init__(self, net):
            super().__init__([net.weight], {})
            self.inner = [torch.optim.SGD([each], 0.1) for each in net.parameters()]

        def step(self):
            for optimizer in self.inner:
                optimizer.step()

    def train(net, loader, context):
        optimizer = Both(net)
        for _ in range(3):
            net.zero_grad()
            net(X).square().mean().backward()
            optimizer.step()

    history = run(fednova, TorchModel(nn.Linear(3, 1), train=train, loss="mse"), SITES[:1], objective=Watching())
    assert seen == [0, 0, 1, 1, 2, 2]
    assert history.last("train_steps") == 3


@pytest.mark.parametrize("reduction", ["sum", "mean"])
def test_fedsgd_warns_that_it_weights_a_summed_loss_twice(reduction, caplog):
    run(fedsgd, TorchModel(nn.Linear(3, 1), loss=nn.MSELoss(reduction=reduction)))
    assert caplog.text.count("square of its size") == (reduction == "sum")


def test_diloco_takes_plain_sgd_by_name_and_not_from_a_momentum_of_zero():
    def train(**options):
        return run(diloco, TorchModel(lambda: nn.Linear(3, 1), loss="mse", seed=1, **options), local_steps=2).final

    assert train(momentum=0.0) == train() != train(optimizer="sgd")


def make_lightning(*, scales_rate=False):
    from pytorch_lightning import LightningModule

    class TrainsItsHead(LightningModule):
        def __init__(self):
            super().__init__()
            self.body, self.head = nn.Linear(3, 8), nn.Linear(8, 1)

        def training_step(self, batch):
            return nn.functional.mse_loss(self.head(self.body(batch[0])), batch[1])

        def on_train_batch_start(self, batch, index):
            if scales_rate:
                self.optimizers().param_groups[0]["lr"] *= 0.1

        def configure_optimizers(self):
            return torch.optim.SGD(self.head.parameters(), 0.1)

    return TrainsItsHead


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [fedavg, fedsgd, allreduce, selsync])
def test_clip_norm_covers_the_parameters_of_lightnings_optimizer(builder, caplog):
    model = TorchModel(make_lightning(), clip_norm=0.01, seed=1)
    moved = run(builder, model, SITES[:1] * 2).final.distance(model.parameters())
    assert moved == pytest.approx(0.1 * 0.01, rel=1e-3)
    assert "changes its optimizer" not in caplog.text


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [fedavg, fedsgd, allreduce, selsync])
def test_a_hook_that_sets_the_rate_warns_where_gradients_are_exchanged(builder, caplog):
    run(builder, TorchModel(make_lightning(scales_rate=True)))
    assert caplog.text.count("changes its optimizer") == (builder is not fedavg)
