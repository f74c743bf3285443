"""Revocation, expiry and renewal on real links; each node has a directory of its own."""

from __future__ import annotations

import asyncio
import shutil
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rolecall.errors import ConfigError
from rolecall.wire import LinkLimits, create_authority, issue
from rolecall.wire.link import trust
from rolecall.wire.link.frames import ReplyFrame, RevocationsFrame
from rolecall.wire.transport.certificates import revoke
from rolecall.wire.transport.identity import LinkRefused, TlsFiles

pytestmark = pytest.mark.every_loop


@pytest.fixture
def hub(tmp_path):
    create_authority(tmp_path / "hub")
    issue(tmp_path / "hub", "hub")
    for name in "abc":
        install(tmp_path / "hub", name, days=10 if name == "a" else 397)
    return tmp_path / "hub"


def install(hub, name, **options):
    files, site = issue(hub, name, **options), hub.with_name(name)
    site.mkdir(exist_ok=True)
    shutil.copy(files.authority, site)
    for path in (files.key, files.certificate):
        path.replace(site / path.name)


async def start(net, hub, name):
    tls = TlsFiles.in_directory(hub.with_name(name), name)
    return await net.node(name, tls=tls, secret=None, limits=LinkLimits(heartbeat_s=0.01))


def advance(monkeypatch, days):
    monkeypatch.setattr(trust, "time", SimpleNamespace(**vars(time) | {"time": lambda: time.time() + days * 86_400}))


async def test_revocation_ends_a_link_between_two_sites(linked, hub):
    async with linked() as net:
        center, a, b = [await start(net, hub, name) for name in ("hub", "a", "b")]
        await b.manager.dial(center.address)
        await b.manager.dial(a.address)
        await asyncio.to_thread(revoke, hub, ["a"])
        await net.until(lambda: a.lost and b.lost)
        assert b.lost == [("a", "the certificate of 'a' has been revoked")]
        assert list(b.manager.links) == ["hub"]
        with pytest.raises(LinkRefused, match="has been revoked"):
            await a.manager.dial(center.address)


@pytest.mark.parametrize("is_writable", [True, False])
async def test_a_late_node_gets_the_list_and_keeps_it(linked, hub, monkeypatch, caplog, is_writable):
    await asyncio.to_thread(revoke, hub, ["a"])
    if not is_writable:  # permissions do not stop root
        monkeypatch.setattr(trust.RevocationList, "save", Mock(side_effect=PermissionError))
    async with linked() as net:
        center, b = await start(net, hub, "hub"), await start(net, hub, "b")
        await b.manager.dial(center.address)
        await net.until((hub.with_name("b") / "ca.crl").exists if is_writable else lambda: "be saved" in caplog.text)
    async with linked() as net:
        a, b = await start(net, hub, "a"), await start(net, hub, "b")
        for one, other in ((a, b), (b, a)):
            with pytest.raises(LinkRefused, match="the certificate of 'a' has been revoked"):
                await one.manager.dial(other.address)


async def test_older_foreign_and_damaged_lists_change_nothing(linked, hub, caplog):
    def prepare():
        create_authority(other := hub.with_name("other"))
        issue(other, "b")
        for directory, name in ((other, "b"), (hub, "c"), (hub, "a")):
            revoke(directory, [name])
            yield (directory / "ca.crl").read_bytes()

    *lists, newest = await asyncio.to_thread(list, prepare())
    async with linked() as net:
        center, a, b = [await start(net, hub, name) for name in ("hub", "a", "b")]
        link = await b.manager.dial(center.address)
        for content in (*lists, b"\x30junk"):
            link.send(RevocationsFrame(content))
        await net.until(lambda: "not a numbered revocation list" in caplog.text)
        assert "not signed by the authority" in caplog.text
        with pytest.raises(LinkRefused, match="revoked"):
            await a.manager.dial(center.address)
    assert (hub / "ca.crl").read_bytes() == newest


async def test_a_node_does_not_start_with_a_damaged_list(linked, hub):
    (hub / "ca.crl").write_text("damaged")
    async with linked() as net:
        with pytest.raises(ConfigError, match=r"ca\.crl: this is not"):
            await start(net, hub, "hub")


async def test_expiry_is_announced_and_then_ends_the_link(linked, hub, monkeypatch, caplog):
    async with linked() as net:
        a, b = await start(net, hub, "a"), await start(net, hub, "b")
        await b.manager.dial(a.address)
        assert "expires" not in caplog.text
        advance(monkeypatch, 9.5)
        await net.until(lambda: all(f"{node}: the certificate of 'a' expires on" in caplog.text for node in "ab"))
        assert not b.lost
        advance(monkeypatch, 10.1)
        await net.until(lambda: a.lost and b.lost)
        assert "the certificate of 'a' expired on" in b.lost[0][1]
        assert caplog.text.count("expires on") == 2


@pytest.mark.parametrize("dials", [True, False])
async def test_a_renewed_certificate_keeps_the_link_and_its_messages(linked, hub, monkeypatch, dials):
    async with linked() as net:
        a, b = await start(net, hub, "a"), await start(net, hub, "b")
        await (a.manager.dial(b.address) if dials else b.manager.dial(a.address))
        await net.until(lambda: a.met and b.met)
        await asyncio.to_thread(install, hub, "a")
        sent = []
        while b.link("a").connection_number == 0:
            sent.append(ReplyFrame(len(sent)))
            a.link("b").send(sent[-1])
            await asyncio.sleep(0.001)
        advance(monkeypatch, 11)
        await b.manager.trust.refresh()
        await net.until(lambda: len(b.frames) >= len(sent))
        assert b.frames == sent
        assert not a.lost and not b.lost


async def test_an_unusable_renewal_leaves_the_old_certificate_in_use(linked, hub, caplog):
    async with linked() as net:
        a, b = await start(net, hub, "a"), await start(net, hub, "b")
        hub.with_name("b").joinpath("b.pem").write_text("damaged")
        await asyncio.to_thread(install, hub, "a", now=datetime.now(UTC) + timedelta(days=1))
        await net.until(lambda: "b.pem: it cannot be used" in caplog.text and "not valid before" in caplog.text)
        assert (await a.manager.dial(b.address)).peer.name == "b"
