"""Who may use the control service: certificates and secrets, with real connections."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import Any

import anyio
import pytest

from rolecall.app.node_role import NodeRole
from rolecall.control.client import connect
from rolecall.control.service import Admission, ControlService, LogBuffer
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.engines.handle import ControlHandle
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport.certificates import create_authority, issue
from rolecall.wire.transport.identity import LinkRefused, NodeIdentity, TlsFiles, Unreachable, new_secret, tls_context

SECRET = new_secret()


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    create_authority(folder)
    for name in ("a", "b", "conductor", "manager"):
        issue(folder, name)
    return folder


def node(certs: Path, refused: list[tuple[str, str]], *, name: str = "a", secret: bytes | None = None) -> LinkManager:
    """Return what listens for a node that says it is `a`."""
    manager = LinkManager(
        NodeIdentity(name, 7),
        secret=secret,
        tls=TlsFiles.in_directory(certs, name),
        on_link=lambda link: None,
        on_lost=lambda peer, reason: None,
    )
    admission = Admission(secret, lambda who, why: refused.append((who, why)))
    nodes: list[str] = ["a"]
    handle = ControlHandle(lambda: None, lambda: nodes, unused, observers=[], stop=anyio.Event())
    manager.services.append(ControlService("a", lambda: handle, LogBuffer(), admission))
    manager.check_request = admission.check
    return manager


def unused(name: str) -> NodeRole:
    raise AssertionError(name)


async def context(certs: Path, name: str) -> ssl.SSLContext:
    return await asyncio.to_thread(tls_context, TlsFiles.in_directory(certs, name))


@pytest.mark.parametrize("name", ["conductor", "manager"])
async def test_these_certificates_open_it(certs: Path, name: str) -> None:
    refused: list[Any] = []
    async with node(certs, refused) as manager:
        address = await manager.listen()
        async with connect(address, tls=await context(certs, name)) as client:
            assert client.nodes == ["a"]
            await client.stop()
    assert refused == []


async def test_that_of_another_node_does_not(certs: Path) -> None:
    refused: list[tuple[str, str]] = []
    async with node(certs, refused) as manager:
        address = await manager.listen()
        async with connect(address, tls=await context(certs, "b")) as client:
            with pytest.raises(ConfigError, match=r"The certificate of 'b' is not accepted by this service"):
                await client.stop()
    [(who, why)] = refused
    assert who.startswith("127.0.0.1:")
    assert "use that of conductor or manager" in why


async def test_a_certificate_does_without_a_secret_only_where_there_is_none(certs: Path) -> None:
    refused: list[tuple[str, str]] = []
    async with node(certs, refused, secret=SECRET) as manager:
        address = await manager.listen()
        tls = await context(certs, "manager")
        async with connect(address, tls=tls) as client:
            with pytest.raises(RolecallError, match="no valid 'rolecall-proof'"):
                await client.stop()
        async with connect(address, tls=tls, secret=SECRET) as client:
            await client.stop()
    assert len(refused) == 1


async def test_who_says_it_is_another_node_is_found_out(certs: Path) -> None:
    async with node(certs, [], name="b") as manager:
        address = await manager.listen()
        with pytest.raises(LinkRefused, match="it claims to be node 'a', but its certificate has another name"):
            async with connect(address, tls=await context(certs, "manager")):
                pass


async def test_a_foreign_authority_is_not_believed(certs: Path, tmp_path: Path) -> None:
    def foreign() -> ssl.SSLContext:
        create_authority(tmp_path)
        return tls_context(issue(tmp_path, "manager"))

    async with node(certs, []) as manager:
        address = await manager.listen()
        with pytest.raises(LinkRefused, match="the certificate of the remote node is not acceptable"):
            async with connect(address, tls=await asyncio.to_thread(foreign)):
                pass


async def test_who_says_nothing_is_given_up() -> None:
    accepted: list[Any] = []
    server = await asyncio.start_server(lambda reader, writer: accepted.append((reader, writer)), "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    with pytest.raises(Unreachable, match="no node could be reached"):
        async with connect(f"{host}:{port}", timeout_s=0.05):
            pass
    for _, writer in accepted:
        writer.close()
    server.close()
    await server.wait_closed()


async def test_a_request_that_is_too_long_is_refused(certs: Path) -> None:
    async with node(certs, []) as manager:
        address = await manager.listen()
        async with connect(address, tls=await context(certs, "manager")) as client:
            with pytest.raises(RolecallError):
                await client.stop("x" * 5_000_000)
            await client.stop()
