"""The control server, when its run ends."""

from __future__ import annotations

import asyncio
import gc
import socket
import warnings

import pytest

from rolecall.control.log import LogBuffer
from rolecall.control.server import ControlServer


@pytest.mark.every_loop
@pytest.mark.parametrize("is_first", [True, False])
async def test_a_command_that_connects_as_the_run_ends_is_disconnected(is_first, caplog):
    async def end_after(iterations):
        with socket.socket() as earlier, socket.socket() as client:
            async with ControlServer("ending", lambda: None, LogBuffer()).open() as address:
                host, _, port = address.rpartition(":")
                if not is_first:  # the first connection loads the service
                    earlier.connect((host, int(port)))
                    earlier.setblocking(False)
                    assert await asyncio.get_running_loop().sock_recv(earlier, 4096)
                await asyncio.sleep(0)
                client.connect((host, int(port)))
                for _ in range(iterations):
                    await asyncio.sleep(0)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        for iterations in range(8):
            ending = asyncio.create_task(end_after(iterations))
            await asyncio.wait([ending], timeout=30)
            ending.result()
        await asyncio.sleep(0.01)
        gc.collect()
    assert [str(each.message) for each in caught] == [] and not caplog.text
