"""A subscriber on another node gets the events that one in the same process gets."""

from __future__ import annotations

import asyncio
import enum

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.notices import forget_warnings


def pair(subscriber, source, network=None, count=1):
    nodes = {"a": rc.NodeSpec(network=network), f"b[1-{count}]": rc.NodeSpec(network=network)}
    roles = {"a": {"subscriber": subscriber}, "b*": {"source": source}}
    return rc.App(name="test", nodes=nodes, roles=roles, relationships={"a": {"sources": "b*/source"}})


class Leaver(rc.Role):
    made = rc.Topic(int)
    count: int = rc.option(1, "how many events it emits")

    async def main(self) -> None:
        await anyio.sleep(2)
        for number in range(self.count):
            await self.made.emit(number)
        self.leave()
        await anyio.sleep(0.001)
        self.log(outlived=True)


class Reader(rc.Role):
    sources: rc.Group[Leaver] = rc.many()

    async def main(self) -> None:
        async with self.sources.subscribe(Leaver.made, capacity=4) as events:
            async for _, number in events:
                self.log(number=number)
                await anyio.sleep(0.1)


class Handler(rc.Role):
    sources: rc.Group[Leaver] = rc.many()

    @sources.on(Leaver.made, capacity=4)
    async def on_made(self, source: rc.RoleId, number: int) -> None:
        self.log(number=number)
        await anyio.sleep(0.1)

    async def main(self) -> None:
        await anyio.sleep(20)


@pytest.mark.parametrize("subscriber", [Reader, Handler])
@pytest.mark.parametrize("network", [None, "4g"])
@pytest.mark.parametrize("count", [1, 10, 50])
def test_the_events_of_a_role_that_leaves_arrive(subscriber, network, count):
    history = rc.run_sync(pair(rc.RoleSpec(subscriber), rc.RoleSpec(Leaver, {"count": count}), network), engine="sim")
    assert [metric.values for metric in history.metrics] == [{"number": number} for number in range(count)]


class Barrier(rc.Role):
    def __init__(self):
        self.waiting, self.open = [], asyncio.Event()

    @rc.service(concurrent=True)
    async def wait(self) -> None:
        self.waiting.append(rc.caller())
        if len(self.waiting) == 4:
            self.open.set()
        await self.open.wait()


class Peer(rc.Role):
    made = rc.Topic(int)
    peers: rc.Group[Peer] = rc.many()
    barrier: Barrier = rc.one()

    async def main(self) -> None:
        async with self.peers.others.subscribe(Peer.made) as events:
            await self.barrier.wait()
            await self.made.emit(1)
            await anyio.sleep(5)
            self.log(heard=len(events))


def test_a_subscription_that_is_entered_misses_no_event():
    app = rc.App(
        name="test",
        nodes={"s": rc.NodeSpec(), "p[1-4]": rc.NodeSpec(network="4g")},
        roles={"s": {"barrier": rc.RoleSpec(Barrier)}, "p*": {"peer": rc.RoleSpec(Peer)}},
        relationships={"p*": {"peers": "p*/peer", "barrier": "s/barrier"}},
    )
    assert [metric.values["heard"] for metric in rc.run_sync(app, engine="sim").metrics] == [3] * 4


class Kind(enum.Enum):
    EVEN = "even"
    ODD = "odd"


class Event(msgspec.Struct, frozen=True):
    number: int
    name: str
    kind: Kind
    pair: tuple[int, int]
    kinds: list[Kind] | None
    by_name: dict[str, Kind]


class Source(rc.Role):
    made = rc.Topic(Event)

    @rc.service
    async def emit(self) -> None:
        for number, name in enumerate(("tr", "train", "val", "t")):
            kind = Kind.ODD if number % 2 else Kind.EVEN
            await self.made.emit(Event(number, name, kind, (number, 1), [kind], {"k": kind}))


FILTERS = [
    ({"number": np.int64(1)}, "1"),
    ({"number__lt": np.float32(1.5)}, "01"),
    ({"number__in": np.array([1, 2])}, "12"),
    ({"number__in": [np.int64(3)]}, "3"),
    ({"name__in": "train"}, "013"),
    ({"kind": "odd"}, "13"),
    ({"pair": [2, 1]}, "2"),
    ({"kinds__contains": Kind.EVEN}, "02"),
    ({"by_name__k__ne": Kind.EVEN}, "13"),
]


class Filtering(rc.Role):
    sources: rc.Group[Source] = rc.many()
    index: int = rc.option(0, "which filter it uses")

    async def main(self) -> None:
        async with self.sources.subscribe(Source.made, where=FILTERS[self.index][0]) as events:
            await self.sources.call(Source.emit)
            await anyio.sleep(0.01)
            self.log(numbers="".join(str(event.number) for _, event in events.drain()))


@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("index", range(len(FILTERS)))
def test_a_filter_selects_the_same_events_on_every_engine(engine, index):
    history = rc.run_sync(pair(rc.RoleSpec(Filtering, {"index": index}), rc.RoleSpec(Source)), engine=engine)
    assert history.last("numbers") == FILTERS[index][1]


class Latest(rc.Role):
    sources: rc.Group[Source] = rc.many()
    capacity: int = rc.option(1, "of its subscription")

    @sources.on(Source.made, capacity=2, overflow="latest")
    async def on_made(self, source: rc.RoleId, event: Event) -> None:
        await anyio.sleep(0.5)

    async def main(self) -> None:
        async with self.sources.subscribe(Source.made, capacity=self.capacity, overflow="latest"):
            await self.sources.call(Source.emit)
            await anyio.sleep(5)


