"""A listener that closes leaves no connection open."""

from __future__ import annotations

import asyncio
import gc
import socket
import ssl
import warnings
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest

from rolecall.wire.transport.grpc import Listener


@pytest.mark.parametrize("iterations", range(6))
def test_a_connection_that_arrives_as_it_closes_is_ended(iterations):
    async def main(client):
        listener = Listener(lambda connection: asyncio.sleep(0), tls=None, connections=10, handshake_s=5)
        host, _, port = (await listener.start("127.0.0.1", 0)).rpartition(":")
        client.connect((host, int(port)))
        for _ in range(iterations):  # asyncio takes several to accept it
            await asyncio.sleep(0)
        await listener.close()

    with socket.socket() as client:
        asyncio.run(main(client))
        gc.collect()  # an open transport warns now
        client.settimeout(5)
        with suppress(ConnectionResetError):
            while client.recv(4096):  # it times out if the connection is still open
                pass


@pytest.mark.every_loop
@pytest.mark.parametrize("iterations", range(6))
async def test_a_tls_connection_that_arrives_as_it_closes_is_closed_without_the_collector(iterations):
    trust = SimpleNamespace(context=lambda listens: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    listener = Listener(lambda connection: asyncio.sleep(0), tls=trust, connections=10, handshake_s=5)
    host, _, port = (await listener.start("127.0.0.1", 0)).rpartition(":")
    await asyncio.sleep(0)
    with socket.socket() as client, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        client.connect((host, int(port)))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await listener.close()
        await asyncio.sleep(0.01)
        gc.collect()
        client.setblocking(False)
        with suppress(ConnectionResetError):
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 4096), 5) == b""
    assert [str(each.message) for each in caught] == []


@pytest.mark.every_loop
async def test_waiting_tls_connections_are_accepted_together():
    accepted, context = [], ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trust = SimpleNamespace(context=lambda listens: accepted.append(listens) or context)
    listener = Listener(lambda connection: asyncio.sleep(0), tls=trust, connections=50, handshake_s=5)
    host, _, port = (await listener.start("127.0.0.1", 0)).rpartition(":")
    await asyncio.sleep(0)
    with ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(socket.create_connection((host, int(port))))
        for _ in range(5):  # fewer iterations than connections
            await asyncio.sleep(0)
        count = len(accepted)
        await listener.close()
    assert count == 20


@pytest.mark.every_loop
@pytest.mark.parametrize("iterations", range(6))
async def test_a_plain_connection_that_arrives_as_it_closes_is_ended_while_the_loop_runs(iterations):
    listener = Listener(lambda connection: asyncio.sleep(0), tls=None, connections=10, handshake_s=5)
    host, _, port = (await listener.start("127.0.0.1", 0)).rpartition(":")
    with socket.create_connection((host, int(port))) as client:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await listener.close()
        client.setblocking(False)
        with suppress(ConnectionResetError):
            async with asyncio.timeout(5):  # which passes if the connection is still open
                while await asyncio.get_running_loop().sock_recv(client, 4096):
                    pass
