"""A node that closes leaves no dialled connection open, even if the other side never answers the end of TLS."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

from rolecall.core.errors import LifecycleError, RolecallError
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.manager import LinkLimits
from rolecall.wire.transport.certificates import create_authority, issue
from rolecall.wire.transport.identity import LinkRefused

pytestmark = pytest.mark.every_loop

LIMITS = LinkLimits(close_s=0.01, dial_attempts=1)
WAIT_S = 10
"""Less than the 30 s after which an event loop gives up on the end of TLS."""


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certs")
    create_authority(folder)
    return {name: issue(folder, name) for name in "ab"}


class Line:
    """Passes connections on to an address; once it is deaf, the dialling side hears nothing more."""

    def __init__(self, target):
        self._target = target.rsplit(":", 1)
        self.is_deaf = False
        self.tasks = []

    def accept(self, reader, writer):
        self.tasks.append(asyncio.create_task(self._relay(reader, writer)))

    async def _relay(self, reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*self._target)
        back = asyncio.create_task(self._copy(far_reader, writer))
        try:
            await self._copy(reader, far_writer)
        finally:
            back.cancel()
            writer.close()
            far_writer.close()

    async def _copy(self, reader, writer):
        with suppress(ConnectionError):
            while data := await reader.read(65_536):
                if not self.is_deaf and not writer.is_closing():
                    writer.write(data)

    async def count_open(self):
        for _ in range(10):  # a connection may be on its way here
            await asyncio.sleep(0)
        return len((await asyncio.wait(self.tasks, timeout=WAIT_S))[1]) if self.tasks else 0


@asynccontextmanager
async def two_nodes(linked, files, limits=LIMITS):
    async with linked() as net:
        b = await net.node("b", tls=files["b"], limits=LIMITS)
        a = await net.node("a", tls=files["a"], limits=limits, listen=False)
        line = Line(b.address)
        server = await asyncio.start_server(line.accept, "127.0.0.1", 0)
        line.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield a, b, line
        finally:
            server.close()


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_closing_at_any_step_of_a_dial_ends_its_connection(linked, files, is_cancelled):
    for steps in range(1_000):
        async with two_nodes(linked, files) as (a, _, line):
            dial = asyncio.create_task(a.manager.dial(line.address))
            for _ in range(steps):
                await asyncio.sleep(0)
            line.is_deaf, was_done = True, dial.done()
            if is_cancelled:
                dial.cancel()
            await a.manager.close()
            dial.cancel()  # as the end of its node does
            with suppress(asyncio.CancelledError, RolecallError):
                await dial
            assert await line.count_open() == 0, f"after {steps} steps"
        if was_done:
            break
    assert was_done


async def test_closing_ends_the_connection_of_a_refused_dial(linked, files):
    async with two_nodes(linked, files) as (a, _, line):
        with pytest.raises(LinkRefused):
            await a.manager.dial(line.address, "c")
        line.is_deaf = True
        await a.manager.close()
        assert await line.count_open() == 0


async def test_a_closed_node_dials_nobody(linked, files):
    async with two_nodes(linked, files) as (a, b, line):
        await a.manager.close()
        with pytest.raises(LifecycleError, match="stopping"):
            await a.manager.dial(line.address)
        assert not line.tasks
        assert not b.met


@pytest.mark.parametrize(("scope_s", "timeout_s"), [(0, None), (0.05, None), (None, 0.05)])
async def test_a_cancelled_close_ends_the_connections_and_the_listener(linked, files, scope_s, timeout_s):
    async with two_nodes(linked, files, LinkLimits(close_s=WAIT_S * 2)) as (a, _, line):
        host, port = (await a.manager.listen()).split(":")
        link = await a.manager.dial(line.address)
        await link.acknowledged()
        line.is_deaf = True
        with anyio.move_on_after(scope_s), suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await a.manager.close()
        assert await line.count_open() == 0
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port))).close()


async def test_a_closing_node_does_not_take_the_peer_that_it_dials_for_lost():
    told = []
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with Node("a") as node:
            async with NodeNetwork(
                node, secret=b"a secret of one run", on_lost=lambda *loss: told.append(loss), on_unknown=told.append
            ) as links:
                links.add_contacts({"b": f"127.0.0.1:{silent.getsockname()[1]}"})
                assert links._reach("b")  # as the first message to it does
                await asyncio.sleep(0.05)
            await asyncio.sleep(0.05)
    assert told == []


async def test_the_connections_of_many_nodes_that_have_left_are_released(linked):
    async with linked() as net:
        hub = await net.node("hub")
        many = [await net.node(f"node{number}", listen=False) for number in range(41)]
        for node in many[:-1]:
            await node.manager.dial(hub.address)
        await net.until(lambda: len(hub.manager.links) == 40)
        connections = [link.connection for link in hub.manager.links.values()]
        for node in many[:-1]:
            await node.manager.close()
        await net.until(lambda: all(each.gone for each in connections))
        await many[-1].manager.dial(hub.address)
        assert len(hub.manager._connections) == 1
