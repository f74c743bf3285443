"""Roles with `activate_on_call`, and `fold`, without any learning."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import AsyncIterator

import anyio
import pytest

import rolecall as rc
from rolecall.core.randomness import PrivateRandom

LOADED = []


def load(number):
    LOADED.append(number)
    return number


class Holder(rc.Role):
    activate_on_call = True
    on_failure = "continue"
    number: int = rc.element()

    @rc.service
    async def read(self) -> int:
        return self.number

    @rc.stream
    async def twice(self) -> AsyncIterator[int]:
        yield self.number
        yield self.number

    @rc.service
    async def slowly(self, seconds: dict[int, float]) -> int:
        if seconds[self.number] < 0:
            raise ValueError("no")
        await anyio.sleep(seconds[self.number])
        return self.number


def application(main, count=6, holder=Holder, options=None):
    class Driver(rc.Role):
        holders: rc.Group[Holder] = rc.many()
        nodes: rc.Group[rc.NodeRole] = rc.many()

        @rc.task
        async def run(self) -> None:
            await main(self)

    LOADED.clear()
    number = rc.ElementSpec(factory=load, options={"number": "$ordinal"})
    return rc.App(
        name="holders",
        nodes={"hub": rc.NodeSpec(), f"n[1-{count}]": rc.NodeSpec()},
        roles={
            "hub": {"driver": rc.RoleSpec(Driver)},
            "n*": {"holder": rc.RoleSpec(holder, options or {}, {"number": number})},
        },
        relationships={"hub": {"holders": "n*/holder", "nodes": "n*/node"}, "n*/node": {"manager": "hub/driver"}},
        start="hub/driver.run",
    )


@pytest.mark.parametrize(("engine", "count"), [("local", 6), ("local", 2_000), ("sim", 6)])
def test_dormant_roles_answer_calls_and_can_be_managed(engine, count):
    async def main(self):
        assert LOADED == [0] and len(self.holders) == count
        assert [item async for item in self.holders.at(1).twice()] == [1, 1]

        (_, info) = (await self.nodes.at(2).status()).roles
        assert (info.status, info.dormant) == ("ready", True)
        await self.nodes.at(2).pause(info.role)
        await self.nodes.at(2).resume(info.role)
        assert LOADED == [0, 1]

        await self.nodes.at(3).move(rc.RoleId("n4/holder"), "n5")
        assert await self.holders.at(3).read() == 3
        assert [role.role for role in await self.nodes.at(4).roles()] == ["n5/node", "n5/holder", "n4/holder"]

        await self.nodes.at(5).stop(rc.RoleId("n6/holder"))
        await anyio.sleep(0.01)
        assert len(self.holders) == count - 1 and set(LOADED) == {0, 1, 3}

    assert rc.run_sync(application(main, count), engine=engine).status == "ok"


@pytest.mark.simulation
async def test_a_fault_hits_a_dormant_role():
    async def main(self):
        await anyio.sleep(2)
        replies = await self.holders.within(quorum=1, deadline_s=200).call(Holder.read)
        self.log(answers=len(replies))

    async with rc.simulation(application(main)) as sim:
        assert sim.role("n2/holder").number == 1
        sim.world.crash("n3", how="reset")
        history = await sim.finished()
    assert history.last("answers") == 5 and 2 not in LOADED


@pytest.mark.parametrize("late", ["cancel", "ignore"])
def test_fold_takes_answers_in_group_order_and_skips_failures(late):
    async def main(self):
        order = []

        async def take(who, number):
            order.append(number)
            await anyio.sleep(20 if number == 0 else 0)  # the deadline passes meanwhile
            return -number

        seconds = {0: 3.0, 1: 15.0, 2: 1.0, 3: -1.0, 4: 0.0, 5: 2.0}
        replies = await self.holders.within(quorum=4, deadline_s=10, late=late).call(Holder.slowly, seconds).fold(take)
        assert order == [0, 2, 4, 5] and list(replies.values()) == [0, -2, -4, -5]
        assert [type(error) for error in replies.failures.values()] == [rc.errors.DeadlineExceeded, ValueError]
        with pytest.raises(rc.errors.QuorumMissed):
            await self.holders.call(Holder.slowly, seconds).fold(take)

    assert rc.run_sync(application(main), engine="sim").status == "ok"


def test_a_warning_that_repeats_for_many_roles_is_collapsed(caplog):
    async def main(self):
        await self.holders.within(quorum=0, deadline_s=1).call(Holder.slowly, dict.fromkeys(range(30), 5.0))
        await anyio.sleep(1)

    class Failing(Holder):
        async def teardown(self):
            raise OSError("disk 7 is full")

    with caplog.at_level(logging.INFO, "rolecall"):
        rc.run_sync(rc.replace(application(main, 30), "n*/holder", Failing), engine="sim")
    levels = [record.levelname for record in caplog.records if "is full" in record.getMessage()]
    assert levels == ["WARNING"] * 5 + ["INFO"] * 25


def test_active_roles_do_not_overtake_dormant_ones_that_were_called_before():
    """Otherwise their answers pile up in `fold`, which waits for the first member."""
    order = []

    class Counter(rc.Role):
        activate_on_call = True

        @rc.service
        async def count(self) -> None:
            await self.compute(lambda: (time.sleep(0.02), order.append(str(self.id))))

    class Driver(rc.Role):
        counters: rc.Group[Counter] = rc.many()

        @rc.task
        async def run(self) -> None:
            await self.counters.only(list(self.counters)[4:]).call(Counter.count)
            order.clear()
            await self.counters.call(Counter.count)

    app = rc.App(
        name="counters",
        nodes={"hub": rc.NodeSpec(), "n[1-8]": rc.NodeSpec()},
        roles={"hub": {"driver": rc.RoleSpec(Driver)}, "n*": {"counter": rc.RoleSpec(Counter)}},
        relationships={"hub": {"counters": "n*/counter"}},
        start="hub/driver.run",
        limits={"compute_threads": 1},
    )
    rc.run_sync(app)
    assert len(order) == 8 and order.index("n4/counter") < order.index("n8/counter")


class Drawing(Holder):
    def __init__(self):
        self.drawn = random.random()

    @rc.service
    async def read(self) -> int:
        return int(self.drawn * 2**50)


class DrawingByImport(Drawing):
    def __init__(self):
        from random import random

        self.drawn = [random() for _ in range(2)][1]


def draw():
    return random.random()


class DrawingByOption(Drawing):
    def __init__(self, source):
        self.drawn = source()


@pytest.mark.parametrize(
    ("holder", "options"), [(Drawing, {}), (DrawingByImport, {}), (DrawingByOption, {"source": draw})]
)
def test_a_constructor_draws_the_same_while_another_job_draws(holder, options):
    found, entered, done = [], threading.Event(), threading.Event()

    def hold_generators():
        with PrivateRandom(0).drawing():
            entered.set()
            done.wait()

    async def read(self):
        found.append(await self.holders.at(2).read())

    async def read_meanwhile(self):
        (thread := threading.Thread(target=hold_generators)).start()
        try:
            entered.wait()
            await self.nodes.at(2).status()  # which opens the node
        finally:
            done.set()
            thread.join()
        await read(self)

    for main in (read, read_meanwhile):
        rc.run_sync(application(main, 3, holder, options), seed=1)
    assert found[0] == found[1]


def test_a_constructor_that_cannot_draw_is_run_at_the_first_call():
    class Plain(Holder):
        scale: float = rc.option(1.0)

        def __post_init__(self):
            super().__post_init__()
            self.sizes = [max(1, int(self.scale * each)) for each in range(3)]

    async def main(self):
        pass

    records = []
    rc.run_sync(application(main, 6, Plain), observers=[records.append])
    assert {record.role for record in records if getattr(record, "role", "").endswith("holder")} == {"n1/holder"}
