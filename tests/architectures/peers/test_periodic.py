"""Periodic averaging equals its serial references, all in their adapt-then-combine variants."""

from __future__ import annotations

import itertools
import math
import os
import random

import anyio
import numpy as np
import pytest
from msgspec import structs
from torch import nn

import rolecall as rc
from rolecall.architectures import allreduce, cosgd, diloco, dpsgd, easgd, fedavg, gossip_pga, prsgd, selsync
from rolecall.architectures.base.training.budget import steps_within
from rolecall.comparing.workload import packaged
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import MLP, ArrayDataset, EarlyStopping, TorchModel, shard, test_set
from tests.architectures.failures.test_moved_roles import wander
from tests.architectures.families import asynchronous, periodic
from tests.architectures.killed import copying_checkpoints
from tests.architectures.references import serial, serial_periodic
from tests.architectures.small import MODEL, SEED, assert_same, models, nodes, own_loop, shares, start

SOAK = "ROLECALL_SOAK" in os.environ
DATA = shares(4)
NODES = list(nodes(4, lr=0.2).values())
RING = serial.mixing([[1, 3], [0, 2], [1, 3], [0, 2]])
OPTIONS = {"rounds": 10, "batch_size": 4, "lr": 0.2, "seed": SEED}
DEFAULTS = {
    cosgd: {"tau": 3},
    prsgd: {"local_steps": 3},
    easgd: {"tau": 3},
    selsync: {"delta": 0.3},
    gossip_pga: {"period": 2, "adaptive": True},
    diloco: {"local_steps": 3, "lr": 0.05},
}


def each(*usual):
    """Parametrize a test by these architectures; a soak takes all."""
    modules = usual if usual and not SOAK else DEFAULTS
    return pytest.mark.parametrize("module", modules, ids=lambda module: module.__name__.rpartition(".")[2])


def build(module, model=MODEL, data=DATA, **options):
    return module.app(model, data, **OPTIONS | DEFAULTS.get(module, {}) | options)


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


def assert_models(history, expected):
    found = models(history)
    assert_same(found, dict(zip(found, expected, strict=True)))


def logged(history, name, role="node1/worker"):
    return [
        (one.values["round"], one.values[name]) for one in history.metrics if name in one.values and one.role == role
    ]


def linear():
    return nn.Sequential(nn.Flatten(), nn.Linear(serial.INPUTS, serial.CLASSES)).double()


# ----------------------------------------------------------------------------------------------------- cooperative SGD


def test_cosgd_on_a_graph_equals_the_reference():
    history = run(build(cosgd, topology="ring", local_steps=2), verify_messages=True)
    assert_models(history, serial_periodic.cosgd(start(), NODES, RING, 10, tau=3, steps=2))


def test_cosgd_with_a_matrix_and_two_auxiliary_variables_equals_the_reference():
    weights = np.zeros((6, 6))
    for one, other, weight in ((0, 4, 0.3), (1, 4, 0.2), (2, 5, 0.4), (3, 5, 0.1), (4, 5, 0.25), (0, 1, 0.5)):
        weights[one, other] = weights[other, one] = weight
    weights += np.diag(1 - weights.sum(axis=1))
    history = run(build(cosgd, weights=weights, auxiliary=2), verify_messages=True)
    expected = serial_periodic.cosgd(start(), NODES, weights, 10, tau=3)
    assert_models(history, [*expected[4:], *expected[:4]])


def test_the_instances_of_cosgd_coincide_with_their_architectures():
    everybody = np.full((4, 4), 0.25)
    for instance, other in (
        (build(cosgd, tau=1, weights=everybody), build(allreduce)),
        (build(cosgd, tau=1, topology="ring"), build(dpsgd, topology="ring", adapt_first=True)),
        (build(cosgd, tau=3, topology="complete", rounds=9), build(prsgd, rounds=3)),
    ):
        assert_same(models(run(instance)), models(run(other)))


@pytest.mark.parametrize(("overrides", "alpha"), [([], 0.9 / 4), (["alpha=0.1"], 0.1)])
def test_easgd_equals_the_reference_and_its_result_is_the_center(overrides, alpha):
    history = run(build(easgd), overrides=overrides, verify_messages=True)
    workers, center = serial_periodic.easgd(start(), NODES, 10, tau=3, alpha=alpha)
    assert_models(history, [center, *workers])
    np.testing.assert_allclose(history.final.flat, center, rtol=1e-11)


