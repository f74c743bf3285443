"""Roles that use asyncio's own tasks and timeouts leave nothing running behind them."""

from __future__ import annotations

import asyncio
import threading
import time

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.learn import stop_if_cancelled


def pair(caller, callee, **options):
    roles = {"a": {"caller": rc.RoleSpec(caller, options)}, "b": {"callee": rc.RoleSpec(callee)}}
    related = {"a": {"callee": "b/callee"}}
    return rc.App(name="test", nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()}, roles=roles, relationships=related)


class Fitter(rc.Role):
    def __init__(self):
        self.began, self.ended = threading.Event(), []

    def fit(self):
        self.began.set()
        try:
            for _ in range(2000):
                stop_if_cancelled()
                time.sleep(0.005)
        except asyncio.CancelledError:
            time.sleep(0.05)  # the rest of a batch
            self.ended.append("stopped")
            raise
        self.ended.append("finished")

    async def until_begun(self):
        await asyncio.to_thread(self.began.wait, 30)

    @rc.service
    async def cancel_fit(self, how: str) -> list[str]:
        if how == "task":
            task = asyncio.create_task(self.compute(self.fit))
            await self.until_begun()
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
        elif how == "timeout":

            async def expire():
                await self.until_begun()
                limit.reschedule(0)

            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as limit:
                    expiring = asyncio.create_task(expire())
                    await self.compute(self.fit)
            await expiring
        else:  # a scope cancels the tasks of `gather` again in each turn of the loop
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.gathered)
                await self.until_begun()
                tasks.cancel_scope.cancel()
        return list(self.ended)

    async def gathered(self):
        await asyncio.gather(self.compute(self.fit))


class Impatient(rc.Role):
    callee: Fitter = rc.one()
    how: str = rc.option("", "how the function is cancelled")

    async def main(self) -> None:
        self.log(ended=",".join(await self.callee.cancel_fit(self.how)))


@pytest.mark.parametrize("how", ["task", "timeout", "gather"])
def test_compute_stops_and_is_waited_for_when_asyncio_cancels_it(how):
    assert rc.run_sync(pair(Impatient, Fitter, how=how), engine="local").metrics[-1].values == {"ended": "stopped"}


class Diverged(rc.errors.RolecallError):
    def __init__(self, loss):
        super().__init__("diverged")
        self.loss = loss


class Listener(rc.Role):
    notes = rc.Inbox(int)

    def __init__(self):
        self.has_failed, self.heard = False, []

    @rc.service
    async def should_fail(self) -> bool:
        should, self.has_failed = not self.has_failed, True
        return should

    @rc.service
    async def hear(self, life: int) -> None:
        self.heard.append(life)

    @rc.service
    async def take_heard(self) -> list[int]:
        heard, self.heard = [*self.heard, *(life for _, life in self.notes.drain())], []
        return heard

    @rc.service
    async def diverge(self) -> None:
        raise Diverged(np.float32(1.5))

    @rc.service
    async def wait(self, seconds: float) -> None:
        await anyio.sleep(seconds)


class Progress(msgspec.Struct):
    round: int = 0


class Ticker(rc.Role):
    callee: Listener = rc.one()
    how: str = rc.option("", "what a tick does")
    state = rc.State(Progress)

    async def tick(self, callee, life):
        while True:
            await anyio.sleep(10 if life == 0 else 3)  # no tick falls into the pause before the restart
            if self.how == "log":
                self.log(life=life)
            else:
                await (callee.hear if self.how == "call" else callee.notes.put)(life)

    async def main(self) -> None:
        ticking = asyncio.create_task(self.tick(self.callee, self.state.round))
        while self.state.round < 4:
            await self.safe_point()
            if self.state.round == 2 and await self.callee.should_fail():
                raise ValueError("once")
            self.state.round += 1
        await anyio.sleep(25)
        for life in await self.callee.take_heard():
            self.log(life=life)
        ticking.cancel()


@pytest.mark.parametrize("how", ["call", "put", "log"])
def test_a_task_of_a_failed_role_does_not_act_beside_that_of_its_successor(how):
    history = rc.run_sync(rc.with_policy(pair(Ticker, Listener, how=how), "rerun"), engine="sim")
    assert [metric.values["life"] for metric in history.metrics if "life" in metric.values] == [2] * 8


class Catcher(rc.Role):
    callee: Listener = rc.one()

    async def main(self) -> None:
        with pytest.raises(Diverged) as raised:
            await self.callee.diverge()
        self.log(loss=raised.value.loss)


def test_a_numpy_number_in_an_error_reaches_another_node():
    assert rc.run_sync(pair(Catcher, Listener), engine="sim").last("loss") == 1.5


class Poller(rc.Role):
    callee: rc.Group[Listener] = rc.many()

    async def main(self) -> None:
        answers = self.callee.call(Listener.wait, 2).as_completed()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(answers), 1)
        with pytest.raises(rc.errors.LifecycleError, match=r"callee\.wait.*cancelled"):
            await anext(answers)
        call = self.callee.within(deadline_s=3).call(Listener.wait, 2)
        await anyio.sleep(10)
        self.log(answers=len(await call))


def test_a_cancelled_group_call_does_not_pass_for_complete_and_a_deadline_counts_from_the_use():
    assert rc.run_sync(pair(Poller, Listener), engine="sim").last("answers") == 1
