"""A large message that is cancelled while it waits for room does not hold up later ones."""

from __future__ import annotations

import asyncio

import anyio
import numpy as np
import pytest

import rolecall as rc
from tests.runtime.remote.hosts import Worker, hosts

ROOM_BYTES = 1 << 20


class Narrow(Worker):
    loads = rc.Inbox(np.ndarray, capacity_bytes=ROOM_BYTES)

    @rc.task(mailbox_bytes=ROOM_BYTES, concurrent=1)
    async def study(self, model: rc.Tensors) -> int:
        await anyio.sleep_forever()


@pytest.mark.parametrize("is_put", [False, True], ids=["call", "put"])
async def test_a_later_message_that_fits_is_admitted(is_put):
    async with hosts(worker=Narrow) as found:
        worker = found.boss.workers[rc.RoleId("w1/worker")]

        async def send(size):
            load = np.zeros(size, np.uint8)
            await (worker.loads.put(load) if is_put else worker.study.start(rc.Tensors({"w": load})))

        await send(1)
        await send(1)
        too_large = asyncio.ensure_future(send(2 * ROOM_BYTES))
        await worker.note(0)
        await worker.note(1)  # the announcement has arrived before this call
        assert not too_large.done()
        too_large.cancel()
        with anyio.fail_after(20):
            await send(ROOM_BYTES // 2)
