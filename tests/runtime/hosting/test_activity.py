"""Telling work from an endless wait; it reads private parts of asyncio and anyio, which differ between releases."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import asynccontextmanager

import anyio
import pytest

import rolecall as rc
from rolecall.runtime.hosting import activity
from rolecall.runtime.hosting.activity import ActivityProbe, is_occupied

pytestmark = pytest.mark.every_loop

LONG_S = 3_000


async def wait_within_anyio_timeout(role):
    with anyio.move_on_after(LONG_S):
        await anyio.Event().wait()


async def wait_within_asyncio_timeout(role, timeout_s=LONG_S):
    async with asyncio.timeout(timeout_s):
        await asyncio.Event().wait()


async def wait_for_anyio_group(role, delay_s=LONG_S):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.sleep, delay_s)


async def wait_for_asyncio_group(role):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(asyncio.sleep(LONG_S))


async def iterate(role, delay_s=LONG_S):
    async def batches():
        await anyio.sleep(delay_s)
        yield

    async for _ in batches():
        pass


async def read_a_socket(role):
    near, far = socket.socketpair()
    with far:
        reader, writer = await asyncio.open_connection(sock=near)
        try:
            role.reached.set()
            await reader.read()
        finally:
            writer.close()


WORKING = {
    "sleep": lambda role: anyio.sleep(LONG_S),
    "anyio timeout": wait_within_anyio_timeout,
    "asyncio timeout": wait_within_asyncio_timeout,
    "wait_for": lambda role: asyncio.wait_for(asyncio.Event().wait(), LONG_S),
    "anyio group": wait_for_anyio_group,
    "asyncio group": wait_for_asyncio_group,
    "gather": lambda role: asyncio.gather(asyncio.sleep(LONG_S)),
    "task": lambda role: asyncio.create_task(asyncio.sleep(LONG_S)),
    "generator": iterate,
    "compute": lambda role: role.compute(role.block),
    "to_thread": lambda role: asyncio.to_thread(role.block),
    "executor": lambda role: asyncio.get_running_loop().run_in_executor(None, role.block),
    "socket": read_a_socket,
}
HUNG = {
    "forever": lambda role: anyio.sleep_forever(),
    "anyio event": lambda role: anyio.Event().wait(),
    "asyncio event": lambda role: asyncio.Event().wait(),
    "queue": lambda role: asyncio.Queue().get(),
    "future": lambda role: asyncio.get_running_loop().create_future(),
    "no timeout": lambda role: wait_within_asyncio_timeout(role, None),
    "hung group": lambda role: wait_for_anyio_group(role, float("inf")),
    "hung generator": lambda role: iterate(role, float("inf")),
}
REPORTING = ("compute", "to_thread", "executor", "socket")
"""These set `reached` themselves, since they take more than some turns of the loop to begin."""


class Waiter(rc.Role):
    def __init__(self, how):
        self.how, self.loop = how, asyncio.get_running_loop()
        self.reached, self.released = asyncio.Event(), threading.Event()

    def block(self):
        self.loop.call_soon_threadsafe(self.reached.set)
        self.released.wait()

    async def main(self):
        if self.how not in REPORTING:
            self.reached.set()
        await (WORKING | HUNG)[self.how](self)


@pytest.fixture
def waiting(world, settle):
    @asynccontextmanager
    async def open_world(how):
        async with world() as w:
            role = await w.role("a/waiter", Waiter, how=how)
            try:
                w.instance("a/waiter").start_main(lambda error: None)
                await role.reached.wait()
                await settle()
                yield w.instance("a/waiter")
            finally:
                role.released.set()
                await w.instance("a/waiter").stop()
                await settle()

    return open_world


def is_busy(instance):
    probe = ActivityProbe()
    probe.is_any_busy([instance], 1.0)  # at the first look, every wait is new
    return probe.is_any_busy([instance], 1.0)


@pytest.mark.sample(2)
@pytest.mark.parametrize("how", WORKING | HUNG)
async def test_only_a_wait_without_an_end_is_not_work(waiting, how):
    async with waiting(how) as instance:
        assert is_busy(instance) == (how in WORKING)
        assert is_occupied(instance) or how not in ("sleep", "compute", "generator", "forever")


class Without:
    """An object of a release that lacks one of its private attributes."""

    def __init__(self, real, missing):
        self.real, self.missing = real, missing

    def __getattr__(self, name):
        if name == self.missing:
            raise AttributeError(name)
        found = getattr(self.real, name)
        if name in ("_tasks", "_child_scopes"):
            return [Without(each, self.missing) for each in found]
        return Without(found, self.missing) if name == "_fut_waiter" and found is not None else found


@pytest.mark.parametrize("missing", ["_tasks", "_child_scopes", "_fut_waiter", "_callbacks"])
async def test_without_a_private_attribute_no_role_is_taken_for_hung(waiting, missing, monkeypatch):
    list_tasks = activity.list_tasks
    async with waiting("future") as instance:
        monkeypatch.setattr(activity, "list_tasks", lambda scope, end_s: list_tasks(Without(scope, missing), end_s))
        assert is_busy(instance)
        assert is_occupied(instance) or missing in ("_tasks", "_child_scopes")
