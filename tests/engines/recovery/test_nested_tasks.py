"""Pauses and stops while one routine waits for a resumable task."""

from __future__ import annotations

import asyncio

import anyio
import anyio.lowlevel
import msgspec
import pytest

import rolecall as rc
from rolecall.core.notices import forget_warnings


class Steps(msgspec.Struct):
    done: int = 0


class Worker(rc.Role):
    state = rc.State(Steps)
    me: Worker = rc.one("worker")

    @rc.task(resumable=True)
    async def work(self, steps: int) -> None:
        while self.state.done < steps:
            await self.safe_point()
            await anyio.sleep(0.1)
            self.state.done += 1

    @rc.task(resumable=True)
    async def job(self, how: str) -> None:
        if how == "late":
            await anyio.sleep(0.5)
        if how == "call":
            await self.me.work(8)
        elif how == "twice":
            handle = await self.me.work.start(8)
            await asyncio.gather(handle.result(), asyncio.wait_for(handle.result(), 0.1), return_exceptions=True)
        elif how == "loops":
            await asyncio.gather(self.work(8), self.work(8))
        elif how == "in turn":
            for steps in range(8):
                await self.safe_point()
                await asyncio.create_task(self.work(steps))
        else:
            await (await self.me.work.start(8))


class Busy(Worker):
    me: Busy = rc.one("worker")

    async def setup(self) -> None:
        await self.me.work.start(10**6)
        await self.me.relay.start()

    @rc.task(concurrent=True)
    async def relay(self) -> None:
        await anyio.sleep(0.2)
        await self.me.relay.start()


class Caller(rc.Role):
    state = rc.State(Steps)
    worker: Worker = rc.one()
    how: str = rc.option("", "how the worker's job waits")

    async def main(self) -> None:
        await self.safe_point()
        await (self.worker.job(self.how) if self.how else self.worker.work(10))
        await anyio.sleep(1)


def run(how, control, worker=Worker, **options):
    roles = {"a": {"caller": rc.RoleSpec(Caller, {"how": how})}, "b": {"worker": rc.RoleSpec(worker)}}
    nodes, related = {node: rc.NodeSpec() for node in roles}, {"*": {"worker": "b/worker"}}
    app = rc.App(name="nested", seed=1, nodes=nodes, roles=roles, relationships=related)

    async def later(handle):
        await anyio.sleep(0.35)
        await control(handle)

    return rc.run_sync(
        app, engine="sim", on_control=lambda handle: handle.tasks.append(lambda: later(handle)), **options
    )


@pytest.mark.parametrize("how", ["start", "late", "call", "twice"])
def test_a_pause_lets_a_task_finish_that_a_handler_of_its_role_waits_for(how):
    async def pause(handle):
        await handle.node("b").pause(rc.RoleId("b/worker"))
        await handle.node("b").resume(rc.RoleId("b/worker"))

    history = run(how, pause)
    assert (history.status, history.states["b/worker"].done) == ("ok", 8)


def test_a_pause_does_not_wait_for_a_background_task():
    paused = []

    class Serving(Busy):
        @rc.task(resumable=True)
        async def job(self, how: str) -> None:
            await anyio.sleep(2)

    async def pause(handle):
        await handle.node("b").pause(rc.RoleId("b/worker"))
        paused.append(anyio.current_time())
        handle.stop.set()

    run("any", pause, Serving)
    assert 2 <= paused[0] < 2.5


@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_a_stop_is_no_failure_of_a_main_routine_that_waits_for_a_task(has_checkpoints, tmp_path):
    async def stop(handle):
        handle.stop.set()

    assert run("", stop, checkpoints=tmp_path if has_checkpoints else None).status == "stopped"


def test_a_stop_does_not_hide_another_failure_of_a_main_routine():
    class Leaving(Worker):
        @rc.task(resumable=True)
        async def job(self, how: str) -> None:
            await anyio.sleep(0.5)
            raise rc.errors.RoleLost("c/other", "it has crashed", "unknown")

    async def stop(handle):
        handle.stop.set()

    with pytest.raises(rc.errors.ApplicationFailed, match="it has crashed"):
        run("any", stop, Leaving)


@pytest.mark.parametrize(("how", "warns"), [("loops", True), ("in turn", False), ("start", False)])
def test_safe_points_in_concurrent_loops_get_a_warning(how, warns, caplog):
    forget_warnings()
    run(how, lambda handle: anyio.lowlevel.checkpoint())
    assert ("b/worker.job awaits safe_point() in several tasks at once" in caplog.text) == warns
