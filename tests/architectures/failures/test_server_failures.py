"""Architectures with a server or a hierarchy when nodes are lost, hang or return."""

from __future__ import annotations

import io
import itertools

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import CATALOGUE, diloco, etree, fedasync, fedavg, hermes, hfl, ps, scaffold
from rolecall.architectures.base import GradientTrainer, Learner, RoundCoordinator, Trainer
from rolecall.comparing.contenders import find_contender
from rolecall.core.records import Metric, RoleFailure
from rolecall.errors import ApplicationFailed, ConfigError, TooFewClients
from rolecall.learn import ArrayDataset, FedAdam, Update
from rolecall.observe.events import Summary
from rolecall.observe.progress import PlainProgress
from rolecall.sim import Crash, Pause
from tests.architectures import small
from tests.conftest import SOAK

from .failure_cases_servers import CASES


def crash(node, for_s=None):
    return Crash(node, for_s, how="reset")


def build(builder, clients=6, **options):
    data = [ArrayDataset(part.x, part.y, part.classes) for part in small.shares(clients)]
    usual = {"seed": small.SEED, "batch_size": 4, "devices": "edge", "test": data[1]}
    return builder(small.MODEL, data, **(usual | options))


def run(app, faults=None, records=None, delay_s=0.002):
    """Run an application; `faults` maps a round to the faults that begin `delay_s` after its model has been tested."""
    waiting = dict(faults or {})

    async def main():
        async with rc.simulation(app, observers=[] if records is None else [records.append]) as sim:

            def inject(record):
                is_test = isinstance(record, Metric) and {"accuracy", "client_accuracy"} & record.values.keys()
                if is_test and record.role.name == "coordinator":
                    for fault in waiting.pop(record.values["round"], ()):
                        sim.world.loop.at(sim.world.loop.now_s() + delay_s, None, sim.now, fault)

            sim.observe(inject)
            with anyio.fail_after(10_000):
                return await sim.finished()

    history = rc.simulate(main, seed=small.SEED, threads="inline")
    assert not waiting
    return history


def logged(history, *names):
    return [tuple(m.values[name] for name in names) for m in history.metrics if all(n in m.values for n in names)]


def trainers_of(history, round):
    """Return the nodes that have trained for a round or step, each as often as it has."""
    return sorted(m.role.home for m in history.metrics if "trained" in m.values and m.values["round"] == round)


def warnings_in(records):
    return [record.text for record in records if getattr(record, "level", "") == "warning"]


# --------------------------------------------------------------------------------------------------------------- waits


class HangsInRound3(Trainer):
    async def fitted(self, params, step, seed):
        await anyio.sleep(200 if self.round == 3 else 0)
        return await super().fitted(params, step, seed)


@pytest.mark.parametrize("secure", [None, "secagg"])
def test_the_log_names_a_hung_client_and_its_round(secure):
    records = []
    run(rc.replace(build(fedavg.app, 3, rounds=3, secure=secure), "client2/trainer", HangsInRound3), records=records)
    said = warnings_in(records)
    assert len(said) == 2  # after 30 and 150 seconds
    assert all("round 3" in line and "for client2/trainer (its node is alive" in line for line in said)


@pytest.mark.parametrize("builder", [fedavg.app, ps.app])
def test_the_log_tells_a_silent_node_from_a_hung_role(builder):
    records = []
    run(build(builder, rounds=4), {2: [Pause("client2", for_s=50)]}, records)
    [line] = [line for line in warnings_in(records) if "has waited" in line]
    assert "round 3" in line and "client2/trainer (its node is silent" in line


def test_rounds_that_are_always_long_are_not_reported():
    records = []
    history = run(build(fedavg.app, rounds=3, clients=2, devices=[2e-4]), records=records)
    assert history.metrics[-1].time_s > 250
    assert all("round 1" in line for line in warnings_in(records) if "trainers.train" in line)


# --------------------------------------------------------------------------------------------------------------- trees

DEVICES = [f"device{number}" for number in range(1, 7)]


@pytest.mark.parametrize("codecs", [{}, {"upload": "half", "download": "half"}])
def test_the_devices_of_a_lost_cell_are_divided_among_the_others(codecs):
    history = run(build(hfl.app, rounds=6, cells=3, steps=1, **codecs), {2: [crash("cell2")]})
    adoptions = [("device3/trainer", "cell1/cell"), ("device4/trainer", "cell3/cell")]
    assert logged(history, "adopted", "by") == adoptions
    assert [trainers_of(history, step) for step in (4, 5, 6)] == [DEVICES] * 3


