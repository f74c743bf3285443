"""Optimizers in `train=` whose `step` takes other arguments than a closure, or calls its closure in another way."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import fedprox
from rolecall.learn import TorchModel

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.argmax(1))


class Plain(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    def move(self, rate=0.5):
        for parameter in self.param_groups[0]["params"]:
            parameter.data -= rate * parameter.grad


class Flag(Plain):
    def step(self, ascend=False):
        self.move(-0.5 if ascend else 0.5)


class Weights(Plain):
    def step(self, weights, closure=None):
        if closure is not None:
            closure()
        self.move(1 / len(weights))


class Probing(Plain):
    """Evaluates the loss once more without gradients, as a line search does."""

    def step(self, closure, with_keyword):
        closure()
        with torch.no_grad():
            closure(backward=False) if with_keyword else closure()
        self.move()


class Transforming(Plain):
    def step(self, closure=None, transform=None):
        self.move(0.25 if transform is abs else 0.5)


class Twice(Plain):
    def step(self, closure):
        for _ in range(2):
            closure()
            self.move()


def write_through_data(net, closure):
    gradients = torch.autograd.grad(closure(backward=False), [*net.parameters()])
    for parameter, gradient in zip(net.parameters(), gradients, strict=True):
        if parameter.grad is None:
            parameter.grad = torch.empty_like(gradient)
        parameter.grad.data.copy_(gradient)


CALLS = {
    "function second": (Transforming, lambda step, net, closure: (closure(), step(None, abs))),
    "closure that writes .data": (Twice, lambda step, net, closure: step(lambda: write_through_data(net, closure))),
    "flag": (Flag, lambda step, net, closure: (closure(), step(False))),
    "list": (Weights, lambda step, net, closure: (closure(), step([*net.parameters()]))),
    "module": (Weights, lambda step, net, closure: (closure(), step(net))),
    "closure second": (Weights, lambda step, net, closure: step([1, 2], closure)),
    "closure by name": (Weights, lambda step, net, closure: step([1, 2], closure=closure)),
    "no closure by name": (Weights, lambda step, net, closure: (closure(), step([1, 2], closure=None))),
    "closure with a keyword": (Probing, lambda step, net, closure: step(closure, True)),
    "closure without gradients": (Probing, lambda step, net, closure: step(closure, False)),
}


def make_loop(kind, call, mu=0.0):
    def train(net, loader, context):
        optimizer, start = kind(net.parameters()), [each.detach().clone() for each in net.parameters()]
        for x, y in loader:

            def closure(backward=True, x=x, y=y):
                distance = sum((now - then).square().sum() for now, then in zip(net.parameters(), start, strict=True))
                loss = nn.functional.cross_entropy(net(x), y) + mu / 2 * distance
                if backward and loss.requires_grad:
                    optimizer.zero_grad()
                    loss.backward()
                return loss

            call(optimizer.step, net, closure)

    return train


@pytest.mark.sample(5)
@pytest.mark.parametrize("mu", [0.0, 0.5])
@pytest.mark.parametrize("name", CALLS)
def test_the_step_gets_its_arguments_and_each_gradient_is_corrected_once(name, mu):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 4))
    expected = copy.deepcopy(net)
    make_loop(*CALLS[name], mu)(expected, DataLoader(DATA, 4), None)
    model = TorchModel(net, train=make_loop(*CALLS[name]))
    app = fedprox.app(model, [DataLoader(DATA, 4)], test=DATA, rounds=1, mu=mu)
    torch.testing.assert_close(rc.run_sync(app, engine="sim").final.torch(), dict(expected.state_dict()))
