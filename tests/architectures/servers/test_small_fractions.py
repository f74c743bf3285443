"""Populations of which a run selects only a small part."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import ditto, fedavg, fedrep, local_only
from rolecall.architectures.base import CyclicSelector, LossSelector
from rolecall.learn import ArrayDataset, TorchModel, Transform
from tests.architectures.conftest import small_net


def read(index, holding=()):
    x = np.random.default_rng(index).normal(size=(6, 5))
    return ArrayDataset(x, x[:, :3].argmax(1), 3, held_out=read(index + 100) if index in holding else None)


def run_with_pause(data, client):
    app = fedavg.app(
        small_net(), data, clients=12, fraction=0.25, selector=CyclicSelector, rounds=4, test=read(99), deadline_s=4
    )

    async def main():
        async with rc.simulation(app) as sim:
            sim.at(0).pause(client, for_s=100)
            return await sim.finished()

    return rc.simulate(main, seed=1)


@pytest.mark.parametrize("client", ["client1", "client5"])
def test_client_that_misses_a_deadline_delays_the_run_once_with_a_data_function(client):
    history = run_with_pause(read, client)
    assert [count for _, count in history.curve("failures")].count(1) == 1
    assert 4 <= history.curve("accuracy", over="time_s")[-1][0] < 5


def test_held_out_data_of_a_later_client_are_still_found_after_a_failure():
    history = run_with_pause(partial(read, holding=(3,)), "client5")
    assert [round for round, _ in history.curve("client_accuracy")] == [2, 3, 4]


def test_client_whose_update_is_invalid_is_still_asked_for_held_out_data():
    class Spoil(Transform):
        def on_client(self, change, context):
            return change * math.nan if context.client == "client1" else change

    options = {"clients": 12, "fraction": 0.25, "selector": CyclicSelector, "rounds": 2, "transforms": [Spoil()]}
    history = rc.run_sync(fedavg.app(small_net(), partial(read, holding=(0,)), test=read(99), **options), engine="sim")
    assert [round for round, _ in history.curve("client_accuracy")] == [1, 2]


@pytest.mark.parametrize(
    ("builder", "local", "rounds", "warnings"),
    [
        (fedrep, None, 2, 1),
        (local_only, None, 2, 1),
        (fedavg, "2.*", 2, 1),
        (fedrep, None, 6, 0),
        (fedavg, None, 2, 0),
        (ditto, None, 2, 0),
    ],
)
def test_warns_if_most_clients_are_tested_with_untrained_weights(builder, local, rounds, warnings, caplog):
    model = TorchModel(small_net(), **({"local": local} if local else {}))
    rc.run_sync(builder.app(model, read, clients=12, fraction=1 / 12, rounds=rounds), engine="sim", seed=1)
    assert caplog.text.count("most clients never train") == warnings


@pytest.mark.parametrize(("fraction", "warnings"), [(0.04, 1), (0.2, 0)])
def test_loss_selector_warns_of_a_long_first_pass(fraction, warnings, caplog):
    app = fedavg.app(small_net(), read, clients=25, fraction=fraction, rounds=2, selector=LossSelector, test=read(99))
    rc.run_sync(app, engine="sim", seed=1)
    assert caplog.text.count("in the order of their list") == warnings
