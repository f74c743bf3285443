"""A slow or hung worker costs the others no more simulated time than it must."""

from __future__ import annotations

import numpy as np

import rolecall as rc
from rolecall.architectures import adpsgd, ps
from rolecall.learn import LogisticRegression, load


def test_an_excluded_worker_that_misses_tests_is_not_waited_for_in_each_round():
    options = {"clients": 4, "devices": [1, 1, 1, 1e-4], "rounds": 20, "deadline_s": 5, "seed": 1}
    history = rc.run_sync(ps.app(LogisticRegression, load("digits"), **options), engine="sim")
    assert [m.values["test_failures"] for m in history.metrics if "test_failures" in m.values] == [1] * 20
    assert history.metrics[-1].time_s < 7 * 5  # five jobs and one test miss the deadline


def test_a_node_of_adpsgd_waits_for_a_frozen_neighbour_only_until_the_deadline():
    app = adpsgd.app(LogisticRegression, "digits", clients=2, devices=1, topology="complete", rounds=6, deadline_s=1)

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=500) as sim:
            sim.at(0.01).pause("node2", for_s=200)
            await sim.finished()
            return [m.time_s for m in sim.metrics if m.role.home == "node1" and "left_out" in m.values]

    assert np.diff(rc.simulate(main, seed=1)).max() < 1.1  # a deadline, and one batch
