"""Graphs that change by round, the KNN overlay, and Epidemic Learning."""

from __future__ import annotations

import json

import anyio
import networkx
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, epidemic, gossip
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset
from tests.architectures.references import serial, serial_peers
from tests.architectures.small import MODEL, SEED, assert_same, models, nodes, shares, start, with_class

QUICK = {"rounds": 5, "batch_size": 4, "lr": 0.2, "seed": SEED}


def number(who):
    return int(who.home.removeprefix("node")) - 1


class Hearing(rc.Extension):
    async def received(self, round, like):
        found = await super().received(round, like)
        self.log(heard=json.dumps([number(who) for who in found]))
        return found


def run(app, **options):
    """Return the history of a run, and for each round the senders that each node has heard."""
    app = rc.replace(
        app, "node*/worker", rc.RoleSpec(app.roles[next(iter(app.roles))]["worker"].class_, {}, {}, [Hearing])
    )
    history = rc.run_sync(app, **{"engine": "sim", **options})
    return history, [list(round) for round in zip(*diaries(history).values(), strict=False)]


def diaries(history):
    found = {}
    for metric in sorted(history.metrics, key=lambda metric: metric.role):
        if "heard" in metric.values:
            found.setdefault(metric.role.home, []).append(json.loads(metric.values["heard"]))
    return found


def assert_mixes(history, matrices, adapt=True):
    reference = nodes(len(matrices[0]), lr=0.2)
    expected = serial_peers.mix_by_round(start(), list(reference.values()), matrices, adapt=adapt)
    assert_same(models(history), dict(zip(reference, expected, strict=True)))


@pytest.mark.parametrize("adapt_first", [False, True])
def test_a_function_gives_each_round_its_graph_and_is_called_once_for_it(adapt_first):
    calls = []

    def star(round, ids, rng):
        calls.append(round)
        return [(ids[round - 1], other) for other in ids] if round % 2 else [(0, 1), ("node2", "node3")]

    history, _ = run(dpsgd.app(MODEL, shares(6), topology=star, adapt_first=adapt_first, **QUICK))
    stars = [[[j for j in range(6) if j != i] if i == centre else [centre] for i in range(6)] for centre in range(5)]
    line = [[1], [0, 2], [1], [], [], []]
    assert_mixes(history, [serial.mixing(line if at % 2 else stars[at]) for at in range(5)], adapt_first)
    assert sorted(calls) == [1, 2, 3, 4, 5]


def test_a_dynamic_graph_is_new_regular_and_connected_in_every_round_also_by_set():
    app = dpsgd.app(MODEL, shares(8), adapt_first=True, **QUICK)
    history, graphs = run(app, overrides=["topology=dynamic(regular(2))"])
    assert len({str(graph) for graph in graphs}) == 5
    for graph in graphs:
        assert {len(others) for others in graph} == {2}
        assert networkx.is_connected(networkx.Graph(dict(enumerate(graph))))
    assert_mixes(history, [serial.mixing(graph) for graph in graphs])


def pairs(round, ids, rng):
    return rng.permutation(len(ids)).reshape(-1, 2)


@pytest.mark.integration
def test_every_process_draws_the_same_graphs():
    app = dpsgd.app(MODEL, shares(4), topology=pairs, sharing="topk(0.5)", **QUICK)
    assert rc.run_sync(app, engine="processes").digest == rc.run_sync(app, engine="sim").digest


class Accepting(gossip.PushAggregator):
    async def accept(self, model: gossip.AgedModel) -> None:
        self.log(push=f"{number(rc.caller())}>{number(self.id)} in {model.age}")


def test_gossip_pushes_along_the_edges_of_the_round():
    options = {"topology": lambda round, ids, rng: [(0, round)], "fanout": 3, "rounds": 2, "aggregator": Accepting}
    history = rc.run_sync(gossip.app(MODEL, shares(4), **options), engine="sim")
    pushes = {metric.values["push"] for metric in history.metrics if "push" in metric.values}
    assert pushes == {"0>1 in 1", "1>0 in 1", "0>2 in 2", "2>0 in 2"}


@pytest.mark.parametrize(
    ("module", "topology", "problem"),
    [
        (dpsgd, "dynamic(ring)", "'ring' is not a random graph"),
        (dpsgd, "dynamic", "needs a random graph"),
        (dpsgd, "dynamic(regular(3))", "one of the two numbers must be even"),
        (dpsgd, "knn(0)", "at least one neighbour"),
        (gossip, "knn(2)", "cannot build knn"),
        (adpsgd, "dynamic(regular(2))", "takes only a fixed graph"),
    ],
)
def test_a_graph_that_cannot_work_is_refused_before_the_run(module, topology, problem):
    with pytest.raises(ConfigError, match=problem):
        rc.validate(module.app(MODEL, shares(5), topology=topology))


