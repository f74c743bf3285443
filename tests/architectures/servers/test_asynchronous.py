"""FedAsync, FedBuff and FedAT equal serial replays of their arrivals, tolerate lost clients, and resume."""

from __future__ import annotations

import math
import os
from collections import Counter

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedasync, fedat, fedavg, fedbuff
from rolecall.architectures.base.server.worker import PushWorker
from rolecall.errors import ApplicationFailed, CallerError, ConfigError
from rolecall.learn import FedAvgM, WeightedMean
from rolecall.learn.codecs import Encoded, MalformedUpdate, Polyline
from tests.architectures.failures.test_moved_roles import wander
from tests.architectures.references import serial, serial_asynchronous
from tests.architectures.small import MODEL, SEED, shares, start

SOAK = "ROLECALL_SOAK" in os.environ
DATA = shares(5)
SAMPLES = {f"client{number}/trainer": len(data) for number, data in enumerate(DATA, 1)}
SPEEDS = [0.1, 1.0, 0.35, 2.0, 0.9]  # with 3, 10, 17, 6 and 13 samples, the order is client 4, 2, 5, 1, 3
OPTIONS = {"rounds": 5, "batch_size": 4, "lr": 0.2, "seed": SEED, "devices": SPEEDS}
EXACT = {"upload": None, "download": None}
BUILDERS = {
    "fedasync": lambda **options: fedasync.app(MODEL, DATA, **OPTIONS | options),
    "fedbuff": lambda **options: fedbuff.app(MODEL, DATA, **OPTIONS | {"buffer_size": 3} | options),
    "fedat": lambda **options: fedat.app(MODEL, DATA, **OPTIONS | {"tiers": 3} | EXACT | options),
}


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


def logged(history, name):
    return [metric.values for metric in history.metrics if name in metric.values]


def arrivals(history):
    return [(one["pushed"], one["clock"], one["version"] - one["staleness"]) for one in logged(history, "pushed")]


def trainer(mu=0.0):
    def train(client, clock, pulled):
        data = DATA[list(SAMPLES).index(client)]
        node = serial.Node(data.x, data.y, serial.seed_for(SEED, client, "fit", clock + 1), 4, 0.2)
        params = pulled
        for step in range(math.ceil(len(data) / 4)):
            params = params - 0.2 * (node.gradient(params, step) + mu * (params - pulled))
        return params

    return train


def assert_close(history, expected):
    np.testing.assert_allclose(history.final.flat, expected, rtol=1e-10, atol=1e-12)


def tiers_of(history):
    placed = logged(history, "tier")
    return [
        [one["client"] for one in placed if one["tier"] == tier] for tier in sorted({one["tier"] for one in placed})
    ]


# ------------------------------------------------------------------------------------------------------------ FedAsync


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "discount"),
    [
        ({}, lambda staleness: (1 + staleness) ** -0.5),
        ({"discount": "hinge", "discount_a": 2.0, "discount_b": 1}, lambda age: 1 / (2 * max(0, age - 1) + 1)),
    ],
)
def test_fedasync_equals_its_replay(options, discount):
    history = run(BUILDERS["fedasync"](mu=0.3, **options), verify_messages=True)
    assert max(one["staleness"] for one in logged(history, "pushed")) > 5
    assert_close(history, serial_asynchronous.fedasync(start(), trainer(0.3), arrivals(history), 0.6, discount))


def test_fedasync_drops_stale_models_and_halves_its_weight():
    history = run(BUILDERS["fedasync"](mu=0.0, discount="constant", max_staleness=3, halve_at=[4, 9]))
    assert logged(history, "dropped")
    expected = serial_asynchronous.fedasync(start(), trainer(), arrivals(history), 0.6, lambda age: 1, 3, [4, 9])
    assert_close(history, expected)


def test_with_a_concurrency_of_one_nothing_is_stale_and_all_clients_are_drawn():
    pushes = logged(run(BUILDERS["fedasync"](concurrency=1, rounds=8)), "pushed")
    assert {one["staleness"] for one in pushes} == {0}
    assert {one["pushed"] for one in pushes} == set(SAMPLES)


# ------------------------------------------------------------------------------------------------------------- FedBuff


@pytest.mark.sample(2)
@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_fedbuff_equals_its_replay_with_a_flush_at_the_end(momentum):
    optimizer = FedAvgM(1.0, momentum) if momentum else None
    history = run(BUILDERS["fedbuff"](server_lr=0.8, optimizer=optimizer), verify_messages=True)
    assert len(arrivals(history)) % 3 and max(one["staleness"] for one in logged(history, "pushed")) > 1
    assert_close(history, serial_asynchronous.fedbuff(start(), trainer(), arrivals(history), 3, 0.8, momentum))


def test_fedbuff_with_a_buffer_of_all_clients_is_federated_averaging():
    expected = run(fedavg.app(MODEL, DATA, rule=WeightedMean("equal"), **OPTIONS)).final.flat
    assert_close(run(BUILDERS["fedbuff"](buffer_size=5, distinct=True)), expected)


