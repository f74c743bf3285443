"""Peers that are added when a run resumes, or are lost while it runs."""

from __future__ import annotations

from collections import Counter
from functools import partial

import anyio
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, dpsgd, edgegossip, epidemic, gossip, gossip_pga, wagma
from rolecall.core.notices import forget_warnings
from rolecall.learn import LogisticRegression, Transform, TrimmedMean


def build(builder, **options):
    return builder.app(LogisticRegression, "digits", **{"seed": 1, "devices": "edge"} | options)


def resume(builder, directory, **options):
    return rc.run_sync(build(builder, **options), engine="sim", checkpoints=directory, resume="last")


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (allreduce, {}),
        (wagma, {}),
        (adpsgd, {}),
        (gossip, {}),
        (gossip_pga, {"period": 2, "devices": None}),
        (gossip_pga, {"period": 6, "devices": None}),
        (dpsgd, {"topology": "knn(1)"}),
    ],
)
def test_added_peers_begin_with_the_model_of_the_others(builder, options, tmp_path):
    options = {"lr": lambda round: 0.3 * (round <= 12), **options}
    before = resume(builder, tmp_path, clients=6, rounds=12, **options).models.values()
    after = resume(builder, tmp_path, clients=8, rounds=40, **options)
    assert not after.failures and len(after.models) == 8
    assert {each.role.home for each in after.metrics if "caught_up" in each.values} >= {"node7", "node8"}
    # Without training, each model is an average of the saved ones. The initial model is zero.
    mean = rc.Tensors.mean(list(before))
    radius = max(each.distance(mean) for each in before)
    assert max(each.distance(mean) for each in after.models.values()) <= radius + 1e-5
    assert rc.Tensors.mean(list(after.models.values())).norm() > 0.97 * mean.norm()


@pytest.mark.parametrize(("builder", "options"), [(adpsgd, {"topology": "complete"}), (wagma, {})])
def test_peer_that_joins_in_the_first_round_starts_at_once(builder, options):
    app = build(builder, clients=4, rounds=5, **options)
    (spec,) = app.nodes.values()
    app = structs.replace(app, nodes={"node[1-3]": spec, "node4": structs.replace(spec, join="later")})

    async def main():
        async with rc.simulation(app) as sim:
            await sim.join("node4")
            await sim.finished()
            return sim.time_s

    assert rc.simulate(main, threads="inline") < 2


@pytest.mark.sample(5)
@pytest.mark.parametrize("kind", ["ring", "tree"])
@pytest.mark.parametrize("delay_s", [0, 0.002, 0.01, 0.05])
def test_worker_that_joins_near_the_first_step_of_allreduce_does_not_block_it(kind, delay_s):
    app = build(allreduce, clients=4, rounds=5, kind=kind)
    (spec,) = app.nodes.values()
    app = structs.replace(app, nodes={"node[1-3]": spec, "node4": structs.replace(spec, join="later")})

    async def main(joins):
        async with rc.simulation(app) as sim:
            if joins:
                await anyio.sleep(delay_s)
                await sim.join("node4")
            return (await sim.finished()).models["node1/worker"]

    without, found = (rc.simulate(partial(main, joins), threads="inline") for joins in (False, True))
    assert found.distance(without) == 0


def test_resumed_run_chooses_a_knn_graph_for_another_k(tmp_path):
    def count_received(directory, rounds, k):
        counts = Counter()

        class Counting(Transform):
            def on_server(self, change, context):
                counts[context.round] += 1
                return change

        resume(dpsgd, directory, clients=8, rounds=rounds, topology=f"knn({k})", transforms=[Counting()])
        return counts[rounds]

    sparse, dense = count_received(tmp_path / "a", 1, 1), count_received(tmp_path / "b", 1, 5)
    assert count_received(tmp_path / "a", 2, 5) == dense > sparse == count_received(tmp_path / "b", 2, 1)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_group_follows_a_leader_that_restarts_during_a_request(seed):
    async def main():
        app = build(gossip_pga, clients=5, rounds=16, period=3, test_every=1)
        async with rc.simulation(app, heartbeat_timeout_s=2) as sim:
            await sim.until(lambda: sim.metrics and sim.metrics[-1].values.get("round", 0) >= 11)
            sim.at(sim.time_s).crash("node1", how="reset", for_s=0.2)
            with anyio.fail_after(30):
                return await sim.finished()

    assert rc.simulate(main, seed=seed, threads="inline").curve("loss")[-1][0] == 16


@pytest.mark.sample(2)
@pytest.mark.parametrize(("builder", "options"), [(dpsgd, {"topology": "complete"}), (epidemic, {"fanout": 9})])
def test_trimming_keeps_its_tolerance_when_a_neighbour_is_lost(builder, options):
    results = []

    class Fixed(Transform):
        def on_server(self, change, context):
            return change * 0 + [0, 1, 2, 3, 4, 5, 6, 1000, 1000, 7][int(context.client[4:]) - 1]

        def on_result(self, change, context):
            results.append(float(change.flat[0]))
            return change * 0

    async def main():
        app = build(builder, clients=10, rounds=6, rule=TrimmedMean(0.2), transforms=[Fixed()], **options)
        async with rc.simulation(app, heartbeat_timeout_s=2) as sim:
            await sim.until(lambda: len(results) >= 10)
            sim.at(sim.time_s).crash("node10", how="reset")
            await sim.finished()

    rc.simulate(main, threads="inline")
    assert len(results) < 60 and max(results) < 7


def test_transform_draws_other_numbers_in_each_round_of_edgegossip():
    drawn = []

    class Drawing(Transform):
        def on_client(self, change, context):
            drawn.append(context.rng.random())
            return change

    async def main():
        async with rc.simulation(build(edgegossip, clients=5, rounds=30, budget_s=0.4, transforms=[Drawing()])) as sim:
            sim.at(3.0).slow("node2", 2)
            await sim.finished()

    rc.simulate(main, seed=1)
    assert len(set(drawn)) == len(drawn) == 150


def test_passive_node_that_nobody_asks_is_reported(caplog):
    history = rc.run_sync(build(adpsgd, clients=16, rounds=15, bipartite=True, seed=3, devices=None), engine="sim")
    assert history.states["node10/aggregator"].merged == 0
    assert [each.name for each in caplog.records if "has averaged with no neighbour" in each.message] == [
        "rolecall.role.node10/aggregator"
    ]


def test_epidemic_does_not_warn_of_the_directions_that_it_uses(caplog):
    forget_warnings()
    rc.run_sync(epidemic.app(LogisticRegression, "digits", clients=6, mode="local", fanout=2, rounds=2), engine="sim")
    assert "directions" not in caplog.text
