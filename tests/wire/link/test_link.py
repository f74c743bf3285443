from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from rolecall.wire.link.frames import CallFrame, GoodbyeFrame, PutFrame, ReplyFrame
from rolecall.wire.link.limits import SessionLimits
from rolecall.wire.link.manager import LinkLimits
from rolecall.wire.transport.shared_segments import SharedMemoryLimits

pytestmark = pytest.mark.every_loop


def put(number: int) -> PutFrame:
    return PutFrame(number, "b/role", "inbox", "a/role")


async def test_frames_arrive_in_order_in_both_directions(linked: Any) -> None:
    async with linked() as net:
        a, b, _ = await net.pair()
        for i in range(200):
            a.link("b").send(put(i), [b"%d" % i])
            b.link("a").send(ReplyFrame(i))
        await net.until(lambda: len(a.received) == len(b.received) == 200)
    assert b.received == [(put(i), [b"%d" % i]) for i in range(200)]
    assert a.frames == [ReplyFrame(i) for i in range(200)]


@pytest.mark.parametrize("size", [0, 1, 1_000, 16_384, 262_144, 1_048_577, 5_000_000])
async def test_payloads_of_any_size_arrive(linked: Any, size: int) -> None:
    payload = random.Random(1).randbytes(size)
    async with linked() as net:
        a, b, _ = await net.pair(limits=LinkLimits(shared_memory=None))
        a.link("b").send(put(0), [b"head", memoryview(payload)])
        await net.until(lambda: b.received)
        await a.link("b").acknowledged()
    assert b.received == [(put(0), [b"head", payload])]


async def test_what_comes_before_on_frame_is_set_waits_for_it(linked: Any) -> None:
    late: list[Any] = []
    async with linked() as net:
        b = await net.node("b", on_link=lambda link: setattr(link, "on_frame", lambda *frame: late.append(frame)))
        a = await net.node("a", listen=False)
        link = await a.manager.dial(b.address)
        link.send(put(0))
        await net.until(lambda: late)
    assert [frame for frame, _ in late] == [put(0)]


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", range(3))
async def test_cut_connections_lose_double_and_reorder_nothing(linked: Any, seed: int) -> None:
    chance = random.Random(seed)
    cuts = [chance.randint(2_000, 60_000) for _ in range(15)]
    count = 600
    async with linked() as net:
        a, b, proxy = await net.pair(cuts=cuts)
        for i in range(count):
            size = chance.choice([0, 10, 500, 5_000])
            a.link("b").send(put(i), [bytes([i % 251]) * size])
            b.link("a").send(ReplyFrame(i), [bytes([i % 241]) * size])
            await asyncio.sleep(0)
        await net.until(lambda: len(a.received) >= count and len(b.received) >= count)
        await a.link("b").acknowledged()
        assert proxy.cuts >= 5
        assert a.lost == b.lost == []
        assert b.link("a").session.connections == proxy.cuts + 1
    assert b.frames == [put(i) for i in range(count)]
    assert a.frames == [ReplyFrame(i) for i in range(count)]
    assert {part for i, (_, (part,)) in enumerate(b.received) if part != bytes([i % 251]) * len(part)} == set()


async def test_a_large_payload_survives_cuts_in_its_middle(linked: Any) -> None:
    payload = random.Random(2).randbytes(6_000_000)
    async with linked() as net:
        a, b, proxy = await net.pair(cuts=[700_000, 1_500_001, 300_000, 3_000_000])
        a.link("b").send(put(0), [payload])
        a.link("b").send(put(1))
        await net.until(lambda: len(b.received) == 2)
        assert proxy.cuts == 4
    assert b.received == [(put(0), [payload]), (put(1), [])]


async def test_small_frames_overtake_large_ones(linked: Any) -> None:
    payload = bytes(20_000_000)
    async with linked() as net:
        a, b, _ = await net.pair()
        a.link("b").send(put(0), [payload])
        a.link("b").send(CallFrame(1, "b/other", "ask", "a/role"))
        await net.until(lambda: len(b.received) == 2)
    assert [type(frame) for frame in b.frames] == [CallFrame, PutFrame]


async def test_large_payloads_are_compressed_in_a_thread_and_keep_their_order(linked: Any) -> None:
    payloads = [b"x" * (3 << 20), b"small", b"y" * (1 << 20), b""]
    async with linked() as net:
        a, b, _ = await net.pair()
        for number, payload in enumerate(payloads):
            a.link("b").send(put(number), [payload], compress=True)
        await net.until(lambda: len(b.received) == 4)
        assert a.link("b").sent_bytes < 100_000
    assert [(frame, [bytes(part) for part in parts]) for frame, parts in b.received] == [
        (put(number), [payload]) for number, payload in enumerate(payloads)
    ]


