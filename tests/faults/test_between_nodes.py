"""What roles on different nodes may do to one another: cycles, streams, topics, inboxes, groups and errors."""

from __future__ import annotations

import asyncio
import enum
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import date
from typing import Any

import anyio
import msgspec
import numpy as np
import pytest
import uvloop

import rolecall as rc
from rolecall.wire.link.manager import LinkLimits


class Turn(rc.Role):
    """Goes on to the nodes that are named, one after another."""

    to_a: Turn = rc.one()
    to_b: Turn = rc.one()
    to_c: Turn = rc.one()

    @rc.service(mailbox=1)
    async def go(self, path: str) -> int:
        return 1 + await getattr(self, f"to_{path[0]}").go(path[1:]) if path else 0

    @rc.service(concurrent=True)
    async def begin(self, path: str) -> int:
        return await getattr(self, f"to_{path[0]}").go(path[1:])


RING = {"to_a": "a/turn", "to_b": "b/turn", "to_c": "c/turn"}


class Source(rc.Role):
    news = rc.Topic(int)
    box = rc.Inbox(int, capacity=2)

    def __init__(self) -> None:
        self.written = self.ended = 0
        self.gate = asyncio.Event()

    @rc.stream(concurrent=4)
    async def numbers(self, count: int) -> AsyncIterator[int]:
        try:
            for number in range(count):
                self.written += 1
                yield number
        finally:
            self.ended += 1

    @rc.service(concurrent=True)
    async def wait(self) -> str:
        await self.gate.wait()
        return self.id

    @rc.service
    async def broken(self) -> None:
        raise KeyError("no such thing")


class Member(rc.Role):
    source: Source = rc.one()
    sources: rc.Group[Source] = rc.many()

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.taken: list[int] = []

    async def take(self, count: int, **options: Any) -> None:
        """Subscribe, and take so many events once the gate is open."""
        async with self.source.news.subscribe(**options) as events:
            await self.gate.wait()
            async for _, number in events:
                self.taken.append(number)
                if len(self.taken) >= count:
                    return


class Phase(enum.Enum):
    WARM_UP = "warm-up"
    TRAINING = "training"


class Report(msgspec.Struct, frozen=True):
    phase: Phase
    day: date
    shape: tuple[int, int]
    tags: frozenset[Phase] = frozenset()


class DetailedReport(Report, frozen=True):
    text: str = ""


class Reporter(rc.Role):
    reported = rc.Topic(Report)


class Editor(rc.Role):
    source: Reporter = rc.one()

    async def read(self, **where: Any) -> Report:
        """Return the first report that fits."""
        async with self.source.reported.subscribe(where=where) as events:
            async for _, report in events:
                return report
        raise AssertionError("the reporter has ended")


@pytest.fixture(params=[None, 0, 1, 2], ids=lambda seed: "loopback" if seed is None else f"memory{seed}")
def seed(request):
    """How the nodes are linked."""
    return request.param


@pytest.mark.parametrize("path", ["abca", "abb", "acbac"])
async def test_a_cycle_across_nodes_is_an_error(cluster, seed, path) -> None:
    async with cluster("a", "b", "c", memory=seed, **RING) as c, asyncio.timeout(10):
        turns = {node: await c.role(f"{node}/turn", Turn) for node in "abc"}
        with pytest.raises(rc.errors.CallCycle):
            await turns["c"].to_a.begin(path)
        assert await turns["c"].to_a.begin("abc") == 2


async def test_a_cycle_is_an_error_where_the_mailbox_is_full(cluster, seed, until) -> None:
    async with cluster("a", "b", "c", memory=seed, **RING) as c, asyncio.timeout(10):
        turns = {node: await c.role(f"{node}/turn", Turn) for node in "abc"}
        begun = [asyncio.ensure_future(turns["c"].to_a.begin("abca")) for _ in range(6)]
        begun += [asyncio.ensure_future(turns["b"].to_a.begin("a")) for _ in range(6)]
        results = await asyncio.gather(*begun, return_exceptions=True)
        assert all(isinstance(result, rc.errors.CallCycle) for result in results[:6]), results
        assert results[6:] == [0] * 6


async def test_a_stream_waits_for_its_reader_and_ends_when_it_leaves(cluster, seed, until) -> None:
    async with cluster("a", "b", memory=seed, source="a/source") as c, asyncio.timeout(10):
        source, member = await c.role("a/source", Source), await c.role("b/member", Member)
        read = 0
        async with aclosing(member.source.numbers(1_000)) as numbers:
            async for number in numbers:
                assert number == read
                read += 1
                assert source.written <= read + 32
                if read == 100:
                    break
        await until(lambda: source.ended)
        assert source.written < 150
        assert [number async for number in member.source.numbers(100)] == list(range(100))


