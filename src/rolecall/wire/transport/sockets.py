"""Addresses and sockets: `host:port`, the address of this machine, the limit of open files, descriptors in children.

A child that lives on with a copy of a socket would keep the port in use and the connections open after the node has
ended. In the child, each copy is replaced by /dev/null, because its number may still be known there: a close would give
the number to another file. The event loop is not told, since parent and child share its `epoll` instance.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import socket
import ssl
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, Protocol
from weakref import WeakSet

from rolecall.core.errors import ConfigError


def parse_address(address: str) -> tuple[str, int]:
    """Return host and port; raise `ConfigError` for what is no address."""
    host, colon, port = address.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if not colon or not host or not port.isascii() or not port.isdigit() or not int(port) <= 65_535:
        raise ConfigError(repr(address), "this is not a valid address", hint="Write host:port, such as 127.0.0.1:4000")
    if ":" in host and not bracketed:
        raise ConfigError(repr(address), "this is not a valid address", hint=f"Write IPv6 in brackets: [{host}]:{port}")
    return (host[1:-1] if bracketed else host), int(port)


def format_address(host: str, port: int) -> str:
    """Return what `parse_address` takes apart."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_wildcard(host: str) -> bool:
    """Return whether `host` stands for all interfaces of a machine, as 0.0.0.0 does, and so cannot be dialled."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Return whether `host` can only be reached from this machine; other names than localhost are not looked up."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False


async def accept_connection(listening: socket.socket) -> tuple[socket.socket, Any]:
    """Return the next connection, non-blocking, and its address. Unlike `sock_accept`, it loses none if cancelled."""
    loop, descriptor = asyncio.get_running_loop(), listening.fileno()
    while True:
        with suppress(BlockingIOError, InterruptedError):
            connection, address = listening.accept()
            connection.setblocking(False)
            return connection, address
        readable = asyncio.Event()
        try:
            loop.add_reader(descriptor, readable.set)
        except NotImplementedError:  # the event loop of Windows
            return await loop.sock_accept(listening)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(descriptor)


async def close_server(server: asyncio.Server) -> None:
    """Accept no more, and let the accepted connections get their protocols, through which they can be ended."""
    try:
        if isinstance(loop := asyncio.get_running_loop(), asyncio.SelectorEventLoop):
            for each in server.sockets:  # once closed, this loop's server would leave them open
                loop.remove_reader(each.fileno())
        else:
            server.close()
        for _ in range(2):  # one iteration creates the transport, and the next calls `connection_made`
            await asyncio.sleep(0)
    finally:
        server.close()


def describe_os_error(error: OSError) -> str:
    """Return why a connection failed. The resolver and TLS have error numbers of their own."""
    if isinstance(error, socket.gaierror):
        return f"the host name cannot be resolved: {str(error.strerror).lower()}"
    if isinstance(error, ssl.SSLError):
        return f"TLS: {(getattr(error, 'reason', None) or str(error)).replace('_', ' ').lower()}"
    if isinstance(error, TimeoutError):
        return str(error) or "the connection timed out"
    return os.strerror(error.errno).lower() if error.errno else str(error) or type(error).__name__


_ANYWHERE: Final = "198.51.100.1"
"""An address that is for documentation: the way there is that to the internet."""


def address_toward(host: str) -> str | None:
    """Return the address of this machine that `host` sees it at, None if there is no way there.

    For a host that is this machine, this is where others would see it. Nothing is sent, but names are looked up.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((_ANYWHERE if is_loopback(host) else host, 1))
        except OSError:
            return None
        return str(probe.getsockname()[0])


# --------------------------------------------------------------------------------------------------------- descriptors

try:
    import resource
except ImportError:  # as on Windows, which has no such limit
    _HAS_LIMITS = False
else:
    _HAS_LIMITS = True


_WANTED: Final = 65_536
"""Enough for any number of nodes. Programs that close all possible descriptors take long when the limit is 10^9."""


def raise_limit() -> None:
    """Raise the soft limit of this process, which processes that it starts inherit, to 65,536 or the hard limit."""
    if _HAS_LIMITS:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = _WANTED if hard == resource.RLIM_INFINITY else min(_WANTED, hard)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            with suppress(ValueError, OSError):  # macOS may allow less than its hard limit says
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def check_descriptors(wanted: int, purpose: str) -> None:
    """Raise `ConfigError` if this process cannot open so many files more; looks into /proc."""
    if _HAS_LIMITS and os.path.isdir("/proc/self/fd"):
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        needed = len(os.listdir("/proc/self/fd")) + wanted
        if soft != resource.RLIM_INFINITY and needed > soft:
            problem = f"they need about {needed:,} open files and sockets, and this process may have {soft:,}"
            raise ConfigError(purpose, problem, hint=f"Raise the limit: `ulimit -n {needed}`, as root if necessary")


def is_exhausted(error: BaseException) -> bool:
    """Return whether an error says that this process, or the system, can open no more files."""
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE)


def out_of_descriptors(purpose: str) -> ConfigError:
    """Return the error for it."""
    limit = f" of {resource.getrlimit(resource.RLIMIT_NOFILE)[0]:,}" if _HAS_LIMITS else ""
    return ConfigError(
        purpose, f"this process has reached its limit{limit} open files and sockets", hint="Raise it: `ulimit -n`"
    )


# ----------------------------------------------------------------------------------------------------- forked children


class SocketOwner(Protocol):
    """An object that has sockets open."""

    def descriptors(self) -> Iterable[int]:
        """Return the descriptors of its sockets; those that are closed may be among them as -1."""


_owners: WeakSet[SocketOwner] = WeakSet()


def keep_from_children(owner: SocketOwner) -> None:
    """Close the sockets of `owner` in every process that this one forks, as long as `owner` exists."""
    _owners.add(owner)


def _replace_sockets() -> None:
    if not _owners:
        return
    nothing = os.open(os.devnull, os.O_RDWR)
    for owner in list(_owners):
        for descriptor in owner.descriptors():
            if descriptor >= 0:
                os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)
    _owners.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_replace_sockets)
