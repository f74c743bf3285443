"""Peers of an all-reduce that are slow, restart, are cut off, or meet a bad batch."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import cosgd, dedloc, easgd, gossip_pga, moshpit, prsgd, rna, selsync
from rolecall.errors import ApplicationFailed
from rolecall.learn import ArrayDataset
from tests.architectures.references import serial, serial_periodic
from tests.architectures.small import MODEL, SEED, assert_same, models, nodes, shares, start

AVERAGING = {
    "prsgd": (prsgd, prsgd.RestartedWorker, {"local_steps": 1}),
    "moshpit": (moshpit, moshpit.MoshpitWorker, {}),
    "selsync": (selsync, selsync.SelSyncWorker, {"delta": 0.0, "rotate": False}),
    "gossip-pga": (gossip_pga, gossip_pga.PGAWorker, {"period": 1}),
}
MIXING = {
    "cosgd": (cosgd, cosgd.MixingWorker, {"topology": "ring", "tau": 2}),
    "easgd": (easgd, cosgd.MixingWorker, {}),
}
OPTIONS = {"rounds": 12, "batch_size": 4, "lr": 0.2, "seed": SEED, "test_every": 1}


def build(name, seconds, **options):
    """Return an application in which a round takes one second, or those given for the node."""
    module, worker, own = (AVERAGING | MIXING)[name]

    class Timed(worker):
        async def run_local_steps(self, params, round):
            await anyio.sleep(seconds.get(self.id.home, 1.0))
            return await super().run_local_steps(params, round)

    return module.app(MODEL, shares(4), trainer=Timed, **OPTIONS | own | options)


def run(app):
    return rc.run_sync(app, engine="sim", verify_messages=True)


def logged(history, name):
    return [(one.role.home, one.values["round"], one.values[name]) for one in history.metrics if name in one.values]


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", AVERAGING)
def test_a_peer_that_is_always_late_ends_with_the_model_of_the_group_and_soon_after_it(name):
    history = run(build(name, {"node1": 5.0}, deadline_s=0.5))
    expected = serial_periodic.prsgd(start(), list(nodes(4, lr=0.2).values())[1:], 12, [1] * 3)
    assert_same(models(history), dict.fromkeys(nodes(4, lr=0.2), expected))
    np.testing.assert_allclose(history.final.flat, expected, rtol=1e-11)
    assert history.metrics[-1].time_s < 12 * 1.5 + 5.5


def test_with_a_slow_worker_the_others_agree_on_each_global_average():
    options = {"period": 2, "adaptive": True, "rounds": 20, "deadline_s": 0.2, "network": "wifi"}
    history = run(build("gossip-pga", {"node4": 3.0}, **options))
    periods = logged(history, "period")
    first, second, third = ([one[1:] for one in periods if one[0] == f"node{number}"] for number in (1, 2, 3))
    assert len(first) > 2 and first == second == third
    assert {who for _, round, who in logged(history, "left_out") if round in dict(first)} == {"node4/worker"}
    assert len({state.schedule for state in history.states.values()}) == 1


@pytest.mark.sample(4)
@pytest.mark.simulation
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("prsgd", {}),
        ("selsync", {}),
        ("cosgd", {}),
        ("easgd", {}),
        ("gossip-pga", {"period": 3}),
        ("moshpit", {"group_size": 2}),
        ("moshpit", {"group_size": 2, "deadline_s": None}),
    ],
)
async def test_a_peer_that_restarts_skips_to_the_round_of_the_others(name, options):
    async with rc.simulation(build(name, {}, rounds=24, **options), heartbeat_timeout_s=2) as sim:
        sim.at(12.5).crash("node1", for_s=3.0)
        with anyio.fail_after(100):
            history = await sim.finished()
    node, missed, downloaded = logged(history, "caught_up")[0]
    assert node == "node1" and missed <= 5 and downloaded >= 12
    assert history.metrics[-1].time_s < 24 + 10
    assert {state.round for state in history.states.values()} == {24} and "node1/worker" in history.states


@pytest.mark.simulation
async def test_the_model_of_a_run_that_has_split_is_that_of_the_larger_group():
    async with rc.simulation(build("prsgd", {}, rounds=20), heartbeat_timeout_s=2) as sim:
        sim.at(3.5).isolate("node1", how="silence")
        with anyio.fail_after(200):
            history = await sim.finished()
    assert history.models["node1/worker"] != history.final == history.models["node2/worker"]
    assert ("node2", "node1/worker") in [(node, who) for node, _, who in logged(history, "left_out")]


def with_nan(samples):
    data = shares(4)
    x = data[2].x.copy()
    x[samples] = np.nan
    data[2] = ArrayDataset(x, data[2].y, serial.CLASSES, held_out=data[2].held_out)
    return data


@pytest.mark.sample(2)
@pytest.mark.parametrize(("module", "options"), [(selsync, {}), (dedloc, {"target_batch_size": 16}), (rna, {})])
def test_a_bad_batch_is_skipped(module, options):
    history = run(module.app(MODEL, with_nan(5), devices=1, **OPTIONS | options))
    assert "node3/worker" in [who for _, _, who in logged(history, "left_out")]
    assert [state.round for state in history.states.values()] == [12] * 4
    assert all(params.isfinite() for params in history.models.values())


def test_the_third_bad_batch_in_a_row_ends_a_worker():
    with pytest.raises(ApplicationFailed, match="the gradient of step 2 is not finite"):
        run(dedloc.app(MODEL, with_nan(slice(None))[2:3], **OPTIONS))


@pytest.mark.parametrize(("lr", "warns"), [(1e-6, True), (0.2, False)])
def test_a_codec_that_rounds_the_updates_away_is_reported(lr, warns, caplog):
    run(build("moshpit", {}, codec="half", lr=lr, rounds=1))
    assert ("training may stall" in caplog.text) == warns


def test_easgd_warns_if_its_center_never_moves(caplog):
    run(easgd.app(MODEL, shares(2), rounds=2, tau=3))
    assert "the center stays the initial model" in caplog.text


def test_a_builder_warns_if_nothing_will_be_tested_and_names_itself_in_errors(caplog):
    prsgd.app(MODEL, shares(2))
    assert not caplog.text
    prsgd.app(MODEL, [ArrayDataset(part.x, part.y) for part in shares(2)])
    assert "prsgd: no model will be tested" in caplog.text
    with pytest.raises(TypeError, match="selsync got an unexpected keyword argument 'sharing'"):
        selsync.app(MODEL, shares(2), sharing="half")