def test_adopted_devices_count_like_all_others():
    """With one step a round and cells of equal size, the model does not depend on the cells."""
    app = build(hfl.app, rounds=5, cells=3, steps=1, lr=lambda round: 0.0 if round == 3 else 0.1)
    history = run(app, {2: [crash("cell2")]})
    assert logged(history, "left_out", "round") == [("cell2/cell", 3)]
    np.testing.assert_allclose(history.final.flat, run(app).final.flat, rtol=1e-9)


def test_a_cell_that_returns_gets_its_devices_back():
    history = run(build(hfl.app, rounds=12, steps=1, devices=[0.02]), {2: [crash("cell2", for_s=2)]})
    assert {who for (who,) in logged(history, "adopted")} == {"device4/trainer", "device5/trainer", "device6/trainer"}
    assert [trainers_of(history, step) for step in range(4, 13)] == [DEVICES] * 9
    assert [clients for round, clients in logged(history, "round", "clients") if round in (4, 12)] == [1, 2]


@pytest.mark.parametrize("joins_late", [False, True])
@pytest.mark.parametrize(
    ("builder", "options", "head", "living"),
    [
        (hfl.app, {"cells": 3, "steps": 1}, "cell2", DEVICES),
        (etree.app, {"clusters": (2,), "steps": (1,)}, "node4", ["node1", "node2", "node3", "node5", "node6"]),
    ],
)
def test_the_children_of_a_head_that_is_missing_from_the_start_are_adopted(builder, options, head, living, joins_late):
    app = rc.expand(build(builder, rounds=3, **options))
    if joins_late:
        app = structs.replace(app, nodes={**app.nodes, head: structs.replace(app.nodes[head], join="later")})

    async def main():
        async with rc.simulation(app) as sim:
            if not joins_late:
                sim.now(crash(head))
            with anyio.fail_after(10_000):
                return await sim.finished()

    history = rc.simulate(main, seed=small.SEED, threads="inline")
    assert [trainers_of(history, round) for round in (2, 3)] == [living] * 2


TREES = [
    {"clusters": (2,), "steps": (1,)},
    {"clusters": (4, 2), "steps": (1, 1)},
    {"clusters": (2,), "steps": (1,), "organize_every": 4},
    {"clusters": (2,), "steps": (1,), "organize_every": 4, "relocate": True},
]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "for_s"), list(itertools.product(TREES, [None, 0.6])) if SOAK else [(TREES[1], 0.6), (TREES[2], 0.6)]
)
def test_every_living_leaf_trains_once_a_round_after_a_head_is_lost(options, for_s):
    app = build(etree.app, 8, rounds=12, **options)
    head = "node5"
    if options.get("relocate"):
        groups = run(build(etree.app, 8, rounds=1, **options)).last("groups").split("; ")
        head = next(home for group in groups if (home := group.partition("/")[0]) != "node1")
    history = run(app, {1: [crash(head, for_s=for_s)]})
    everybody = [f"node{number}" for number in range(1, 9)]
    others = [node for node in everybody if node != head]
    assert logged(history, "adopted")
    for round in range(3, 13):
        assert trainers_of(history, round) in (others, everybody)
    assert trainers_of(history, 12) == (others if for_s is None else everybody)


def test_the_model_of_a_repaired_tree_is_the_mean_of_the_living_leaves():
    """With one step in each layer, a tree computes what a single cluster does; in that, node5 is only a leaf."""
    options = {"rounds": 5, "lr": lambda round: 0.0 if round == 3 else 0.1}
    tree = run(build(etree.app, 8, clusters=(4, 2), steps=(1, 1), **options), {2: [crash("node5")]})
    flat = run(build(etree.app, 8, clusters=(1,), steps=(1,), **options), {2: [crash("node5")]})
    assert logged(tree, "left_out", "round") == [("node5/cluster2", 3)]
    np.testing.assert_allclose(tree.final.flat, flat.final.flat, rtol=1e-9)


