"""The copies and calls of one small job; a reused copy of the module must be as good as a new one."""

from __future__ import annotations

import copy
import gc
import inspect
import sys
import weakref
from collections import OrderedDict

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parametrize
from torch.utils.data import BatchSampler, DataLoader

from rolecall.learn import ArrayDataset, Objective, TorchModel, train
from rolecall.learn.data.dataset import batches_of_epoch
from rolecall.learn.pytorch import frozen_weights
from rolecall.learn.pytorch.modules import duplicate

DATA = ArrayDataset(np.random.default_rng(0).normal(size=(20, 4)).astype("float32"), np.arange(20) % 4)


def network():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 4))


def descend(module, loader, context=None):
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(module(x), y).backward()
        optimizer.step()


class Shrink(Objective):
    def penalty(self, net, inputs, outputs, context):
        return 0.01 * outputs.square().mean()


def count_calls(function):
    """Return the number of Python calls that a function makes."""
    events, before = [], sys.getprofile()
    gc.collect()  # a collection in between would call the finalizers of earlier tests
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(before)
    return events.count("call")


@pytest.fixture
def _plain_loaders(monkeypatch):
    """Remove the wrappers that Lightning leaves on the loaders' classes when it raises in an earlier test."""
    for base in (DataLoader, BatchSampler):
        for kind in (base, *base.__subclasses__()):
            for name in vars(kind).keys() & {"__init__", "__setattr__", "__delattr__"}:
                monkeypatch.setattr(kind, name, inspect.unwrap(vars(kind)[name]))


@pytest.mark.usefixtures("_plain_loaders")
@pytest.mark.parametrize(
    ("options", "settings", "most"), [({}, {}, 1.25), ({"train": descend}, {}, 2.4), ({}, {"objective": Shrink()}, 2.0)]
)
def test_a_job_copies_no_module_and_makes_few_calls(options, settings, most, monkeypatch):
    model, local = TorchModel(network, device="cpu", **options), network()
    x, y = torch.tensor(DATA.x), torch.tensor(DATA.y)
    params, state, copies = model.parameters(), local.state_dict(), []

    def job():
        train(model, params, DATA, **settings)

    def plain_job():
        local.load_state_dict(state)
        descend(local, [(x, y)])
        local.state_dict()

    job(), job(), plain_job()
    monkeypatch.setattr(frozen_weights, "duplicate", lambda *args: copies.append(None) or duplicate(*args))
    assert count_calls(job) / count_calls(plain_job) <= most
    assert not copies


class Doubled(nn.Module):
    def forward(self, weight):
        return 2 * weight


class Negated(nn.Tanh):
    def forward(self, x):
        return -x


TRACES = {
    "forward hook": lambda net: net[0].register_forward_hook(lambda layer, inputs, outputs: 2 * outputs),
    "gradient hook": lambda net: net[0].weight.register_hook(torch.neg),
    "hook after the gradient": lambda net: net[0].weight.register_post_accumulate_grad_hook(zero_gradient),
    "frozen layer": lambda net: net[0].requires_grad_(False),
    "evaluation mode": lambda net: net.eval(),
    "setting": lambda net: setattr(net[1], "eps", 1.0),
    "attribute of a parameter": lambda net: setattr(net[0].weight, "mark", 1),
    "replaced layer": lambda net: net.__setitem__(2, nn.ReLU()),
    "replaced class": lambda net: setattr(net[2], "__class__", Negated),
    "replaced memory": lambda net: setattr(net[0].weight, "data", net[0].weight.data + 1),
    "transposed memory": lambda net: setattr(net[0].weight, "data", net[0].weight.data.t()),
    "state hook": lambda net: net.register_state_dict_post_hook(double_bias),
    "parametrization": lambda net: parametrize.remove_parametrizations(
        parametrize.register_parametrization(net[0], "weight", Doubled()), "weight"
    ),
}


def zero_gradient(parameter):
    parameter.grad.zero_()


def double_bias(module, state, prefix, metadata):
    state["0.bias"] = 2 * state["0.bias"]


