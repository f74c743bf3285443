"""A run without a server reports the mean score of its peers, and returns the model of one of them."""

import threading

import numpy as np
import pytest
import torch
from msgspec import structs

import rolecall as rc
from rolecall.architectures import adpsgd, fedavg, gossip
from rolecall.learn import ArrayDataset, TorchModel

POINTS = np.array([[1, 0], [-1, 0], [0, 1], [0, -1]], "f4")
TEST = ArrayDataset(POINTS, np.array([0, 1, 2, 3]))
OWN_CLASS = [ArrayDataset(POINTS[[label] * 4], np.full(4, label), 4) for label in range(4)]
SLOW_FIRST, SLOW_LAST = [0.2, 1, 1, 1], [1, 1, 1, 0.2]


def build(builder, devices, rounds=60, **options):
    torch.manual_seed(0)
    model = TorchModel(torch.nn.Linear(2, 4), weight_decay=0.1)
    return builder.app(model, OWN_CLASS, test=TEST, rounds=rounds, lr=0.5, devices=devices, seed=1, **options)


def list_warnings(caplog):
    return [text for text in caplog.messages if "returns the model of" in text]


@pytest.mark.parametrize("metric", ["accuracy", "loss"])
def test_a_returned_model_that_is_much_worse_than_the_mean_is_named(metric, caplog):
    history = rc.run_sync(build(gossip, SLOW_FIRST, fanout=3, main_metric=metric), engine="sim")
    (text,) = list_warnings(caplog)
    own = {f"node{number}": history.last(metric, role=f"node{number}/worker") for number in (1, 2, 3, 4)}
    best = (max if metric == "accuracy" else min)(own, key=own.get)
    assert f"node1, whose last {metric} is {own['node1']:.3g}" in text
    assert f"the mean of 4 peers is {history.last(metric):.3g}" in text
    assert f"{best} has {own[best]:.3g}" in text
    assert history.final == history.models["node1/worker"]


def test_no_score_is_quoted_for_a_model_that_has_changed_since_its_test(caplog):
    def stop_between_tests(record):
        if getattr(record, "role", "") == "node1/worker" and getattr(record, "values", {}).get("step") == 55:
            stop.set()

    class Counting(gossip.GossipNode):
        async def one_round(self, params, round):
            self.log(step=round)
            return await super().one_round(params, round)

    rc.run_sync(build(adpsgd, SLOW_FIRST, topology="complete", main_metric="loss"), engine="sim")
    stop, app = threading.Event(), build(gossip, SLOW_FIRST, fanout=3, trainer=Counting)
    history = rc.run_sync(app, engine="sim", observers=[stop_between_tests], stop=stop)
    assert history.last("round", "node1/worker") == 50 < history.states["node1/worker"].round < 60
    assert not list_warnings(caplog)


def test_peers_that_have_ended_in_other_rounds_are_compared(caplog):
    app = rc.replace(build(gossip, [1] * 4, fanout=3, main_metric="loss"), "node1/worker", rounds=120)
    history = rc.run_sync(app, engine="sim")
    (text,) = list_warnings(caplog)
    assert f"the mean of 4 peers is {history.last('loss'):.3g}" in text


def test_a_finished_run_warns_again_when_it_is_resumed(caplog, tmp_path):
    app = build(gossip, SLOW_FIRST, fanout=3)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
    first, second = list_warnings(caplog)
    assert first == second


def test_a_small_gap_between_converged_peers_gets_no_warning(caplog):
    inputs = np.random.default_rng(0).standard_normal((7, 64, 5)).astype("f")
    *sites, test = (ArrayDataset(x, x @ np.linspace(1, 3, 5, dtype="f")[:, None]) for x in inputs)
    torch.manual_seed(1)
    app = gossip.app(TorchModel(torch.nn.Linear(5, 1), loss="mse"), sites, test=test, rounds=40, lr=0.1, seed=1)
    history = rc.run_sync(app, engine="sim")
    assert 1.1 * history.last("loss") < history.last("loss", "node1/worker") < 1e-4
    assert not list_warnings(caplog)


def test_a_trial_run_gets_no_warning(caplog):
    history = rc.run_sync(build(gossip, SLOW_FIRST, rounds=9), engine="sim")
    assert history.last("accuracy", "node1/worker") < 0.9 * history.last("accuracy")
    assert not list_warnings(caplog)


def test_a_good_model_gets_no_warning(caplog):
    rc.run_sync(build(gossip, SLOW_LAST, fanout=3), engine="sim")
    rc.run_sync(structs.replace(build(gossip, SLOW_FIRST, fanout=3), model="node2/worker"), engine="sim")
    rc.run_sync(build(fedavg, SLOW_FIRST), engine="sim")
    assert not list_warnings(caplog)
