"""Roles of one process share the memory of frozen parameters, so a write to it must never reach another role."""

from __future__ import annotations

import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.errors import ApplicationFailed, CallerError
from rolecall.learn import ArrayDataset, TorchModel

RANDOM = np.random.default_rng(0)
TEST, *SITES = [ArrayDataset(RANDOM.normal(size=(9, 6)).astype("float32"), np.arange(9) % 3) for _ in range(4)]


class Centred(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)
        self.centre = nn.Parameter(torch.zeros(6), requires_grad=False)

    def forward(self, x):
        return super().forward(x - self.centre)


class Averaging(Centred):
    def forward(self, x):
        if self.training:
            self.centre.data.lerp_(x.mean(0), 0.5)
        return super().forward(x)


class WritesLate(Centred):
    """Writes only for batches of 9, which no trial pass has."""

    def forward(self, x):
        if self.training and len(x) == 9:
            self.centre.data.copy_(x.mean(0))
        return super().forward(x)


def descend(net, loader, context):
    optimizer = torch.optim.SGD([net.weight, net.bias], lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x.to(context.device)), y.to(context.device)).backward()
        optimizer.step()


def descend_and_write(net, loader, context):
    descend(net, loader, context)
    net.centre.data.add_(1)


def write(net, loader, context):
    net.centre.data.add_(1)


def write_and_fail(net, loader, context):
    write(net, loader, context)
    raise ValueError("no data")


def write_in_place(net, loader, context):
    net.centre.add_(1)


def run(model, **options):
    return rc.run_sync(fedavg.app(model, SITES, test=TEST, rounds=2, **options), seed=1)


@pytest.mark.parametrize("options", [{"train": descend_and_write}, {"train": descend, "evaluate": write}])
def test_a_functions_write_reaches_neither_other_clients_nor_the_final_model(options, caplog):
    found = run(TorchModel(Centred, device="auto", **options))
    assert "'centre' has changed, and requires no gradient: the change is discarded" in caplog.text
    assert found.final == run(TorchModel(Centred, device="auto", train=descend)).final
    assert not found.final["centre"].any()


@pytest.mark.parametrize("function", [write_and_fail, write_in_place])
def test_the_write_of_a_function_that_fails_is_undone(function):
    model, plain = TorchModel(Centred, device="auto", evaluate=function), TorchModel(Centred, device="auto")
    with pytest.raises((ValueError, CallerError), match=r"no data|would be lost"):
        model.evaluate(model.parameters(), TEST)
    assert model.fit(model.parameters(), TEST) == plain.fit(plain.parameters(), TEST)
    assert model.snapshot() == plain.snapshot()


def test_a_function_does_not_see_the_write_of_one_that_runs_at_the_same_time():
    has_written, has_read, seen = threading.Event(), threading.Event(), []

    def evaluate(net, loader, context):
        if has_written.is_set():
            seen.append(net.centre.sum().item())
            has_read.set()
        else:
            write(net, loader, context)
            has_written.set()
            has_read.wait(0.2)  # in vain, if the second call waits for this one

    model = TorchModel(Centred, device="auto", evaluate=evaluate, uses_rng=False)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(model.evaluate, model.parameters(), TEST)
        has_written.wait(30)
        model.evaluate(model.parameters(), TEST)
        first.result()
    assert seen == [0]


@pytest.mark.parametrize("batched", [False, True])
def test_a_moving_average_in_forward_stays_with_its_client(batched):
    found = run(TorchModel(Averaging, batched=batched, seed=2), batch_size=9, lr=0.1)
    net = TorchModel(Averaging, seed=2).module
    clients = [copy.deepcopy(net) for _ in SITES]
    for _ in range(2):
        for client, site in zip(clients, SITES, strict=True):
            client.load_state_dict({"weight": net.weight, "bias": net.bias}, strict=False)
            batches = [(torch.tensor(site.x), torch.tensor(site.y))]
            descend(client, batches, rc.learn.TrainingContext.of(site, 9, torch.device("cpu"), 1, 1, 0.1, 0))
        for name in ("weight", "bias"):
            getattr(net, name).data = torch.stack([getattr(client, name).data for client in clients]).mean(0)
    assert found.final.allclose(rc.Tensors(net.state_dict()), atol=1e-6)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, TorchModel.replicate])
@pytest.mark.parametrize("is_trained", [False, True])
def test_a_moving_average_in_forward_does_not_reach_a_copy_of_the_model(duplicate, is_trained):
    model = TorchModel(Averaging)
    if is_trained:
        model.fit(model.parameters(), TEST)
    other, before = duplicate(model), model.snapshot()
    other.fit(other.parameters(), TEST)
    assert model.snapshot() == before


def test_a_write_that_no_trial_pass_shows_fails_the_run():
    with pytest.raises((ApplicationFailed, CallerError), match=r"'centre' requires no gradient.*local="):
        run(TorchModel(WritesLate), batch_size=9)


def test_a_trial_pass_in_another_thread_does_not_hide_a_write():
    is_training, is_trying = threading.Event(), threading.Event()

    class Slow(WritesLate):
        def forward(self, x):
            if not self.training:
                is_trying.set()
            elif len(x) == 9:
                is_training.set()
                is_trying.wait(0.3)  # in vain, if the trial pass waits for this call
            return super().forward(x)

    model = TorchModel(Slow)
    params = model.parameters()
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(model.fit, params, TEST, batch_size=9)
        is_training.wait(30)
        model.evaluate(params, TEST)
        training.result()
    with pytest.raises(CallerError, match="'centre' requires no gradient"):
        model.snapshot()


def test_a_function_sees_frozen_weights_that_were_loaded_later():
    seen = []
    model = TorchModel(Centred, device="auto", evaluate=lambda net, *_: seen.append(net.centre.sum().item()))
    model.evaluate(model.parameters(), TEST)
    model.load(model.snapshot() + 1)
    model.evaluate(model.parameters(), TEST)
    assert seen == [0, 6]
