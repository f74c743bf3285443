"""Moshpit, DeDLOC, RNA and EdgeGossip: each equals its serial reference, also when workers fail or are late."""

from __future__ import annotations

import json
import os
from collections import defaultdict

import anyio
import numpy as np
import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import dedloc, edgegossip, moshpit, rna
from rolecall.architectures.base.collectives.parts import PackedValues, TensorPart
from rolecall.learn import ArrayDataset, TorchModel
from tests.architectures.killed import copying_checkpoints
from tests.architectures.references import serial, serial_groups
from tests.architectures.small import MODEL, SEED, assert_same, models, nodes, shares, start, with_class

SOAK = "ROLECALL_SOAK" in os.environ
LR = 0.2
COMMON = {"lr": LR, "batch_size": 4, "seed": SEED}
BUILDERS = {
    "moshpit": lambda **options: moshpit.app(MODEL, shares(4), group_size=2, **COMMON | options),
    "dedloc": lambda **options: dedloc.app(MODEL, shares(4), target_batch_size=20, **COMMON | options),
    "rna": lambda **options: rna.app(MODEL, shares(4), **COMMON | options),
    "edgegossip": lambda **options: edgegossip.app(MODEL, shares(4), topology="ring", **COMMON | options),
}


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


def logged(history, name):
    """Return the node and the decoded value of each record of a metric."""
    return [(m.role.home, json.loads(str(m.values[name]))) for m in history.metrics if name in m.values]


def assert_all_hold(history, expected, names):
    found = {name: vector for name, vector in models(history).items() if name in names}
    assert_same(found, dict.fromkeys(names, expected))
    assert len({vector.tobytes() for vector in found.values()}) == 1


class Recording(rc.Role):
    """Logs the group of each all-reduce."""

    async def average_with_group(self, mine, step, **options):
        average = await super().average_with_group(mine, step, **options)
        if average is not None:
            self.log(group=json.dumps([step, [who.home for who in average.weights]]))
        return average


def groups_by_step(history):
    found = defaultdict(set)
    for _, (step, group) in logged(history, "group"):
        found[step].add(tuple(group))
    return [found[step] for step in range(len(found))]


class Dying(rc.Role):
    """The first node, which leads, fails in its fourth round."""

    async def one_round(self, params, round):
        if self.id.home == "node1" and round == 3:
            await anyio.sleep(0.1)  # so that its answers of the last round arrive
            raise RuntimeError("out of memory")
        return await super().one_round(params, round)


class Stalling(rc.Role):
    """The second node does nothing for five seconds in its third round."""

    async def one_round(self, params, round):
        if self.id.home == "node2" and round == 2:
            await anyio.sleep(5)
        return await super().one_round(params, round)


# ------------------------------------------------------------------------------------------------------------- Moshpit


class RecordingMoshpit(Recording, moshpit.MoshpitWorker): ...


class DyingMoshpit(Dying, RecordingMoshpit): ...


class StallingMoshpit(Stalling, RecordingMoshpit): ...


@pytest.mark.parametrize(("count", "size", "averages"), [(7, 3, 1), (5, 2, 2), (1, 4, 1)])
def test_moshpit_equals_the_serial_reference(count, size, averages):
    options = {"group_size": size, "averages": averages, "local_steps": 2, "rounds": 5}
    history = run(moshpit.app(MODEL, shares(count), trainer=RecordingMoshpit, **options, **COMMON))
    groups, reference = groups_by_step(history), nodes(count, lr=LR)
    assert len(groups) == 5 * averages
    for met in groups:
        assert sorted(name for group in met for name in group) == sorted(reference)
        assert max(map(len, met)) <= size
    assert count == 1 or len({frozenset(met) for met in groups}) > 3, "the groups do not change"
    assert_same(models(history), serial_groups.moshpit(start(), reference, groups, 2, averages))


