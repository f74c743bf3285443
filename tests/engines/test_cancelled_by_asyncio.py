"""A run that asyncio cancels ends, also where it runs in a thread."""

import asyncio
import threading
from functools import partial

import anyio
import anyio.to_thread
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


async def test_cancelling_does_not_wait_for_the_import_of_a_role(tmp_path, monkeypatch):
    (tmp_path / "slow_import.py").write_text(
        f"from {__name__} import BEGUN, ENDED, Endless\nBEGUN.set()\nENDED.wait(30)\nBEGUN.clear()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    BEGUN.clear()
    ENDED.clear()
    roles = {"a": {"role": rc.RoleSpec("slow_import:Endless")}}
    task = asyncio.create_task(rc.run(rc.App(name="slow", nodes={"a": rc.NodeSpec()}, roles=roles)))
    assert await asyncio.to_thread(BEGUN.wait, 60)
    task.cancel()
    await asyncio.wait([task])
    is_importing = BEGUN.is_set()
    ENDED.set()
    assert task.cancelled() and is_importing


@pytest.mark.may_block("simulations take turns at the generators of random numbers")
async def test_simulations_do_not_queue_for_threads_and_end_together():
    limiter = anyio.to_thread.current_default_thread_limiter()
    limiter.total_tokens, begun = 1, set()

    class Noting(Endless):
        async def main(self):
            begun.add(threading.get_ident())
            await super().main()

    app = rc.App(name="endless", nodes={"a": rc.NodeSpec()}, roles={"a": {"role": rc.RoleSpec(Noting)}})
    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(partial(rc.run, app, engine="sim"))
        with anyio.move_on_after(60):
            while len(begun) < 2:  # noqa: ASYNC110 - other threads add to it
                await anyio.sleep(0.01)
        tasks.cancel_scope.cancel()
    assert len(begun) == 2