def test_easgd_refuses_a_rate_that_is_too_large_through_set_too():
    with pytest.raises((ConfigError, ApplicationFailed), match=r"alpha is 0\.3"):
        run(build(easgd), overrides=["alpha=0.3"])


def test_the_center_stops_early_with_the_workers():
    history = run(build(easgd, test=DATA[2], test_every=1, early_stopping=EarlyStopping(2, min_delta=9.0)))
    assert {state.round for state in history.states.values()} == {6}  # only tests after an exchange count


# -------------------------------------------------------------------------------------------------------------- PR-SGD


def test_prsgd_equals_the_reference():
    expected = serial_periodic.prsgd(start(), NODES, 10, [3] * 4)
    assert_models(run(build(prsgd), verify_messages=True), [expected] * 4)


def test_with_a_time_budget_each_worker_makes_the_steps_that_fit():
    class Timed(prsgd.RestartedWorker):
        async def run_steps(self, params, round, steps, data=None):
            await anyio.sleep({"node1": 0.2, "node2": 0.3, "node3": 5.0, "node4": 0.0}[self.id.home])
            return await super().run_steps(params, round, steps, data)

    history = run(build(prsgd, budget_s=1.0, local_steps=7, rounds=3, trainer=Timed))
    assert logged(history, "steps") == [(1, 5), (2, 5), (3, 5)]
    assert_models(history, [serial_periodic.prsgd(start(), NODES, 3, [5, 3, 1, 7])] * 4)


def test_the_steps_in_a_budget_follow_the_speed_of_the_device():
    history = run(build(prsgd, data=[DATA[2]] * 2, devices=[1, 0.25], budget_s=0.5, local_steps=10**6, rounds=1))
    fast, slow = (logged(history, "steps", f"node{number}/worker")[0][1] for number in (1, 2))
    assert slow > 1 and fast // 4 == slow


async def test_a_budget_on_the_real_clock_allows_one_step_at_least_and_the_limit_at_most():
    assert list(steps_within(1e-12, 5)) == [0]
    assert list(steps_within(1e6, 3)) == [0, 1, 2]


# ---------------------------------------------------------------------------------------------------------- Gossip-PGA


def test_gossip_pga_equals_the_reference():
    history = run(build(gossip_pga, period=3, adaptive=False), verify_messages=True)
    assert_models(history, serial_periodic.gossip_pga(start(), NODES, RING, 10, period=3)[0])


@pytest.mark.sample(2)
@pytest.mark.parametrize("warmup", [0, 4])
def test_the_adaptive_period_equals_the_reference(warmup):
    history = run(build(gossip_pga, warmup=warmup, rounds=20), verify_messages=True)
    expected, averaged = serial_periodic.gossip_pga(start(), NODES, RING, 20, period=2, warmup=warmup)
    assert [round for round, _ in logged(history, "period")] == averaged
    assert max(np.diff(averaged)) > 2
    assert_models(history, expected)


def test_a_worker_that_is_late_takes_the_period_of_the_others():
    class Late(gossip_pga.PGAWorker):
        async def run_local_steps(self, params, round):
            await anyio.sleep(18 if (self.id.home, round) == ("node3", 3) else 0.1)
            return await super().run_local_steps(params, round)

    history = run(build(gossip_pga, rounds=30, deadline_s=5.0, trainer=Late))
    assert 4 not in dict(logged(history, "period", "node3/worker"))
    assert len({state.schedule for state in history.states.values()}) == 1


def test_an_adaptive_period_needs_a_loss():
    with pytest.raises(ApplicationFailed, match="Return the loss from the train= function"):
        run(build(gossip_pga, TorchModel(linear, train=lambda module, loader, context: None)))


def test_a_period_of_one_and_a_delta_of_zero_are_synchronous_sgd():
    expected = [serial.allreduce(start(), NODES, 10, 0.2)] * 4
    assert_models(run(build(gossip_pga, period=1, adaptive=False)), expected)
    assert_models(run(build(selsync, delta=0.0, rotate=False)), expected)


# ------------------------------------------------------------------------------------------------------------- SelSync


def rotation(worker, chunks):
    """Yield the batches of one epoch of each chunk in turn, starting with the worker's own."""
    for epoch in itertools.count():
        for chunk in chunks[worker:] + chunks[:worker]:
            node = serial.Node(chunk.x, chunk.y, NODES[worker].seed, 4, 0.2)
            batches = math.ceil(len(chunk) / 4)
            yield from ((node, epoch * batches + batch) for batch in range(batches))


WHOLE = ArrayDataset(*(np.concatenate([getattr(part, name) for part in DATA]) for name in "xy"), serial.CLASSES)