@pytest.mark.sample(2)
@pytest.mark.parametrize(("side", "dimensions"), [(3, 2), (2, 3)])
def test_moshpit_on_a_full_grid_gives_the_exact_mean(side, dimensions):
    count = side**dimensions
    history = run(moshpit.app(MODEL, shares(count), group_size=side, averages=dimensions, rounds=3, **COMMON))
    reference = nodes(count, lr=LR)
    expected = serial.allreduce(start(), list(reference.values()), 3, LR)
    assert_same(models(history), dict.fromkeys(reference, expected))


def test_moshpit_continues_without_a_dead_worker():
    history = run(BUILDERS["moshpit"](rounds=7, trainer=DyingMoshpit, deadline_s=None))
    expected = serial_groups.moshpit(start(), nodes(4, lr=LR), groups_by_step(history), 1, 1)
    del expected["node1"]
    assert len(groups_by_step(history)) == 7
    assert_same({name: models(history)[name] for name in expected}, expected)


def test_a_late_moshpit_worker_takes_the_model_of_another_and_returns():
    history = run(BUILDERS["moshpit"](rounds=12, trainer=StallingMoshpit, deadline_s=2.0))
    groups = groups_by_step(history)
    assert next(m.values["left_out"] for m in history.metrics if "left_out" in m.values) == "node2/worker"
    assert sorted(map(len, groups[2])) == [1, 2] and sorted(map(len, groups[-1])) == [2, 2]
    assert "node2" in dict(logged(history, "caught_up"))
    assert len({tuple(state.cells) for state in history.states.values()}) == 1
    assert len({vector.tobytes() for vector in models(history).values()}) == 2


# -------------------------------------------------------------------------------------------------------------- DeDLOC


class RecordingDeDLOC(Recording, dedloc.DeDLOCWorker):
    async def contribute(self, params, round):
        first = self.state.batches
        found = await super().contribute(params, round)
        self.log(batches=json.dumps([round, list(range(first, self.state.batches))]))
        return found


class DyingDeDLOC(Dying, RecordingDeDLOC): ...


class StallingDeDLOC(Stalling, RecordingDeDLOC): ...


def contributions(history, name):
    """Return for each round what the members of its only group have logged under a name."""
    given = {(node, round): what for node, (round, what) in logged(history, name)}
    return [{node: given[node, round] for node in group} for round, (group,) in enumerate(groups_by_step(history))]


def test_dedloc_equals_the_serial_reference_and_fast_workers_contribute_more():
    options = {"devices": [1, 1, 0.25, 0.25], "bandwidths": [1, 4], "helpers": [3], "target_batch_size": 40}
    app = dedloc.app(MODEL, shares(4), rounds=6, trainer=RecordingDeDLOC, **options, **COMMON)
    history, reference = run(app), nodes(4, lr=LR)
    used = contributions(history, "batches")
    assert len(used) == 6
    for batches in used:
        assert len(batches["node2"]) > len(batches["node3"])
        assert 40 <= sum(len(reference[name].batch(at)) for name in batches for at in batches[name]) < 40 + 4 * 4
    assert_all_hold(history, serial_groups.dedloc(start(), reference, used, LR), list(reference))


def test_dedloc_continues_without_a_dead_worker():
    history = run(BUILDERS["dedloc"](rounds=6, trainer=DyingDeDLOC, deadline_s=None))
    used = contributions(history, "batches")
    assert [len(batches) for batches in used] == [4, 4, 4, 3, 3, 3]
    assert_all_hold(history, serial_groups.dedloc(start(), nodes(4, lr=LR), used, LR), ["node2", "node3", "node4"])


def with_momentum(seed=0):
    def module():
        return nn.Sequential(nn.Flatten(), nn.Linear(serial.INPUTS, serial.CLASSES)).double()

    return TorchModel(module, seed=seed, momentum=0.9)


