"""Large messages between nodes: they ask for room first, travel once, and stop when nobody wants them any more."""

from __future__ import annotations

import asyncio
from typing import Any

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.wire.link.manager import LinkLimits

MIB = 1 << 20
LIMITS = LinkLimits(shared_memory=None)


def tensors(size: int) -> rc.Tensors:
    return rc.Tensors({"w": np.zeros(size // 4, np.float32)})


class Store(rc.Role):
    box = rc.Inbox(tuple[int, bytes], capacity=1, key=lambda message: message[0])

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.gate = asyncio.Event()
        self.gate.set()

    @rc.service(mailbox_bytes=4 * MIB)
    async def publish(self, weights: rc.Tensors) -> int:
        await anyio.sleep(0.002)
        return weights.nbytes

    @rc.service(mailbox=1)
    async def mixed(self, number: int, body: bytes) -> int:
        await self.gate.wait()
        self.seen.append(number)
        return number

    @rc.service(mailbox=1, overflow="fail")
    async def strict(self, body: bytes) -> int:
        await self.gate.wait()
        return len(body)

    @rc.service(concurrent=True)
    async def take(self, weights: rc.Tensors) -> int:
        return weights.nbytes

    @rc.service(concurrent=True)
    async def make(self, size: int) -> rc.Tensors:
        return tensors(size)


class Client(rc.Role):
    store: Store = rc.one()


async def opened(c: Any) -> tuple[Store, Client]:
    return await c.role("a/store", Store), await c.role("b/client", Client)


@pytest.mark.parametrize("callers", [1, 10])
async def test_nothing_is_sent_twice_for_lack_of_room(cluster, callers: int) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        await c.role("a/store", Store)
        clients = [await c.role(f"b/client{n}", Client) for n in range(callers)]
        weights = tensors(2 * MIB)
        link = c.links["b"].manager.links["a"]
        before = link.sent_bytes
        await asyncio.gather(*(clients[n % callers].store.publish(weights) for n in range(10)))
        assert link.sent_bytes - before < 1.02 * 10 * weights.nbytes


async def test_large_and_small_messages_of_a_caller_keep_their_order(cluster) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        store, client = await opened(c)
        sizes = [1, MIB, MIB, 1, 1, MIB, 1, MIB, MIB, MIB, 1, 1]
        calls = (client.store.mixed(number, bytes(size)) for number, size in enumerate(sizes))
        assert await asyncio.gather(*calls) == store.seen == list(range(12))


async def test_a_call_that_is_given_up_is_not_sent_to_its_end(cluster, until) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        _, client = await opened(c)
        link = c.links["b"].manager.links["a"]
        slow = 20e6

        def pace(size: int, now_s: float, arrived: list[float] = [0.0]) -> float:  # noqa: B006 - a state of its own
            arrived[0] = max(now_s, arrived[0]) + size / slow
            return arrived[0]

        link.pace = pace
        link.connection_lost("from now on it is slow")
        await until(lambda: link.connected)
        before = link.sent_bytes
        with anyio.move_on_after(0.2):
            await client.store.take(tensors(64 * MIB))
        assert await client.store.take(tensors(MIB)) == MIB
        assert link.sent_bytes - before < 16 * MIB
        with anyio.move_on_after(0.2):
            await client.store.make(64 * MIB)
        assert await client.store.take(tensors(MIB)) == MIB
        assert c.links["a"].manager.links["b"].session.idle or not c.lost


async def test_a_small_call_behind_a_large_one_can_be_given_up_at_once(cluster, until) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        store, client = await opened(c)
        session = c.links["b"].manager.links["a"].session
        large = asyncio.ensure_future(client.store.mixed(0, bytes(64 * MIB)))
        await until(lambda: session.queued_bytes > 32 * MIB)
        small = asyncio.ensure_future(client.store.mixed(1, b""))
        await asyncio.sleep(0)
        small.cancel()
        await asyncio.wait([small])
        assert await large == 0 and store.seen == [0]
        assert not c.nodes["b"].network._asked and c.lines == []


async def test_a_call_that_is_given_up_while_it_asks_leaves_no_reservation(cluster, until) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        store, client = await opened(c)
        store.gate.clear()
        calls = [asyncio.ensure_future(client.store.mixed(n, bytes(MIB))) for n in range(4)]
        await until(lambda: len(c.instance("a/store").mailboxes["mixed"].waiting) == 1)
        for call in calls[2:]:
            call.cancel()
        await asyncio.gather(*calls[2:], return_exceptions=True)
        store.gate.set()
        assert await client.store.mixed(9, b"") == 9
        assert store.seen == [0, 1, 9]
        network = c.nodes["a"].network
        await until(lambda: not network._servers["b"]._requests)
        assert not c.instance("a/store").mailboxes["mixed"]._reserved


async def test_an_overloaded_channel_refuses_a_large_call_before_it_is_sent(cluster, until) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        store, client = await opened(c)
        store.gate.clear()
        calls = [asyncio.ensure_future(client.store.strict(bytes(10))) for _ in range(2)]
        await until(lambda: len(c.instance("a/store").mailboxes["strict"].waiting) == 1)
        link = c.links["b"].manager.links["a"]
        before = link.sent_bytes
        with pytest.raises(rc.errors.Overloaded):
            await client.store.strict(bytes(8 * MIB))
        assert link.sent_bytes - before < MIB
        store.gate.set()
        await asyncio.gather(*calls)


async def test_a_full_inbox_asks_for_what_its_role_waits_for(cluster) -> None:
    async with cluster("a", "b", limits=LIMITS, store="a/store") as c, asyncio.timeout(20):
        store, client = await opened(c)
        other = await c.role("b/other", Client)
        async with anyio.create_task_group() as tasks:
            for number in range(3):
                tasks.start_soon(client.store.box.put, (number, bytes(MIB)))
            tasks.start_soon(other.store.box.put, (7, bytes(MIB)))
            assert (await store.box.take(7))[0] == 7
            assert [(await store.box.take(number))[0] for number in (2, 1, 0)] == [2, 1, 0]
        assert len(store.box) == 0