@pytest.mark.parametrize("overflow", ["wait", "drop_oldest", "latest"])
async def test_events_to_a_slow_member(cluster, seed, until, overflow) -> None:
    async with cluster("a", "b", memory=seed, source="a/source") as c, asyncio.timeout(10):
        source, member = await c.role("a/source", Source), await c.role("b/member", Member)
        wanted = 200 if overflow == "wait" else 10_000
        taking = asyncio.ensure_future(member.take(wanted, overflow=overflow, capacity=4))
        await asyncio.sleep(0)
        await c.nodes["b"].network.subscribed()

        async def emit() -> None:
            for number in range(200):
                await source.news.emit(number)

        emitting = asyncio.ensure_future(emit())
        if overflow != "wait":
            await emitting
        member.gate.set()
        await until(lambda: member.taken and member.taken[-1] == 199)
        assert member.taken == sorted(set(member.taken))
        assert len(member.taken) == 200 if overflow == "wait" else len(member.taken) < 60
        await emitting
        taking.cancel()
        await asyncio.wait([taking])


@pytest.mark.parametrize(
    "where",
    [
        {"phase": Phase.TRAINING},
        {"phase__in": (Phase.TRAINING,)},
        {"tags__contains": Phase.WARM_UP},
        {"day__gt": date(2026, 1, 1)},
        {"shape": (3, 4)},
    ],
    ids=str,
)
async def test_conditions_have_the_types_of_the_fields(cluster, until, where) -> None:
    async with cluster("a", "b", source="a/source") as c, asyncio.timeout(10):
        source, editor = await c.role("a/source", Reporter), await c.role("b/editor", Editor)
        reading = asyncio.ensure_future(editor.read(**where))
        await asyncio.sleep(0)
        await c.nodes["b"].network.subscribed()
        await source.reported.emit(Report(Phase.WARM_UP, date(2025, 1, 1), (1, 2)))
        fitting = Report(Phase.TRAINING, date(2026, 2, 1), (3, 4), frozenset({Phase.WARM_UP}))
        await source.reported.emit(fitting)
        assert await reading == fitting


async def test_members_come_and_go_while_events_are_emitted(cluster, seed) -> None:
    async with cluster("a", "b", "c", memory=seed, source="a/source") as c, asyncio.timeout(20):
        source = await c.role("a/source", Source)
        members = [await c.role(f"{'bc'[n % 2]}/member{n}", Member) for n in range(4)]
        for member in members:
            member.gate.set()

        async def come_and_go(member: Member) -> None:
            for _ in range(5):
                member.taken.clear()
                await member.take(20, capacity=2)
                first = member.taken[0]
                assert member.taken == list(range(first, first + 20))

        async def emit() -> None:
            for number in range(100_000):
                await source.news.emit(number)
                await asyncio.sleep(0)

        emitting = asyncio.ensure_future(emit())
        await asyncio.gather(*map(come_and_go, members))
        emitting.cancel()
        await asyncio.wait([emitting])
        assert c.letters == []


async def test_a_full_inbox_makes_its_senders_wait_in_order(cluster, seed) -> None:
    async with cluster("a", "b", memory=seed, source="a/source") as c, asyncio.timeout(10):
        source, member = await c.role("a/source", Source), await c.role("b/member", Member)
        puts = [asyncio.ensure_future(member.source.box.put(number)) for number in range(50)]
        assert [await source.box.take() for _ in range(50)] == list(range(50))
        await asyncio.gather(*puts)


async def test_a_quorum_while_a_node_dies(cluster) -> None:
    async with cluster("a", "b", "c", memory=5, sources="*/source") as c, asyncio.timeout(10):
        sources = [await c.role(f"{node}/source", Source) for node in "abc"]
        member = await c.role("c/member", Member)
        sources[0].gate.set()
        asking = asyncio.ensure_future(member.sources.within(quorum=2).call(Source.wait))
        await member.sources.within(enough=1).call(Source.wait)
        c.cut("b", "c")
        sources[2].gate.set()
        replies = await asking
        assert set(replies) == {"a/source", "c/source"}


async def test_an_error_comes_with_the_traceback_of_its_node(cluster, seed) -> None:
    async with cluster("a", "b", memory=seed, source="a/source") as c, asyncio.timeout(10):
        await c.role("a/source", Source)
        member = await c.role("b/member", Member)
        with pytest.raises(KeyError, match="no such thing") as raised:
            await member.source.broken()
        assert any("test_between_nodes.py" in note and "in broken" in note for note in raised.value.__notes__)


class Keeper(rc.Role):
    def __init__(self) -> None:
        self.kept: list[Any] = []

    @rc.service
    async def small(self, array: np.ndarray) -> None:
        self.kept.append(array)

    @rc.service
    async def some(self, small: np.ndarray, large: rc.Tensors, other: np.ndarray) -> None:
        self.kept += [small, other]


class Giver(rc.Role):
    keeper: Keeper = rc.one()