class OwnCell(Learner):
    devices: rc.Group[GradientTrainer] = rc.many()

    @rc.task
    async def train(self, params: rc.Tensors, round: int) -> Update:
        return Update(params, 1, 0.0)


class OwnCoordinator(RoundCoordinator):
    root: etree.Cluster = rc.one()

    async def round(self, round, params):
        params = (await self.root.train(params, round)).params
        await self.after_round(round, params)
        return params


def test_trees_run_with_classes_that_know_nothing_of_adoption():
    cells = rc.replace(build(hfl.app, rounds=4, steps=1, devices=[0.02]), "cell2/cell", OwnCell)
    assert not logged(run(cells, {1: [crash("device1")]}), "adopted")
    tree = build(etree.app, rounds=2)
    assert run(rc.replace(tree, "node1/coordinator", OwnCoordinator)).digest == run(tree).digest


class HangingCell(hfl.Cell):
    async def stepped(self, gradients, params, round, *, equal=False):
        await anyio.sleep(1e9 if round > 1 else 0)
        return await super().stepped(gradients, params, round, equal=equal)


class HangingCluster(etree.Cluster):
    async def merged(self, updates, params):
        await anyio.sleep_forever()


def test_with_a_deadline_a_hung_cell_is_excluded():
    history = run(rc.replace(build(hfl.app, rounds=3, deadline_s=1.0), "cell2/cell", HangingCell))
    assert logged(history, "left_out", "round") == [("cell2/cell", 2), ("cell2/cell", 3)]


def test_with_a_deadline_a_hung_cluster_is_excluded_and_a_hung_root_ends_the_run():
    app = build(etree.app, rounds=2, deadline_s=1.0)
    history = run(rc.replace(app, "node4/cluster1", HangingCluster))
    assert logged(history, "left_out", "round") == [("node4/cluster1", 1), ("node4/cluster1", 2)]
    with pytest.raises(ApplicationFailed, match=r"DeadlineExceeded.*node1/cluster2"):
        run(rc.replace(app, "node1/cluster2", HangingCluster))


# -------------------------------------------------------------------------------------------------------------- shards


@pytest.mark.parametrize("for_s", [None, 0.0001, 3] if SOAK else [3])
def test_the_other_shards_take_over_from_a_lost_one(for_s, caplog):
    app = build(ps.app, 3, rounds=7, shards=2, devices=[0.005])
    history = run(rc.with_policy(app, "continue", "shard*/shard"), {2: [crash("shard2", for_s=for_s)]})
    assert "round 3 starts again" in caplog.text
    np.testing.assert_allclose(history.final.flat, run(app).final.flat, rtol=1e-9)


# ---------------------------------------------------------------------------------------------------- restored servers