def test_fedbuff_steps_when_no_further_client_can_fill_the_buffer():
    history = run(BUILDERS["fedbuff"](buffer_size=10, distinct=True))
    assert_close(history, run(BUILDERS["fedbuff"](buffer_size=5, distinct=True)).final.flat)


# --------------------------------------------------------------------------------------------------------------- FedAT


@pytest.mark.parametrize("name", BUILDERS)
def test_a_job_can_be_a_number_of_batches(name):
    history = run(BUILDERS[name](local_steps=3, batch_size=1, rounds=1))
    assert {one["trained"] for one in logged(history, "trained")} == {3}
    with pytest.raises(ConfigError, match="local_steps= overrides epochs="):
        BUILDERS[name](local_steps=3, epochs=2)


def test_an_option_of_another_architecture_is_refused_by_name():
    with pytest.raises(ConfigError, match=r"fedasync.*rule.*fedbuff"):
        BUILDERS["fedasync"](rule=WeightedMean())
    with pytest.raises(TypeError, match=r"fedat.*'topology'"):
        BUILDERS["fedat"](topology="ring")


def test_fedat_warns_if_a_tier_has_never_reported(caplog):
    run(BUILDERS["fedat"](rounds=8))
    assert "finished no round" not in caplog.text
    history = run(BUILDERS["fedat"](rounds=2, tiers=2, devices=[1, 1, 1, 1, 0.001]))
    assert_close(history, start())
    assert "tier 2 finished no round" in caplog.text


def test_fedat_forms_tiers_by_latency_and_equals_its_replay():
    speeds = [0.58, 4.5, 1.58, 9.0, 4.05]  # `SPEEDS` times the overhead of batches of 4, and of 3 for client 1
    history = run(BUILDERS["fedat"](rounds=8, devices=speeds), verify_messages=True)
    tiers = [[f"client{number}/trainer" for number in tier] for tier in ((4, 2), (5, 1), (3,))]
    assert tiers_of(history) == tiers
    counts = Counter(one["merged_tier"] for one in logged(history, "merged_tier"))
    assert counts[1] > counts[2] > counts[3] > 0
    assert_close(history, serial_asynchronous.fedat(start(), trainer(0.4), arrivals(history)[5:], tiers, SAMPLES)[-1])


def test_fedat_keeps_the_initial_model_while_only_the_fastest_tier_has_reported():
    history = run(BUILDERS["fedat"](rounds=2, test_every=2, devices=[0.001, 1, 0.001, 1, 0.001]))
    assert [one["merged_tier"] for one in logged(history, "merged_tier")] == [1] * 5
    np.testing.assert_allclose(history.final.flat, start(), rtol=1e-15)


def test_fedat_samples_a_fraction_of_each_tier():
    history = run(BUILDERS["fedat"](tiers=1, fraction=0.4))
    assert set(Counter(pulled for _, _, pulled in arrivals(history)[5:-1]).values()) == {2}
    assert {client for client, _, _ in arrivals(history)[5:]} == set(SAMPLES)


class Leaving(PushWorker):
    """Leaves the run during its third job."""

    async def compute_push(self, params, job):
        if job.clock == 2:
            self.leave()
        return await super().compute_push(params, job)


def test_a_tier_without_clients_does_not_hold_the_model_back():
    history = run(rc.replace(BUILDERS["fedat"](rounds=12), "client3/trainer", Leaving))
    fast, middle, _ = history.states["server/coordinator"].tiering.tiers
    expected = middle.updates * fast.model.flat + fast.updates * middle.model.flat
    assert_close(history, expected / (fast.updates + middle.updates))


class FailingFirst(PushWorker):
    async def compute_push(self, params, job):
        if job.clock == 0:
            raise OSError("not ready")
        return await super().compute_push(params, job)


def test_a_client_that_missed_the_timing_joins_its_tier_later():
    history = run(rc.replace(BUILDERS["fedat"](tiers=2, rounds=8), "client5/trainer", FailingFirst))
    assert tiers_of(history) == [[f"client{number}/trainer" for number in tier] for tier in ((4, 2), (1, 3, 5))]
    assert sum(client == "client5/trainer" for client, _, _ in arrivals(history)) > 1


# ------------------------------------------------------------------------------------------------------------ Polyline


def pack(values, precision=4):
    return Polyline(precision).pack(np.asarray(values), np.random.default_rng(0))


def test_polyline_writes_the_published_format():
    assert pack([-179.9832104], 5).arrays["polyline"].tobytes() == b"`~oia@"
    values = np.random.default_rng(0).normal(size=500) * 10.0 ** np.tile(np.arange(-9, 11), 25)
    encoded = pack(values)
    assert encoded.arrays["polyline"].tobytes().decode() == serial_asynchronous.polyline(values, 4)
    np.testing.assert_array_equal(Polyline().unpack(encoded, 500, values.dtype), np.rint(values * 1e4) / 1e4)
    assert Polyline().unpack(pack([]), 0, values.dtype).size == 0


