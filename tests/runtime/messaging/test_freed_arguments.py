"""The arguments of a call that has failed are freed without a garbage collection, which may come only much later."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.context import Priority, prioritized
from rolecall.learn import stop_if_cancelled

CALLS = 20
SEEN = []
BEGUN = threading.Event()


def run_until_cancelled(values):
    BEGUN.set()
    while True:
        stop_if_cancelled()
        time.sleep(0.001)


class Failing(rc.Role):
    @rc.task
    async def work(self, values: np.ndarray) -> None:
        SEEN.append(weakref.ref(values))
        raise ValueError("in each call")

    @rc.stream
    async def write(self, values: np.ndarray) -> AsyncIterator[int]:
        SEEN.append(weakref.ref(values))
        yield 1
        raise ValueError("in each call")

    @rc.task
    async def straggle(self, values: np.ndarray) -> None:
        SEEN.append(weakref.ref(values))
        await self.compute(run_until_cancelled, values)


def fail(values):
    raise ValueError("in each job")


class Calling(rc.Role):
    case: str = rc.option("call", "how it calls")
    workers: rc.Group[Failing] = rc.many()

    async def main(self) -> None:
        worker = self.workers.at(0)
        for _ in range(CALLS):
            values = np.zeros(4)
            with suppress(ValueError, rc.errors.QuorumMissed):
                if self.case == "call":
                    await worker.work(values)
                elif self.case == "group":
                    await self.workers.call(Failing.work, values)
                elif self.case == "task":
                    await (await worker.work.start(values))
                elif self.case == "stream":
                    async with worker.write(values) as items:
                        _ = [item async for item in items]
                elif self.case == "merge":
                    SEEN.append(weakref.ref(values))
                    with prioritized(Priority.FIRST):
                        await self.compute(fail, values)
                elif self.case == "asyncio":
                    SEEN.append(weakref.ref(values))
                    BEGUN.clear()
                    job = asyncio.ensure_future(self.compute(run_until_cancelled, values))
                    await anyio.to_thread.run_sync(BEGUN.wait)
                    job.cancel()
                    await asyncio.wait([job])
                else:
                    BEGUN.clear()
                    handle = await worker.straggle.start(values)
                    await anyio.to_thread.run_sync(BEGUN.wait)
                    await handle.cancel()
        self.log(calls=len(SEEN), alive=sum(each() is not None for each in SEEN))


@pytest.mark.parametrize("case", ["call", "group", "task", "stream", "cancel", "asyncio", "merge"])
def test_a_caller_that_continues_keeps_only_the_last_arguments(case):
    roles = {"a": {"caller": rc.RoleSpec(Calling, {"case": case})}, "b": {"worker": rc.RoleSpec(Failing)}}
    nodes = {name: rc.NodeSpec() for name in roles}
    SEEN.clear()
    gc.disable()
    try:
        history = rc.run_sync(
            rc.App(name="failing", nodes=nodes, roles=roles, relationships={"a": {"workers": "b/worker"}})
        )
    finally:
        gc.enable()
    assert history.last("calls") == CALLS and history.last("alive") <= 4