def test_a_dedloc_worker_that_is_behind_downloads_the_model_and_the_optimizers_state():
    options = {"rounds": 8, "target_batch_size": 20, "deadline_s": 2.0, "trainer": StallingDeDLOC}
    history = run(dedloc.app(rc.ElementSpec(factory=with_momentum), shares(4), **options, **COMMON))
    used, reference = contributions(history, "batches"), nodes(4, lr=LR)
    assert [len(batches) for batches in used] == [4, 4, 3, 3, 4, 4, 4, 4]
    assert logged(history, "caught_up") == [("node2", 4)]
    assert_all_hold(history, serial_groups.dedloc(start(), reference, used, LR, momentum=0.9), list(reference))


@pytest.mark.sample(2)
@pytest.mark.simulation
@pytest.mark.parametrize("node", ["node1", "node3"])
async def test_a_dedloc_node_that_restarts_without_its_state_catches_up(node):
    with anyio.fail_after(300):
        async with rc.simulation(BUILDERS["dedloc"](rounds=16, devices=0.09), heartbeat_timeout_s=2) as sim:
            sim.at(1.5).crash(node, for_s=3.0)
            history = await sim.finished()
    assert [who for who, _ in logged(history, "caught_up")] == [node]
    assert len(models(history)) == 4 and len({vector.tobytes() for vector in models(history).values()}) == 1


class TiringHelper(dedloc.DeDLOCHelper):
    async def reduce_part(self, part: TensorPart) -> PackedValues:
        self.log(values=part.values.plain.size)
        if part.step == 2:
            self.leave()
            await anyio.sleep_forever()
        return await super().reduce_part(part)


def test_a_fast_helper_reduces_everything_until_it_is_lost():
    app = BUILDERS["dedloc"](rounds=5, helpers=[100], trainer=RecordingDeDLOC)
    history = run(with_class(app, TiringHelper, "helper1", role="reducer"))
    assert {size for _, size in logged(history, "values")} == {serial.SIZE}
    used, reference = contributions(history, "batches"), nodes(4, lr=LR)
    assert [len(batches) for batches in used] == [4] * 5
    assert_all_hold(history, serial_groups.dedloc(start(), reference, used, LR), list(reference))


def test_no_other_fractions_finish_sooner_than_the_balanced_ones():
    rng = np.random.default_rng(0)
    for count, helpers in [(3, 0), (3, 2), (5, 1), (6, 0), (2, 1)]:
        bandwidths = rng.uniform(1, 4, count + helpers)
        found = dedloc.balance_load(bandwidths[:count].tolist(), bandwidths[count:].tolist())
        tried = np.vstack([found, rng.dirichlet(np.full(count + helpers, 0.3), 3000)])
        loads = np.hstack([1 + (count - 2) * tried[:, :count], count * tried[:, count:]])
        times = (loads / bandwidths).max(axis=1)
        assert sum(found) == pytest.approx(1) and times[0] <= times.min() + 1e-12
    assert dedloc.balance_load([1, 1, 1, 1]) == pytest.approx([0.25] * 4)


# ----------------------------------------------------------------------------------------------------------------- RNA


class RecordingRNA(Recording, rna.RNAWorker):
    async def compute_next_gradient(self, params):
        version = self.state.round
        found = await super().compute_next_gradient(params)
        self.log(computed=json.dumps([version, self.state.batches - 1]))
        return found

    async def _wait_for_initiator(self, round):
        await super()._wait_for_initiator(round)
        self.log(versions=json.dumps([round, list(self.state.cached)]))


class DyingRNA(Dying, RecordingRNA): ...


class StallingRNA(Stalling, RecordingRNA): ...


def replay_rna(history, names):
    batch = {(node, version): number for node, (version, number) in logged(history, "computed")}
    used = [
        {node: {version: batch[node, version] for version in versions} for node, versions in members.items()}
        for members in contributions(history, "versions")
    ]
    assert_all_hold(history, serial_groups.rna(start(), nodes(4, lr=LR), used, LR), names)
    return used


