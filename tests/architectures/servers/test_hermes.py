"""Hermes in a run: against its serial reference, part by part, and with workers that fail."""

from __future__ import annotations

import math
import os
from functools import cache

import anyio
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import hermes
from rolecall.comparing.workload import packaged
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, LogisticRegression, TorchModel, shard
from tests.architectures.references import serial, serial_hermes
from tests.architectures.small import MODEL, SEED, own_loop, start

SOAK = "ROLECALL_SOAK" in os.environ
WORKERS = [f"client{number}/trainer" for number in range(1, 5)]
SWITCHES = {"gate": True, "loss_weights": True, "allocation": True, "prefetch": True}


def samples(count, seed):
    x = np.random.default_rng(seed).normal(size=(count, serial.INPUTS))
    return ArrayDataset(x, x[:, : serial.CLASSES].argmax(axis=1), serial.CLASSES)


DATA, TEST = samples(160, 0), samples(50, 1)
PARTS = [shard(DATA, "iid", index, 4, serial.seed_for(SEED, "element", "data")) for index in range(4)]


def build(model=MODEL, data=DATA, **options):
    usual = {"rounds": 10, "clients": 4, "lr": 0.3, "batch_size": 12, "validation": 0.1, "test": TEST, "seed": SEED}
    usual |= {"devices": [1, 1.01, 0.99, 0.4], "network": "dsl", "test_every": 5, "upload": None, "download": None}
    return hermes.app(model, data, **usual | {"allocation": hermes.Allocator(batch_sizes=())} | options)


@cache
def run(**options):
    return rc.run_sync(build(**options), engine="sim")


def logged(history, name, role=None):
    return [each.values[name] for each in history.metrics if name in each.values and role in (None, each.role)]


def assert_equals_reference(history, *, shared=True, epochs=1, parts=PARTS, **options):
    times = {worker: iter(logged(history, "compute_s", worker)) for worker in WORKERS}
    arrivals = [(worker, next(times[worker])) for worker in logged(history, "pushed")]
    arrays = {worker: (part.x, part.y) for worker, part in zip(WORKERS, parts, strict=True)}
    settings = {"seed": SEED, "lr": 0.3, "epochs": epochs, "batch_size": 12, "validation": 0.1, "shared": shared}
    expected, pushers = serial_hermes.replay(start(), arrays, arrivals, **settings, **SWITCHES | options)
    assert logged(history, "merged") == pushers and len(pushers) > 3
    np.testing.assert_allclose(history.final.flat, expected, rtol=1e-9)


# ----------------------------------------------------------------------------------------------------------- reference


def test_it_equals_the_reference():
    assert_equals_reference(run())
    assert logged(run(), "allocated") == ["client4/trainer"]


@pytest.mark.sample(4)
@pytest.mark.parametrize("switch", SWITCHES)
def test_each_part_can_be_switched_off(switch):
    history = run(**{switch: False})
    assert_equals_reference(history, **{switch: False})
    assert history.final != run().final


def to_half(values):
    return (values * 1024).astype(np.float16).astype(np.float64) / 1024  # scaled, so that no value is subnormal


def test_models_are_sent_in_half_precision_by_default():
    assert {key: hermes.app(MODEL, DATA).parameters[key] for key in ("upload", "download")} == {
        "upload": "half",
        "download": "half",
    }
    assert_equals_reference(run(upload="half", download="half"), send=to_half)


@pytest.mark.sample(3)
@pytest.mark.parametrize("upload", ["half", "bf16", "topk(1.0)"])
def test_updates_below_the_precision_of_the_weights_are_not_rounded_away(upload):
    options = {"lr": 1e-6, "gate": hermes.PushGate(alpha=-0.1), "rounds": 6}
    exact, rounded = run(**options), run(upload=upload, download="half", **options)
    assert logged(rounded, "merged") == logged(exact, "merged") != []
    assert np.linalg.norm(rounded.final.flat - exact.final.flat) < 0.02 * np.linalg.norm(exact.final.flat - start())


def test_the_training_function_of_a_user_gives_the_same_cumulative_gradient():
    module = nn.Sequential(nn.Flatten(), nn.Linear(serial.INPUTS, serial.CLASSES)).double()
    nn.utils.vector_to_parameters(torch.tensor(start()), module.parameters())
    assert_equals_reference(run(model=TorchModel(module, train=own_loop), epochs=2), epochs=2)


