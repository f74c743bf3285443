"""Roles that move while others call them, and those who move them."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator

import anyio
import anyio.lowlevel
import msgspec
import numpy as np

import rolecall as rc


class Ticks:
    """An object that an application is given as an option."""

    def __init__(self, count: int = 0) -> None:
        self.count = count


class Book(msgspec.Struct):
    """What a ledger knows: the numbers of each caller, in order, and of the events and messages of each source."""

    calls: dict[str, list[int]] = {}
    events: dict[str, list[int]] = {}
    messages: dict[str, list[int]] = {}
    odd: dict[str, list[int]] = {}
    ticks: int = 0
    weights: rc.Tensors | None = None


class Report(msgspec.Struct, frozen=True):
    """A number, and whether it is even."""

    number: int
    even: bool


class Notable(rc.Role):
    """Says what it has noted."""

    noted = rc.Topic(int)


class Writer(rc.Role):
    """Calls a ledger, emits events and puts messages, all numbered."""

    ledger: Ledger = rc.one()
    source: Notable = rc.one("ledger")
    wrote = rc.Topic(int)
    reported = rc.Topic(Report)

    async def setup(self) -> None:
        self.seen: list[int] = []
        self.news = anyio.Event()

    @source.on(Notable.noted)
    async def told(self, source: rc.RoleId, number: int) -> None:
        self.seen.append(number)
        self.news.set()

    @rc.task
    async def write(self, count: int, pause_s: float = 0.0, size: int = 0) -> list[int]:
        """Return the numbers of the ledger's events that were seen meanwhile."""
        async with anyio.create_task_group() as tasks:
            for number in range(count):
                tasks.start_soon(self.note, number, bytes(size))
                await self.reported.emit(Report(number % 8, number % 2 == 0))
                await self.wrote.emit(number)
                await self.ledger.notes.put(number)
                await anyio.sleep(pause_s)
        while len(self.seen) < count:
            self.news = anyio.Event()
            await self.news.wait()
        return self.seen

    @rc.service
    async def tell(self, count: int) -> None:
        """Emit so many events."""
        for number in range(count):
            await self.wrote.emit(number)

    async def note(self, number: int, body: bytes) -> None:
        assert await self.ledger.note(number, body) == number


class Ledger(Notable):
    """Notes what it gets, in its state alone."""

    writers: rc.Group[Writer] = rc.many()
    notes = rc.Inbox(int)
    state = rc.State(Book)

    def __init__(self, ticks: int | Ticks = 0, size: int = 1) -> None:
        self.ticks = ticks.count if isinstance(ticks, Ticks) else ticks
        self.size = size

    async def setup(self) -> None:
        self.state.weights = self.state.weights or rc.Tensors({"w": np.ones(self.size, np.float32)})
        self.log(setup=self.state.ticks)
        self.news = anyio.Event()

    async def main(self) -> None:
        while self.state.ticks < self.ticks:
            await self.safe_point()
            await anyio.sleep(0.001)
            self.state.ticks += 1

    async def teardown(self) -> None:
        self.log(teardown=self.state.ticks)

    @rc.service
    async def note(self, number: int, body: bytes) -> int:
        mine = self.state.calls.setdefault(rc.caller(), [])
        mine.append(number)
        await self.noted.emit(number) if rc.caller().endswith("/first") else None
        return number

    @writers.on(Writer.reported, where={"number__in": (1, 3, 5), "even": False})
    async def reported(self, source: rc.RoleId, report: Report) -> None:
        self.state.odd.setdefault(source, []).append(report.number)
        self.news.set()

    @writers.on(Writer.wrote)
    async def heard(self, source: rc.RoleId, number: int) -> None:
        await anyio.lowlevel.checkpoint()
        self.state.events.setdefault(source, []).append(number)
        self.news.set()

    @rc.service
    async def read(self, events: int, odd: int = 0) -> Book:
        """Return the state once so many events have been handled."""
        state = self.state
        while sum(map(len, state.events.values())) < events or sum(map(len, state.odd.values())) < odd:
            self.news = anyio.Event()
            await self.news.wait()
        for source, number in self.notes.drain():
            self.state.messages.setdefault(source, []).append(number)
        return copy.deepcopy(self.state)

    @rc.task(resumable=True)
    async def count(self, to: int) -> int:
        while self.state.ticks < to:
            await self.safe_point()
            await anyio.sleep(0.001)
            self.state.ticks += 1
        return self.state.ticks

    @rc.stream
    async def numbers(self, count: int) -> AsyncIterator[int]:
        for number in range(count):
            yield number


class Table:
    """An element with a content."""

    def __init__(self) -> None:
        self.rows: dict[str, int] = {}

    def snapshot(self) -> dict[str, int]:
        return self.rows

    def restore(self, rows: dict[str, int]) -> None:
        self.rows = rows


class Keeper(rc.Role):
    """Has something of all that goes along."""

    table: Table = rc.element()
    friends: rc.Group[rc.Role] = rc.many()
    memo = ""

    def snapshot(self) -> str:
        return self.memo

    def restore(self, snapshot: str) -> None:
        self.memo = snapshot

    @rc.service
    async def keep(self, name: str, number: int, memo: str) -> None:
        self.table.rows[name], self.memo = number, memo

    @rc.service
    async def show(self) -> list[str]:
        return [*(f"{name}={number}" for name, number in self.table.rows.items()), self.memo, *self.friends.ids]


class Answer(msgspec.Struct, frozen=True):
    """An answer, and to which question."""

    question: int


class Slow(rc.Role):
    """Answers when it is told to."""

    def __init__(self, open: bool = False) -> None:
        self.opened = anyio.Event()
        if open:
            self.opened.set()

    @rc.service
    async def open(self) -> None:
        self.opened.set()

    @rc.service
    async def answer(self, question: int) -> Answer:
        await self.opened.wait()
        return Answer(question)