STATEFUL = {
    "server optimizer": (fedavg.app, {"optimizer": FedAdam()}, "server"),
    "codecs": (fedavg.app, {"upload": "ef(topk(0.5))", "download": "ef(topk(0.5))"}, "server"),
    "secure sum": (fedavg.app, {"secure": "secagg"}, "server"),
    "control variates": (scaffold.app, {}, "server"),
    "inner optimizers": (diloco.app, {"local_steps": 2}, "server"),
    "cells": (hfl.app, {"steps": 2}, "macro"),
    "tree": (etree.app, {"organize_every": 2}, "node1"),
    "barrier": (ps.app, {}, "server"),
    "shards": (ps.app, {"shards": 2}, "server"),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", STATEFUL if SOAK else ["server optimizer", "codecs", "tree"])
@pytest.mark.parametrize("delay_s", [0.002, 0.015, 0.03] if SOAK else [0.015])
def test_a_restored_coordinator_counts_no_update_twice(name, delay_s):
    builder, options, node = STATEFUL[name]
    app = rc.with_policy(build(builder, 4, rounds=5, **options), "rerun", backoff_s=0.1)
    history, expected = run(app, {2: [crash(node)]}, delay_s=delay_s), run(app)
    assert list(history.lost_nodes) == [node]
    np.testing.assert_allclose(history.final.flat, expected.final.flat, rtol=1e-12)
    np.testing.assert_allclose(history.curve("loss"), expected.curve("loss"), rtol=1e-12)
    assert history.best_round == expected.best_round
    np.testing.assert_allclose(history.best.flat, expected.best.flat, rtol=1e-12)
    assert sum(samples for (samples,) in logged(history, "trained")) == sum(n for (n,) in logged(expected, "trained"))


@pytest.mark.parametrize("name", STATEFUL if SOAK else ["tree"])
def test_a_restored_coordinator_reaches_its_idle_clients(name, monkeypatch):
    monkeypatch.setattr("rolecall.sim.idle.FEW_NODES", 0)
    monkeypatch.setattr("rolecall.sim.idle.SWEEP_S", 0.05)
    test_a_restored_coordinator_counts_no_update_twice(name, 0.015)


@pytest.mark.parametrize("builder", [fedasync.app, hermes.app] if SOAK else [hermes.app])
def test_asynchronous_workers_work_for_a_server_that_was_reassigned(builder):
    app = rc.with_policy(build(builder, 4, rounds=12, devices=[0.2, 1, 1, 0.5]), "reassign", backoff_s=0.1)
    history = run(app, {3: [crash("server")]})
    [failure] = [failure for failure in history.failures if failure.role == "server/coordinator"]
    later = {m.values["pushed"] for m in history.metrics if "pushed" in m.values and m.time_s > failure.time_s}
    assert len(later) == 4
    assert sum(history.states["server/coordinator"].progress.clocks.values()) == 12 * 4
    assert [round for round, _ in history.curve("accuracy")] == list(range(1, 13))


def test_a_client_that_was_cut_off_until_it_was_lost_trains_again():
    app = rc.with_policy(build(fedavg.app, 3, rounds=14, devices=[0.005]), "rerun", rejoin_s=3)

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=3, conductor="node") as sim:
            sim.at(3).isolate("client2", for_s=5, how="silence")
            with anyio.fail_after(1000):
                return await sim.finished()

    history = rc.simulate(main, seed=small.SEED, threads="inline")
    assert list(history.lost_nodes) == ["client2"]
    counts = [clients for _, clients in history.curve("clients")]
    assert 2 in counts and counts[-1] == 3


@pytest.mark.skipif(not SOAK, reason="importing the accountant takes seconds")
def test_a_repeated_round_costs_privacy():
    app = rc.with_policy(build(fedavg.app, 4, rounds=4, privacy="local(1.0)"), "rerun", backoff_s=0.1)
    history = run(app, {2: [crash("server")]}, delay_s=0.015)
    assert history.last("epsilon") > run(app).last("epsilon")


# --------------------------------------------------------------------------------------------------------- min_clients


@pytest.mark.parametrize("name", [name for name in CASES if name in CATALOGUE] if SOAK else ["hfl", "asp"])
def test_min_clients_ends_a_run_that_loses_its_clients_one_by_one(name):
    if name == "fedrep":
        pytest.skip("it refuses this model of one layer")
    prefix = CASES[name].worker[:-1]
    options = {"local_steps": 1} if name == "diloco" else {}
    app = build(find_contender(name, name).builder, rounds=8, min_clients=5, devices=[0.01], **options)
    with pytest.raises(ApplicationFailed, match="has 4 clients, and min_clients is 5") as failure:
        run(app, {1: [crash(f"{prefix}2")], 2: [crash(f"{prefix}6")]})
    assert isinstance(failure.value.__cause__, TooFewClients)
    assert f"Lost: {prefix}2/" in str(failure.value) and f", {prefix}6/" in str(failure.value)


class Leaves(Trainer):
    async def fitted(self, params, step, seed):
        if self.round == 3:
            self.leave()
            await anyio.sleep_forever()
        return await super().fitted(params, step, seed)


def test_a_run_with_too_few_clients_keeps_its_results(tmp_path):
    def build_with(**options):
        return rc.replace(build(fedavg.app, 4, **options), "client2/trainer", Leaves)

    with pytest.raises(ApplicationFailed, match="metrics of 3 rounds are kept") as failure:
        rc.run_sync(build_with(rounds=10, min_clients=0.9), checkpoints=tmp_path)
    kept, expected = failure.value.history, rc.run_sync(build_with(rounds=3))
    assert kept.status == "failed"
    assert kept.curve("accuracy") == expected.curve("accuracy")
    np.testing.assert_array_equal(kept.final.flat, expected.final.flat)
    resumed = rc.run_sync(build(fedavg.app, 4, rounds=5), checkpoints=tmp_path, resume="failed")
    assert [round for round, _ in resumed.curve("accuracy")] == [1, 2, 3, 4, 5]


