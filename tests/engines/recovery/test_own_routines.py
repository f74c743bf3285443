"""Recovery of roles whose routines end early, wait for others, or leave."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import anyio
import msgspec
import pytest

import rolecall as rc


class Count(msgspec.Struct):
    n: int = 0


def simulate(app, crash=None):
    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=2) as sim:
            if crash is not None:
                sim.at(crash[0]).crash(crash[1], how="reset")
            return await sim.finished()

    return rc.simulate(main, seed=1)


def make_app(roles, relationships, **options):
    specs = {
        node: {name: each if isinstance(each, rc.RoleSpec) else rc.RoleSpec(each) for name, each in there.items()}
        for node, there in roles.items()
    }
    nodes = {node: rc.NodeSpec() for node in roles}
    return rc.App(name="test", nodes=nodes, roles=specs, relationships=relationships, **options)


# ------------------------------------------------------------------------------------------------------------ snapshots


class Counter(rc.Role):
    state = rc.State(Count)

    @rc.service
    async def add(self) -> None:
        self.state.n += 1

    @rc.task(resumable=True)
    async def prepare(self) -> None:
        await self.safe_point()

    @rc.task
    async def begin(self) -> None:
        await anyio.sleep(1)


class Prepared(Counter):
    async def main(self) -> None:
        await self.safe_point()


class Adder(rc.Role):
    counter: Counter = rc.one()
    state = rc.State(Count)

    async def main(self) -> None:
        while self.state.n < 60:
            await self.safe_point()
            await anyio.sleep(1)
            with suppress(rc.errors.RolecallError):
                await self.counter.add()
                self.state.n += 1


@pytest.mark.parametrize(
    ("counter", "start"), [(Prepared, None), (Counter, "a/c.prepare"), (Counter, "a/c.begin"), (Counter, "i/c.prepare")]
)
def test_a_role_is_saved_regularly_once_the_routine_that_covered_it_has_ended(counter, start):
    roles = {"a": {"c": counter}, "b": {"b": Adder}, "i": {"c": Counter}}
    app = rc.with_policy(make_app(roles, {"b": {"counter": "a/c"}}, start=start), "rerun")
    assert 50 <= simulate(app, crash=(50.5, "a")).states["a/c"].n <= 60


# ---------------------------------------------------------------------------------------------------------------- hangs


class Producer(rc.Role):
    state = rc.State(Count)
    finished = rc.Topic(int)
    waiters: rc.Group[Waiter] = rc.many()
    is_called: bool = rc.option(False, "whether it works for a caller")
    hangs_at: int = rc.option(-1, "the round that never ends")

    async def main(self) -> None:
        if not self.is_called:
            await self.run()

    @rc.task(resumable=True)
    async def run(self) -> None:
        while self.state.n < 20:
            await self.safe_point()
            await anyio.sleep(1000 if self.state.n == self.hangs_at else 1)
            self.state.n += 1
        await self.finished.emit(1)
        await self.waiters.put(Waiter.done, 1)

    @rc.service
    async def result(self) -> int:
        while self.state.n < 20:  # noqa: ASYNC110
            await anyio.sleep(0.1)
        return self.state.n

    @rc.stream
    async def stall(self) -> AsyncIterator[int]:
        await anyio.sleep(1000)
        yield 1


class Waiter(rc.Role):
    done = rc.Inbox(int)
    group: rc.Group[Producer] = rc.many()
    how: str = rc.option("", "how it waits")

    async def main(self) -> None:
        producer = self.group.at(0)
        match self.how:
            case "lost reply":
                await self.safe_point()
                await self.done.take()
            case "background":
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(producer.run)
                    await anyio.sleep(1000)
            case "take":
                await self.done.take()
            case "collect":
                await self.done.collect(self.group)
            case "events":
                async with self.group.subscribe(Producer.finished) as events:
                    await events.collect(self.group)
            case "call":
                await producer.run()
            case "result":
                await producer.result()
            case "handle":
                await (await producer.run.start()).result()
            case "group":
                await self.group.call(Producer.run)
            case "stream":
                await anext(producer.stall())
        await anyio.sleep(3)  # the time that it has waited does not count against it


def make_waiting(how, **options):
    producer = rc.RoleSpec(
        Producer, {"is_called": how in ("call", "handle", "group", "stream", "background"), **options}
    )
    roles = {"a": {"r": producer}, "b": {"r": rc.RoleSpec(Waiter, {"how": how})}}
    app = make_app(roles, {"a": {"waiters": "b/r"}, "b": {"group": "a/r"}})
    return rc.with_policy(app, "fail", hung_after_s=5)


WAYS = ["take", "collect", "events", "call", "result", "handle", "group"]


@pytest.mark.parametrize("how", WAYS)
def test_a_routine_that_waits_for_one_which_makes_progress_does_not_hang(how):
    assert simulate(make_waiting(how)).states["a/r"].n == 20


@pytest.mark.parametrize("how", [*WAYS, "stream"])
def test_the_role_that_hangs_is_blamed_and_not_the_one_that_waits_for_it(how):
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^a/r\b.*it hangs"):
        simulate(make_waiting(how, hangs_at=12))


@pytest.mark.parametrize("how", ["lost reply", "background"])
def test_the_progress_of_another_role_does_not_hide_a_hang(how):
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^b/r\b.*it hangs") as raised:
        simulate(make_waiting(how))
    assert raised.value.history.states["a/r"].n < 10


class Barrier(rc.Role):
    async def setup(self) -> None:
        self.arrived, self.changed = {}, anyio.Condition()

    @rc.service(concurrent=True)
    async def meet(self, round: int) -> None:
        async with self.changed:
            self.arrived.setdefault(round, set()).add(rc.caller())
            self.changed.notify_all()
            while len(self.arrived[round]) < 2:
                await self.changed.wait()


class Meeting(rc.Role):
    barrier: Barrier = rc.one()

    async def main(self) -> None:
        await self.safe_point()
        if self.id.home == "late":
            await anyio.sleep(3)
            await self.safe_point()
            await anyio.sleep(1000)
        await self.barrier.meet(0)


def test_a_barrier_is_not_blamed_for_the_routine_that_never_reaches_it():
    roles = {"early": {"r": Meeting}, "late": {"r": Meeting}, "server": {"r": Barrier}}
    app = make_app(roles, {"{early,late}": {"barrier": "server/r"}})
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^late/r\b.*it hangs"):
        simulate(rc.with_policy(app, "fail", hung_after_s=5))


def test_a_routine_hangs_if_it_waits_for_a_message_that_no_other_can_send():
    app = make_waiting("take")
    app.roles["a"]["r"].options["is_called"] = True
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^b/r\b.*it hangs"):
        simulate(app)


# -------------------------------------------------------------------------------------------------------------- leaving


class Member(rc.Role):
    @rc.service
    async def quit(self) -> None:
        self.leave()

    @rc.service
    async def answer(self) -> int:
        return 1


class Sibling(Member):
    other: Member = rc.one()


class Asker(rc.Role):
    members: rc.Group[Member] = rc.many()
    node: rc.NodeRole = rc.one()
    stops: bool = rc.option(False, "whether it stops the member through its node")

    async def main(self) -> None:
        await (self.node.stop(rc.RoleId("a/x")) if self.stops else self.members["a/x"].quit())
        await anyio.sleep(40)
        self.log(members=" ".join(await self.members.others.only(["a/y"]).call(Member.answer)))
        self.log(has_returned=int("a/x" in self.members))


@pytest.mark.parametrize("sibling", [Member, Sibling])
@pytest.mark.parametrize("stops", [False, True])
def test_a_role_that_has_left_does_not_return_with_its_node(stops, sibling):
    roles = {"a": {"x": Member, "y": sibling}, "b": {"b": rc.RoleSpec(Asker, {"stops": stops})}}
    related = {"b/b": {"members": ["a/x", "a/y"], "node": "a/node"}, "a/node": {"manager": "b/b"}}
    related |= {"a/y": {"other": "a/x"}} if sibling is Sibling else {}
    history = simulate(rc.with_policy(make_app(roles, related), "rerun"), crash=(10, "a"))
    assert (history.last("members"), history.last("has_returned")) == ("a/y", 0)