def test_the_samples_of_a_data_loader_are_sent_too():
    loader = DataLoader(TensorDataset(torch.tensor(DATA.x), torch.tensor(DATA.y)), shuffle=True)
    history = rc.run_sync(build(data=loader), engine="sim", verify_messages=True)
    assert_equals_reference(history)
    assert min(logged(history, "shard_bytes")) > 12 * 40


def read_part(index):
    return PARTS[index]


@pytest.mark.sample(3)
@pytest.mark.parametrize("options", [{"data": PARTS}, {"data": read_part}, {"data_server": False}])
def test_without_a_data_server_each_worker_keeps_to_its_own_data(options):
    history = rc.run_sync(build(**options), engine="sim")
    assert_equals_reference(history, shared=False, prefetch=False)
    assert not logged(history, "shard_bytes")


def test_the_data_server_keeps_to_a_partition_that_is_not_iid():
    parts = [shard(DATA, "dirichlet(5.0)", index, 4, serial.seed_for(SEED, "element", "data")) for index in range(4)]
    assert_equals_reference(run(partition="dirichlet(5.0)"), shared=False, parts=parts)


# ------------------------------------------------------------------------------------------------------- what parts do


def test_the_allocation_levels_the_round_times():
    [target_s] = logged(run(), "target_s")
    slow = logged(run(), "compute_s", "client4/trainer")
    assert slow[0] == pytest.approx(2.5 * target_s, rel=0.02) and slow[-1] == pytest.approx(target_s, rel=0.05)


def test_prefetch_hides_the_transfer_of_shards():
    def waits(prefetch):
        return logged(run(prefetch=prefetch, devices=0.001, rounds=3), "shard_wait_s", WORKERS[0])

    assert max(waits(True)[1:]) == 0 and min(waits(False)) > 0.025 + 36 * 40 * 8 / 1.5e6  # a round trip, and the shard


@pytest.mark.simulation
async def test_shards_cross_the_network():
    async with rc.simulation(build(rounds=2)) as sim:
        sent = sim.world.nodes["server"].links.network
        history = await sim.finished()
    assert sent.sent_bytes > sum(logged(history, "shard_bytes")) > 8 * 36 * 40
    assert "data" not in history.app.roles["client1"]["trainer"].elements


def test_the_test_data_do_not_steer_the_training():
    assert run(test=samples(20, 7)).final == run().final
    with pytest.raises(ConfigError, match="validation is the test data"):
        build(validation=TEST)
    with pytest.raises(ConfigError, match="validation is the test data"):
        build(data=ArrayDataset(DATA.x, DATA.y, held_out=TEST), test=None, validation=TEST)


def test_an_application_file_holds_the_settings_of_the_parts(tmp_path):
    parts = {"gate": hermes.PushGate(alpha=-0.5), "allocation": hermes.Allocator(batch_sizes=(8,))}
    app = hermes.app(LogisticRegression, "digits", clients=2, shard_size=40, rounds=3, seed=1, **parts)
    rc.save(app, tmp_path / "app.yaml")
    history = rc.run_sync(tmp_path / "app.yaml", engine="sim")
    assert history.digest == rc.run_sync(app, engine="sim").digest
    assert history.curve("push_weight")[0] == (2, 1.0)  # the default gate cannot open before the third round


def test_validation_data_of_the_user_weight_the_pushes_and_nothing_is_held_out():
    own = samples(30, 5)
    history = run(validation=own, gate=False, rounds=1)
    assert logged(history, "global_loss")[0] == pytest.approx(serial_hermes.loss(start(), own.x, own.y))
    assert set(logged(history, "shard_size")) == {40}


def test_without_test_data_the_workers_test_on_samples_that_the_data_server_lacks():
    history = run(test=None, shard_size=1000, rounds=5, gate=False)
    assert logged(history, "shard_size")[0] == 4 * (40 - 8 - 3)
    assert history.last("client_accuracy") > 0.7


def test_personal_layers_need_equal_weights():
    model = TorchModel(lambda: nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 3)).double(), local="1.*", seed=0)
    with pytest.raises(ConfigError, match=r"personal layers.*loss_weights=False"):
        build(model, test=None)
    assert run(model=model, test=None, loss_weights=False).last("client_accuracy") > 0.7