def test_rna_equals_the_serial_reference_and_does_not_wait_for_the_slow():
    history = run(BUILDERS["rna"](rounds=25, devices=[1, 0.8, 0.6, 0.1], trainer=RecordingRNA))
    used = replay_rna(history, ["node1", "node2", "node3", "node4"])
    assert len(used) == 25 and all(any(members.values()) for members in used)
    slow = [round - version for round, members in enumerate(used) for version in members["node4"]]
    assert 0 < len(slow) < 10 and min(slow) > 0
    assert any(len(cached) == 2 for members in used for cached in members.values()), "no gradients were accumulated"


def test_rna_continues_without_a_dead_worker():
    history = run(BUILDERS["rna"](rounds=8, probes=1, devices=[1, 0.5], trainer=DyingRNA, deadline_s=None))
    assert [len(members) for members in replay_rna(history, ["node2", "node3", "node4"])] == [4] * 3 + [3] * 5


def test_an_rna_worker_that_is_behind_catches_up():
    history = run(BUILDERS["rna"](rounds=8, devices=1, trainer=StallingRNA, deadline_s=2.0))
    assert [len(members) for members in replay_rna(history, ["node1", "node2", "node3", "node4"])].count(3) == 2


# ---------------------------------------------------------------------------------------------------------- EdgeGossip


class RecordingEdge(edgegossip.EdgeGossipNode):
    async def merge(self, params, received):
        self.log(merged=json.dumps({who.home: model.age for who, model in received.items()}))
        return await super().merge(params, received)


class DyingEdge(Dying, RecordingEdge): ...


def by_node(history, name):
    found = defaultdict(list)
    for node, value in logged(history, name):
        found[node].append(value)
    return found


def test_edgegossip_equals_the_serial_reference():
    options = {"rounds": 6, "groups": 4, "devices": [1, 1, 0.01, 1], "budget_s": 0.225, "trainer": RecordingEdge}
    history = run(BUILDERS["edgegossip"](**options))
    fractions = by_node(history, "data_fraction")
    assert fractions["node2"] == [0.4] + [1.0] * 5 and max(fractions["node3"]) < 1
    reference = {
        name: serial_groups.EdgeNode(node, SEED, f"{name}/worker", 4, fractions[name])
        for name, node in nodes(4, lr=LR).items()
    }
    assert_same(models(history), serial.gossip(start(), reference, by_node(history, "merged"), 1))


def test_edgegossip_levels_the_rounds_of_unequal_devices():
    options = {"clients": 3, "devices": [1.5, 0.75, 0.3], "topology": "ring", "batch_size": 16}
    history = run(edgegossip.app(rc.learn.MLP, "digits", budget_s=0.5, rounds=3, seed=SEED, **options))
    for node, fractions in by_node(history, "data_fraction").items():
        ends_s = [m.time_s for m in history.metrics if m.role.home == node and "data_fraction" in m.values]
        assert 0.3 < ends_s[-1] - ends_s[-2] < 0.6 and fractions[-1] < 1


def test_edgegossip_continues_without_a_dead_worker():
    history = run(BUILDERS["edgegossip"](rounds=6, devices=1, trainer=DyingEdge))
    assert {node: len(merges) for node, merges in by_node(history, "merged").items()} == {
        "node1": 3,
        **dict.fromkeys(["node2", "node3", "node4"], 6),
    }


# ---------------------------------------------------------------------------------------------------------- all of them


@pytest.mark.parametrize("name", ["moshpit", "dedloc", "rna"])
def test_a_codec_changes_the_result_only_by_its_rounding(name):
    options = {"rounds": 4} | (
        {"averages": 2} if name == "moshpit" else {"target_batch_size": 1} if name == "dedloc" else {}
    )
    build = {"moshpit": moshpit, "dedloc": dedloc, "rna": rna}[name].app
    exact, rounded = (
        models(run(build(MODEL, shares(4), codec=codec, **options, **COMMON))) for codec in (None, "half")
    )
    assert 0 < np.abs(exact["node1"] - rounded["node1"]).max() < 2e-3
    assert len({vector.tobytes() for vector in rounded.values()}) == 1


