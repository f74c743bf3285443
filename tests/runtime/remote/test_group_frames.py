"""A group call is one frame for each host, and each of its members has the guarantees of a single call."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import rolecall as rc
from rolecall.core.errors import DeadlineExceeded, NodeLost, NotAllowed
from rolecall.wire.link import frames as f
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Link
from rolecall.wire.serialization.bundles import bundle, unbundle
from rolecall.wire.serialization.limits import DEFAULT_LIMITS, LimitExceeded, Malformed, WireLimits
from tests.runtime.remote.hosts import Hosts, Worker, hosts, until

SMALL, LARGE = 1_000, 500_000
BOTH = pytest.mark.parametrize("size", [SMALL, LARGE], ids=["small", "announced"])
W1, W3 = rc.RoleId("w1/worker"), rc.RoleId("w3/worker")


def model_of(size: int) -> rc.Tensors:
    return rc.Tensors({"w": np.ones(size, np.float32), **{f"layer{n}.bias": np.zeros(1) for n in range(20)}})


def number_of(role: rc.RoleId) -> int:
    return int(role.home[1:])


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Counter[type]:
    """Count the frames that links are given."""
    counted: Counter[type] = Counter()
    send = Link.send

    def count(link: Link, frame: Any, *args: Any, **options: Any) -> None:
        send(link, frame, *args, **options)
        counted[type(frame)] += 1

    monkeypatch.setattr(Link, "send", count)
    return counted


async def warm_up(found: Hosts) -> None:
    await found.boss.workers.call(Worker.note, 0)
    for role in found.boss.workers:
        found.of(role.home).instance(role).role.seen.clear()


@BOTH
@pytest.mark.parametrize("each", [False, True], ids=["call", "call_each"])
async def test_the_model_crosses_a_link_once_and_is_decoded_once(size: int, each: bool, sent: Counter[type]) -> None:
    async with hosts(40) as found:
        model, workers = model_of(size), found.boss.workers
        if each:
            replies = await workers.call_each(lambda who: Worker.train.bind(model, [], np.full(2, number_of(who))))
        else:
            replies = await workers.call(Worker.train, model, [7])
        assert dict(replies) == {who: size + (2 * number_of(who) if each else 7) for who in workers}
        assert sent[f.GroupCallFrame] == 2 and sent[f.ReplyFrame] == 40
        assert sent[f.GroupReadyFrame] == sent[f.GroupPayloadFrame] == (2 if size == LARGE else 0)
        assert not sent[f.CallFrame] + sent[f.ReadyFrame] + sent[f.PayloadFrame]
        assert model.nbytes < found["s"].links.manager.links["odd"].sent_bytes < model.nbytes + 6_000

        first, *others = (found["odd"].instance(who).role for who in workers.ids[::2])
        assert all(other.models[0] is first.models[0] and other.seen == first.seen for other in others)
        with pytest.raises(ValueError, match="WRITEABLE"):
            first.models[0]["w"].flags.writeable = True


async def test_a_large_model_is_written_to_shared_memory_once() -> None:
    async with hosts(40, limits=LinkLimits()) as found:
        await warm_up(found)
        link, model = found["s"].links.manager.links["odd"], model_of(LARGE)
        if not found["s"].links.manager.shared_memory.capabilities:
            pytest.skip("this machine has no shared memory")
        await until(lambda: link.lane is not None and link.lane.open)
        replies = await found.boss.workers.call_each(lambda who: Worker.train.bind(model, [number_of(who)]))
        assert dict(replies) == {who: LARGE + number_of(who) for who in found.boss.workers}
        assert model.nbytes <= link.lane.sent_bytes < model.nbytes + 1_000 and link.sent_bytes < 20_000


async def test_one_certificate_serves_all_nodes_of_a_host(tmp_path: Path, sent: Counter[type]) -> None:
    certificates = pytest.importorskip("rolecall.wire.transport.certificates")
    await asyncio.to_thread(certificates.create_authority, tmp_path)
    for name in ("s", "odd", "even"):
        await asyncio.to_thread(certificates.issue, tmp_path, name)
    async with hosts(certs=tmp_path) as found:
        assert list((await found.boss.workers.call(Worker.train, model_of(LARGE), [])).values()) == [LARGE] * 4
        assert sent[f.GroupPayloadFrame] == 2 and found["s"].links.manager.links["odd"].connection.certificate
        assert await found["odd"].instance(W3).role.boss.who() == W3


async def test_large_arguments_that_share_nothing_go_one_by_one(sent: Counter[type]) -> None:
    async with hosts() as found:
        await found.boss.workers.call_each(lambda who: Worker.train.bind(model_of(LARGE), []))
        assert sent[f.PayloadFrame] == 4 and not sent[f.GroupCallFrame]


async def test_one_member_of_a_host_gets_a_plain_call(sent: Counter[type]) -> None:
    async with hosts(2) as found:
        await found.boss.workers.call(Worker.train, model_of(SMALL), [])
        assert sent[f.CallFrame] == 2 and not sent[f.GroupCallFrame]


@BOTH
async def test_a_full_mailbox_holds_up_no_other_member_and_keeps_its_order(size: int) -> None:
    async with hosts(6) as found:
        await warm_up(found)
        slow, workers, model = found["odd"].instance(W1), found.boss.workers, model_of(size)
        await slow.pause()
        calls = []
        for number in range(6):  # single calls between the group calls
            call = (
                workers[W1].train(model, [number]) if number % 3 == 1 else workers.call(Worker.train, model, [number])
            )
            calls.append(asyncio.ensure_future(call))
            await anyio.lowlevel.checkpoint()
        await until(lambda: found["odd"].instance(W3).role.seen == [0, 2, 3, 5])
        assert not slow.role.seen
        await slow.resume()
        await asyncio.gather(*calls)
        assert slow.role.seen == list(range(6))


@BOTH
async def test_a_deadline_cancels_only_the_members_that_are_late(size: int) -> None:
    async with hosts() as found:
        await warm_up(found)
        slow, workers = found["odd"].instance(W1), found.boss.workers
        await slow.pause()
        replies = await workers.within(quorum=3, deadline_s=30, enough=3).call(Worker.train, model_of(size), [1])
        assert len(replies) == 3 and isinstance(replies.failures[W1], DeadlineExceeded)
        await until(lambda: not found["s"].network.unanswered())
        await slow.resume()
        assert await workers[W1].train(model_of(size), [2]) == size + 2 and slow.role.seen == [2]


@pytest.mark.parametrize("cancelled", [1, 2], ids=["one member", "all members"])
async def test_a_payload_stops_only_when_all_its_members_are_cancelled(cancelled: int, monkeypatch: Any) -> None:
    async with hosts() as found:
        await warm_up(found)
        network, link, model = found["s"].network, found["s"].links.manager.links["odd"], model_of(2 * LARGE)
        send = Link.send

        def cancel_after_payload(link: Link, frame: Any, *args: Any, **options: Any) -> None:
            send(link, frame, *args, **options)
            for member in frame.members[:cancelled] if isinstance(frame, f.GroupPayloadFrame) else ():
                asyncio.get_running_loop().call_soon(network.asker("odd", member.id).under_way[member.id].cancel)

        monkeypatch.setattr(Link, "send", cancel_after_payload)
        replies = await found.boss.workers.only([W1, W3]).within(quorum=0).call(Worker.train, model, [1])
        await until(lambda: not network.unanswered())
        assert dict(replies) == ({W3: 2 * LARGE + 1} if cancelled == 1 else {})
        assert (link.sent_bytes > model.nbytes) == (cancelled == 1)
        assert not found["odd"].instance(W1).role.seen and found["odd"].network.is_idle("s")


@BOTH
async def test_each_member_decides_who_may_call(size: int) -> None:
    async with hosts() as found:
        await warm_up(found)
        found["odd"].nodes["w1"].relate("worker", "workers", found["odd"].nodes["w1"].options.relationships["boss"])
        replies = await found.boss.workers.within(quorum=0).call(Worker.gossip, model_of(size))
        assert list(replies) == [W1] and all(isinstance(error, NotAllowed) for error in replies.failures.values())


@BOTH
async def test_a_task_costs_one_frame_for_each_member(size: int, sent: Counter[type]) -> None:
    async with hosts() as found:
        assert list((await found.boss.workers.call(Worker.study, model_of(size))).values()) == [size + 20] * 4
        assert sent[f.GroupCallFrame] == 2 and sent[f.ReplyFrame] == 4 and not sent[f.AdmittedFrame]


@BOTH
async def test_a_member_that_moves_is_called_once_where_it_is_then(size: int) -> None:
    async with hosts() as found:
        await warm_up(found)
        calls: list[Any] = []

        def call() -> None:
            workers = found.boss.workers
            calls.extend(asyncio.ensure_future(workers.call(Worker.train, model_of(size), [n])) for n in range(3))

        moved = await found.move(W1, "w2", call)
        assert [len(replies) for replies in await asyncio.gather(*calls)] == [4] * 3
        assert moved.seen == found["odd"].instance(W3).role.seen == [0, 1, 2]


async def test_a_broken_connection_neither_loses_nor_repeats_a_call() -> None:
    async with hosts() as found:
        await warm_up(found)
        link, model = found["s"].links.manager.links["odd"], model_of(2 * LARGE)
        call = asyncio.ensure_future(found.boss.workers.call(Worker.train, model, [1]))
        while link.sent_bytes < 300_000:
            await anyio.lowlevel.checkpoint()
        link.connection_lost("it was cut")
        assert list((await call).values()) == [2 * LARGE + 1] * 4 and link.connection_number == 1
        assert found["odd"].instance(W1).role.seen == found["odd"].instance(W3).role.seen == [1]


@BOTH
async def test_idempotent_calls_are_repeated_when_their_host_returns(size: int) -> None:
    async with hosts() as found:
        await warm_up(found)
        odd = found.boss.workers.only([W1, W3])
        lost = asyncio.ensure_future(odd.within(quorum=0).call(Worker.wait))
        call = asyncio.ensure_future(odd.call(Worker.train, model_of(size), [1]))
        await anyio.lowlevel.checkpoint()
        found["s"].links.manager.links["odd"].end("left", "a partition")
        assert [type(error) for error in (await lost).failures.values()] == [NodeLost] * 2
        assert list((await call).values()) == [size + 1] * 2


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.binary(max_size=150), st.lists(st.tuples(st.binary(max_size=3), st.integers(0, 150)), min_size=1, max_size=4))
def test_a_bundle_returns_each_payload(common: bytes, changes: list[tuple[bytes, int]]) -> None:
    model = b"m" * 100
    payloads = [[common[:at] + own + common[at:], own, model] for own, at in changes]
    segments = bundle(payloads)
    assert sum(segment is model for segment in segments) == 1
    assert [list(map(bytes, each)) for each in unbundle(segments, len(payloads), DEFAULT_LIMITS)] == payloads


@pytest.mark.parametrize("item", [(0, b"", 0, [2]), (0, b"", 0, [0]), (3, b"", 2, []), (-1, b"", 0, []), "text"])
def test_a_damaged_bundle_is_refused(item: Any) -> None:
    with pytest.raises(Malformed, match="group call"):
        unbundle([msgspec.msgpack.encode((b"head", [item])), b"array"], 1, DEFAULT_LIMITS)


def test_a_bundle_cannot_unfold_to_more_than_a_message() -> None:
    with pytest.raises(LimitExceeded, match="message_bytes"):
        unbundle(bundle([[b"x" * 600]] * 2), 2, WireLimits(message_bytes=1_000))
