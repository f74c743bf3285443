"""A role is restored from one of its own safe points, never from the middle of a step."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import anyio
import msgspec
import pytest

import rolecall as rc

STEPS = 40
TOTAL = sum(range(STEPS + 1))


class Sum(msgspec.Struct):
    n: int = 0
    total: int = 0


class Worker(rc.Role):
    state = rc.State(Sum)
    step_s: float = rc.option(0.7, "the time of a step")

    @rc.task(resumable=True)
    async def add(self) -> int:
        while self.state.n < STEPS:
            await self.safe_point()
            self.state.n += 1
            await anyio.sleep(self.step_s)
            self.state.total += self.state.n
            self.log(n=self.state.n)
        return self.state.total


class Looper(Worker):
    async def main(self) -> None:
        await self.add()


class Boss(rc.Role):
    state = rc.State(Sum)
    worker: Worker = rc.one()

    async def main(self) -> None:
        while not self.state.total:
            with suppress(rc.errors.RoleLost):
                task = asyncio.ensure_future(self.worker.add())
                while not task.done():
                    await self.safe_point()
                    await anyio.sleep(0.25)
                self.state.total = task.result()
            await anyio.sleep(1)


def make_app(roles, **options):
    return rc.App(name="test", seed=1, nodes={node: rc.NodeSpec() for node in roles}, roles=roles, **options)


def make_called(worker=Worker, **options):
    roles = {"a": {"boss": rc.RoleSpec(Boss)}, "b": {"worker": rc.RoleSpec(worker)}}
    return make_app(roles, relationships={"a": {"worker": "b/worker"}}, **options)


def crash(app, at_s):
    async def main():
        async with rc.simulation(rc.with_policy(app, "rerun"), heartbeat_timeout_s=2) as sim:
            sim.at(at_s).crash("b", how="reset")
            return await sim.finished()

    return rc.simulate(main, seed=1)


@pytest.mark.parametrize("started", [(), ("slow",), ("fast",), ("slow", "fast")])
def test_routines_on_one_node_restart_from_their_own_safe_points(started):
    paces = {"fast": 0.3, "slow": 0.7}
    roles = {name: rc.RoleSpec(Worker if name in started else Looper, {"step_s": paces[name]}) for name in paces}
    history = crash(make_app({"b": roles}, start=[f"b/{name}.add" for name in started]), 5.45)
    assert [history.states[f"b/{name}"].total for name in paces] == [TOTAL, TOTAL]


@pytest.mark.parametrize("at_s", [5, 15, 25])
def test_a_called_task_restarts_from_a_safe_point(at_s):
    assert crash(make_called(), at_s).states["a/boss"].total == TOTAL


def test_a_called_task_resumes_from_a_safe_point_of_the_checkpoint(tmp_path):
    rc.run_sync(make_called(until=rc.config.StopAfter(10)), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(make_called(), engine="sim", checkpoints=tmp_path, resume="last")
    assert history.states["a/boss"].total == TOTAL
    assert [each.values["n"] for each in history.metrics] == list(range(1, STEPS + 1))


class Stalling(Worker):
    @rc.task(resumable=True)
    async def add(self) -> int:
        await self.safe_point()
        await anyio.sleep(100)
        return 1


def test_a_task_without_further_safe_points_delays_one_checkpoint_and_is_named(tmp_path, caplog):
    app = make_called(Stalling, until=rc.config.StopAfter(30))
    rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=4)
    assert caplog.text.count("its task 'add' has reached no safe point") == 1


def test_a_time_limit_says_if_no_routine_has_passed_a_safe_point(tmp_path, caplog):
    class Waiting(Boss):
        async def main(self) -> None:
            await self.worker.add()

    app = rc.replace(make_called(until=rc.config.StopAfter(3)), "a/boss", Waiting)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    assert "none was saved, since no routine has passed a safe point" in caplog.text
