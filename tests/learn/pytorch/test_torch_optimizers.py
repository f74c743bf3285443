"""Optimizers beyond one class of `torch.optim`: several at once, unusual state, schedulers, and first attempts."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from torch import nn, optim

import rolecall as rc
from rolecall.architectures import allreduce, fedavg, fedprox, fedsgd
from rolecall.core.notices import forget_warnings
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, TorchModel

X, Y = torch.linspace(-1, 2, 6)[None], torch.tensor([1])
DATA = ArrayDataset(X.numpy(), Y.numpy())


@pytest.fixture(autouse=True)
def _new_warnings():
    forget_warnings()


@pytest.fixture
def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3))


def run(model, module=fedavg, **options):
    return rc.run_sync(module.app(model, [DATA], test=DATA, **{"rounds": 2} | options), engine="sim", seed=1)


def train_plainly(net, make, steps, lr, mu=0.0):
    net = copy.deepcopy(net)
    made = make([*net.parameters()], lr)
    for step in range(steps):
        if step % 3 == 0:
            start = [each.detach().clone() for each in net.parameters()]
        net.zero_grad()
        distance = sum((each - first).square().sum() for each, first in zip(net.parameters(), start, strict=True))
        (nn.functional.cross_entropy(net(X), Y) + mu / 2 * distance).backward()
        for optimizer in made if isinstance(made, list) else [made]:
            optimizer.step()
    return net.state_dict()


def matrices_and_rest(parameters, lr):
    matrices = optim.Adagrad([each for each in parameters if each.ndim == 2], lr, initial_accumulator_value=0.5)
    return [matrices, optim.AdamW([each for each in parameters if each.ndim < 2], lr / 2)]


class TensorInGroup(optim.SGD):
    """Adapts its rate as D-Adaptation does."""

    def step(self):
        for group in self.param_groups:
            total = group.setdefault("total", torch.zeros(1, device=group["params"][0].device)).add_(1)
            for parameter in group["params"]:
                parameter.grad = parameter.grad / total
        super().step()


class CountInState(optim.SGD):
    """Counts its steps as MADGRAD does."""

    def step(self):
        self.state["k"] = self.state.get("k", 0) + torch.ones(())
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = parameter.grad / self.state["k"].item()
        super().step()


def two_that_count(parameters, lr):
    return [CountInState(parameters[:2], lr), CountInState(parameters[2:], lr)]


@pytest.mark.sample(3)
@pytest.mark.parametrize("make", [matrices_and_rest, TensorInGroup, CountInState, two_that_count])
@pytest.mark.parametrize(
    ("module", "options"),
    [(fedavg, {"rounds": 2, "epochs": 3, "keep_optimizer": True}), (fedsgd, {"rounds": 6}), (allreduce, {"rounds": 6})],
)
def test_kept_state_gives_the_steps_of_plain_torch(net, make, module, options):
    history = run(TorchModel(net, optimizer=make), module, lr=0.1, **options)
    torch.testing.assert_close(history.final.torch(), dict(train_plainly(net, make, 6, 0.1)))


def test_several_optimizers_add_the_proximal_term_once(net):
    history = run(TorchModel(net, optimizer=matrices_and_rest), fedprox, epochs=3, keep_optimizer=True, mu=2.0)
    torch.testing.assert_close(history.final.torch(), dict(train_plainly(net, matrices_and_rest, 6, 0.1, mu=2.0)))


@pytest.mark.parametrize("is_automatic", [True, False])
def test_lightning_steps_several_optimizers(net, is_automatic):
    from pytorch_lightning import LightningModule

    class Lit(LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.automatic_optimization = net, is_automatic

        def training_step(self, batch, index):
            loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
            if not is_automatic:
                self.zero_grad()
                self.manual_backward(loss)
                first, second = self.optimizers()
                first.step()
                second.step()
            return loss

    model = TorchModel(Lit(), optimizer=matrices_and_rest, evaluate=lambda *_: 0.0)
    found = run(model, epochs=3, keep_optimizer=True).final.torch()
    torch.testing.assert_close([*found.values()], [*train_plainly(net, matrices_and_rest, 6, 0.1).values()])


class Wrapper:
    def __init__(self, parameters, lr):
        self.inner = optim.Adam(parameters, lr)
        self.step, self.zero_grad, self.load_state_dict = self.inner.step, self.inner.zero_grad, print

    def get_last_lr(self):
        return [self.inner.defaults["lr"]]

    def state_dict(self):
        return {"inner": self.inner.state_dict()}


def test_state_of_another_form_is_refused_only_where_it_is_kept(net):
    assert run(TorchModel(net, optimizer=Wrapper)).status == "ok"
    with pytest.raises((ApplicationFailed, ConfigError), match=r"optimizer Wrapper: its state_dict\(\) does not have"):
        run(TorchModel(net, optimizer=Wrapper), keep_optimizer=True)


def with_scheduler(parameters, lr):
    optimizer = optim.SGD(parameters, lr)
    return optimizer, optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (with_scheduler, "returned a LambdaLR.*function of the round"),
        (lambda parameters, lr: None, "returned a NoneType"),
        (lambda parameters, lr: [optim.SGD(parameters, lr), optim.Adam(parameters, lr)], "more than one"),
        (partial(optim.AdamW, lr=1e-3), "Give lr= to the builder"),
        (lambda parameters: optim.AdamW(parameters), "Give lr= to the builder"),
    ],
)
def test_a_wrong_optimizer_function_is_refused(net, make, text):
    with pytest.raises(ConfigError, match=text):
        TorchModel(net, optimizer=make)


def test_a_scheduler_as_lr_is_refused(net):
    with pytest.raises(ConfigError, match="function of the round"):
        fedavg.app(net, [DATA], lr=with_scheduler(net.parameters(), 0.1)[1])


def test_a_scheduler_in_the_optimizer_function_gets_a_warning(net, caplog):
    fedavg.app(TorchModel(net, optimizer=lambda parameters, lr: with_scheduler(parameters, lr)[0]), [DATA], lr=0.2)
    assert "scheduler" in caplog.text
    assert "no effect" not in caplog.text


@pytest.mark.parametrize(("module", "warns"), [(fedsgd, True), (fedavg, False)])
def test_a_scheduler_in_train_gets_a_warning_where_a_round_is_a_step(net, module, warns, caplog):
    def train(net, loader, context):
        optimizer, scheduler = with_scheduler(net.parameters(), context.lr)
        for x, y in loader:
            nn.functional.cross_entropy(net(x.to(context.device)), y.to(context.device)).backward()
            optimizer.step()
            scheduler.step()

    run(TorchModel(net, train=train), module)
    assert ("scheduler" in caplog.text) == warns


@pytest.mark.parametrize(
    ("make", "options", "warns"),
    [
        (lambda parameters, lr: optim.Adam(parameters, 1e-3), {"lr": 0.5}, True),
        (lambda parameters, lr: optim.Adam(parameters, 1e-3), {}, False),
        (lambda parameters, lr: optim.Adam(parameters, min(lr, 0.01)), {"lr": 0.005}, False),
        (lambda p, lr: optim.Adam([{"params": p[:2], "lr": 1e-3}, {"params": p[2:]}], lr), {"lr": 0.5}, False),
    ],
)
def test_an_lr_that_the_optimizer_ignores_gets_a_warning(net, make, options, warns, caplog):
    fedavg.app(TorchModel(net, optimizer=make), [DATA], **options)
    assert ("lr= has no effect" in caplog.text) == warns


def test_a_default_of_none_is_not_shared_state(net, caplog):
    def scale(gradient, norm=None):
        return gradient if norm is None else norm.mul_(0.5)

    run(TorchModel(net, loss=lambda outputs, targets: scale(nn.functional.cross_entropy(outputs, targets))))
    assert "share" not in caplog.text


class GrowsHead(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(6, 4), None

    def forward(self, x):
        if self.head is None:
            self.head = nn.Linear(4, 3).to(x.device)
        return self.head(self.body(x))


@pytest.mark.parametrize("module", [fedavg, fedsgd])
def test_a_layer_that_forward_creates_gets_a_warning(module, caplog):
    run(TorchModel(GrowsHead()), module)
    assert "'head.weight' was created during training" in caplog.text
