"""Port forwarding through the API server, the only route from a user's machine to a pod."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any, Final

import aiohttp
import anyio

from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.kubernetes.api import KubernetesApi
from rolecall.wire.transport.sockets import close_server, format_address

logger = logging.getLogger(__name__)

_PROTOCOL: Final = "v4.channel.k8s.io"
"""Each message starts with its channel: 0 for data, 1 for errors. The first of each channel only repeats the port."""
_DATA: Final = b"\0"
_CHUNK_BYTES: Final = 256 << 10
_CONNECT_S: Final = 30.0
_KEEPALIVE_S: Final = 20.0  # load balancers in front of API servers drop connections that are idle for a minute
_CLOSE_S: Final = 1.0
_BROKEN: Final = (aiohttp.ClientError, OSError)


@asynccontextmanager
async def forward(api: KubernetesApi, pod: str, port: int) -> AsyncIterator[str]:
    """Yield an address on this machine's loopback whose connections reach `port` on the loopback of a pod.

    A connection is closed if the pod is gone or does not listen. The protocol has no half-closed connections.

    Raises:
        ConfigError: the user may not forward ports.
    """
    with suppress(*_BROKEN):  # a refusal would otherwise look like a pod that does not listen yet
        await _close(await _open_stream(api, pod, port))
    relays: set[asyncio.Task[None]] = set()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await _relay(await _open_stream(api, pod, port), reader, writer)
            writer.close()
            await writer.wait_closed()
        except (*_BROKEN, ConfigError) as error:
            logger.debug("forwarding to %s:%d ended: %s", pod, port, error)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(relay(reader, writer))
        relays.add(task)
        task.add_done_callback(relays.discard)
        task.add_done_callback(lambda _: _abort(writer))

    server = await asyncio.start_server(accept, "127.0.0.1", 0, limit=_CHUNK_BYTES)
    try:
        yield format_address(*server.sockets[0].getsockname()[:2])
    finally:
        with anyio.CancelScope(shield=True):
            await close_server(server)
        await _cancel(relays)


async def _open_stream(api: KubernetesApi, pod: str, port: int) -> aiohttp.ClientWebSocketResponse:
    if await api.get("Pod", pod) is None:  # this also renews expired credentials
        raise ConnectionError("the pod is gone")
    # The library's WsApiClient would need a second session, and ignores the kubeconfig's proxy and server name.
    client: Any = api.client
    token = await client.configuration.get_api_key_with_prefix("BearerToken")
    rest, host = client.rest_client, client.configuration.host.rstrip("/")
    session: aiohttp.ClientSession = rest.pool_manager
    try:
        async with asyncio.timeout(_CONNECT_S):
            return await session.ws_connect(
                f"{host}/api/v1/namespaces/{api.namespace}/pods/{pod}/portforward",
                params={"ports": port},
                protocols=[_PROTOCOL],
                headers={"Authorization": token.strip()} if token else {},
                proxy=rest.proxy,
                proxy_headers=rest.proxy_headers,
                server_hostname=rest.server_hostname,
            )
    except aiohttp.WSServerHandshakeError as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        raise ConfigError(
            f"namespace {api.namespace!r}",
            f"you may not forward a port to the pod {pod}",
            hint="Ask the cluster's administrator for the rights get and create on pods/portforward",
        ) from None


async def _relay(
    stream: aiohttp.ClientWebSocketResponse, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Copy in both directions until either side closes. Each direction reads only as fast as it can write."""

    async def send() -> None:
        while data := await reader.read(_CHUNK_BYTES):
            await stream.send_bytes(_DATA + data)

    async def receive() -> None:
        opened: set[bytes] = set()
        async for message in stream:
            if message.type is not aiohttp.WSMsgType.BINARY:
                raise ConnectionError(message.data)
            channel, data = message.data[:1], message.data[1:]
            if channel not in opened:
                opened.add(channel)
            elif channel == _DATA:
                writer.write(data)
                await writer.drain()
            elif data:
                raise ConnectionError(data.decode(errors="replace"))

    async def keep_alive() -> None:
        # Not aiohttp's heartbeat, which would take a slow reader for a dead peer.
        with suppress(*_BROKEN):
            while True:
                await asyncio.sleep(_KEEPALIVE_S)
                await stream.send_bytes(b"")

    copying = [asyncio.create_task(send()), asyncio.create_task(receive())]
    tasks = [*copying, asyncio.create_task(keep_alive())]
    try:
        done, _ = await asyncio.wait(copying, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await _cancel(tasks)
        await _close(stream)


def _abort(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing() or writer.transport.get_write_buffer_size():
        writer.transport.abort()


async def _close(stream: aiohttp.ClientWebSocketResponse) -> None:
    with anyio.move_on_after(_CLOSE_S, shield=True):
        await stream.close()


async def _cancel(tasks: Iterable[asyncio.Task[None]]) -> None:
    cancelled = list(tasks)
    for task in cancelled:
        task.cancel()
    with anyio.CancelScope(shield=True):
        await asyncio.gather(*cancelled, return_exceptions=True)
