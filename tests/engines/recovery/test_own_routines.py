"""Recovery of roles whose routines end early, wait for others, or leave."""

from __future__ import annotations

import asyncio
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
            case "gather":
                await asyncio.gather(producer.run())
            case "wait_for":
                await asyncio.wait_for(producer.run(), 5000)
            case "task group":
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(producer.run)
            case "shield":
                await asyncio.shield(producer.run())
            case "progress":
                async for _ in await producer.run.start():
                    pass
            case "long poll":
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(producer.result)
                    await anyio.sleep(1000)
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
    is_called = how not in ("take", "collect", "events", "result", "lost reply")
    producer = rc.RoleSpec(Producer, {"is_called": is_called, **options})
    roles = {"a": {"r": producer}, "b": {"r": rc.RoleSpec(Waiter, {"how": how})}}
    app = make_app(roles, {"a": {"waiters": "b/r"}, "b": {"group": "a/r"}})
    return rc.with_policy(app, "fail", hung_after_s=5)


WAYS = ["take", "collect", "events", "call", "result", "handle", "group", "gather", "wait_for", "task group"]
WAYS += ["shield", "progress"]


@pytest.mark.parametrize("how", WAYS)
def test_a_routine_that_waits_for_one_which_makes_progress_does_not_hang(how):
    assert simulate(make_waiting(how)).states["a/r"].n == 20


@pytest.mark.parametrize("how", [*WAYS, "stream"])
def test_the_role_that_hangs_is_blamed_and_not_the_one_that_waits_for_it(how):
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^a/r\b.*it hangs"):
        simulate(make_waiting(how, hangs_at=12))


@pytest.mark.parametrize("how", ["lost reply", "background", "long poll"])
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


class Loader(rc.Role):
    @rc.service
    async def load(self) -> None:
        await anyio.sleep(1000)


class Meeting(rc.Role):
    barrier: Barrier = rc.one()
    loaders: rc.Group[Loader] = rc.many()

    async def main(self) -> None:
        await self.safe_point()
        if self.id.home == "late":
            await anyio.sleep(3)
            await self.safe_point()
            await (self.loaders.at(0).load() if self.loaders else anyio.sleep(1000))
        await self.barrier.meet(0)


def test_a_barrier_is_not_blamed_for_the_routine_that_never_reaches_it():
    roles = {"early": {"r": Meeting}, "late": {"r": Meeting}, "server": {"r": Barrier}}
    app = make_app(roles, {"{early,late}": {"barrier": "server/r", "loaders": []}})
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^late/r\b.*it hangs"):
        simulate(rc.with_policy(app, "fail", hung_after_s=5))


def test_a_barrier_is_not_blamed_for_the_service_that_holds_up_a_routine():
    roles = {"early": {"r": Meeting}, "late": {"r": Meeting}, "server": {"r": Barrier}, "data": {"r": Loader}}
    app = make_app(roles, {"{early,late}": {"barrier": "server/r", "loaders": "data/r"}})
    with pytest.raises(rc.errors.ApplicationFailed, match=r"^data/r\b.*it hangs"):
        simulate(rc.with_policy(app, "fail", hung_after_s=5))


class Reader(rc.Role):
    loader: Loader = rc.one()

    async def main(self) -> None:
        await self.safe_point()
        with suppress(rc.errors.RoleLost):
            await self.loader.load()


def test_several_hung_services_are_found_together():
    roles = {f"{kind}{n}": {"r": cls} for kind, cls in (("reader", Reader), ("data", Loader)) for n in range(6)}
    app = make_app(roles, {f"reader{n}": {"loader": f"data{n}/r"} for n in range(6)})
    failures = simulate(rc.with_policy(app, "continue", hung_after_s=5)).failures
    assert sorted(each.role for each in failures) == [f"data{n}/r" for n in range(6)]
    assert max(each.time_s for each in failures) < 15


class Stepper(rc.Role):
    state = rc.State(Count)

    @rc.task(concurrent=True)
    async def step(self, hangs: bool) -> None:
        for _ in range(30):
            await self.safe_point()
            await anyio.sleep(1000 if hangs else 1)
            self.state.n += 1


class Relay(rc.Role):
    stepper: Stepper = rc.one()

    async def setup(self) -> None:
        self.lock = anyio.Lock()

    @rc.service(concurrent=True)
    async def forward(self, hangs: bool) -> None:
        await (anyio.sleep(1000) if hangs else self.stepper.step(False))

    @rc.service
    async def submit(self) -> None:
        self.submitted = asyncio.ensure_future(self.stepper.step(False))

    @rc.service(concurrent=True)
    async def collect(self, hangs: bool) -> None:
        await self.submitted

    @rc.service
    async def queued(self, hangs: bool) -> None:
        await self.stepper.step(False)

    @rc.service(concurrent=True)
    async def locked(self, hangs: bool) -> None:
        async with self.lock:
            await self.stepper.step(False)


class Caller(rc.Role):
    stepper: Stepper = rc.one()
    relay: Relay = rc.one()
    channel: str = rc.option("", "what it calls")

    async def main(self) -> None:
        await self.safe_point()
        if self.channel == "collect":
            await self.relay.submit()
        await getattr(self.stepper if self.channel == "step" else self.relay, self.channel)(self.id.home == "second")


def make_callers(channel):
    caller = rc.RoleSpec(Caller, {"channel": channel})
    roles = {"first": {"r": caller}, "second": {"r": caller}, "relay": {"r": Relay}, "stepper": {"r": Stepper}}
    related = {"{first,second}": {"relay": "relay/r", "stepper": "stepper/r"}, "relay": {"stepper": "stepper/r"}}
    return rc.with_policy(make_app(roles, related), "fail", hung_after_s=5)


@pytest.mark.parametrize(("channel", "culprit"), [("step", "stepper"), ("forward", "relay")])
def test_a_healthy_call_does_not_hide_a_hung_call_of_the_same_channel(channel, culprit):
    with pytest.raises(rc.errors.ApplicationFailed, match=rf"^{culprit}/r\b.*it hangs") as raised:
        simulate(make_callers(channel))
    assert raised.value.history.states["stepper/r"].n < 15


@pytest.mark.parametrize("channel", ["queued", "locked"])
def test_a_call_that_waits_its_turn_behind_a_healthy_one_does_not_hang(channel):
    assert simulate(make_callers(channel)).states["stepper/r"].n == 60


def test_a_service_may_await_a_healthy_call_that_another_has_made():
    assert simulate(make_callers("collect")).states["stepper/r"].n >= 58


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


class Echo(rc.Role):
    @rc.service
    async def answer(self) -> None:
        await anyio.sleep(0.2)


class OnlyRoutine(rc.Role):
    echoes: rc.Group[Echo] = rc.many()
    state = rc.State(Count)

    async def main(self):
        while self.state.n < 5:
            await self.safe_point()
            await self.echoes.call(Echo.answer)
            self.state.n += 1


@pytest.mark.parametrize("policy", ["rerun", "reassign"])
@pytest.mark.parametrize("crash_s", [0.1, 0.5, 0.9])
def test_cancelled_main_of_a_crashed_node_does_not_end_the_restarted_one(policy, crash_s):
    roles = {"server": {"top": OnlyRoutine}, "party[1-3]": {"echo": Echo}}
    app = rc.with_policy(make_app(roles, {"server": {"echoes": "party*/echo"}}), policy)
    history = simulate(app, (crash_s, "server"))
    assert (history.status, history.states["server/top"].n, len(history.failures)) == ("ok", 5, 1)
