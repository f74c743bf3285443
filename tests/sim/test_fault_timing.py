"""Faults and cancellations in virtual time, compared with times that are computed by hand."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.sim import AccessLine, LinkModel, NetworkModel


class Sink(rc.Role):
    @rc.service
    async def put(self, load: np.ndarray) -> None:
        pass

    @rc.service
    async def give_up(self) -> None:
        async def compute():
            await self.compute(int, cost=rc.Flops(3e9))

        with anyio.move_on_after(1):
            async with anyio.create_task_group() as tasks:
                for _ in range(3):
                    tasks.start_soon(compute)
        await compute()


APP = rc.App(
    name="sinks",
    until="stopped",
    nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec(device="sensor")},
    roles={"*": {"sink": rc.RoleSpec(Sink)}},
)


async def send(sim, size, at_s):
    await anyio.sleep(at_s - sim.time_s)
    await sim.proxy("b/sink", of="a").put(np.zeros(size, np.uint8))
    return sim.time_s - at_s


@pytest.mark.parametrize("seed", range(6))
def test_running_and_queued_computations_are_cancelled_together(seed):
    async def main():
        async with rc.simulation(APP) as sim:
            await sim.proxy("b/sink").give_up()
            return sim.time_s

    assert rc.simulate(main, seed=seed) == pytest.approx(1 + 10, abs=0.1)


@pytest.mark.simulation
@pytest.mark.parametrize(("after_s", "for_s"), [(1, 2.5), (3.98, 0.05), (1, 5)])
@pytest.mark.parametrize("limit", ["line", "link"])
async def test_a_silent_cut_delays_a_transfer_by_its_length(limit, after_s, for_s):
    if limit == "line":
        network = NetworkModel(access=lambda node: AccessLine(up_bps=4e5, latency_s=0.005))
    else:
        network = NetworkModel(default=LinkModel(bandwidth_bps=4e5, latency_s=0.01))
    async with rc.simulation(APP, network=network) as sim:
        await send(sim, 1, at_s=1)
        sim.at(10 + after_s).cut("a", "b", for_s=for_s, how="silence")
        assert await send(sim, 200_000, at_s=10) == pytest.approx(4 + for_s, abs=0.1)


@pytest.mark.simulation
async def test_a_node_can_be_paused_again_after_its_restart():
    async with rc.simulation(APP, heartbeat_timeout_s=5, on_failure="rerun") as sim:
        sim.at(1).pause("b")
        sim.at(30).pause("b", for_s=3)
        assert await send(sim, 1, at_s=31) == pytest.approx(2, abs=0.1)


def test_a_network_model_keeps_no_cut_of_an_earlier_simulation():
    network = NetworkModel()

    async def main():
        async with rc.simulation(APP, network=network) as sim:
            took_s = await send(sim, 1, at_s=1)
            sim.at(2).isolate("b", how="silence", for_s=60)
            await anyio.sleep(2)
            return took_s

    assert rc.simulate(main, seed=1) == rc.simulate(main, seed=1) < 0.1
