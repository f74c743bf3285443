"""`HTTPS_PROXY`, with a real tinyproxy. The host `127.1` is this machine, but is not recognized as loopback."""

from __future__ import annotations

import base64
import shutil
import socket
import subprocess

import pytest

from rolecall.engines.handle import LIMITS
from rolecall.wire import LinkLimits, create_authority, issue
from rolecall.wire.link.frames import ReplyFrame
from rolecall.wire.transport import proxy
from rolecall.wire.transport.identity import Unreachable

from ...ports import choose_port

pytestmark = pytest.mark.every_loop

PROXY_SOURCE = "127.0.0.7"


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(proxy, "_TURN_S", 60)  # a loaded machine must not change the way


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    create_authority(folder := tmp_path_factory.mktemp("certs"))
    return {name: issue(folder, name) for name in "ab"}


@pytest.fixture(scope="module")
def tinyproxy(tmp_path_factory):
    if shutil.which("tinyproxy") is None:
        pytest.skip("needs Debian's tinyproxy-bin")
    port, config = choose_port(), tmp_path_factory.mktemp("proxy") / "config"
    config.write_text(f"Port {port}\nListen 127.0.0.1\nBind {PROXY_SOURCE}\nBasicAuth alice s3cret\nTimeout 600\n")
    with subprocess.Popen(["tinyproxy", "-d", "-c", config], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any("Accepting connections" in line for line in process.stdout)
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


async def find_source(linked, files, host="127.1", limits=LIMITS):
    """Send a message over a link that has to reconnect; return where the receiver saw it come from."""
    async with linked() as net:
        a = await net.node("a", tls=files["a"], limits=limits)
        b = await net.node("b", tls=files["b"], limits=LinkLimits(shared_memory=None))
        link = await a.manager.dial(b.address.replace("127.0.0.1", host))
        link.connection_lost("cut by the test")
        link.send(ReplyFrame(1), [payload := bytes(range(256)) * 8_000])
        await net.until(lambda: b.received)
        assert b.received == [(ReplyFrame(1), [payload])]
        return b.link("a").connection.remote.partition(":")[0]


@pytest.mark.integration
async def test_only_remote_links_of_standing_nodes_use_the_proxy(linked, files, tinyproxy, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", f"http://alice:s%33cret@{tinyproxy}/")
    assert await find_source(linked, files) == PROXY_SOURCE
    assert await find_source(linked, files, host="127.0.0.1") == "127.0.0.1"
    assert await find_source(linked, files, limits=LinkLimits()) == "127.0.0.1"  # as workers have them


@pytest.mark.integration
@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("{proxy}", "answered 407: give a valid user"),
        ("http://alice:s3cret2@{proxy}", "answered 40[17]: .*password"),
        ("http://alice:s3cret@{proxy}", r"answered 50\d: it could not connect"),
        ("http://alice:s3cret@127.0.0.1:{closed}", "cannot be used: connection refused"),
        ("http://alice:s3cret/@{proxy}", "percent-encoded"),
        ("socks5://alice:s3cret@{proxy}", "is not http://"),
    ],
)
async def test_errors_name_the_cause_and_no_credentials(
    linked, files, tinyproxy, closed_port, monkeypatch, caplog, url, message
):
    caplog.set_level("DEBUG")
    monkeypatch.setenv("HTTPS_PROXY", url.format(proxy=tinyproxy, closed=closed_port))
    async with linked() as net:
        a = await net.node("a", tls=files["a"], limits=LIMITS)
        with pytest.raises(Unreachable, match=f"{message}.*without the proxy: connection refused") as raised:
            await a.manager.dial(f"127.1:{closed_port}", attempts=1)
    for secret in ("alice", "s3cret", base64.b64encode(b"alice:s3cret").decode()):
        assert secret not in f"{raised.value}{caplog.text}"


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_reachable_node_stays_reachable_with_a_useless_proxy(linked, files, monkeypatch, caplog, is_silent):
    with socket.socket() as useless:
        useless.bind(("127.0.0.1", 0))
        if is_silent:
            useless.listen()
            monkeypatch.setattr(proxy, "_TURN_S", 0.2)
        monkeypatch.setenv("HTTPS_PROXY", f"127.0.0.1:{useless.getsockname()[1]}")
        assert await find_source(linked, files) == "127.0.0.1"
    assert caplog.text.count("connected directly, because the proxy") == 1


@pytest.mark.parametrize(
    ("excluded", "direct", "proxied"),
    [
        ("", "localhost", "hub"),
        ("other, Example.org", "hub.example.org", "badexample.org"),
        (".example.org", "example.org", "example.org.uk"),
        ("hub:4000,lab:1", "hub", "lab"),
        ("10.0.0.0/8", "10.1.2.3", "11.1.2.3"),
        ("[fd00::1]:4000", "fd00::1", "fd00::2"),
    ],
)
def test_no_proxy(monkeypatch, excluded, direct, proxied):
    monkeypatch.setenv("https_proxy", "http://proxy:1")
    monkeypatch.setenv("NO_PROXY", excluded)
    assert (proxy.find_proxy(direct, 4000), proxy.find_proxy(proxied, 4000)) == (None, "http://proxy:1")
    monkeypatch.setenv("no_proxy", "*")
    assert proxy.find_proxy(proxied, 4000) is None


async def test_a_malformed_host_name_is_reported(linked, files):
    async with linked() as net:
        a = await net.node("a", tls=files["a"])
        with pytest.raises(Unreachable, match=r"host name cannot be resolved.*spelling"):
            await a.manager.dial("two..dots:4000", attempts=1)
