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


class Uneven(Worker):
    @rc.task(resumable=True)
    async def add(self) -> int:
        while self.state.n < STEPS:
            await self.safe_point()
            self.state.n += 1
            await anyio.sleep(15 if self.state.n == 4 else 0.3)
            self.state.total += self.state.n
        return self.state.total


def test_a_called_task_restarts_from_a_safe_point_before_one_long_step():
    assert crash(make_called(Uneven), 12).states["a/boss"].total == TOTAL


@pytest.mark.parametrize("steps", [10, 200])
def test_a_called_task_that_idles_keeps_all_its_steps_in_a_restart(steps):
    class Idling(Worker):
        @rc.task(resumable=True)
        async def add(self) -> int:
            if self.state.n:  # it has been restarted
                return self.state.n
            for _ in range(steps):
                await anyio.sleep(0.001)
                self.state.n += 1
                await self.safe_point()
            return await anyio.sleep(1_000)

    assert crash(make_called(Idling), 45).states["a/boss"].total == steps


def test_a_called_task_resumes_from_a_safe_point_of_the_checkpoint(tmp_path):
    rc.run_sync(make_called(until=rc.config.StopAfter(10)), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(make_called(), engine="sim", checkpoints=tmp_path, resume="last")
    assert history.states["a/boss"].total == TOTAL
    assert {each.values["n"] for each in history.metrics} == set(range(1, STEPS + 1))


def test_a_time_limit_says_if_no_routine_has_passed_a_safe_point(tmp_path, caplog):
    class Waiting(Boss):
        async def main(self) -> None:
            await self.worker.add()

    app = rc.replace(make_called(until=rc.config.StopAfter(3)), "a/boss", Waiting)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    assert "none was saved, since no routine has passed a safe point" in caplog.text


class Store(rc.Role):
    state = rc.State(Sum)
    has_loop: bool = rc.option(False, "whether its main routine tidies up")

    async def main(self) -> None:
        if self.has_loop:
            await self.safe_point()
            await anyio.sleep(100)

    @rc.task(resumable=True)
    async def tidy(self, how: str) -> None:
        queue = asyncio.Queue()
        while True:
            await self.safe_point()
            await (self.inputs.take() if how == "inbox" else queue.get() if how == "queue" else anyio.sleep(600))

    @rc.service
    async def add(self) -> None:
        self.state.n += 1


class InboxStore(Store):
    inputs = rc.Inbox(int)


class Feeder(rc.Role):
    state = rc.State(Sum)
    store: Store = rc.one()
    how: str = rc.option("", "how the store's task waits")

    async def main(self) -> None:
        if self.how:
            await self.store.tidy.start(self.how)
        while self.state.n < 60:
            await self.safe_point()
            await anyio.sleep(1)
            if self.state.n < 30:
                await self.store.add()
            self.state.n += 1
        self.log(ended=1)


def make_store(how, **options):
    there = {
        "store": rc.RoleSpec(InboxStore if how == "inbox" else Store, {"has_loop": not how}),
        "other": rc.RoleSpec(Looper, {"step_s": 1.0}),
    }
    roles = {"a": {"feeder": rc.RoleSpec(Feeder, {"how": how})}, "b": there if not how else {"store": there["store"]}}
    return make_app(roles, relationships={"a": {"store": "b/store"}}, **options)


@pytest.mark.parametrize("how", ["", "sleep"])
def test_a_role_that_serves_during_a_long_step_keeps_those_changes_in_a_restart(how):
    assert crash(make_store(how), 45).states["b/store"].n == 30  # more than 10 s after the last change


@pytest.mark.sample(2)
@pytest.mark.parametrize("how", ["inbox", "queue", "sleep"])
def test_a_task_that_waits_neither_stalls_checkpoints_nor_makes_them_stale(how, tmp_path):
    options = {"engine": "sim", "checkpoints": tmp_path, "checkpoint_every": 5, "resume": "last"}
    rc.run_sync(rc.with_policy(make_store(how, until=rc.config.StopAfter(25)), "rerun"), **options)
    assert rc.run_sync(make_store(how), **options).states["b/store"].n == 30
    options |= {"checkpoints": tmp_path / "whole"}
    assert rc.run_sync(make_store(how), **options).metrics[-1].time_s < 61


def test_a_stop_ends_the_wait_for_a_long_round_at_a_time_limit(tmp_path):
    async def main():
        stop, began_s = asyncio.Event(), anyio.current_time()
        asyncio.get_running_loop().call_later(1305, stop.set)
        app = make_app({"a": {"r": rc.RoleSpec(Looper, {"step_s": 600.0})}}, until=rc.config.StopAfter(1300))
        await rc.run(app, checkpoints=tmp_path, stop=stop)
        return anyio.current_time() - began_s

    assert rc.simulate(main, seed=1) < 1330


class Pusher(Worker):
    store: Store = rc.one()

    @rc.task(resumable=True)
    async def add(self) -> int:
        while self.state.n < STEPS:
            await self.safe_point()
            await anyio.sleep(self.step_s)
            await self.store.add()
            self.state.n += 1
        return 1


@pytest.mark.parametrize("limit_s", [5, 10, 15])
def test_a_checkpoint_agrees_with_a_task_on_what_it_has_sent(limit_s, tmp_path):
    roles = {"a": {"boss": rc.RoleSpec(Boss), "store": rc.RoleSpec(Store)}, "b": {"worker": rc.RoleSpec(Pusher)}}
    related = {"a/boss": {"worker": "b/worker"}, "b": {"store": "a/store"}}
    for until in (rc.config.StopAfter(limit_s), "all-returned"):
        app = make_app(roles, relationships=related, until=until)
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last", states=["*/*"])
    assert history.states["a/store"].n == history.states["b/worker"].n == STEPS
