"""The center of EASGD takes no steps, so it is ahead of the workers, and its model is not one of theirs."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import cosgd, easgd
from rolecall.learn import LogisticRegression


def build(builder=easgd, **options):
    return builder.app(LogisticRegression, "digits", **{"clients": 3, "seed": 1, "devices": [0.1]} | options)


def list_logged(history, name):
    return [(metric.role.home, metric.values[name]) for metric in history.metrics if name in metric.values]


def crash(app, node, round, for_s=None):
    async def main():
        async with rc.simulation(rc.with_policy(app, "rerun", backoff_s=0.01)) as sim:
            await sim.until(lambda: sim.role("node1/worker").state.round >= round)
            sim.at(sim.time_s).crash(node, how="reset", for_s=for_s)
            return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


@pytest.mark.sample(3)
@pytest.mark.parametrize("round", [4, 10, 24])
def test_workers_keep_their_models_when_the_center_restarts(round):
    history = crash(build(rounds=30, tau=10), "center", round)
    assert history.failures and all(node == "center" for node, _ in list_logged(history, "caught_up"))


def test_center_that_returns_late_keeps_its_model():
    history = crash(build(rounds=24, tau=4), "center", 17, for_s=10)
    assert list_logged(history, "caught_up")[0][0] == "center"
    assert history.final.distance(rc.run_sync(build(rounds=16, tau=4), engine="sim").final) == 0


def test_worker_that_has_missed_a_mixing_takes_the_center():
    history = crash(build(rounds=60, tau=4), "node2", 9, for_s=6)
    assert [node for node, _ in list_logged(history, "caught_up")] == ["node2"]


@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (easgd, {}),
        (
            cosgd,
            {"auxiliary": 1, "weights": [[0.7, 0, 0, 0.3], [0, 0.7, 0, 0.3], [0, 0, 0.7, 0.3], [0.3, 0.3, 0.3, 0.1]]},
        ),
    ],
)
def test_deadline_does_not_run_while_all_workers_take_their_steps(builder, options):
    plain = rc.run_sync(build(builder, rounds=20, tau=10, **options), engine="sim")
    deadline_s = plain.metrics[-1].time_s / 20 * 3
    history = rc.run_sync(build(builder, rounds=20, tau=10, deadline_s=deadline_s, **options), engine="sim")
    assert not list_logged(history, "left_out")
    assert history.final.distance(plain.final) == 0


def test_deadline_excludes_a_slow_worker_and_not_the_center():
    history = rc.run_sync(build(rounds=8, tau=4, devices=[0.1, 0.1, 0.001], deadline_s=0.5), engine="sim")
    assert [each for each in list_logged(history, "left_out") if each[0] != "node3"] == [("center", "node3/worker")] * 2


def test_center_with_a_deadline_stops_waiting_when_all_workers_are_lost():
    async def main():
        async with rc.simulation(build(rounds=40, tau=20, deadline_s=0.5)) as sim:
            await sim.until(lambda: sim.role("node1/worker").state.round >= 5)
            for node in "node1", "node2", "node3":
                sim.at(sim.time_s).crash(node, how="reset")
            with anyio.fail_after(5), pytest.raises(rc.errors.ApplicationFailed):
                await sim.finished()

    rc.simulate(main, seed=1, threads="inline")


def test_a_center_that_catches_up_keeps_its_verdict_on_early_stopping():
    app = build(clients=32, rounds=8, tau=2, test_every=2, devices=[0.1, 0.05, 0.2, 0.02], early_stopping=3)

    async def main():
        async with rc.simulation(rc.with_policy(app, "rerun")) as sim:
            for number in range(1, 21):
                sim.at(5).crash(f"node{number}", for_s=8)
            with anyio.fail_after(60):
                return await sim.finished()

    history = rc.simulate(main, seed=1, threads="inline")
    assert "center" in dict(list_logged(history, "caught_up"))
    assert [round for round, _ in history.curve("stopping_score")] == [2, 4, 6, 8]
