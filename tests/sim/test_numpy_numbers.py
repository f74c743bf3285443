"""Numbers of numpy, as a sweep gives them, simulate what Python's numbers do."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.sim import AccessLine, Churn, NetworkModel, Schedule, churn


class Answering(rc.Role):
    @rc.task
    async def ping(self) -> None:
        pass


class Asking(rc.Role):
    peer: Answering = rc.one()

    async def main(self):
        await anyio.sleep(4200)  # where a float32 has steps of half a millisecond
        for _ in range(10):
            await self.peer.ping()
        self.log(done=True)


def run(latency_s=2**-14, offset_s=0.5, for_s=0.25, seed=1):
    roles = {"a": {"asking": rc.RoleSpec(Asking)}, "b": {"answering": rc.RoleSpec(Answering)}}
    nodes = dict.fromkeys("ab", rc.NodeSpec())
    app = rc.App(name="ping", nodes=nodes, roles=roles, relationships={"a": {"peer": "b/answering"}})

    async def main():
        network = NetworkModel(access=lambda node: AccessLine(latency_s=latency_s))
        async with rc.simulation(app, network=network, heartbeat_timeout_s=1e6) as sim:
            sim.at(1.0).skew("a", offset_s)
            sim.at(4199.9).pause("b", for_s=for_s)
            return repr((await sim.finished()).metrics[-1].time_s)

    return rc.simulate(main, seed=seed)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("latency_s", np.float32(2**-14)),
        ("offset_s", np.float32(0.5)),
        ("for_s", np.float32(0.25)),
        ("seed", np.int64(1)),
    ],
)
def test_virtual_time_keeps_its_precision(name, value):
    assert run(**{name: value}) == run()


def test_schedule_is_saved_as_json():
    schedule = churn(1, ["a"], 5.0, Churn(np.float64(1), np.float64(1)))
    assert Schedule.from_json(schedule.to_json()) == churn(1, ["a"], 5.0, Churn(1.0, 1.0))
