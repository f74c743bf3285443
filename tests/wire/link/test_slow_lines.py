"""Links on lines that are slower than the fixed timeouts."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack, suppress

import pytest

from rolecall.sim.loop.loop import simulate
from rolecall.sim.models.network import LinkModel, NetworkModel
from rolecall.sim.transport.delivery import SimulatedNetwork, link_limits
from rolecall.sim.transport.frames import FramesTransport, address_of
from rolecall.wire.link.frames import ReplyFrame
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport import connection
from rolecall.wire.transport.identity import NodeIdentity, Unreachable


class Node:
    def __init__(self, name, peer):
        self.peer, self.links, self.received, self.lost = peer, [], [], []
        self.manager = LinkManager(
            NodeIdentity(name, 1), on_link=self.use, on_lost=lambda _, why: self.lost.append(why), limits=link_limits()
        )

    def use(self, link):
        self.links.append(link)
        link.on_frame = lambda frame, payload: self.received.append((frame.id, sum(map(len, payload))))

    async def dial(self):
        while True:
            with suppress(Unreachable):
                return await self.manager.dial(address_of(self.peer), self.peer, attempts=1)


def run_pair(line, test, seed=0):
    async def main():
        network = SimulatedNetwork(NetworkModel(seed, line), asyncio.get_running_loop())
        transport, a, b = FramesTransport(network), Node("a", "b"), Node("b", "a")
        async with AsyncExitStack() as stack:
            for node in (a, b):
                await transport.open(node.manager)
                await stack.enter_async_context(node.manager)
            async with asyncio.timeout(400):
                await test(a, b, network)
            assert a.lost == b.lost == []
            assert len(a.links) == len(b.links) == 1

    simulate(main, seed=seed)


async def wait_until(condition):
    while not condition():  # noqa: ASYNC110 - in virtual time
        await asyncio.sleep(0.5)


def test_dials_that_cross_make_one_link_despite_timeouts_and_resets(count):
    async def test(a, b, network):
        async def greet(node):
            await asyncio.sleep(rng.uniform(0, 3))
            (await node.dial()).send(ReplyFrame(1))

        async def disturb():
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(rng.uniform(0, 6))
                token = network.cut(*rng.sample("ab", 2), both=False, how=rng.choice(["reset", "silence"]))
                await asyncio.sleep(rng.choice([0, 6]))
                network.mend(token)

        await asyncio.gather(greet(a), greet(b), disturb())
        await wait_until(lambda: a.received and b.received)
        assert (a.links[0].dialled is None) != (b.links[0].dialled is None)

    for seed in range(count(100, 3_000)):
        rng = random.Random(seed)
        run_pair(LinkModel(latency_s=rng.uniform(0.1, 1.0), jitter_s=rng.uniform(0, 1.5)), test, seed)


@pytest.mark.parametrize("round_trip_s", [2, 12])
def test_a_handshake_succeeds_with_a_long_round_trip(round_trip_s):
    async def test(a, b, network):
        (await a.dial()).send(ReplyFrame(1))
        await wait_until(lambda: b.received)

    run_pair(LinkModel(latency_s=round_trip_s / 2), test)


@pytest.mark.parametrize("sender_dials", [True, False])
def test_a_piece_that_takes_longer_than_the_heartbeat_timeout_is_sent_once(sender_dials):
    async def test(a, b, network):
        await (a if sender_dials else b).dial()
        await wait_until(lambda: a.links and b.links)
        a.links[0].send(ReplyFrame(1), [bytes(300_000)])
        await wait_until(lambda: b.received)
        assert b.received == [(1, 300_000)]
        assert a.links[0].session.connections == 1

    run_pair(LinkModel(latency_s=0.05, bandwidth_bps=16_000), test)


async def test_a_paced_chunk_arrives_gradually_and_intact(linked, monkeypatch):
    monkeypatch.setattr(connection, "TRICKLE_S", 0.01)
    payload = [random.Random(1).randbytes(size) for size in (10, 50_000, 7)]
    async with linked() as net:
        a, b = await net.node("a"), await net.node("b")
        a.manager.pace_by(lambda peer: lambda size, now_s: now_s + (3600 if size > 1_000 else 0))
        link = await a.manager.dial(b.address)
        await net.until(lambda: b.manager.links)
        link.send(ReplyFrame(1), payload)
        before = b.link("a").received_bytes
        await net.until(lambda: b.link("a").received_bytes > before + 30)
        assert not b.received
        link.close("which sends the rest at once")
        await net.until(lambda: b.received)
        assert b.received == [(ReplyFrame(1), payload)]
