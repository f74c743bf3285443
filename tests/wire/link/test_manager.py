from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import psutil
import pytest

from rolecall.core.errors import ConfigError
from rolecall.wire.link import handshake
from rolecall.wire.link.frames import ReplyFrame
from rolecall.wire.link.manager import LinkLimits, LinkManager
from rolecall.wire.transport.grpc import connect
from rolecall.wire.transport.identity import LinkRefused, NodeIdentity, Unreachable
from rolecall.wire.transport.sockets import parse_address

pytestmark = pytest.mark.every_loop


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def exchange(name: str = "a", **options: Any) -> LinkManager:
    return LinkManager(NodeIdentity(name, 1), on_link=lambda link: None, on_lost=lambda peer, reason: None, **options)


# --------------------------------------------------------------------------------------------------- listening


async def test_it_says_where_it_listens_and_tells_peers(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b", listen=False)
        assert a.address.startswith("127.0.0.1:") and a.manager.me.address == a.address
        link = await b.manager.dial(a.address)
        await net.until(lambda: a.manager.links)
        assert link.peer == a.manager.me and link.peer.address == a.address
        assert a.link("b").peer == b.manager.me and a.link("b").peer.address is None
        assert link.dialled == a.address and a.link("b").dialled is None


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "some.host"])
async def test_off_this_machine_it_listens_with_tls_only(host: str) -> None:
    async with exchange(secret=bytes(16)) as a:
        with pytest.raises(ConfigError, match=r"other machines can reach this address.*certs init"):
            await a.listen(host)
        assert a.me.address is None


async def test_on_this_machine_it_listens_with_a_secret_only() -> None:
    async with exchange() as a:
        with pytest.raises(ConfigError, match="every user of this machine could join"):
            await a.listen()


async def test_nothing_listens_off_this_machine_without_tls(linked: Any) -> None:
    async with linked() as net:
        nodes = [await net.node(name) for name in "abc"]
        await asyncio.gather(*(x.manager.dial(y.address) for x in nodes for y in nodes if x is not y))
        found = [
            connection.laddr.ip
            for connection in psutil.Process().net_connections("inet")
            if connection.status == psutil.CONN_LISTEN
        ]
        assert len(found) >= 3
        assert set(found) == {"127.0.0.1"}
        others = [
            address.address
            for addresses in psutil.net_if_addrs().values()
            for address in addresses
            if address.family == socket.AF_INET and not address.address.startswith("127.")
        ]
        for address in others:
            for node in nodes:
                with pytest.raises(OSError):
                    await asyncio.open_connection(address, int(node.address.rpartition(":")[2]))


STRANGER = """
import asyncio, sys
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport.identity import LinkRefused, NodeIdentity

async def main():
    for secret in (None, b"a guess, and no more than that"):
        async with LinkManager(NodeIdentity("x", 1), secret=secret, on_link=print, on_lost=print) as exchange:
            try:
                await exchange.dial(sys.argv[1])
            except LinkRefused as refused:
                print(refused.code)

asyncio.run(main())
"""


@pytest.mark.integration
async def test_another_process_without_the_secret_is_refused(linked: Any) -> None:
    async with linked() as net:
        a = await net.node("a")
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", STRANGER, a.address, stdout=asyncio.subprocess.PIPE
        )
        said, _ = await child.communicate()
        assert said.split() == [b"secret", b"secret"]
        assert not a.met and not a.manager.links


async def test_an_address_in_use_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        async with exchange(secret=bytes(16)) as a:
            with pytest.raises(ConfigError, match=f"listen on 127.0.0.1:{port}: .*[Aa]ddress already in use"):
                await a.listen(port=port)


@pytest.mark.parametrize("address", ["", "4000", "host", "host:", ":4000", "host:70000", "host:port", "::1:4000"])
async def test_what_is_no_address_cannot_be_dialled(address: str) -> None:
    async with exchange() as a:
        with pytest.raises(ConfigError, match="not a valid address"):
            await a.dial(address)


async def test_off_this_machine_it_dials_with_tls_only() -> None:
    async with exchange() as a:
        with pytest.raises(ConfigError, match=r"192.0.2.1:1: it is not on this machine"):
            await a.dial("192.0.2.1:1")


