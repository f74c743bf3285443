"""A conductor within the modelled network: it is cut, paused and crashed, as that of worker processes may be."""

from __future__ import annotations

import os
from typing import Any

import pytest

import rolecall as rc
from rolecall.core.errors import NodeLost
from rolecall.core.records import Metric, Record
from rolecall.sim.faults.faults import Cut, Pause
from rolecall.sim.faults.schedule import RandomFaults, Schedule, Timed

from . import simulated_roles as roles

SEEDS = 200 if os.environ.get("ROLECALL_SOAK") else 3
WORKERS = ("w1", "w2", "w3")


def training(steps: int = 5, **options: Any) -> rc.App:
    return rc.App(
        name="training",
        seed=5,
        nodes={"lead": rc.NodeSpec(), **{name: rc.NodeSpec(device="edge") for name in WORKERS}},
        roles={
            "lead": {"leader": rc.RoleSpec(class_=roles.Leader, options={"steps": steps})},
            **{name: {"worker": rc.RoleSpec(class_=roles.Worker)} for name in WORKERS},
        },
        relationships={"lead": {"workers": "*/worker"}},
        start="lead/leader.run",
        **options,
    )


@pytest.mark.simulation
async def test_it_ends_with_what_a_conductor_outside_ends_with() -> None:
    observed: dict[str, list[Record]] = {"outside": [], "node": []}
    histories = []
    for conductor, records in observed.items():
        async with rc.simulation(training(), conductor=conductor) as sim:
            sim.observe(records.append)
            histories.append(await sim.finished())
    outside, within = histories
    assert within.returned == {"lead/leader.run": 5}
    assert within.digest == outside.digest
    assert [metric.values for metric in within.metrics] == [metric.values for metric in outside.metrics]
    assert [[r.values for r in records if isinstance(r, Metric)] for records in observed.values()] == [
        [metric.values for metric in outside.metrics]
    ] * 2


@pytest.mark.simulation
@pytest.mark.parametrize("fault", [Cut("conductor", "lead", for_s=3.0), Pause("conductor", for_s=5.0)], ids=str)
async def test_a_conductor_that_is_away_for_a_while_loses_nothing(fault: Any) -> None:
    async with rc.simulation(training(), conductor="node", faults=Schedule((Timed(0.05, fault),))) as sim:
        assert (await sim.finished()).returned == {"lead/leader.run": 5}


@pytest.mark.simulation
async def test_nodes_end_when_their_conductor_has_crashed() -> None:
    app = training(steps=10_000, heartbeat_timeout_s=5.0)
    async with rc.simulation(app, conductor="node") as sim:
        sim.at(1.0).crash("conductor")
        with pytest.raises(rc.errors.ApplicationFailed, match="node conductor failed") as raised:
            await sim.finished()
        assert isinstance(raised.value.__cause__, NodeLost)
        await sim.until(lambda: all(node.task.done() for node in sim.world.living()), within_s=20)


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=SEEDS)
@pytest.mark.parametrize("on_failure", ["fail", "continue"])
async def test_whatever_happens_a_run_ends_well_or_names_its_cause(on_failure: Any) -> None:
    """With "continue", nodes that come back get their roles while the others work."""
    app = training(steps=20, heartbeat_timeout_s=4.0, on_failure=on_failure)
    kinds = {"cut": 3.0, "silence": 2.0, "one_way": 1.0, "pause": 2.0, "partition": 1.0, "crash": 1.0, "reset": 1.0}
    faults = RandomFaults(kinds=kinds, longest_s=6.0)
    async with rc.simulation(app, conductor="node", faults=faults, faults_s=10.0) as sim:
        try:
            history = await sim.finished()
        except rc.errors.ApplicationFailed as failure:
            assert isinstance(failure.__cause__, rc.errors.RolecallError)
        else:
            assert history.returned == {"lead/leader.run": 20}