def test_an_edge_to_a_stranger_names_the_round():
    app = dpsgd.app(MODEL, shares(3), topology=lambda round, ids, rng: [(0, round)], **QUICK)
    with pytest.raises(ApplicationFailed, match="the topology of round 3: there is no member number 3"):
        rc.run_sync(app, engine="sim")


# ----------------------------------------------------------------------------------------------------------------- KNN


def holding(*histograms):
    labels = [np.repeat(np.arange(serial.CLASSES), counts) for counts in histograms]
    return [ArrayDataset(np.ones((len(y), serial.INPUTS)), y, serial.CLASSES) for y in labels]


def test_knn_joins_the_least_similar_and_connects_the_parts():
    # Nodes 0 and 1 choose each other, and so do 2 and 3. Across, 0 and 3 are least similar.
    data = holding((9, 0, 0), (0, 4, 5), (5, 9, 0), (2, 0, 9))
    history, graphs = run(dpsgd.app(MODEL, data, topology="knn(1)", **QUICK), verify_messages=True)
    assert graphs == [[[1, 3], [0], [3], [0, 2]]] * 5
    assert history.last("left_out") is None


class Leaving(dpsgd.DPSGDNode):
    async def provide_overlay(self):
        await anyio.sleep(10)

    async def main(self):
        await anyio.sleep(1)
        self.leave()


def test_knn_is_built_without_a_first_node_that_is_lost():
    app = with_class(dpsgd.app(MODEL, shares(5), topology="knn(2)", **QUICK), Leaving, "node1")
    states = [state for who, state in rc.run_sync(app, engine="sim").states.items() if who.home != "node1"]
    assert [state.round for state in states] == [5] * 4
    assert all(state.overlay == states[0].overlay for state in states)


class Prying(dpsgd.DPSGDNode):
    async def main(self):
        with pytest.raises(rc.Refused):
            await self.neighbours.at(0).report_labels()
        self.log(refused=True)


def test_labels_are_revealed_only_for_knn():
    assert rc.run_sync(dpsgd.app(MODEL, shares(2), trainer=Prying), engine="sim").last("refused")


# --------------------------------------------------------------------------------------------------- Epidemic Learning


@pytest.mark.parametrize("mode", ["oracle", "local"])
def test_epidemic_learning_equals_the_serial_reference(mode):
    history, graphs = run(epidemic.app(MODEL, shares(7), mode=mode, fanout=2, **QUICK), verify_messages=True)
    assert_mixes(history, [serial_peers.uniform_weights(graph) for graph in graphs])
    assert len({str(graph) for graph in graphs}) == 5
    for graph in graphs:
        assert np.bincount(np.concatenate(graph).astype(int)).tolist() == [2] * 7  # each has sent to two
    heard = {len(senders) for graph in graphs for senders in graph}
    assert heard == {2} if mode == "oracle" else len(heard) > 2


class Listening(epidemic.ListeningNode):
    async def merge(self, params, received):
        self.log(heard=json.dumps({who.home: model.age - 1 for who, model in received.items()}))
        return await super().merge(params, received)


def test_with_a_timeout_models_of_any_round_are_averaged():
    options = {"mode": "timeout", "fanout": 2, "listen_s": 0.02, "devices": [1, 1, 0.1], "trainer": Listening}
    history = rc.run_sync(epidemic.app(MODEL, shares(5), **options, **QUICK), engine="sim")
    heard = diaries(history)
    assert any(sent != round for diary in heard.values() for round, of in enumerate(diary) for sent in of.values())
    assert_same(models(history), serial_peers.replay_timeout(start(), nodes(5, lr=0.2), heard))


@pytest.mark.parametrize("mode", ["oracle", "local"])
def test_epidemic_learning_survives_a_node_that_is_lost_and_returns(mode):
    app = epidemic.app(MODEL, shares(5), mode=mode, fanout=2, devices=[0.045], **QUICK | {"rounds": 12})

    async def scenario():
        async with rc.simulation(app) as sim:
            sim.at(0.5).crash("node2", for_s=0.5, how="reset")
            return await sim.finished()

    history = rc.simulate(scenario, seed=SEED)
    assert [state.round for state in history.states.values()] == [12] * 5
    assert 0 < history.states["node1/worker"].rejoined["node2/worker"] < 12


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"mode": "global"}, "mode is 'global'"),
        ({"listen_s": 1.0}, "listen_s has no effect"),
        ({"mode": "timeout", "listen_s": -1}, "listen_s is -1"),
        ({"fanout": 0}, "fanout is 0"),
        ({"fanout": 3}, "fanout is 3, and no connected graph"),
    ],
)
def test_wrong_options_of_epidemic_learning_are_refused(options, problem):
    with pytest.raises(ConfigError, match=problem):
        rc.run_sync(epidemic.app(MODEL, shares(5), **options), engine="sim")