@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (moshpit, {"group_size": 1}),
        (moshpit, {"averages": 0}),
        (moshpit, {"codec": "topk(0.1)"}),
        (dedloc, {"target_batch_size": 0}),
        (dedloc, {"bandwidths": [1, 0]}),
        (dedloc, {"helpers": 2}),
        (rna, {"probes": 0}),
        (edgegossip, {"budget_s": 0}),
        (edgegossip, {"groups": 0}),
    ],
)
def test_invalid_options_are_refused_by_name(builder, options):
    with pytest.raises(rc.errors.ConfigError, match=next(iter(options))):
        builder.app(MODEL, shares(4), **options)


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_killed_run_resumes(name, tmp_path):
    app = BUILDERS[name](rounds=10, test_every=1, devices=[1, 0.7, 0.45, 0.3])
    with copying_checkpoints(6, tmp_path / "left"):
        whole = run(app, checkpoints=tmp_path / "run", checkpoint_every=2)
    again = run(app, checkpoints=tmp_path / "left", resume="last", checkpoint_every=2)
    assert 0 < again.resumed_round < 7
    assert [state.round for who, state in again.states.items() if who.name == "worker"] == [10] * 4
    if name in ("moshpit", "dedloc"):
        assert again.digest == whole.digest
    if name in ("dedloc", "rna"):
        assert len({vector.tobytes() for vector in models(again).values()}) == 1


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=3 if SOAK else 1)
@pytest.mark.parametrize("name", ["moshpit", "dedloc", "rna"])
async def test_workers_migrate_while_they_train(name, sim_seed):
    trainer = {"moshpit": RecordingMoshpit, "dedloc": RecordingDeDLOC, "rna": RecordingRNA}[name]
    with anyio.fail_after(300):
        async with rc.simulation(BUILDERS[name](rounds=20, devices=0.2, trainer=trainer), seed=SEED) as sim:
            for number, to in ((1, 3), (2, 1)):
                await anyio.sleep(np.random.default_rng([sim_seed, number]).uniform(0, 0.1))
                await sim.proxy(f"node{number}/node").move(rc.RoleId(f"node{number}/worker"), f"node{to}")
            history = await sim.finished()
    reference = nodes(4, lr=LR)
    assert not logged(history, "caught_up") and history.last("left_out") is None
    if name == "moshpit":
        assert_same(models(history), serial_groups.moshpit(start(), reference, groups_by_step(history), 1, 1))
    elif name == "dedloc":
        used = contributions(history, "batches")
        assert_all_hold(history, serial_groups.dedloc(start(), reference, used, LR), list(reference))
    else:
        replay_rna(history, list(reference))


@pytest.mark.skipif(not SOAK, reason="starts processes")
@pytest.mark.parametrize("name", BUILDERS)
def test_each_finishes_on_processes(name):
    builder = {"moshpit": moshpit, "dedloc": dedloc, "rna": rna, "edgegossip": edgegossip}[name]
    options = {"helpers": [1]} if name == "dedloc" else {"topology": "ring"} if name == "edgegossip" else {}
    app = builder.app(rc.learn.LogisticRegression, "digits", clients=3, rounds=20, seed=SEED, **options)
    assert rc.run_sync(app, engine="processes").last("accuracy") > 0.7


def test_dedloc_workers_contribute_equally_if_batches_take_no_time():
    """The gradient of worker i is the i-th unit vector, so the model shows each one's share of the steps."""
    parts = [ArrayDataset(np.tile(row, (32, 1)), np.zeros((32, 1))) for row in np.eye(4)]
    net = nn.Linear(4, 1, bias=False).double()
    nn.init.zeros_(net.weight)
    model = TorchModel(net, loss=lambda outputs, targets: outputs.mean())
    app = dedloc.app(model, parts, test=parts[0], rounds=20, lr=0.05, batch_size=8, target_batch_size=64)
    assert -rc.run_sync(app, engine="sim", seed=1).final.flat == pytest.approx([0.25] * 4, abs=0.03)
