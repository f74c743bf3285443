"""How many models and gradients are in memory at a time: shown by counting `Tensors`, never by measuring."""

from __future__ import annotations

import gc
import weakref

import anyio
import numpy as np
import pytest
from msgspec import structs
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, fedavg, fedsgd, gossip, hfl, prsgd
from rolecall.architectures.base import GradientAggregator, GradientTrainer, host
from rolecall.learn import ArrayDataset, Objective

X = np.random.default_rng(0).standard_normal((200, 4), dtype=np.float32)
DATA = ArrayDataset(X, (X[:, 0] > 0).astype(np.int64))
SHARDS = [DATA.subset(range(index * 8, index * 8 + 3 + index % 4)) for index in range(20)]


def make_net():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def with_threads(app, threads):
    return structs.replace(app, limits=rc.config.Limits(compute_threads=threads))


@pytest.fixture
def live(monkeypatch):
    """Give the number of live buffers of a model's size at each moment at which `Tensors` were made."""
    buffers, counts, adopt = weakref.WeakValueDictionary(), [], rc.Tensors._adopt

    def counting(self, layout, arrays, *resident):
        adopt(self, layout, arrays, *resident)
        if "0.weight" in self:
            buffers[id(arrays[0])] = arrays[0]
            counts.append(len(buffers))

    monkeypatch.setattr(rc.Tensors, "_adopt", counting)
    monkeypatch.setattr("rolecall.runtime.hosting.short_calls.SLICE_S", 0.0)  # as for a model whose size matters
    gc.disable()  # what only a collection frees stays in memory for long
    yield counts
    gc.enable()


@pytest.fixture(params=["on the loop", "in a thread"])
def merged(request, monkeypatch):
    """Have the model merged as a small one is, or as a large one."""
    if request.param == "in a thread":
        monkeypatch.setattr(host, "SMALL_BYTES", 0)


@pytest.mark.sample(4)
@pytest.mark.parametrize("adapt_first", [False, True])
def test_a_peer_holds_fewer_than_three_models(live, merged, adapt_first):
    app = dpsgd.app(make_net(), SHARDS[:16], topology="ring", rounds=4, lr=1e-6, adapt_first=adapt_first)
    rc.run_sync(with_threads(app, 2), seed=1)
    assert 16 <= max(live) < 3 * 16  # a peer that is a round ahead has three, and the threads decide how many are


class FirstRoundIsBest(dpsgd.DPSGDNode):
    async def after_round(self, round, params):
        self.log(round=round, accuracy=1 / round)


def run_scored_peers(rounds, model=None):
    app = dpsgd.app(make_net, SHARDS[:16], topology="ring", rounds=rounds, test_every=1, trainer=FirstRoundIsBest)
    return rc.run_sync(structs.replace(app, model=model), seed=1)


def test_not_every_peer_keeps_its_best_model(live):
    run_scored_peers(6)
    assert live[-1] < 2 * 16  # at the end, a last and a best model of each would be as many


@pytest.mark.parametrize("model", [None, "node9/worker"])
def test_the_peer_that_holds_the_model_keeps_its_best(model):
    history = run_scored_peers(3, model)
    assert history.best_round == 1 and history.best == run_scored_peers(1, model).final != history.final


@pytest.mark.sample(3)
@pytest.mark.parametrize(("build", "options"), [(fedsgd.app, {}), (hfl.app, {"cells": 1, "steps": 1})])
def test_gradients_are_released_as_they_arrive(live, merged, build, options):
    rc.run_sync(with_threads(build(make_net(), SHARDS, rounds=2, lr=1e-6, **options), 1), seed=1)
    assert len(live) > 40 and max(live) <= 10


def count_whole(gradients):
    return sum(len(gradient.values) > 0 for gradient in gradients.values())


class Merging(fedsgd.GradientCoordinator):
    async def merged(self, sent, params):
        self.log(received=count_whole(sent))
        return await super().merged(sent, params)


class Applying(GradientAggregator):
    async def apply(self, gradients, params, round):
        self.log(received=count_whole(gradients))
        return await super().apply(gradients, params, round)


