"""Stops, pauses and last rounds that meet a restart."""

from __future__ import annotations

import threading
from collections import Counter

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import easgd, fedavg
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.recovery.checkpoints import checkpoints_for
from rolecall.learn import FedAdam, Objective

from .test_outdated_state import run_with_outages
from .test_total_outages import away, build


def test_stop_during_the_coordinators_restart_keeps_the_last_consistent_checkpoint(tmp_path, caplog):
    stop = threading.Event()

    class Failing(fedavg.Coordinator):
        async def after_round(self, round, params):
            await super().after_round(round, params)
            if round == 6 and not stop.is_set():
                raise OSError("crash")

    def watch(record):
        if "restarting server/coordinator" in getattr(record, "text", ""):
            stop.set()

    app = build(fedavg, rounds=8, optimizer=FedAdam(), coordinator=Failing)
    app = rc.with_policy(app, "rerun", backoff_s=30)
    rc.run_sync(app, checkpoints=tmp_path, checkpoint_every=3, stop=stop, observers=[watch])
    resumed = rc.run_sync(app, resume=tmp_path)
    assert resumed.resumed_round == 3 and resumed.final == rc.run_sync(app).final
    assert [round for round, _ in resumed.curve("loss")] == [*range(1, 9)]
    assert "server/coordinator has failed, and has not been restored" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize(("round", "options"), [(21, {}), (30, {"deadline_s": 5, "upload": "fp16"})])
def test_easgd_center_mixes_with_workers_that_restart_before_the_last_step(round, options):
    app = build(easgd, rounds=40, tau=20, lr=0.01, test_every=1, **options)
    plain = run_with_outages(app, {})
    at_s = min(each.time_s for each in plain.metrics if each.values.get("trained") and each.values["round"] == round)
    history = run_with_outages(app, away("node", 2, at_s=at_s + 0.001))
    assert history.final.flat == pytest.approx(plain.final.flat, rel=0.25)
    assert min(Counter(each.role for each in history.metrics if each.values.get("trained")).values()) >= 38


def test_restart_of_a_paused_role_says_that_the_pause_has_ended():
    lines = []

    async def main():
        async with rc.simulation(rc.with_policy(build(fedavg, rounds=20), "rerun")) as sim:
            sim.observe(lambda record: lines.append(getattr(record, "text", "")))
            await anyio.sleep(0.3)
            await sim.proxy("server/node").pause(rc.RoleId("server/coordinator"))
            sim.at(sim.time_s + 1).crash("server", how="reset", for_s=1)
            await sim.finished()

    rc.simulate(main, seed=1, threads="inline")
    assert sum("it was paused" in line for line in lines) == 1


def test_checkpoint_has_the_snapshot_of_a_client_that_awaits_its_restart(tmp_path, monkeypatch):
    class Counting(Objective):
        def on_end(self, net, context):
            context.state["trainings"] = counts[context.client] = context.state.get("trainings", 0) + 1

    def make_state(deployed, *args, **options):
        return RunState(deployed, *args, **options, checkpoints=checkpoints_for(deployed, tmp_path, 100, None))

    async def main():
        app = rc.with_policy(build(fedavg, rounds=8, objective=Counting()), "rerun", backoff_s=30)
        async with rc.simulation(app) as sim:
            await sim.until(lambda: counts.get("client2") == 5)
            sim.at(sim.time_s).crash("client2", how="reset")
            await sim.finished()

    counts = {}
    with monkeypatch.context() as patched:
        patched.setattr("rolecall.testing.harness.RunState", make_state)
        rc.simulate(main, seed=1, threads="inline")
    rc.run_sync(build(fedavg, rounds=9, objective=Counting()), engine="sim", resume=tmp_path)
    assert (counts["client1"], counts["client2"]) == (9, 5)
