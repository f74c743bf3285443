"""Nodes that restart again and again, while nearly all are up at any time."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import asp, ebsp, fedasync, fedat, fedavg, fedbuff, hermes, moshpit, pdp, ps, ssp
from rolecall.architectures.base import FastestSelector, TrainingTimeProber
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import LogisticRegression
from rolecall.sim import Churn, Crash

CLIENTS = 12


def run(architecture, disturb, devices="sensor*0.01", **options):
    app = architecture.app(LogisticRegression, "digits", clients=CLIENTS, devices=devices, seed=1, **options)

    async def main():
        async with rc.simulation(app) as sim:
            await disturb(sim)
            return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


def count_by_round(history, metric):
    return Counter(each.values["round"] for each in history.metrics if metric in each.values)


def restart_in_turn(count, for_s):
    async def disturb(sim):
        for number in range(1, count + 1):
            await anyio.sleep(0.1)
            sim.now(Crash(f"client{number}", for_s, "kept", "reset"))

    return disturb


@pytest.mark.sample(4)
@pytest.mark.parametrize("architecture", [fedbuff, fedasync, asp, ssp, ps, ebsp, pdp, fedat])
def test_workers_that_have_returned_count_for_the_quorum(architecture):
    history = run(architecture, restart_in_turn(9, 0.05), rounds=2)
    assert count_by_round(history, "left_out")[1] > CLIENTS / 2
    assert count_by_round(history, "pushed")[2] >= CLIENTS


@pytest.mark.parametrize(("count", "for_s"), [(9, 1e6), (CLIENTS, 0.05)], ids=["they stay away", "all jobs are lost"])
def test_the_quorum_is_still_missed(count, for_s):
    with pytest.raises(ApplicationFailed, match="QuorumMissed"):
        run(fedasync, restart_in_turn(count, for_s), rounds=1)


def test_restarts_while_idle_do_not_add_up_to_a_pause():
    class OnlyFirst(fedasync.FedAsyncServer):
        def may_start(self, worker, clocks):
            return worker.home == "client1" or not clocks[worker]

    async def disturb(sim):
        for round in 2, 3, 4:
            await sim.until(lambda: any(m.values.get("round") == round and "pushed" in m.values for m in sim.metrics))  # noqa: B023
            sim.now(Crash("client2", 5.0, "kept", "reset"))  # for two jobs, so that the server notices

    history = run(fedasync, disturb, "sensor", rounds=5, coordinator=OnlyFirst)
    assert count_by_round(history, "pushed") == dict.fromkeys(range(1, 6), CLIENTS)
    assert count_by_round(history, "left_out") == {2: 1, 3: 1, 4: 1}


def test_the_state_of_churn_is_a_fraction():
    with pytest.raises(ConfigError, match="a fraction as `state`"):
        Churn(10, 1, state="kept")


def run_with_crashes(app, crashes, **options):
    async def main():
        async with rc.simulation(app, **options) as sim:
            for at_s, node, for_s, state in crashes:
                sim.at(at_s).crash(node, for_s=for_s, state=state)
            return await sim.finished()

    return rc.simulate(main, seed=2, threads="inline")


def build_moshpit():
    return moshpit.app(LogisticRegression, "digits", clients=16, rounds=10, devices="sensor", test_every=10)


def test_a_moshpit_peer_that_keeps_the_state_of_an_unfinished_round_has_the_common_grid():
    history = run_with_crashes(build_moshpit(), [(0.66, "node1", 0.85, "none"), (3.56, "node9", 4.13, "kept")])
    grids = [tuple(state.cells) for state in history.states.values()]
    assert len(grids) == 16 and len(set(grids)) == 1
    assert max(count_by_round(history, "left_out"), default=0) < 8


def test_a_moshpit_peer_that_returns_downloads_one_model():
    history = run_with_crashes(build_moshpit(), [(3.56, "node9", 4.13, "none")])
    assert 1 <= count_by_round(history, "caught_up").total() <= 2  # the second if it then misses its group


def build_probed(devices):
    roles = {"selector": FastestSelector, "trainer": rc.RoleSpec(fedavg.Trainer, extensions=[TrainingTimeProber])}
    return fedavg.app(LogisticRegression, "digits", clients=4, fraction=0.5, devices=devices, **roles)


def test_a_client_that_is_lost_in_every_probe_delays_only_two_rounds():
    history = run_with_crashes(build_probed([1, 1, 1, 1e-3]), [(20 * n, "client4", 0.01, "none") for n in range(1, 12)])
    ends_s = [0, *(time_s for time_s, _ in history.curve("accuracy", over="time_s"))]
    assert sum(end_s - start_s > 10 for start_s, end_s in pairwise(ends_s)) == 2


def test_a_fast_client_that_is_lost_during_its_probe_is_timed_when_it_returns():
    history = run_with_crashes(build_probed([1, 1, 0.05, 0.05]), [(0.1, "client2", 1.0, "none")])
    last = {each.role.home for each in history.metrics if "trained" in each.values and each.values["round"] == 10}
    assert last == {"client1", "client2"}


SAMPLING = {
    "fedbuff": (fedbuff, {"fraction": 0.25, "buffer_size": 2}),
    "fedasync": (fedasync, {"concurrency": 3}),
    "asp": (asp, {"fraction": 0.25}),
    "asp with shards": (asp, {"fraction": 0.25, "shards": 2}),
    "hermes": (hermes, {"fraction": 0.25}),
    "fedat": (fedat, {"fraction": 0.25, "tiers": 1}),
}


def list_events(history, round):
    """Return the pushes and exclusions of a round, in order."""
    found = (each.values for each in history.metrics if each.values.get("round") == round)
    return [(kind, values[kind]) for values in found for kind in ("pushed", "left_out") if kind in values]


async def wait_for_push(sim, round):
    await sim.until(
        lambda: any(m.values.get("round") == round and "pushed" in m.values for m in sim.metrics), within_s=1e5
    )


@pytest.mark.parametrize("name", SAMPLING)
def test_a_server_that_samples_draws_returned_workers_in_the_same_round(name):
    async def disturb(sim):
        await wait_for_push(sim, 1)
        began_s = sim.time_s
        await wait_for_push(sim, 2)
        for number in range(1, CLIENTS - 2):
            sim.now(Crash(f"client{number}", (sim.time_s - began_s) / 3, "kept", "reset"))

    architecture, options = SAMPLING[name]
    events = list_events(run(architecture, disturb, rounds=2, quorum=1, **options), 2)
    lost_at = {who: at for at, (kind, who) in enumerate(events) if kind == "left_out"}
    assert len(lost_at) == CLIENTS - 3
    assert any(kind == "pushed" and lost_at.get(who, at) < at for at, (kind, who) in enumerate(events))


def test_a_worker_that_is_lost_in_every_job_is_tried_twice_in_a_round():
    class Preferring(fedasync.FedAsyncServer):
        def candidates(self):
            return sorted(self.clocks.idle, key=lambda who: who.home != "client1")[: 2 - len(self.clocks.busy)]

    async def disturb(sim):
        await wait_for_push(sim, 1)
        for number in range(1, 400):
            sim.at(sim.time_s + number / 10).crash("client1", for_s=0.01)

    devices = ["sensor*0.001", *["sensor"] * (CLIENTS - 1)]
    history = run(fedasync, disturb, devices, rounds=1, concurrency=2, coordinator=Preferring)
    assert list_events(history, 1).count(("left_out", "client1/trainer")) == 2


def test_a_hermes_worker_that_restarts_unnoticed_counts_as_lost_and_pulls_again():
    async def disturb(sim):
        await wait_for_push(sim, 3)
        for number in range(1, CLIENTS + 1):
            await anyio.sleep(0.1)
            sim.now(Crash(f"client{number}", 0.05, "none", "reset"))

    history = run(hermes, disturb, "sensor*0.05", rounds=5, fraction=0.1, quorum=0.9)
    assert any("without its model" in each.values.get("why", "") for each in history.metrics)
    assert count_by_round(history, "pushed")[5] > CLIENTS / 2


@pytest.mark.parametrize("concurrency", [CLIENTS - 1, CLIENTS])
def test_a_worker_that_is_lost_again_in_the_round_of_its_return_still_counts_for_the_quorum(concurrency):
    async def disturb(sim):
        await wait_for_push(sim, 1)
        job_s = sim.time_s
        for pause in 0.1, 1.1, 1.1:
            await anyio.sleep(pause * job_s)
            for number in 1, 2, 3, 4:
                sim.now(Crash(f"client{number}", 0.05, "kept", "reset"))
                await anyio.sleep(0.2)

    devices = [*["sensor*0.003"] * (CLIENTS - 1), "sensor*0.03"]
    history = run(fedbuff, disturb, devices, rounds=2, quorum=0.8, concurrency=concurrency)
    assert count_by_round(history, "left_out")[1] >= 4
    assert count_by_round(history, "pushed")[2] > CLIENTS / 2