class SteppingCell(hfl.Cell):
    async def stepped(self, gradients, params, round, *, equal=False):
        self.log(received=count_whole(gradients))
        return await super().stepped(gradients, params, round, equal=equal)


class SecondDiverges(GradientTrainer):
    async def gradient(self, params, round):
        found = await super().gradient(params, round)
        return structs.replace(found, values=found.values * np.nan) if self.id.home.endswith("2") else found


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("build", "options", "role", "collecting"),
    [
        (fedsgd.app, {}, "server/coordinator", Merging),
        (fedsgd.app, {}, "server/aggregator", Applying),
        (hfl.app, {"cells": 1}, "cell*/cell", SteppingCell),
    ],
)
@pytest.mark.filterwarnings("ignore:invalid value")
def test_an_overridden_hook_gets_all_gradients_with_the_same_result_and_virtual_time(build, options, role, collecting):
    app = build(make_net(), SHARDS[:7], test=DATA, rounds=2, trainer=SecondDiverges, **options)
    app = structs.replace(app, nodes={key: rc.NodeSpec(device="phone") for key in app.nodes})
    streamed = rc.run_sync(app, engine="sim", seed=1)
    collected = rc.run_sync(rc.replace(app, role, collecting), engine="sim", seed=1)
    assert collected.last("received") == 6
    assert streamed.last("left_out") == collected.last("left_out")
    assert streamed.digest == collected.digest == rc.run_sync(app, seed=1).digest
    assert streamed.curve("train_loss") == collected.curve("train_loss")
    assert streamed.metrics[-1].time_s == collected.metrics[-1].time_s > 0


class FirstFails(Objective):
    def on_start(self, net, context):
        if context.client.endswith("1"):
            raise ValueError("in each round")


class FirstDiverges(Objective):
    def on_end(self, net, context):
        if context.client.endswith("1"):
            net[0].weight.data.fill_(np.nan)


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("builder", "options", "engine"),
    [
        (fedavg, {"deadline_s": 600}, "sim"),
        (fedavg, {"objective": FirstFails()}, "sim"),
        (fedavg, {"objective": FirstFails()}, "local"),
        (fedavg, {"objective": FirstFails(), "secure": "secagg"}, "sim"),
        (fedavg, {"objective": FirstDiverges(), "secure": "secagg"}, "sim"),
        (gossip, {}, "sim"),
        (adpsgd, {}, "sim"),
        (prsgd, {}, "sim"),
        (prsgd, {}, "local"),
    ],
)
def test_a_longer_run_holds_no_more_models(live, builder, options, engine):
    def count(rounds):
        gc.collect()
        live.clear()
        app = builder.app(make_net, SHARDS[:4], rounds=rounds, lr=1e-6, **options)
        rc.run_sync(app, engine=engine, seed=1)
        return min(live[-len(live) // 3 :])  # the peaks depend on the threads

    assert count(30) < count(6) + 12


def test_a_comparison_keeps_no_large_models_of_finished_runs(live):
    def make_large():
        return nn.Sequential(nn.Linear(4, 300_000), nn.Linear(300_000, 2))

    def count(seeds):
        gc.collect()
        live.clear()
        rc.compare([fedavg.app], make_large, SHARDS[:3], test=SHARDS[3], rounds=1, seeds=seeds, lr=1e-9)
        return max(live)

    assert count(4) == count(2)


def test_a_simulation_frees_the_models_of_crashed_nodes(live, monkeypatch):
    monkeypatch.setattr("rolecall.sim.world._COLLECT_AFTER_BYTES", 0, raising=False)  # as for a large model

    async def crash_often():
        counts = []
        async with rc.simulation(dpsgd.app(make_net, SHARDS[:4], rounds=10**6, lr=1e-6, devices="edge")) as sim:
            for _ in range(8):
                await anyio.sleep(0.2)
                counts.append(live[-1])
                sim.at(sim.time_s).crash("node2", how="reset", for_s=0.1)
        return counts

    counts = rc.simulate(crash_often, seed=1, threads="inline")
    assert counts[-1] <= counts[1] + 4