@pytest.mark.sample(2)
@pytest.mark.parametrize("form", ["list", "one data set", "train=", *(["function"] if SOAK else [])])
def test_selsync_equals_the_reference_on_rotated_chunks(form):
    model, data, chunks = MODEL, DATA, DATA
    if form == "function":
        data = lambda index: DATA[index]  # noqa: E731
    elif form == "one data set":
        data = WHOLE
        chunks = [shard(WHOLE, "iid", index, 4, serial.seed_for(SEED, "element", "data")) for index in range(4)]
    elif form == "train=":
        model = TorchModel(linear, train=own_loop, seed=serial.seed_for(SEED, "element", "model"))
    app = build(selsync, model, data, clients=4, rounds=16, window=5, delta=0.5, test_every=1)
    history = run(app, verify_messages=True)
    batches = [rotation(worker, chunks) for worker in range(4)]
    expected, averaged = serial_periodic.selsync(start(), batches, 16, 0.2, delta=0.5, factor=0.04, window=5)
    assert averaged[:4] == [1, 2, 3, 4] and 4 < len(averaged) < 14
    assert [round for round, count in logged(history, "synchronized") if count] == averaged
    assert_models(history, expected)


# -------------------------------------------------------------------------------------------------------------- DiLoCo


def clients(lr):
    seeds = [serial.seed_for(SEED, f"client{number}/trainer", "batches", 0) for number in range(1, 5)]
    return [serial.Node(data.x, data.y, seed, 4, lr) for data, seed in zip(DATA, seeds, strict=True)]


def test_diloco_equals_adamw_inside_nesterov():
    history = run(build(diloco, rounds=4), overrides=["outer_lr=0.5"], verify_messages=True)
    expected = serial_periodic.diloco(start(), clients(0.05), 4, 3, 0.05, outer_lr=0.5)
    np.testing.assert_allclose(history.final.flat, expected, rtol=1e-9)


def test_diloco_keeps_an_optimizer_that_was_chosen_and_is_then_local_sgd():
    model = TorchModel(linear, optimizer="sgd", seed=serial.seed_for(SEED, "element", "model"))
    history = run(build(diloco, model, outer_lr=1.0, outer_momentum=0.0))
    np.testing.assert_allclose(history.final.flat, serial_periodic.prsgd(start(), clients(0.05), 10, [3] * 4))


def test_diloco_leaves_the_given_model_with_its_optimizer():
    model = TorchModel(linear, seed=0)
    before = run(build(fedavg, model, rounds=1)).digest
    run(build(diloco, model, rounds=1))
    assert run(build(fedavg, model, rounds=1)).digest == before


# ----------------------------------------------------------------------------------------------------------------- all


class Failing(rc.Extension):
    """Fails after its fourth report."""

    def log(self, **values):
        if values.get("round") == 4 and "trained" in values:
            self.leave()
        super().log(**values)


def with_failing(app, role):
    return rc.replace(app, role, rc.RoleSpec(rc.expand(app).roles[role.home][role.name].class_, extensions=[Failing]))


@each(prsgd, easgd)
def test_the_others_finish_without_a_lost_worker(module):
    lost = rc.RoleId("client1/trainer" if module is diloco else "node1/worker")
    history = run(with_failing(build(module, test_every=1), lost))
    others = [role for role in rc.expand(build(module)).nodes if role not in (lost.home, "server")]
    assert all(logged(history, "trained", f"{node}/{lost.name}")[-1][0] == 10 for node in others)
    assert logged(history, "trained", lost)[-1][0] < 10
    if module is prsgd:
        assert len({vector.tobytes() for node, vector in models(history).items() if node != lost.home}) == 1


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=12 if SOAK else 1)
@pytest.mark.parametrize("module", [selsync, gossip_pga], ids=["selsync", "gossip-pga"])
async def test_the_survivors_of_a_crash_agree_on_when_to_average(module, sim_seed):
    """Workers that disagreed would wait for each other in different steps."""
    draws = random.Random(sim_seed)
    app = structs.replace(build(module, devices=[1, 0.5], network="wifi", test_every=1), heartbeat_timeout_s=2.0)
    async with rc.simulation(app) as sim:
        sim.at(draws.uniform(0.1, 0.25)).crash(draws.choice(["node1", "node2"]), how=draws.choice(["reset", "silence"]))
        with anyio.fail_after(60):
            history = await sim.finished()
    assert max(metric.time_s for metric in history.metrics) > 0.25
    name = "synchronized" if module is selsync else "period"
    assert logged(history, name, "node3/worker") == logged(history, name, "node4/worker") != []
    assert history.states["node4/worker"].round == 10