def test_losses_that_cannot_be_weights_are_refused():
    model = TorchModel(nn.Linear(4, 3).double(), evaluate=lambda module, loader, context: -1.0)
    with pytest.raises(ApplicationFailed, match=r"losses are -1\.0 and -1\.0.*loss_weights=False"):
        run(model=model, gate=False)


def test_a_run_that_ends_before_any_push_says_so(caplog):
    rc.run_sync(build(rounds=1), engine="sim")
    assert "no gate has opened in 1 rounds" in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {"shard_size": 1},
        {"validation": 1.0},
        {"validation": math.nan},
        {"gate": -1.3},
        {"allocation": "no"},
        {"validation": "digits"},
        {"local_steps": 2},
    ],
)
def test_invalid_options_are_refused_by_the_builder(options):
    with pytest.raises(ConfigError, match=f"{next(iter(options))} is "):
        build(**options)


# ------------------------------------------------------------------------------------------------- failures and engines


class Dying(hermes.HermesWorker):
    async def compute_push(self, params, job):
        self.leave()
        await anyio.sleep_forever()


def test_a_dead_worker_is_named_and_the_allocation_does_not_wait_for_it():
    history = rc.run_sync(rc.replace(build(), "client1/trainer", Dying), engine="sim")
    assert logged(history, "left_out") == ["client1/trainer"] and logged(history, "allocated") == ["client4/trainer"]
    assert history.last("accuracy") > 0.8


class Diverging(hermes.HermesWorker):
    async def train_model(self, params, job, data=None):
        return await super().train_model(params * math.nan if job.clock == 1 else params, job, data)


def test_a_worker_that_diverges_starts_again_from_the_global_model():
    history = rc.run_sync(rc.replace(build(upload="half"), "client1/trainer", Diverging), engine="sim")
    assert logged(history, "left_out") == ["client1/trainer"]
    assert math.isfinite(logged(history, "gate_loss", "client1/trainer")[-1]) and history.last("accuracy") > 0.8


def test_a_resumed_run_keeps_its_gates_allocation_and_local_models(tmp_path):
    first = rc.run_sync(build(rounds=6, upload="half"), engine="sim", checkpoints=tmp_path)
    again = rc.run_sync(build(upload="half"), engine="sim", checkpoints=tmp_path, resume="last")
    assert again.resumed_round == 6 and logged(again, "target_s") == logged(first, "target_s") != []
    assert logged(again, "shard_size", "client4/trainer")[-1] < 20 and again.last("accuracy") > 0.8
    for worker in WORKERS:
        gate, losses = hermes.GateState(), logged(again, "gate_loss", worker)
        for loss in losses:
            _, gate = hermes.PushGate().decide(gate, loss)
        assert again.states[worker].hermes.gate == gate
    unchanged = rc.run_sync(build(upload="half"), engine="sim", checkpoints=tmp_path, resume="last")
    assert [unchanged.states[worker].training for worker in WORKERS] == [again.states[w].training for w in WORKERS]


@pytest.mark.simulation
async def test_its_roles_can_migrate():
    app = build(gate=hermes.PushGate(), devices=[0.02, 0.0202, 0.0198, 0.008], upload="half")
    async with rc.simulation(app) as sim:
        for role, to in ("server/data", "client1"), ("client2/trainer", "client3"), ("server/coordinator", "client2"):
            await anyio.sleep(0.3)
            await sim.proxy(f"{role.partition('/')[0]}/node").move(rc.RoleId(role), to)
        history = await sim.finished()
    assert not logged(history, "left_out") and history.last("accuracy") > 0.8


@pytest.mark.integration
def test_it_finishes_on_processes():
    app = build(data=PARTS, data_server=True, upload="half", download="half", devices=None, network=None)
    history = rc.run_sync(app, engine="processes", workers=2)
    assert history.status == "ok" and len(logged(history, "pushed")) == 40 and logged(history, "merged")


@pytest.mark.skipif(not SOAK, reason="set ROLECALL_SOAK")
@pytest.mark.parametrize("seed", range(5))
def test_the_demo_learns(seed):
    assert rc.run_sync(packaged("hermes"), engine="sim", seed=seed).last("accuracy") > 0.85
