"""Connections through the HTTP proxy in `HTTPS_PROXY`, by CONNECT. TLS runs inside the tunnel, from node to node.

Many machines set the variable for downloads alone, so a connection that the proxy does not carry is tried directly.
No message quotes the variable or the proxy's answer, since either may hold the password.
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import logging
import os
import re
import socket
import urllib.parse
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Final, TypeVar

from rolecall.wire.transport.sockets import describe_os_error, format_address, is_loopback, is_wildcard

logger = logging.getLogger(__name__)

T = TypeVar("T")

_TURN_S: Final = 2.0
"""How long one way is awaited while there is another; two turns fit into the first timeout of a handshake."""
_ANSWER_BYTES: Final = 16 << 10
_HINTS: Final = {
    401: "check the user and the password in HTTPS_PROXY",
    403: "ask its operator to allow CONNECT to this host and port",
    407: "give a valid user and password, as in HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT",
}


def find_proxy(host: str, port: int) -> str | None:
    """Return the URL of the proxy for an address, or None to connect directly."""
    url = os.environ.get("https_proxy", os.environ.get("HTTPS_PROXY", "")).strip()
    if not url or is_loopback(host) or is_wildcard(host):
        return None
    excluded = os.environ.get("no_proxy", os.environ.get("NO_PROXY", "")).lower()
    return None if any(_covers(entry, host.lower(), port) for entry in excluded.replace(",", " ").split()) else url


def _covers(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY covers an address; unlike urllib, this understands networks."""
    entry = entry.removesuffix(f":{port}").strip("[]")
    with suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    return entry == "*" or f".{host.rstrip('.')}".endswith(f".{entry.strip('*.')}")


async def connect_through(url: str, host: str, port: int, start: Callable[[socket.socket], Awaitable[T]]) -> T:
    """Return what `start` makes of a socket that leads to an address; raise `OSError` if there is no way."""
    address = format_address(host, port)
    tunnel = asyncio.create_task(_open_tunnel(url, address))
    direct: socket.socket | None = None
    try:
        if not (await asyncio.wait([tunnel], timeout=_TURN_S))[0]:
            with suppress(OSError):
                direct = await asyncio.wait_for(_open_socket(host, port), _TURN_S)
        if direct is None:
            return await start((await tunnel).dup())
        problem = f"the proxy in HTTPS_PROXY has not answered within {_TURN_S:g} s"
    except OSError as error:
        problem = describe_os_error(error)
        if tunnel.exception() is None:
            problem = f"TLS through the proxy in HTTPS_PROXY failed, as it does if the proxy inspects it ({problem})"
        try:
            direct = await asyncio.wait_for(_open_socket(host, port), _TURN_S)
        except OSError as second:
            kind = ConnectionRefusedError if isinstance(second, ConnectionRefusedError) else OSError
            raise kind(f"{problem}; without the proxy: {describe_os_error(second)}") from None
    finally:
        if not tunnel.cancel() and not tunnel.cancelled() and tunnel.exception() is None:
            tunnel.result().close()
    started = await start(direct)
    _warn_once(address, problem)
    return started


@lru_cache(maxsize=1024)
def _warn_once(address: str, problem: str) -> None:
    logger.warning("%s: connected directly, because %s. Add the host to NO_PROXY to skip the proxy.", address, problem)


def _parse(url: str) -> tuple[str, int, str]:
    """Return the host and the port of a proxy, and the header with its credentials, if any."""
    with suppress(ValueError):
        parts = urllib.parse.urlsplit(url if "://" in url else f"http://{url}")
        # After a "/", "?" or "#" in a password, the credentials would pass for the host.
        if parts.scheme == "http" and parts.hostname and url.count("@") == parts.netloc.count("@"):
            login = urllib.parse.unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            header = f"Proxy-Authorization: Basic {base64.b64encode(login).decode()}\r\n" if parts.username else ""
            return parts.hostname, parts.port or 80, header
    raise OSError("HTTPS_PROXY is not http://[USER:PASSWORD@]HOST:PORT, with special characters percent-encoded")


async def _open_tunnel(url: str, address: str) -> socket.socket:
    host, port, login = _parse(url)
    proxy = f"the proxy {format_address(host, port)}"
    if not re.fullmatch(r"[!-~]+", address):
        raise OSError(f"{proxy} needs a host name in ASCII, without spaces")
    try:
        with await _open_socket(host, port) as connection:
            status = await _ask(connection, f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{login}\r\n")
            if 200 <= status < 300:
                return connection.dup()
    except OSError as error:
        raise OSError(f"{proxy} cannot be used: {describe_os_error(error)}") from None
    raise OSError(f"{proxy} answered {status}: {_HINTS.get(status, 'it could not connect to this address')}")


async def _ask(connection: socket.socket, request: str) -> int:
    """Return the status of the answer. Nothing follows its header, since the client speaks first in TLS."""
    loop, answer = asyncio.get_running_loop(), b""
    await loop.sock_sendall(connection, request.encode())
    while len(answer) < _ANSWER_BYTES and (received := await loop.sock_recv(connection, 4096)):
        answer += received
        if found := re.match(rb"HTTP/1\.\d (\d{3}).*?\n\r?\n", answer, re.DOTALL):
            return int(found[1])
    raise OSError("it did not answer CONNECT with HTTP")


async def _open_socket(host: str, port: int) -> socket.socket:
    loop, failure = asyncio.get_running_loop(), OSError("the host name is not valid")
    with suppress(UnicodeError):
        for family, kind, _, _, address in await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
            try:
                with socket.socket(family, kind) as connection:  # closed on cancellation too
                    connection.setblocking(False)
                    await loop.sock_connect(connection, address)
                    return connection.dup()
            except OSError as error:
                failure = error
    raise failure