def test_fedat_sends_polylines_in_both_directions_by_default():
    history = run(fedat.app(MODEL, DATA, tiers=3, **OPTIONS))

    def train(client, clock, pulled):
        received = np.round(pulled, 4)
        return pulled + np.round(trainer(0.4)(client, clock, received) - received, 4)

    assert_close(
        history, serial_asynchronous.fedat(start(), train, arrivals(history)[5:], tiers_of(history), SAMPLES)[-1]
    )


@pytest.mark.parametrize("text", [b"?", b"???", b"??_", b"? ", b"?\x7f", b"?" + b"_" * 11 + b"?"])
def test_polyline_refuses_a_malformed_message(text):
    with pytest.raises(MalformedUpdate, match="polyline"):
        Polyline().unpack(Encoded({"polyline": np.frombuffer(text, np.uint8)}), 2, np.dtype("float32"))


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e30])
def test_polyline_refuses_what_it_cannot_encode(value):
    with pytest.raises(CallerError, match="cannot encode"):
        pack([0.0, value])


# ----------------------------------------------------------------------------------------------------------------- all


@pytest.mark.parametrize("name", BUILDERS if SOAK else ["fedat"])
def test_the_run_continues_without_a_lost_client(name):
    history = run(rc.replace(BUILDERS[name](), "client2/trainer", Leaving))
    assert {one["left_out"] for one in logged(history, "left_out")} == {"client2/trainer"}
    assert history.states["server/coordinator"].state.round == 5
    with pytest.raises(ApplicationFailed, match="client2/trainer"):
        run(rc.replace(BUILDERS[name](quorum=1.0), "client2/trainer", Leaving))


@pytest.mark.parametrize("name", BUILDERS if SOAK else ["fedbuff"])
def test_a_resumed_run_continues_from_the_state_of_the_server(name, tmp_path):
    """With one job at a time, none is unfinished at a checkpoint, so the resumed run equals the whole one."""
    options = {"tiers": 1} if name == "fedat" else {"concurrency": 1}
    whole = run(BUILDERS[name](**options), checkpoints=tmp_path / "whole")

    def fail_in_round_4(round):
        return 0.2 if round < 4 else math.nan

    with pytest.raises(ApplicationFailed):
        run(BUILDERS[name](**options, lr=fail_in_round_4), checkpoints=tmp_path / "cut", checkpoint_every=2)
    again = run(BUILDERS[name](**options), checkpoints=tmp_path / "cut", resume="last")
    assert (again.resumed_round, again.digest) == (2, whole.digest)


@pytest.mark.parametrize("name", BUILDERS if SOAK else ["fedat"])
def test_a_run_resumes_from_a_checkpoint_with_unfinished_jobs(name, tmp_path):
    first = run(BUILDERS[name](rounds=3), checkpoints=tmp_path)
    again = run(BUILDERS[name](rounds=6), checkpoints=tmp_path, resume="last")
    assert again.resumed_round == 3 and len(arrivals(again)) == len(arrivals(first)) + 15
    assert tiers_of(again) == tiers_of(first)


@pytest.mark.simulation
@pytest.mark.parametrize("name", ["fedbuff", "fedat"] if SOAK else ["fedat"])
async def test_a_server_that_migrates_keeps_its_buffer_and_its_tiers(name):
    app, moved = BUILDERS[name](devices=0.225, **({"tiers": 1} if name == "fedat" else {"concurrency": 1})), []
    async with rc.simulation(app) as sim:
        expected = (await sim.finished()).final
    async with rc.simulation(app) as sim, anyio.create_task_group() as tasks:
        tasks.start_soon(wander, sim, rc.RoleId("server/coordinator"), SEED, moved)
        history = await sim.finished()
        tasks.cancel_scope.cancel()
    assert moved and history.final.allclose(expected, rtol=1e-12)


@pytest.mark.parametrize(
    ("name", "option", "value"),
    [
        ("fedasync", "mixing", 0.0),
        ("fedasync", "halve_at", [0]),
        ("fedasync", "discount", "linear"),
        ("fedasync", "discount_a", math.nan),
        ("fedasync", "max_staleness", -1),
        ("fedbuff", "concurrency", 0),
        ("fedbuff", "buffer_size", 0),
        ("fedbuff", "server_lr", 0.0),
        ("fedat", "tiers", 0),
    ],
)
def test_the_builder_refuses_an_invalid_option(name, option, value):
    with pytest.raises(ConfigError, match=option):
        BUILDERS[name](**{option: value})


@pytest.mark.skipif(not SOAK, reason="starts processes")
@pytest.mark.parametrize("name", BUILDERS)
def test_finishes_on_processes(name):
    history = rc.run_sync(BUILDERS[name](devices=None), engine="processes")
    assert history.states["server/coordinator"].state.round == 5 and history.final.isfinite()