def test_no_policy_restarts_a_coordinator_that_has_too_few_clients():
    app = rc.with_policy(build(fedavg.app, rounds=6, min_clients=6), "rerun")
    records = []
    with pytest.raises(ApplicationFailed, match="min_clients is 6"):
        run(rc.with_policy(app, "resign", "client*/*"), {1: [crash("client2")]}, records)
    assert not any("restarting" in line for line in warnings_in(records))


def test_a_round_waits_for_clients_to_return():
    app = build(fedavg.app, rounds=5, min_clients=6, min_clients_wait_s=10)
    history = run(app, {2: [crash("client2", for_s=5)]})
    assert logged(history, "round", "clients") == [(1, 6), (2, 6), (3, 5), (4, 6), (5, 6)]


@pytest.mark.parametrize("value", [0, 7, -1, 1.5, True, "3", float("nan")])
def test_min_clients_is_checked(value):
    with pytest.raises(ConfigError, match="min_clients"):
        build(fedavg.app, min_clients=value)


def test_min_clients_is_a_parameter():
    with pytest.raises(rc.errors.CallerError, match="from 1 to 6"):
        rc.run_sync(build(fedavg.app, min_clients=2), overrides=["min_clients=9"])


# ------------------------------------------------------------------------------------------------------------- results


def test_the_last_mean_of_the_clients_is_without_a_lost_one():
    history = run(build(fedavg.app, 3, rounds=6), {1: [crash("client2")]})
    living = [history.last("train_loss", f"client{number}/trainer") for number in (1, 3)]
    assert history.last("train_loss", "client*/trainer") == pytest.approx(np.mean(living))
    assert history.last("train_loss", "client2/trainer") is not None


def test_every_figure_of_a_history_after_losses():
    data = small.shares(4)[1]
    history = run(build(fedavg.app, 4, rounds=6, devices=[0.1]), {1: [crash("client2")], 3: [crash("client4")]})
    assert sorted(history.lost_nodes) == ["client2", "client4"]
    assert [(failure.role, failure.cause, failure.action) for failure in history.failures] == [
        ("client2/trainer", "lost", "resign"),
        ("client4/trainer", "lost", "resign"),
    ]
    assert [clients for _, clients in history.curve("clients")] == [4, 3, 3, 2, 2, 2]
    assert [failures for _, failures in history.curve("failures")] == [0, 1, 0, 1, 0, 0]
    assert not {"client2/trainer", "client4/trainer"} & history.states.keys()
    model = small.regression()
    assert history.last("loss") == pytest.approx(model.evaluate(history.final, data).loss)
    assert dict(history.curve("loss"))[history.best_round] == pytest.approx(model.evaluate(history.best, data).loss)
    sizes = [len(part) for part in small.shares(4)]
    assert history.records()[-1]["samples"] == 6 * (sizes[0] + sizes[2]) + sizes[1] + 3 * sizes[3]
    losses = [history.last("train_loss", f"client{number}/trainer") for number in (1, 3)]
    assert history.last("train_loss") == pytest.approx(np.average(losses, weights=[sizes[0], sizes[2]]))


def test_the_end_of_a_run_lists_lost_nodes_and_failures():
    failures = [
        RoleFailure(1.0, rc.RoleId("a/trainer"), "a", "lost", "rerun", "it has crashed", 1, "a"),
        RoleFailure(2.0, rc.RoleId("a/trainer"), "a", "lost", "rerun", "it has crashed", 2, "a"),
        RoleFailure(3.0, rc.RoleId("b/coordinator"), "b", "lost", "reassign", "it has crashed", 1, "c"),
        RoleFailure(4.0, rc.RoleId("d/worker"), "d", "hung", "resign", "no progress"),
    ]
    figures = {"status": "ok", "architecture": "x", "rounds": 1, "accuracy": None, "wall_s": 1.0, "digest": None}
    out = io.StringIO()
    PlainProgress(out).finished(Summary(**figures, lost_nodes={"b": "", "a": ""}, failures=failures))
    assert out.getvalue().splitlines()[:2] == [
        "warning: lost nodes: a, b",
        "warning: failures: a/trainer rerun (lost, 2 restarts); b/coordinator reassigned to c (lost, 1 restart); "
        "d/worker resigned (hung)",
    ]
