"""A node whose clock is wrong still reports in the time of the run."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc


class Counting(rc.Role):
    async def main(self):
        for round in range(1, 5):
            await anyio.sleep(1)
            self.log(round=round, loss=1 / round)


APP = rc.App(name="counting", nodes={"a": rc.NodeSpec()}, roles={"a": {"counting": rc.RoleSpec(Counting)}})


@pytest.mark.parametrize("conductor", ["outside", "node"])
@pytest.mark.parametrize("offset_s", [-30.0, 30.0])
@pytest.mark.parametrize(
    ("at_s", "rate", "times_s"), [(2.5, 1.0, [1, 2, 3, 4]), (2.5, 2.0, [1, 2, 3, 3.5]), (0.0, 1.0, [1, 2, 3, 4])]
)
@pytest.mark.simulation
async def test_metrics_keep_their_order_and_their_true_times(conductor, offset_s, at_s, rate, times_s):
    async with rc.simulation(APP, conductor=conductor) as sim:
        sim.at(at_s).skew("a", offset_s, rate=rate)
        history = await sim.finished()
    assert history.last("loss") == 0.25
    assert [each.time_s for each in history.metrics if "loss" in each.values] == pytest.approx(times_s, abs=0.1)


@pytest.mark.simulation
@pytest.mark.parametrize("offset_s", [-30.0, 30.0])
async def test_a_skewed_conductor_reports_the_true_time_of_a_failure(offset_s):
    nodes, roles = dict.fromkeys("ab", rc.NodeSpec()), {"*": {"counting": rc.RoleSpec(Counting)}}
    app = rc.App(name="counting", nodes=nodes, roles=roles, on_failure="resign")
    async with rc.simulation(app, conductor="node", heartbeat_timeout_s=1.0) as sim:
        sim.at(0.5).skew("conductor", offset_s)
        sim.at(2.5).crash("a")
        history = await sim.finished()
    assert [each.time_s for each in history.metrics if "failed" in each.values] == pytest.approx([3.5], abs=1)
