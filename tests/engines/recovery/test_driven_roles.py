"""Restarts of roles that have no routine, and of the routines that drive them."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.recovery.checkpoints import checkpoints_for


class Count(msgspec.Struct):
    n: int = 0


class Stage(rc.Role):
    state = rc.State(Count)

    @rc.service
    async def step(self) -> int:
        self.state.n += 1
        return self.state.n


class Driver(rc.Role):
    stages: rc.Group[Stage] = rc.many()
    state = rc.State(Count)
    rounds: int = rc.option(9)

    async def main(self):
        while self.state.n < self.rounds:
            await self.safe_point()
            await anyio.sleep(1.1)
            total = await (await self.stages.wait(1)).at(0).step()
            await anyio.sleep(1.1)
            self.state.n += 1
            self.log(round=self.state.n, total=total)


def make_app(driver=Driver, stage=Stage, network=None, **options):
    driver = driver if isinstance(driver, rc.RoleSpec) else rc.RoleSpec(driver)
    roles = {"server": {"driver": driver}, "a": {"stage": rc.RoleSpec(stage)}}
    nodes = {node: rc.NodeSpec(network=network) for node in roles}
    return rc.App(name="test", nodes=nodes, roles=roles, relationships={"server": {"stages": "a/stage"}}, **options)


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    """Return a function that runs with a fault, and returns the history and the warnings."""

    def run(app, fault, every=None, policy="rerun"):
        def make_state(deployed, *args, **options):
            return RunState(deployed, *args, **options, checkpoints=checkpoints_for(deployed, tmp_path, every, None))

        async def main():
            async with rc.simulation(app, on_failure=policy, observers=[records.append]) as sim:
                fault(sim)
                return await sim.finished()

        records = []
        if every:
            monkeypatch.setattr("rolecall.testing.harness.RunState", make_state)
        history = rc.simulate(main, seed=1)
        return history, " ".join(each.text for each in records if getattr(each, "level", "") == "warning")

    return run


@pytest.mark.parametrize("policy", ["rerun", "reassign"])
def test_restart_takes_a_checkpoint_that_is_newer_than_the_periodic_snapshot(policy, simulate):
    history, warnings = simulate(make_app(), lambda sim: sim.at(15.5).crash("a"), every=1, policy=policy)
    assert [total for _, total in history.curve("total")] == [*range(1, 10)]
    assert "in the checkpoint after round 7" in warnings


def test_restart_takes_a_periodic_snapshot_that_is_newer_than_the_checkpoint(simulate):
    history, warnings = simulate(make_app(), lambda sim: sim.at(11.1).crash("a"), every=4)
    assert [total for _, total in history.curve("total")] == [*range(1, 10)]
    assert "in the checkpoint" not in warnings


class Tolerant(Driver):
    async def main(self):
        while self.state.n < 50:
            await self.safe_point()
            await anyio.sleep(0.26)
            self.state.n += 1
            for total in (await self.stages.within(quorum=0).call(Stage.step)).values():
                self.log(round=self.state.n, total=total)


def test_restart_keeps_its_snapshot_if_the_checkpoint_was_taken_without_the_role(simulate):
    history, _ = simulate(make_app(Tolerant), lambda sim: sim.at(10.1).crash("a"), every=20)
    totals = [total for _, total in history.curve("total")]
    assert totals == [*range(1, len(totals) + 1)] and 40 < len(totals) < 50


@pytest.mark.parametrize("node", ["a", "server"])
def test_roles_that_a_main_routine_drives_are_reported_as_inconsistent(node, simulate):
    history, warnings = simulate(make_app(), lambda sim: sim.at(6.0).crash(node))
    assert history.last("total") != 9
    assert "a/stage may differ from an undisturbed run" in warnings


class Started(rc.Role):
    stages: rc.Group[Stage] = rc.many()
    state = rc.State(Count)

    @rc.task(resumable=True)
    async def run(self, pause_s: float) -> None:
        while self.state.n < 5:
            await self.safe_point()
            await anyio.sleep(1)
            await (await self.stages.wait(1)).at(0).step()
            await anyio.sleep(pause_s)
            self.state.n += 1


@pytest.mark.parametrize(("pause_s", "crash_s"), [(0.2, 2.3), (0.2, 5.9), (30, 33)])
def test_driven_role_that_crashes_after_its_reply_is_reported(pause_s, crash_s, simulate):
    app = make_app(Started, start=[rc.Call("server/driver.run", {"pause_s": pause_s})])
    history, warnings = simulate(app, lambda sim: sim.at(crash_s).crash("a"))
    assert history.states["a/stage"].n == 4
    assert warnings.count("a/stage may differ from an undisturbed run") == 1


def test_driven_role_that_is_rolled_back_with_its_driver_is_not_reported(simulate):
    app = make_app(Started, start=[rc.Call("server/driver.run", {"pause_s": 1.0})])
    history, warnings = simulate(app, lambda sim: [sim.at(3.5).crash(node) for node in ("a", "server")])
    assert history.states["a/stage"].n == 5
    assert "may differ" not in warnings


class SlowStage(Stage):
    weights: list = rc.element(default=list)

    @rc.service
    async def train(self, directory: str, is_slow: bool) -> int:
        return await self.compute(self.make_step, Path(directory), is_slow)

    def make_step(self, directory, is_slow):
        if is_slow:
            (directory / "begun").touch()
            wait_for(directory / "restarted")
            time.sleep(0.5)  # the rollback follows the driver's setup at once
        self.weights.append(0)
        return len(self.weights)


def wait_for(path):
    while not path.exists():
        time.sleep(0.01)


class Dying(rc.Role):
    stages: rc.Group[SlowStage] = rc.many()
    state = rc.State(Count)
    directory: str = rc.option()

    async def setup(self):
        self.is_first = not await anyio.Path(self.directory, "begun").exists()
        if not self.is_first:
            await anyio.Path(self.directory, "restarted").touch()

    @rc.task(resumable=True)
    async def run(self) -> None:
        while self.state.n < 3:
            await self.safe_point()
            if dies := self.is_first and self.state.n == 1:
                threading.Thread(target=self.die).start()
            total = await self.stages.at(0).train(self.directory, dies)
            self.state.n += 1
            self.log(round=self.state.n, total=total)

    def die(self):
        wait_for(Path(self.directory, "begun"))
        os._exit(9)


@pytest.mark.integration
def test_rollback_undoes_a_computation_that_outlasts_the_restart(tmp_path):
    app = make_app(rc.RoleSpec(Dying, {"directory": str(tmp_path)}), SlowStage, start="server/driver.run")
    history = rc.run_sync(app, engine="processes", workers=2, on_failure="rerun")
    assert [total for _, total in history.curve("total")] == [1, 2, 3]


class Pausing(Stage):
    @rc.service
    async def step(self) -> int:
        await anyio.sleep(0.3)
        return 0


class Hurried(rc.Role):
    stage: Stage = rc.one("stages")
    state = rc.State(Count)

    async def main(self):
        while self.state.n < 9:
            await self.safe_point()
            with anyio.fail_after(1.5):
                await self.stage.step()
            self.state.n += 1


@pytest.mark.parametrize("at_s", [0.5, 0.6, 0.7])
def test_isolated_node_returns_although_its_role_was_waiting_for_a_restart(at_s, simulate):
    app = make_app(Hurried, Pausing, "wan", heartbeat_timeout_s=2)
    history, _ = simulate(app, lambda sim: sim.at(at_s).isolate("server", for_s=4))
    assert history.states["server/driver"].n == 9


class LoggingStage(Stage):
    async def step(self) -> int:
        count = await super().step()
        self.log(round=1, count=count)
        return count


def test_a_role_that_a_restarted_main_routine_calls_again_keeps_all_its_metrics(simulate):
    """It is not rolled back, so its steps are new ones although their round is the same."""
    app = rc.with_policy(make_app(rc.RoleSpec(Driver, {"rounds": 5}), LoggingStage), "rerun", snapshot_every=100)
    history, _ = simulate(app, lambda sim: sim.at(6).crash("server", for_s=2), policy=None)
    assert [each.values["count"] for each in history.metrics if "count" in each.values] == [*range(1, 3 + 5 + 1)]
