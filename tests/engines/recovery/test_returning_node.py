"""A node that returns while checkpoints are being taken."""

from __future__ import annotations

import anyio

import rolecall as rc
from rolecall.core.records import Metric
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.sim import ConductedWorld
from rolecall.engines.recovery.checkpoints import checkpoints_for
from rolecall.engines.run import prepare
from rolecall.sim.faults.faults import Crash
from rolecall.sim.faults.schedule import Schedule, Timed
from tests.engines.recovery.failing_roles import Counter


class Returning(Counter):
    on_failure = "continue"

    async def main(self):
        self.log(begins=self.state.round)
        await super().main()


def test_a_role_that_has_not_been_restored_yet_keeps_its_state_in_the_checkpoint(tmp_path):
    """The slow link keeps the node between its deployment and its restoration for longer than a round."""
    role = rc.RoleSpec(Returning, options={"rounds": 25, "step_s": 0.01})
    nodes = {"a": rc.NodeSpec(network="wan"), "b": rc.NodeSpec()}
    app = rc.App(name="returning", nodes=nodes, roles={name: {"counter": role} for name in nodes})
    deployed = prepare(app, (), 1, None, None)
    checkpoints, records = checkpoints_for(deployed, tmp_path, 1, None), []

    async def main():
        run = RunState(deployed, [records.append], verify_messages=False, stop=anyio.Event(), checkpoints=checkpoints)
        faults = Schedule((Timed(1.0, Crash("a", for_s=0.01, how="reset")),))
        with anyio.fail_after(600):
            await ConductedWorld(run, faults=faults).run()

    rc.simulate(main, seed=1)
    logged = [record.values for record in records if isinstance(record, Metric) and record.role == "a/counter"]
    _, again = [number for number, values in enumerate(logged) if "begins" in values]
    assert logged[again]["begins"] >= logged[again - 1]["round"] - 2 > 0