class Asker(rc.Role):
    """Asks some, waits for one, and keeps what comes late."""

    asked: rc.Group[Slow] = rc.many()

    @rc.service
    async def ask(self, question: int, count: int) -> dict[rc.RoleId, Answer]:
        some = self.asked.only(self.asked.ids[:count])
        return (await some.within(enough=1, late="keep").call(Slow.answer, question)).late

    @rc.service
    async def ask_one(self, who: rc.RoleId) -> None:
        await self.asked[who].answer(0)


class AskerMover(rc.Role):
    """Moves an asker while it has late answers, and while some are still to come."""

    nodes: rc.Group[rc.NodeRole] = rc.many()
    asker: Asker = rc.one()
    asked: rc.Group[Slow] = rc.many()

    @rc.task
    async def run(self) -> dict[rc.RoleId, Answer]:
        _, second, third = self.asked.ids
        assert await self.asker.ask(1, 3) == {}
        await self.asked[second].open()
        await self.asker.ask_one(second)  # by then its late answer has come too
        for source, to in (("a", "b"), ("b", "a")):
            await self.nodes[rc.RoleId(f"{source}/node")].move(self.asker.id, to)
        late = await self.asker.ask(2, 1)
        assert list(late) == [second]
        await self.asked[third].open()
        with rc.deadline(10):
            while third not in late:
                late.update(await self.asker.ask(3, 1))
        return late


class Mover(rc.Role):
    """Has a ledger go around while writers write."""

    nodes: rc.Group[rc.NodeRole] = rc.many()
    writers: rc.Group[Writer] = rc.many()
    ledger: Ledger = rc.one()
    keeper: Keeper = rc.one()

    async def move(self, role: rc.RoleId, source: str, to: str) -> None:
        await self.nodes[rc.RoleId(f"{source}/node")].move(role, to)

    @rc.task
    async def around(self, route: list[str], count: int, pause_s: float = 0.0, size: int = 0) -> Book:
        """Move the ledger along the route while each writer makes so many calls."""
        at = self.ledger.id.home
        writing = [await self.writers[who].write.start(count, pause_s, size) for who in self.writers]
        for to in route:
            await self.move(self.ledger.id, at, to)
            at = to
        for handle in writing:
            seen = await handle.result()
            assert seen == list(range(count)), seen
        odd = sum(number % 8 in (1, 3, 5) for number in range(count))
        return await self.ledger.read(count * len(writing), odd * len(writing))

    @rc.task
    async def carry(self) -> list[int]:
        """Move the ledger while it counts, and while it is read from; return what it came to."""
        counting = await self.ledger.count.start(40)
        numbers = self.ledger.numbers(100)
        found = [await anext(numbers)]
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.move, self.ledger.id, "a", "b")
            found += [number async for number in numbers]
        assert found == list(range(100))
        return [await counting.result(), await self.ledger.count(60)]

    @rc.task
    async def stay(self) -> list[int]:
        """Move the ledger, and call it while its first node goes and comes back."""
        await self.move(self.ledger.id, "a", "b")
        for number in (1, 2, 3):
            await self.ledger.note(number, b"")
            await anyio.sleep(2.0)
        return (await self.ledger.read(0)).calls[self.id]

    @rc.task
    async def recover(self, to: str) -> list[str]:
        """Have the ledger on a node that is lost; return the roles there once that has come back with it."""
        if to != "a":
            await self.move(self.ledger.id, "a", to)
        await self.ledger.note(1, b"")
        with anyio.fail_after(20):
            while await self.has_noted():
                pass
        return [info.role for info in await self.nodes[rc.RoleId(f"{to}/node")].roles()]

    async def has_noted(self) -> bool:
        """Return whether the ledger has notes after a moment, or is lost."""
        await anyio.sleep(0.1)
        try:
            return (await self.ledger.read(0)).calls != {}
        except rc.errors.RoleLost:
            return True

    @rc.task
    async def survive(self) -> str:
        """Try to move the ledger; return whether it lives. Nobody waits for ever for one that is lost."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.writers[rc.RoleId("c/writer")].tell, 200)
            try:
                await self.move(self.ledger.id, "a", "b")
            except rc.errors.RolecallError as error:
                self.log(error=str(error))
        try:
            return f"lives, and has noted {await self.ledger.note(1, b'')}"
        except rc.errors.RoleLost:
            return "lost"

    @rc.task
    async def keep(self) -> list[str]:
        """Move a role after it was changed, and return what it has."""
        await self.keeper.keep("x", 1, "a memo")
        await self.nodes[rc.RoleId("a/node")].relate("friends", ["b/first", "b/writer"], self.keeper.id)
        await self.move(self.keeper.id, "a", "b")
        return await self.keeper.show()

    @rc.task
    async def refused(self) -> None:
        """Try what cannot be, and log the errors."""
        for role, to in (("a/ledger", "d"), ("a/ledgr", "b"), ("a/node", "b"), ("a/stuck", "b"), ("a/busy", "b")):
            try:
                await self.move(rc.RoleId(role), "a", to)
            except rc.errors.RolecallError as error:
                self.log(error=f"{type(error).__name__}: {error}")


class Stuck(rc.Role):
    """Never comes to a safe point."""

    async def main(self) -> None:
        await anyio.sleep_forever()


class Busy(rc.Role):
    """Has a handler that does not end."""

    me: Busy = rc.one("busy")

    async def setup(self) -> None:
        self.handle = await self.me.work.start()

    @rc.task
    async def work(self) -> None:
        await anyio.sleep_forever()
