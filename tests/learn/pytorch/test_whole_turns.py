"""A client whose code shares a variable with the others keeps its turn until its training or test has ended."""

from __future__ import annotations

import time

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import Objective, TorchModel

shared = {}


def run(engine, objective=None, **functions):
    torch.manual_seed(0)
    data = [TensorDataset(torch.randn(32, 6), torch.randint(0, 3, (32,))) for _ in range(3)]
    model = TorchModel(nn.Linear(6, 3), **functions)
    app = fedavg.app(model, data, test=data[0], rounds=2, batch_size=8, objective=objective)
    return rc.run_sync(app, engine=engine, seed=1)


def make_offsets(client):
    return torch.tensor([1.0, 2, 3]) * int(client[-1])


class Calibrated(Objective):
    def on_start(self, net, context):
        self.offsets = make_offsets(context.client)

    def penalty(self, net, inputs, outputs, context):
        time.sleep(0.01)  # long enough for another client to want its turn
        return cross_entropy(outputs + self.offsets, context.targets)


def train(net, loader, context):
    shared["offsets"] = make_offsets(context.client)
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for inputs, targets in loader:
        time.sleep(0.01)
        optimizer.zero_grad()
        cross_entropy(net(inputs) + shared["offsets"], targets).backward()
        optimizer.step()


@pytest.mark.parametrize("code", [{"objective": Calibrated()}, {"train": train}], ids=["objective", "train"])
@pytest.mark.parametrize("declared", [{}, {"uses_rng": True}], ids=["detected", "declared"])
def test_threads_give_the_model_of_one_client_after_the_other(code, declared):
    assert run("local", **code, **declared).final.distance(run("sim", **code, **declared).final) < 1e-6


def evaluate(net, loader, context):
    shared["seen"] = 0
    for _, targets in loader:
        time.sleep(0.03)
        shared["seen"] += len(targets)
    return {"seen": shared["seen"]}


def test_each_test_counts_only_its_own_samples():
    data = [TensorDataset(torch.zeros(3000, 6), torch.zeros(3000, dtype=torch.long)) for _ in range(3)]
    app = fedavg.app(TorchModel(nn.Linear(6, 3), evaluate=evaluate), data, rounds=1, batch_size=100)
    assert rc.run_sync(app, seed=1).last("client_seen") == rc.run_sync(app, engine="sim", seed=1).last("client_seen")