@pytest.mark.simulation
@each(selsync)
async def test_roles_that_migrate_learn_the_same_models(module):
    app, moved = build(module, devices=0.05, rounds=6), []
    async with rc.simulation(app) as sim:
        expected = (await sim.finished()).digest
    async with rc.simulation(app) as sim, anyio.create_task_group() as tasks:
        for role in [role for role in sim.world.roles.locations if role.name in ("worker", "trainer")][:2]:
            tasks.start_soon(wander, sim, role, SEED, moved)
        with anyio.fail_after(600):
            history = await sim.finished()
        tasks.cancel_scope.cancel()
    assert moved and history.digest == expected


def test_easgd_fails_with_the_name_of_a_lost_center():
    class Broken(easgd.CenterVariable):
        async def mix(self, params, round):
            raise OSError("out of memory")

    with pytest.raises(ApplicationFailed, match="center/worker"):
        run(rc.replace(build(easgd), "center/worker", Broken))


@pytest.mark.sample(2)
@each(selsync, gossip_pga, diloco)
def test_a_run_that_was_killed_resumes_to_the_same_models(module, tmp_path):
    model = TorchModel(linear, momentum=None if module is diloco else 0.5, seed=0)
    app, whole, left = build(module, model, test_every=1), tmp_path / "whole", tmp_path / "left"
    with copying_checkpoints(6, left):
        expected = run(app, checkpoints=whole, checkpoint_every=2)
    again = run(app, checkpoints=left, resume="last")
    assert again.resumed_round in (4, 6) and again.digest == expected.digest


@each(selsync, easgd, diloco)
def test_personal_layers_stay_with_their_workers(module):
    model = TorchModel(lambda: nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3)).double(), local="1.*", seed=0)
    history = run(build(module, model, rounds=3))
    assert math.isfinite(history.last("client_loss"))


@pytest.mark.parametrize(
    ("module", "options", "message"),
    [
        (cosgd, {"weights": np.eye(3)}, "shape"),
        (cosgd, {"weights": [[1], [1, 2]]}, "not a matrix"),
        (cosgd, {"weights": np.eye(4) * 0.9}, "sums to 0.9"),
        (cosgd, {"weights": np.eye(4) * 2 - 0.25}, "entry -0.25"),
        (cosgd, {"weights": np.roll(np.eye(4), 1, 0)}, "not symmetric"),
        (cosgd, {"weights": np.eye(4), "topology": "ring"}, "overrides topology"),
        (cosgd, {"auxiliary": 1}, "auxiliary is 1"),
        (easgd, {"alpha": 0.0}, "alpha is 0.0"),
        (prsgd, {"budget_s": 0}, "budget_s is 0"),
        (prsgd, {"budget_s": 1, "epochs": 1}, "contradicts budget_s"),
        (prsgd, {"epochs": 1}, "contradicts local_steps"),
        (selsync, {"delta": math.nan}, "delta is nan"),
        (selsync, {"window": 0}, "window is 0"),
        (selsync, {"smoothing": 1.5}, "smoothing is 1.5"),
        (gossip_pga, {"period": 0}, "period is 0"),
        (gossip_pga, {"adaptive": False, "warmup": 3}, "warmup is 3"),
        (diloco, {"outer_momentum": 1.0}, "outer_momentum is 1.0"),
        (diloco, {"outer_lr": 0.1, "optimizer": diloco.OuterNesterov()}, "overrides outer_lr"),
    ],
)
def test_the_builder_refuses_an_invalid_option(module, options, message):
    with pytest.raises(ConfigError, match=message):
        build(module, **options)


@pytest.mark.skipif(not SOAK, reason="starts processes")
@each()
def test_processes_give_the_models_of_the_simulation(module):
    found, expected = rc.run_sync(build(module), engine="processes"), run(build(module))
    assert all(found.models[role].allclose(params, rtol=1e-9) for role, params in expected.models.items())


@pytest.mark.skipif(not SOAK, reason="takes minutes")
@pytest.mark.parametrize("name", [*periodic.MATRIX, *asynchronous.MATRIX])
def test_the_demo_learns_for_five_seeds(name):
    accuracies = []
    for seed in range(1, 6):
        history = run(packaged(name), seed=seed)
        found = [history.final] if history.app.model else history.models.values()
        accuracies.append(np.mean([MLP().evaluate(params, test_set("digits")).accuracy for params in found]))
    assert min(accuracies) >= 0.8, accuracies