@pytest.mark.parametrize("trace", TRACES)
def test_a_function_leaves_no_trace_for_the_next_client(trace):
    states = []

    def function(module, loader, context):
        assert not hasattr(module[0].weight, "mark")
        descend(module, loader)
        if context.round == 1:
            TRACES[trace](module)
        states.append({name: value.tolist() for name, value in module.state_dict().items()})

    used, new = TorchModel(network, train=function), TorchModel(network, train=function)
    params = used.parameters()
    first = train(used, params, DATA, round=1).update.params
    assert {name: value.tolist() for name, value in first.items()} == states[0]
    assert train(used, params, DATA, round=2) == train(new, params, DATA, round=2)


KEPT = {
    "module": (lambda net: net, lambda kept: kept[0].weight),
    "layer": (lambda net: net[0], lambda kept: kept.weight),
    "shallow copy": (copy.copy, lambda kept: kept[0].weight),
    "parameter": (lambda net: net[0].weight, lambda kept: kept),
    "state_dict": (lambda net: net.state_dict(), lambda kept: kept["0.weight"]),
    "buffer": (lambda net: net[1].running_mean, lambda kept: kept),
    "row": (lambda net: net[0].weight.data[0], lambda kept: kept),
    "array": (lambda net: net[0].weight.detach().numpy(), lambda kept: kept),
}


@pytest.mark.parametrize("part", KEPT)
def test_what_a_function_keeps_is_not_overwritten_by_the_next_client(part):
    (keep, read), kept = KEPT[part], []
    model = TorchModel(network, train=lambda net, loader, context: descend(net, loader) or kept.append(keep(net)))
    params = train(model, model.parameters(), DATA).update.params
    before = read(kept[0]).tolist()
    train(model, params, DATA)
    assert read(kept[0]).tolist() == before != read(kept[1]).tolist()


def test_a_function_that_remembers_its_modules_gets_a_new_one_each_time():
    seen = weakref.WeakSet()

    def function(module, loader, context):
        assert module not in seen
        seen.add(module)
        descend(module, loader)

    model = TorchModel(network, train=function)
    for _ in range(3):
        train(model, model.parameters(), DATA)


def test_a_module_is_copied_as_by_deepcopy():
    net = nn.Sequential(nn.Linear(4, 4), nn.LSTM(4, 4), nn.Linear(4, 4))
    net[2].weight, net.table = net[0].weight, OrderedDict(first=net[0], shared=[])
    net[0].shared = net.table["shared"]
    made = duplicate(net)
    assert made[2].weight is made[0].weight is not net[0].weight and made[0].weight.equal(net[0].weight)
    assert made.table["first"] is made[0] and made.table["shared"] is made[0].shared is not net[0].shared
    assert made[1].all_weights[0][0] is made[1].weight_ih_l0
    made[0].register_forward_hook(lambda *_: 1 / 0)
    net[0](torch.zeros(4))


def test_a_loader_of_arrays_gives_what_that_of_torch_does():
    def function(module, loader, context):
        own = DataLoader(
            loader.dataset, 8, sampler=copy.copy(loader.sampler), generator=copy.deepcopy(loader.generator)
        )
        for _ in range(2):
            torch.testing.assert_close(list(loader), list(own), rtol=0, atol=0)
        assert len(iter(loader)) == len(iter(own)) == 3
        assert loader.generator.get_state().equal(own.generator.get_state())

    model = TorchModel(network, train=function)
    train(model, model.parameters(), DATA, batch_size=8, lr=0.0)


@pytest.mark.parametrize("seed", [0, 7, 2**32 - 1, 2**32, 2**63 + 5, -3])
def test_epochs_are_shuffled_by_numpys_generator_of_seed_and_epoch(seed):
    for epoch in 0, 3, 2**33:
        order = np.concatenate(batches_of_epoch(20, batch_size=8, seed=seed, epoch=epoch))
        assert order.tolist() == np.random.default_rng([seed % 2**64, epoch]).permutation(20).tolist()
