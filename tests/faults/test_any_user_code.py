"""Whatever user code does while messages are read, handled and answered: every call ends, and other messages arrive.

Steps are drawn, and taken all at once: messages that are fine, between others whose `__post_init__`, key, condition,
result, item or error is of the oddest kind. The mailboxes are small, and the called role is seen as several types.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import rolecall as rc
from rolecall.sim.faults.faults import Cut
from rolecall.sim.faults.schedule import Schedule, Timed

# ------------------------------------------------------------------------------------------------------ odd things


class Wordless(Exception):
    def __str__(self) -> str:
        raise RuntimeError("there are no words for it")


class Demanding(rc.errors.RolecallError):
    """An error that can be made in one way only, and shown only as it was made."""

    def __new__(cls, used: int, size: int) -> Demanding:
        return super().__new__(cls, used, size)

    def __init__(self, used: int, size: int) -> None:
        super().__init__(used, size)
        self.thing, self.size = object(), size

    def __str__(self) -> str:
        return f"{self.thing} of {self.size}"


class Final(rc.errors.RolecallError, StopIteration):
    """An error that no future takes."""


class Noted(rc.Refused):
    __notes__ = "no list"


ERRORS: dict[str, Callable[[], BaseException]] = {
    "key": lambda: KeyError((1, "x")),
    "os": lambda: OSError(28, "No space left on device", "/data"),
    "unicode": lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "\udcff"),
    "stop": lambda: StopIteration(3),
    "stop reading": StopAsyncIteration,
    "group": lambda: BaseExceptionGroup("some", [Wordless(), KeyboardInterrupt()]),
    "cancelled": asyncio.CancelledError,
    "wordless": Wordless,
    "demanding": lambda: Demanding(1, 2),
    "final": lambda: Final("the last"),
    "noted": lambda: Noted("no"),
}
EXITS: dict[str, Callable[[], BaseException]] = {"exit": lambda: SystemExit(3), "generator": GeneratorExit}
"""Errors that are odd only where no handler runs."""


def fail(how: str) -> NoReturn:
    """Raise an odd error."""
    raise {**ERRORS, **EXITS}[how]()


class Odd(dict[str, Any]):
    """A dict that cannot be read."""

    def items(self) -> Any:
        fail("wordless")

    def __iter__(self) -> Iterator[str]:
        fail("key")


def endless() -> list[Any]:
    """Return a list that contains itself."""
    found: list[Any] = []
    found.append(found)
    return found


def half() -> Item:
    """Return an item with a field that is not set."""
    item = Item(1)
    del item.extra
    return item


RESULTS: dict[str, Callable[[], Any]] = {
    "object": object,
    "odd": lambda: Odd(a=1),
    "endless": endless,
    "half": half,
    "huge": lambda: 2**70,
    "surrogate": lambda: "\ud800",
    "other": lambda: "no item",
}

# ----------------------------------------------------------------------------------------------------------- roles


class Item(msgspec.Struct):
    """A message that can be made where it is sent; where it arrives, making it, or taking its key, may fail."""

    n: int
    trouble: str = ""
    extra: Any = None
    at_home = False

    def __post_init__(self) -> None:
        if self.trouble in {**ERRORS, **EXITS} and not Item.at_home:
            fail(self.trouble)

    @classmethod
    def sent(cls, n: int, trouble: str = "", extra: Any = None) -> Item:
        """Return an item as its sender makes it."""
        cls.at_home = True
        try:
            return cls(n, trouble, extra)
        finally:
            cls.at_home = False


def key_of(item: Item) -> int:
    """Return the key of an item, unless that fails."""
    return item.n if not item.trouble else fail(item.trouble)


class Learner(rc.Role):
    told = rc.Topic(Item)
    items = rc.Inbox(Item, key=key_of, capacity=2)

    @rc.service(mailbox=1)
    async def echo(self, item: Item) -> int:
        await asyncio.sleep(0)
        return item.n

    @rc.service(mailbox=1)
    async def give(self, n: int, how: str) -> Item:
        result: Item = RESULTS[how]() if how in RESULTS else Item.sent(n, how)
        return result

    @rc.service(mailbox=1)
    async def fail(self, how: str) -> int:
        fail(how)

    @rc.stream
    async def some(self, n: int, how: str) -> AsyncIterator[Item]:
        yield Item.sent(n)
        if how:
            yield await self.give(n, how)

    @rc.task(progress=Item)
    async def work(self, n: int, how: str) -> int:
        rc.progress(half() if how else Item.sent(n))
        return n

    @rc.service
    async def tell(self, n: int, how: str) -> int:
        await self.told.emit(half() if how == "half" else Item.sent(n, how, "no number" if how else 0))
        return n


class Trainer(Learner):
    """The same role, seen as another type."""


class Chief(rc.Role):
    learners: rc.Group[Learner] = rc.many("learners")
    trainers: rc.Group[Trainer] = rc.many("learners")

    def __init__(self) -> None:
        self.heard: list[int] = []
        self.heard_last = asyncio.Event()

    @trainers.on(Trainer.told, where={"extra__lt": 1})  # which cannot be said of a text
    async def on_few(self, source: rc.RoleId, item: Item) -> None:
        fail("wordless")

    @learners.on(Learner.told)
    async def on_all(self, source: rc.RoleId, item: Item) -> None:
        self.heard.append(item.n)
        if item.n < 0:
            self.heard_last.set()


# ----------------------------------------------------------------------------------------------------------- steps


class Step(NamedTuple):
    """What the chief does: one message, of a role that it sees as one of two types; `how` it is odd, if it is."""

    what: str
    how: str
    view: int

    async def take(self, chief: Chief, n: int) -> Any:
        """Do it; return `n`, if all is well."""
        learner: Any = (chief.learners, chief.trainers)[self.view].at(0)
        match self.what:
            case "echo":
                return await learner.echo(Item.sent(n, self.how))
            case "put":
                return await learner.items.put(Item.sent(n, self.how)) or n
            case "fail":
                return await learner.fail(self.how)
            case "give":
                return (await learner.give(n, self.how)).n
            case "some":
                read = [item.n async for item in learner.some(n, self.how)]
                return read[0]
            case "work":
                return await (await learner.work.start(n, self.how))
            case _:
                return await learner.tell(n, self.how)


troubles = st.sampled_from([*ERRORS, *EXITS])
oddities = st.one_of(
    st.tuples(st.sampled_from(["echo", "put", "tell"]), troubles),
    st.tuples(st.just("fail"), st.sampled_from(list(ERRORS))),
    st.tuples(st.sampled_from(["give", "some"]), st.sampled_from([*RESULTS, *ERRORS, *EXITS])),
    st.tuples(st.sampled_from(["work", "tell"]), st.just("half")),
)
fine = st.tuples(st.sampled_from(["echo", "put", "give", "some", "work", "tell"]), st.just(""))
step = st.builds(lambda one, view: Step(*one, view), st.one_of(fine, oddities), st.integers(0, 1))
steps = st.lists(step, max_size=25)


async def take_all(chief: Chief, learner: Learner, steps: Sequence[Step], *, apart: bool) -> None:
    """Take all steps at once; see that each ends, and that those that are fine end well."""
    put = [n for n, step in enumerate(steps) if step[:2] == ("put", "")]
    told = [n for n, step in enumerate(steps) if step[:2] == ("tell", "")]
    async with asyncio.timeout(20):
        taking = [asyncio.ensure_future(step.take(chief, n)) for n, step in enumerate(steps)]
        for n in reversed(put):
            assert (await learner.items.take(n)).n == n
        ends = await asyncio.gather(*taking, return_exceptions=True)
        for n, (step, end) in enumerate(zip(steps, ends, strict=True)):
            if not step.how or step.what == "work":
                assert end == n, (step, end)
            elif apart and step.what != "tell":
                assert isinstance(end, Exception), (step, end)
        assert await Step("tell", "", 0).take(chief, -1) == -1
        await chief.heard_last.wait()
        assert sorted(n for n in chief.heard if n in {*told, -1}) == [-1, *told]
        assert await Step("echo", "", 1).take(chief, 7) == 7


few = partial(settings, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])


@pytest.mark.parametrize("home", ["a", "b"], ids=["one node", "two nodes"])
@few(max_examples=25)
@given(steps, st.lists(st.integers(3_000, 30_000), max_size=4))
async def test_on_nodes_with_cuts_of_their_link(cluster, home: str, steps: list[Step], cuts: list[int]) -> None:
    async with cluster("a", "b", cuts=cuts, learners=f"{home}/learner") as c:
        learner, chief = await c.role(f"{home}/learner", Trainer), await c.role("a/chief", Chief)
        await c.nodes["a"].network.subscribed()
        await take_all(chief, learner, steps, apart=home == "b")
        assert c.lost == []


def simulated(steps: Sequence[Step], cuts: Sequence[tuple[float, float]], seed: int) -> None:
    """Take the steps on two nodes in virtual time, while their link is cut at some times for some seconds."""
    app = rc.App(
        name="odd",
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles={"a": {"chief": rc.RoleSpec(Chief)}, "b": {"learner": rc.RoleSpec(Trainer)}},
        relationships={"a": {"learners": "b/learner"}},
        on_failure="continue",
        until="stopped",
    )
    faults = Schedule(tuple(Timed(at_s, Cut("a", "b", for_s=for_s)) for at_s, for_s in cuts))

    async def main() -> None:
        async with rc.simulation(app, transport="frames", faults=faults) as sim:
            await take_all(sim.role("a/chief"), sim.role("b/learner"), steps, apart=True)

    rc.simulate(main, seed=seed, threads="inline")


@pytest.mark.filterwarnings("ignore:the simulation ended at")  # few steps may end before the cuts
@few(max_examples=15)
@given(steps, st.lists(st.tuples(st.floats(0, 0.2), st.floats(0, 0.5)), max_size=3), st.integers(0, 9))
def test_in_a_simulation(steps: list[Step], cuts: list[tuple[float, float]], seed: int) -> None:
    simulated(steps, cuts, seed)


def test_a_simulation_records_the_dead_letter_of_an_error_with_half_a_character(caplog) -> None:
    simulated([Step("tell", "unicode", 0), Step("tell", "", 0)], [], 0)
    assert "dead letter: event" in caplog.text and "could not be handled" not in caplog.text