def held_bytes(array: Any) -> int:
    """Return the size of the memory that an array keeps."""
    while (base := array.base if isinstance(array, np.ndarray) else getattr(array, "obj", None)) is not None:
        array = base
    return len(array)


@pytest.mark.parametrize("shared", [True, False], ids=["shared memory", "loopback"])
async def test_an_array_that_a_role_keeps_holds_no_other_memory(cluster, shared) -> None:
    limits = LinkLimits() if shared else LinkLimits(shared_memory=None)
    async with cluster("a", "b", limits=limits, keeper="b/keeper") as c, asyncio.timeout(10):
        keeper, giver = await c.role("b/keeper", Keeper), await c.role("a/giver", Giver)
        small = np.arange(1_000.0)
        await asyncio.gather(*(giver.keeper.small(small) for _ in range(200)))
        large = rc.Tensors({"w": np.zeros(500_000, np.float32)})
        await giver.keeper.some(small, large, np.zeros(100_000))
        *many, other = keeper.kept
        assert {held_bytes(array) <= 2.1 * array.nbytes for array in many} == {True}
        assert all((array == small).all() for array in many)
        if not shared:
            assert held_bytes(other) == other.nbytes
        keeper.kept.clear()
        del many, other  # which may be in shared memory


class Caller(rc.Role):
    trainer: Learner = rc.one()


class Learner(rc.Role):
    @rc.service
    async def train(self, number: int) -> int:
        return number + 1


def test_a_remote_call_takes_few_steps(cluster: Any) -> None:
    """Counted from `self.trainer.train(x)` to the handler and back, both ends in this process."""
    steps: list[int] = []

    def count(frame: Any, event: str, arg: object) -> None:
        steps[-1] += event == "call"

    async def call(times: int) -> None:
        async with cluster("a", "b", trainer="a/learner") as nodes:
            await nodes.role("a/learner", Learner)
            caller = await nodes.role("b/caller", Caller)
            await caller.trainer.train(0)
            for number in range(times):
                steps.append(0)
                sys.setprofile(count)
                try:
                    await caller.trainer.train(number)
                finally:
                    sys.setprofile(None)

    uvloop.run(call(100))
    assert 80 <= min(steps) <= 160  # some calls also run the timers of the links, more on a busy machine


class Large(rc.Role):
    general = rc.Topic(object)
    exact = rc.Topic(Report)

    def __init__(self) -> None:
        self.begun, self.gate = 0, asyncio.Event()

    @rc.service(concurrent=True)
    async def take(self, data: bytes) -> int:
        self.begun += 1
        await self.gate.wait()
        return len(data)

    @rc.service(compress=True)
    async def unpack(self, data: bytes) -> int:
        return len(data)


class LargeCaller(rc.Role):
    large: Large = rc.one("source")


async def test_many_large_calls_run_at_once(cluster, until) -> None:
    async with cluster("a", "b", source="b/large") as c, asyncio.timeout(30):
        large, caller = await c.role("b/large", Large), await c.role("a/caller", LargeCaller)
        calls = [asyncio.ensure_future(caller.large.take(bytes(280_000))) for _ in range(150)]
        await until(lambda: large.begun == 150)
        large.gate.set()
        assert await asyncio.gather(*calls) == [280_000] * 150


async def test_a_compressed_call_may_be_larger_than_what_is_unpacked_at_once(cluster) -> None:
    async with cluster("a", "b", source="b/large") as c, asyncio.timeout(30):
        await c.role("b/large", Large)
        caller = await c.role("a/caller", LargeCaller)
        assert await caller.large.unpack(bytes(9 << 20)) == 9 << 20


async def test_one_event_on_two_topics_is_encoded_as_each_is_declared(cluster) -> None:
    async with cluster("a", "b", source="b/large") as c, asyncio.timeout(10):
        large, caller = await c.role("b/large", Large), await c.role("a/caller", LargeCaller)
        async with caller.large.general.subscribe() as general, caller.large.exact.subscribe() as exact:
            await c.nodes["a"].network.subscribed()
            report = DetailedReport(Phase.TRAINING, date(2026, 2, 1), (3, 4), text="all is well")
            await asyncio.gather(large.general.emit(report), large.exact.emit(report))
            assert (await exact.take())[1] == report
            assert (await general.take())[1]["text"] == "all is well"  # type: ignore[index]


async def test_a_call_whose_deadline_has_passed_is_cancelled_and_ends_nothing_else(cluster) -> None:
    async with cluster("a", "b", source="a/large", linked=False) as c, asyncio.timeout(10):
        large, caller = await c.role("a/large", Large), await c.role("b/caller", LargeCaller)
        large.gate.set()
        for _ in range(2):  # before there is a link, and after
            with anyio.move_on_after(0) as scope:
                await caller.large.take(b"too late")
            assert scope.cancelled_caught
            assert await caller.large.take(b"in time") == 7
        assert large.begun == 2
