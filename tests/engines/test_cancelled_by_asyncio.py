"""A run that asyncio cancels ends, also where it runs in a thread."""

import asyncio
import threading

import pytest

import rolecall as rc

BEGUN, ENDED = threading.Event(), threading.Event()


class Endless(rc.Role):
    async def main(self):
        BEGUN.set()
        try:
            while True:
                await asyncio.sleep(0.001)
                self.log(alive=1)
        finally:
            ENDED.set()


@pytest.mark.parametrize("engine", ["local", "sim"])
async def test_cancelling_the_task_of_a_run_stops_its_roles(engine):
    BEGUN.clear()
    ENDED.clear()
    app = rc.App(name="endless", nodes={"a": rc.NodeSpec()}, roles={"a": {"role": rc.RoleSpec(Endless)}})
    task = asyncio.create_task(rc.run(app, engine=engine))
    assert await asyncio.to_thread(BEGUN.wait, 60)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await asyncio.to_thread(ENDED.wait, 60)