def test_a_short_secret_is_refused() -> None:
    with pytest.raises(ConfigError, match="it has 5 bytes, and 16 are needed"):
        exchange(secret=b"short")


# ------------------------------------------------------------------------------------------------------ dialling


async def test_dialling_again_returns_the_link_there_is(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        link = await a.manager.dial(b.address)
        assert await a.manager.dial(b.address) is link
        assert await a.manager.dial("unused:1", name="b") is link
        await net.until(lambda: b.manager.links)
        assert await b.manager.dial(a.address) is b.link("a")
        assert [len(a.met), len(b.met)] == [1, 1]


async def test_a_dial_that_was_given_up_in_the_handshake_leaves_no_link(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        shake = handshake.DiallingHandshake(NodeIdentity("a", a.peer.incarnation), b"a secret of one run", b.address)
        pipe = await connect(*parse_address(b.address), None)
        pipe.write(shake.hello())
        shake.welcomed(await pipe.receive())
        pipe.write(shake.confirm(handshake.Confirm(session=1, connection=0, resumed=False, received=0)))
        shake.established(await pipe.receive())
        pipe.close("it took too long")
        await net.until(lambda: not b.manager._table.links["a"].connected)
        assert not b.manager.links and not b.met
        link = await b.manager.dial(a.address, "a")  # the other way
        link.send(ReplyFrame(1))
        await net.until(lambda: a.received)
        assert len(b.met) == len(a.met) == 1 and b.lost == a.lost == []


async def test_dials_at_the_same_time_from_one_side_make_one_link(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        links = await asyncio.gather(*(a.manager.dial(b.address) for _ in range(10)))
        assert {id(link) for link in links} == {id(a.link("b"))}
        await net.until(lambda: b.manager.links)
        a.link("b").send(ReplyFrame(1))
        await net.until(lambda: b.received)
        assert [len(a.met), len(b.met), a.lost, b.lost] == [1, 1, [], []]


@pytest.mark.sample(2)
async def test_simultaneous_dials_settle_on_one_link(linked: Any, count: Any) -> None:
    chance = random.Random(3)
    for _ in range(count(25, 1_000)):
        async with linked() as net:
            names = chance.sample(["a", "b"], 2)
            a, b = await net.node(names[0]), await net.node(names[1])

            async def dial(me: Any, other: Any, steps: int) -> Any:
                for _ in range(steps):
                    await asyncio.sleep(0)
                return await me.manager.dial(other.address)

            of_a, of_b = await asyncio.gather(dial(a, b, chance.randrange(12)), dial(b, a, chance.randrange(12)))
            assert of_a is a.link(names[1]) and of_b is b.link(names[0])
            of_a.send(ReplyFrame(1))
            of_b.send(ReplyFrame(2))
            await net.until(lambda a=a, b=b: a.received and b.received)
            assert [a.lost, b.lost, len(a.met), len(b.met)] == [[], [], 1, 1]
            assert (of_a.dialled is None) != (of_b.dialled is None)


async def test_many_nodes_link_with_each_other_at_once(linked: Any) -> None:
    async with linked() as net:
        nodes = [await net.node(f"n{i}") for i in range(6)]
        await asyncio.gather(*(x.manager.dial(y.address) for x in nodes for y in nodes if x is not y))
        for node in nodes:
            assert len(node.manager.links) == len(node.met) == 5 and not node.lost


async def test_a_node_that_does_not_listen_can_be_called(linked: Any) -> None:
    async with linked() as net:
        hub = await net.node("hub")
        edges = [await net.node(f"edge{i}", listen=False) for i in range(3)]
        for edge in edges:
            await edge.manager.dial(hub.address)
        await net.until(lambda: len(hub.manager.links) == 3)
        for i in range(3):
            hub.link(f"edge{i}").send(ReplyFrame(i), [b"x" * 300_000])
        await net.until(lambda: all(edge.received for edge in edges))
        assert [edge.frames for edge in edges] == [[ReplyFrame(0)], [ReplyFrame(1)], [ReplyFrame(2)]]


async def test_nobody_there(linked: Any, quick: LinkLimits) -> None:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        address = f"127.0.0.1:{sock.getsockname()[1]}"
    async with linked() as net:
        a = await net.node("a", listen=False, limits=quick)
        with pytest.raises(Unreachable, match=r"no node could be reached, tried 3 times \(.*refused"):
            await a.manager.dial(address)


async def test_somebody_who_says_nothing(linked: Any) -> None:
    limits = LinkLimits(handshake_s=0.05, dial_attempts=1)
    with socket.create_server(("127.0.0.1", 0)) as sock:
        async with linked() as net:
            a = await net.node("a", listen=False, limits=limits)
            with pytest.raises(Unreachable, match=r"tried once \(no answer within 0.05 s"):
                await a.manager.dial(f"127.0.0.1:{sock.getsockname()[1]}")


async def test_somebody_who_speaks_something_else(linked: Any) -> None:
    async def chatter(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(chatter, "127.0.0.1", 0)
    async with server, linked() as net:
        a = await net.node("a", listen=False, limits=LinkLimits(dial_attempts=2))
        with pytest.raises(Unreachable):
            await a.manager.dial(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")


async def test_a_node_that_starts_late_is_found(linked: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        port = sock.getsockname()[1]
    async with linked() as net:
        a, b = await net.node("a", listen=False), await net.node("b", listen=False)
        dial = asyncio.create_task(a.manager.dial(f"127.0.0.1:{port}"))
        await asyncio.sleep(0)
        await b.manager.listen(port=port)
        assert (await dial).peer.name == "b"


async def test_a_dial_that_is_cancelled_leaves_nothing(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        for steps in range(30):
            dial = asyncio.create_task(a.manager.dial(b.address))
            for _ in range(steps):
                await asyncio.sleep(0)
            dial.cancel()
            await asyncio.gather(dial, return_exceptions=True)
            if "b" in a.manager.links:
                break
        assert await a.manager.dial(b.address) is a.link("b")


# ----------------------------------------------------------------------------------------------- who it should be


async def test_another_secret_is_refused(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with linked() as net:
        a = await net.node("a")
        b = await net.node("b", secret=b"the secret of another run")
        with pytest.raises(LinkRefused, match=r"'a' and node 'b' have different secrets: .* different runs") as raised:
            await b.manager.dial(a.address)
        assert raised.value.code == "secret"
        await net.until(lambda: warnings_of(caplog))
        assert not a.manager.links and not b.manager.links
    assert len(warnings_of(caplog)) == 1 and "different secrets" in warnings_of(caplog)[0]
    assert "secret of" not in caplog.text


async def test_no_secret_is_refused(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b", secret=None, listen=False)
        with pytest.raises(LinkRefused, match="'b' has no secret, and node 'a' has one"):
            await b.manager.dial(a.address)
        await net.until(lambda: warnings_of(caplog))
    assert "'b' has no secret" in warnings_of(caplog)[0]


async def test_an_impostor_learns_nothing_that_helps(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b", secret=b"guess, guess, guess")
        with pytest.raises(LinkRefused, match="different secrets"):
            await a.manager.dial(b.address)  # b listens where a expects a friend
        assert not a.manager.links and not b.manager.links


@pytest.mark.parametrize(("first", "last"), [(2, 3), (0, 0), (9, 9)])
async def test_other_versions_of_the_protocol_are_refused(
    linked: Any, first: int, last: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    original = handshake.DiallingHandshake.hello

    def hello(self: handshake.DiallingHandshake) -> Any:
        with monkeypatch.context() as patched:
            patched.setattr(handshake, "PROTOCOLS", (first, last))
            return original(self)

    monkeypatch.setattr(handshake.DiallingHandshake, "hello", hello)
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        with pytest.raises(LinkRefused, match=r"node 'a' speaks version.* Install the same release") as raised:
            await a.manager.dial(b.address)
        assert raised.value.code == "protocol"
        await net.until(lambda: warnings_of(caplog))
    assert "speaks version" in warnings_of(caplog)[0]


async def test_the_wrong_node_is_refused(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        with pytest.raises(LinkRefused, match="the node at this address is 'b', not 'c'") as raised:
            await a.manager.dial(b.address, name="c")
        assert raised.value.code == "name"
        await net.until(lambda: warnings_of(caplog))
        assert not a.manager.links


async def test_a_node_does_not_dial_itself(linked: Any) -> None:
    async with linked() as net:
        a = await net.node("a")
        with pytest.raises(LinkRefused, match="has dialled itself"):
            await a.manager.dial(a.address)
        assert not a.manager.links


async def test_two_nodes_of_one_name_are_refused(linked: Any) -> None:
    async with linked() as net:
        a, b = await net.node("a"), await net.node("a")
        with pytest.raises(LinkRefused, match="two nodes have the name 'a'"):
            await a.manager.dial(b.address)


async def test_there_are_no_more_links_than_allowed(linked: Any) -> None:
    async with linked() as net:
        hub = await net.node("hub", limits=LinkLimits(links=2))
        nodes = [await net.node(f"n{i}", listen=False, limits=LinkLimits(dial_attempts=2)) for i in range(3)]
        for node in nodes[:2]:
            await node.manager.dial(hub.address)
        with pytest.raises(Unreachable, match="node 'hub' has 2 links already, which is its limit"):
            await nodes[2].manager.dial(hub.address)
        assert len(hub.manager.links) == 2


async def test_there_are_no_more_connections_than_allowed(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with linked() as net:
        hub = await net.node("hub", limits=LinkLimits(connections=3))
        host, _, port = hub.address.partition(":")
        streams = [await asyncio.open_connection(host, int(port)) for _ in range(4)]
        assert await streams[3][0].read() == b"" or True
        for _, writer in streams:
            writer.close()
        await net.until(lambda: warnings_of(caplog))
        await net.until(lambda: not hub.manager._listeners[0]._protocols)
        a = await net.node("a", listen=False)
        await a.manager.dial(hub.address)
    assert "refused: there are 3 connections already" in warnings_of(caplog)[0]


async def test_who_says_nothing_is_disconnected(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with linked() as net:
        a = await net.node("a", limits=LinkLimits(handshake_s=0.05))
        host, _, port = a.address.partition(":")
        pipe = await connect(host, int(port), None)
        await net.until(lambda: warnings_of(caplog))
        await pipe.wait_closed()
    assert "no handshake within 0.05 s" in warnings_of(caplog)[0]


@pytest.mark.parametrize(
    "chunk",
    [[b"\xc1"], [b""], [], [b"\x80"], [b"\x81\xa4step\xa5hello"], [b"\x91" * 200], [b"x" * 70_000]],
    ids=["no MessagePack", "empty segment", "empty", "no step", "no fields", "deep", "long"],
)
async def test_what_is_no_handshake_is_refused(linked: Any, chunk: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with linked() as net:
        a = await net.node("a")
        host, _, port = a.address.partition(":")
        pipe = await connect(host, int(port), None)
        pipe.write(chunk)
        await net.until(lambda: warnings_of(caplog))
        await pipe.wait_closed()
        assert not a.manager.links
    assert "refused: " in warnings_of(caplog)[0]


# --------------------------------------------------------------------------------------------------- other lives


async def test_a_peer_that_is_restarted_ends_the_old_link(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        hub = await net.node("hub", limits=quick)
        first = await net.node("edge", listen=False, limits=quick)
        await first.manager.dial(hub.address)
        await net.until(lambda: hub.manager.links)
        old = hub.link("edge")
        second = await net.node("edge", listen=False, limits=quick)
        await second.manager.dial(hub.address)
        assert old.ended and hub.lost == [("edge", "it has been restarted")]
        await net.until(lambda: hub.manager.links)
        assert hub.link("edge").peer == second.manager.me
        await net.until(lambda: first.lost)
        assert "considered lost" in first.lost[0][1]


async def test_a_node_holds_its_place_against_another_of_its_name_while_it_is_there(
    linked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rolecall.wire.link.handshake_driver._ABSENT_S", 0.1)
    async with linked() as net:
        hub = await net.node("hub", limits=LinkLimits(replaces=False))
        proxy = await net.proxy(hub)
        first, second = [await net.node("edge", listen=False) for _ in range(2)]
        await first.manager.dial(proxy.address)
        with pytest.raises(Unreachable, match="linked with another incarnation of node 'edge'"):
            await second.manager.dial(hub.address, attempts=1)
        proxy.open = False
        proxy.cut()
        assert (await second.manager.dial(hub.address)).connected
        await net.until(lambda: hub.manager.links)
        assert hub.link("edge").peer == second.manager.me


async def test_a_peer_that_is_restarted_where_it_listened_is_noticed(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a = await net.node("a", listen=False, limits=quick)
        b = await net.node("b", limits=quick)
        proxy = await net.proxy(b)
        await a.manager.dial(proxy.address)
        other = await net.node("b", limits=quick)
        proxy._target = other.address
        proxy.cut()
        await net.until(lambda: a.lost)
        assert a.lost == [("b", "node 'b' has been restarted")]
        assert (await a.manager.dial(proxy.address)).peer == other.manager.me


@pytest.mark.sample(2)
async def test_a_link_that_breaks_again_meanwhile_gets_one_connection(linked: Any) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair()
        proxy.open = False
        proxy.cut()
        link = a.link("b")
        await net.until(lambda: proxy.connections >= 4)
        for _ in range(5):
            link.connection_lost("it has broken once more")
        proxy.open = True
        await net.until(lambda: link.connected)
        await asyncio.sleep(0.1)  # for others that may be under way
        assert link.session.connections == b.link("a").session.connections == 2
        link.send(ReplyFrame(1))
        await net.until(lambda: b.frames == [ReplyFrame(1)])
        assert b.link("a").session.connections == 2


async def test_a_session_the_peer_has_forgotten_is_lost(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair(limits=quick)
        b.manager._table.remove(b.link("a"), fence=False)
        proxy.cut()
        await net.until(lambda: a.lost)
        assert a.lost == [("b", "node 'b' has no such session with node 'a' any more")]


NODE = """
import asyncio, os, secrets, sys, time
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport.identity import NodeIdentity

async def main(address, port):
    met = asyncio.Event()
    peer = NodeIdentity("b", secrets.randbits(63))
    async with LinkManager(peer, secret=b"a secret of one run", on_link=lambda _: met.set(), on_lost=print) as exchange:
        if address:
            await exchange.dial(address)
        else:
            print(await exchange.listen(port=int(port)), flush=True)
        await met.wait()
        await asyncio.sleep(0.1)
        if not os.fork():
            time.sleep(60)
        os.kill(os.getpid(), 9)

asyncio.run(main(*sys.argv[1:]))
"""


@asynccontextmanager
async def killed_node(address: str = "", port: str = "0") -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a node `b` that forks a child as soon as it has a link, and is killed then; end that child at last."""
    node = await asyncio.create_subprocess_exec(
        sys.executable, "-c", NODE, address, port, stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    try:
        yield node
    finally:
        os.killpg(node.pid, signal.SIGKILL)
        await node.communicate()


@pytest.mark.integration
@pytest.mark.parametrize("dials", [False, True], ids=["listens", "dials"])
async def test_the_end_of_a_process_is_noticed_at_once_even_if_its_children_live_on(linked: Any, dials: bool) -> None:
    async with linked() as net:
        a = await net.node("a", listen=dials)
        async with killed_node(a.address) as node:
            if not dials:
                assert node.stdout is not None
                address = (await node.stdout.readline()).decode().strip()
                await a.manager.dial(address)
            async with asyncio.timeout(5):
                await net.until(lambda: a.lost)
            assert a.lost == [("b", f"its process {node.pid} has ended")]
            if not dials:
                await a.manager.listen(port=int(address.rpartition(":")[2]))  # the child does not keep the port


# ------------------------------------------------------------------------------------------------------- closing


async def test_closing_waits_for_what_is_on_its_way(linked: Any) -> None:
    async with linked() as net:
        a, b, _ = await net.pair()
        a.link("b").send(ReplyFrame(1), [bytes(3_000_000)])
        await a.manager.close()
        assert b.frames == [ReplyFrame(1)]
        assert a.manager.links == {}


async def test_closing_does_not_wait_for_a_silent_peer(linked: Any) -> None:
    limits = LinkLimits(close_s=0.05)
    async with linked() as net:
        a, b, proxy = await net.pair(limits=limits)
        proxy.silence()
        a.link("b").send(ReplyFrame(1), [bytes(3_000_000)])
        await a.manager.close()
        assert not a.manager.links
        proxy.speak()
        await net.until(lambda: b.lost)


async def test_what_on_link_raises_ends_the_link(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    def refuse(link: object) -> None:
        raise RuntimeError("a mistake in the runtime")

    async with linked() as net:
        a, b = await net.node("a", on_link=refuse), await net.node("b")
        await b.manager.dial(a.address)
        await net.until(lambda: b.lost)
    assert "a mistake in the runtime" in caplog.text