async def test_heartbeats_measure_the_round_trip(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a, b, _ = await net.pair(limits=quick)
        await net.until(lambda: all(link.session.round_trip_s < 5 for link in (a.link("b"), b.link("a"))))
        assert a.link("b").sent_bytes and a.link("b").received_bytes


@pytest.mark.sample(2)
async def test_an_idle_link_lives_on(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a, b, _ = await net.pair(limits=quick)
        before = b.link("a").received_bytes
        await net.until(lambda: b.link("a").received_bytes > before + 1_000)  # heartbeats, for longer than the timeout
        assert a.lost == b.lost == []


@pytest.mark.sample(2)
async def test_a_silent_peer_is_lost_on_both_sides(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair(limits=quick)
        await net.until(lambda: a.link("b").session.round_trip_s < 5)
        proxy.silence()
        await net.until(lambda: a.lost and b.lost)
        assert not a.manager.links and not b.manager.links
    assert a.lost[0][0] == "b" and a.lost[0][1].startswith("nothing was heard from it for 0.")


@pytest.mark.sample(2)
async def test_a_peer_that_cannot_be_reached_again_is_lost_on_both_sides(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair(limits=quick)
        proxy.open = False
        proxy.cut()
        await net.until(lambda: a.lost and b.lost)
    assert all("nothing was heard from it for 0." in lost[0][1] for lost in (a.lost, b.lost))


@pytest.mark.sample(2)
async def test_a_connection_may_stay_away_without_loss(linked: Any) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair()
        proxy.open = False
        proxy.cut()
        a.link("b").send(put(0))
        await net.until(lambda: proxy.connections > 4)
        a.link("b").send(put(1))
        assert a.lost == b.lost == []
        proxy.open = True
        await net.until(lambda: len(b.received) == 2)
        assert b.frames == [put(0), put(1)] and a.lost == b.lost == []


@pytest.mark.sample(2)
async def test_a_connection_that_is_dead_unnoticed_is_replaced(linked: Any) -> None:
    limits = LinkLimits(heartbeat_s=0.02, heartbeat_timeout_s=2.0)
    async with linked() as net:
        a, b, proxy = await net.pair(limits=limits)
        proxy.renew()
        for i in range(3):
            a.link("b").send(put(i))
            b.link("a").send(ReplyFrame(i))
        await net.until(lambda: len(a.received) == len(b.received) == 3)
        assert (a.frames, b.frames) == ([ReplyFrame(i) for i in range(3)], [put(i) for i in range(3)])
        assert proxy.connections == 2 and a.lost == b.lost == []


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("shared_memory", "reason"),
    [(SharedMemoryLimits(), "its event loop does not"), (None, "its machine answers, but the node does not")],
    ids=["this machine", "another"],
)
async def test_a_silence_is_told_with_its_reason_and_so_is_its_end(
    linked: Any, shared_memory: SharedMemoryLimits | None, reason: str
) -> None:
    told: list[str] = []

    def hear(link: Any, silent_s: float, is_over: bool) -> None:
        assert silent_s > 0.5
        told.append("heard again" if is_over else link.why_silent)

    limits = LinkLimits(heartbeat_s=0.02, heartbeat_timeout_s=2.0, shared_memory=shared_memory)
    async with linked() as net:
        a, _, proxy = await net.pair(limits=limits, on_silence=hear)
        proxy.silence()
        await net.until(lambda: len(told) == 2)
        proxy.speak()
        await net.until(lambda: len(told) == 4)
        assert a.lost == []
    assert reason in told[0]
    assert told[2:] == ["heard again"] * 2


@pytest.mark.sample(2)
async def test_who_was_only_cut_off_is_fenced(linked: Any, quick: LinkLimits) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair(limits=quick)
        proxy.open = False
        proxy.cut()
        await net.until(lambda: a.lost and b.lost)
        c = await net.node("c", limits=quick)
        with pytest.raises(Exception, match=r"considers node 'a' lost .* start it again") as raised:
            await net_dial_as(a, b)
        assert getattr(raised.value, "code", "") == "fenced"
        assert (await c.manager.dial(b.address)).connected


async def net_dial_as(a: Any, b: Any) -> None:
    a.manager._table._fenced.clear()  # as if a had not noticed
    await a.manager.dial(b.address)


async def test_closing_tells_the_other_side_why(linked: Any) -> None:
    async with linked() as net:
        a, b, _ = await net.pair()
        link = a.link("b")
        link.close("enough")
        assert link.ended == "enough" and not a.manager.links
        link.send(put(0))  # nothing happens
        await net.until(lambda: b.lost)
        again = await a.manager.dial(b.address)
        again.send(put(1))
        await net.until(lambda: b.received)
    assert b.lost == [("a", "it has ended the link: enough"), ("a", "it has ended the link: the node is stopping")]
    assert a.lost == []
    assert b.frames == [put(1)]


async def test_what_waits_is_bounded_and_can_be_waited_for(linked: Any) -> None:
    limits = LinkLimits(session=SessionLimits(outbox_bytes=3_000_000))
    async with linked() as net:
        a, b, _ = await net.pair(limits=limits)
        link = a.link("b")
        for i in range(40):
            await link.drained(1_000_000)
            assert link.session.queued_bytes < 1_000_000
            link.send(put(i), [bytes(400_000)])
        await link.acknowledged()
        assert link.session.idle
    assert b.frames == [put(i) for i in range(40)]


async def test_who_waits_is_told_when_the_link_ends(linked: Any) -> None:
    async with linked() as net:
        a, b, proxy = await net.pair()
        proxy.silence()
        link = a.link("b")
        link.send(put(0), [bytes(30_000_000)])
        waiting = [asyncio.create_task(link.drained()), asyncio.create_task(link.acknowledged())]
        await asyncio.sleep(0)
        link.close("enough")
        await asyncio.gather(*waiting)
        proxy.speak()
        await net.until(lambda: b.lost)


async def test_a_handler_that_raises_ends_the_link(linked: Any, caplog: pytest.LogCaptureFixture) -> None:
    def broken(frame: object, payload: object) -> None:
        raise RuntimeError("a mistake in the runtime")

    def take(link: Any) -> None:
        link.on_frame = broken

    async with linked() as net:
        b = await net.node("b", on_link=take)
        a = await net.node("a", listen=False)
        (await a.manager.dial(b.address)).send(put(0))
        await net.until(lambda: a.lost and b.lost)
    assert "this node's fault" in b.lost[0][1]
    assert "a mistake in the runtime" in caplog.text


@pytest.mark.parametrize(
    ("harm", "problem"),
    [
        (lambda pipe: pipe.write([b"\xc1"]), "The header of a chunk is damaged"),
        (lambda pipe: pipe.write([]), "without segments"),
        (lambda pipe: pipe.write([b"\x93\x05\x00\x90"]), "acknowledges 5 entries"),
        (lambda pipe: pipe._stream.writer.write([b"\x01\x00\x00\x00\x02ab"], 7), "flags 0x01"),
        (lambda pipe: pipe._stream.writer.write([b"\x00\xff\xff\xff\xff"], 5), "`frame_bytes`: 4,294,967,295"),
        (lambda pipe: pipe._stream.writer.write([b"\x00\x00\x00\x00\x02\x0a\x7f"], 7), "announces 127 bytes"),
    ],
    ids=["no MessagePack", "empty", "acknowledgement", "compressed", "too long", "no chunk"],
)
async def test_a_peer_that_breaks_the_protocol_is_lost(
    linked: Any, harm: Callable[[Any], None], problem: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with linked() as net:
        a, b, _ = await net.pair()
        harm(a.link("b")._connection)
        await net.until(lambda: a.lost and b.lost)
    assert "does not keep to the protocol" in b.lost[0][1] and problem in b.lost[0][1]
    assert "does not keep to the protocol" in a.lost[0][1] and problem in a.lost[0][1]
    assert sum(problem in record.getMessage() and "a: lost" in record.getMessage() for record in caplog.records) == 1


async def test_more_frames_than_nobody_takes_end_the_link(linked: Any) -> None:
    async with linked() as net:
        a, b, _ = await net.pair()
        b.link("a")._on_frame = None
        for i in range(5_000):
            a.link("b").send(put(i))
        await net.until(lambda: a.lost and b.lost)
    assert "the first 4,096 frames were not handled" in b.lost[0][1]


async def test_a_goodbye_is_a_chunk_like_others(linked: Any) -> None:
    async with linked() as net:
        a, b, _ = await net.pair()
        a.link("b").send(GoodbyeFrame("so long"))
        await net.until(lambda: b.lost and a.lost)
    assert b.lost == [("a", "it has ended the link: so long")]
