"""Weights that each process builds for itself, and that no server replaces, are compared."""

from __future__ import annotations

import os
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import allreduce, fedavg
from rolecall.learn import ArrayDataset

pytestmark = pytest.mark.integration
DATA = ArrayDataset(np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32), np.arange(40) % 2)


def make(is_frozen=True, scale=1.0):
    net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    weight = np.eye(4) + scale * np.random.default_rng(os.getpid()).normal(size=(4, 4))
    net[0].weight = nn.Parameter(torch.tensor(weight).float(), requires_grad=not is_frozen)
    return net


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("builder", "model", "options", "warnings"),
    [
        (fedavg, make, {}, 1),
        (allreduce, partial(make, is_frozen=False), {}, 1),
        (fedavg, partial(make, is_frozen=False), {}, 0),
        (fedavg, partial(make, scale=1e-6), {}, 0),
        (fedavg, make, {"secure": "secagg"}, 0),
    ],
    ids=["frozen", "peers", "replaced", "rounding", "protected"],
)
def test_warning_for_a_factory_that_gives_each_process_other_weights(builder, model, options, warnings, caplog):
    rc.run_sync(builder.app(model, [DATA] * 3, rounds=1, **options), engine="processes")
    assert caplog.text.count("other values of '0.weight'") == warnings


def test_server_is_compared_with_its_only_client(caplog):
    rc.run_sync(fedavg.app(make, [DATA], rounds=1), engine="processes")
    assert "server/" in caplog.text and caplog.text.count("other values of '0.weight'") == 1


class Settings(dict):
    __getattr__ = dict.get


class Reader(rc.Role):
    settings = rc.element()

    async def main(self):
        self.log(is_empty=not self.settings)


def test_element_that_has_every_attribute_is_no_model():
    role = rc.RoleSpec(Reader, elements={"settings": rc.ElementSpec(factory=Settings)})
    app = rc.App(name="x", nodes={"n": rc.NodeSpec()}, roles={"n": {"r": role}})
    assert rc.run_sync(app, engine="processes").last("is_empty")


def make_with_counts():
    net = nn.Linear(4, 2)
    net.register_buffer("counts", torch.tensor([os.getpid(), 53]), persistent=False)
    return net


def test_a_few_values_such_as_class_counts_stay_in_their_process(caplog):
    rc.run_sync(fedavg.app(make_with_counts, [DATA], rounds=1), engine="processes")
    assert "other values" not in caplog.text


def make_with_own_layer():
    net = make()
    net.register_buffer(f"table{os.getpid()}", torch.ones(20), persistent=False)
    return net


def test_processes_are_compared_in_the_names_that_they_have_in_common(caplog):
    rc.run_sync(fedavg.app(make_with_own_layer, [DATA], rounds=1), engine="processes")
    assert caplog.text.count("other values of '0.weight'") == 1