@pytest.mark.parametrize(("sources", "capacity", "warned"), [(2, 2, 0), (3, 3, 1), (3, 2, 2)])
def test_a_queue_of_the_latest_events_says_when_it_has_no_room_for_a_source(sources, capacity, warned, caplog):
    forget_warnings()
    rc.run_sync(pair(rc.RoleSpec(Latest, {"capacity": capacity}), rc.RoleSpec(Source), count=sources), engine="sim")
    assert caplog.text.count("no room for the latest event of each source") == warned


class Taker(rc.Role):
    sources: rc.Group[Source] = rc.many()
    notes = rc.Inbox(int)

    async def main(self) -> None:
        with anyio.fail_after(1):
            with pytest.raises(rc.errors.WrongType, match="source"):
                await self.notes.take(source=self.sources.at(0))
            with pytest.raises(rc.errors.WrongType, match="sources"):
                await self.notes.collect("b1/source")
        self.log(refused=True)


def test_an_inbox_does_not_wait_for_a_source_that_is_no_id():
    assert rc.run_sync(pair(rc.RoleSpec(Taker), rc.RoleSpec(Source)), engine="sim").last("refused")


class LateReader(rc.Role):
    sources: rc.Group[Leaver] = rc.many()

    async def main(self) -> None:
        async with self.sources.subscribe(Leaver.made) as events:
            await anyio.sleep(4)
            self.log(members=len(self.sources), events=len([number async for _, number in events]))


def test_a_role_leaves_its_groups_although_its_events_are_not_taken_yet():
    history = rc.run_sync(pair(rc.RoleSpec(LateReader), rc.RoleSpec(Leaver, {"count": 70})), engine="sim")
    assert history.metrics[-1].values == {"members": 0, "events": 70}


class Heavy(rc.Role):
    made = rc.Topic(bytes)

    async def main(self) -> None:
        await anyio.sleep(1)
        await self.made.emit(bytes(30_000_000))
        self.leave()


class HeavyReader(rc.Role):
    sources: rc.Group[Heavy] = rc.many()

    async def main(self) -> None:
        async with self.sources.subscribe(Heavy.made) as events:
            self.log(events=len([event async for event in events]))


@pytest.mark.parametrize("crashes", [False, True])
def test_the_wait_for_the_last_events_of_a_role_ends_when_they_arrive_or_its_node_is_lost(crashes):
    async def main():
        async with rc.simulation(pair(rc.RoleSpec(HeavyReader), rc.RoleSpec(Heavy), "4g")) as sim:
            if crashes:
                sim.at(3).crash("b1")
            return await sim.finished()

    assert rc.simulate(main, seed=1).last("events") == (0 if crashes else 1)


class Mover(rc.Role):
    made = rc.Topic(bytes)

    @rc.service
    async def emit(self) -> None:
        for _ in range(3):
            await self.made.emit(bytes(2_000_000))


class MoveAsker(rc.Role):
    sources: rc.Group[Mover] = rc.many()
    node: rc.NodeRole = rc.one()

    @sources.on(Mover.made)
    async def on_made(self, source: rc.RoleId, event: bytes) -> None:
        self.log(size=len(event))

    async def main(self) -> None:
        await self.sources.call(Mover.emit)
        await self.node.move(rc.RoleId("b1/source"), "b2")
        await anyio.sleep(30)


def test_large_events_that_are_on_their_way_when_their_source_moves_arrive():
    app = rc.App(
        name="test",
        nodes={name: rc.NodeSpec(network="4g") for name in ("a", "b1", "b2")},
        roles={"a": {"subscriber": rc.RoleSpec(MoveAsker)}, "b1": {"source": rc.RoleSpec(Mover)}},
        relationships={"a": {"sources": "b1/source", "node": "b1/node"}, "b1/node": {"manager": "a/subscriber"}},
    )
    assert [metric.values.get("size") for metric in rc.run_sync(app, engine="sim").metrics] == [2_000_000] * 3


class Emitted(msgspec.Struct):
    count: int = 0


class Steady(Mover):
    state = rc.State(Emitted)

    async def main(self) -> None:
        while self.state.count < 20:
            await self.safe_point()
            self.state.count += 1
            await self.made.emit(bytes(300_000 + self.state.count))
            await anyio.sleep(0.5)
        await anyio.sleep(100)


class Follower(rc.Role):
    sources: rc.Group[Mover] = rc.many()

    @sources.on(Mover.made)
    async def on_made(self, source: rc.RoleId, event: bytes) -> None:
        self.log(number=len(event) - 300_000)


class Gatherer(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()
    delay_s: float = rc.option(0.0, "from the move of the subscriber to that of the source")

    async def move(self, role, at_s):
        await anyio.sleep(at_s)
        await self.nodes[rc.RoleId(f"{role.home}/node")].move(role, "spare")

    async def main(self) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.move, rc.RoleId("a/subscriber"), 5)
            tasks.start_soon(self.move, rc.RoleId("b/source"), 5 + self.delay_s)


@pytest.mark.parametrize("delay_s", [-1.0, 0.0, 1.0])
def test_no_event_is_lost_when_source_and_subscriber_move_to_one_node(delay_s):
    gatherer = rc.RoleSpec(Gatherer, {"delay_s": delay_s})
    app = rc.App(
        name="test",
        nodes={name: rc.NodeSpec(network="4g") for name in ("a", "b", "m", "spare")},
        roles={"a": {"subscriber": rc.RoleSpec(Follower)}, "b": {"source": rc.RoleSpec(Steady)}, "m": {"m": gatherer}},
        relationships={
            "a": {"manager": "m/m", "sources": "b/source"},
            "b": {"manager": "m/m"},
            "m": {"nodes": ["a/node", "b/node"]},
        },
    )
    assert [metric.values["number"] for metric in rc.run_sync(app, engine="sim", seed=1).metrics] == list(range(1, 21))
