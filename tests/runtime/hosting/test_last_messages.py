"""What a role sends before its end arrives, and what is sent to its successor reaches that."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import pytest

import rolecall as rc


def build(caller, worker, network="4g", **more):
    nodes = {name: rc.NodeSpec(network=network) for name in "ab"}
    roles = {"a": {"caller": caller}, "b": {"worker": worker}}
    return rc.App(name="test", nodes=nodes, roles=roles, relationships={"a": {"worker": "b/worker"}}, **more)


class Worker(rc.Role):
    made = rc.Topic(int)

    @rc.service
    async def reply(self, size: int) -> bytes:
        self.leave()
        return bytes(size)

    @rc.stream
    async def items(self) -> AsyncIterator[int]:
        for number in range(5):
            yield number
        self.leave()

    @rc.service
    async def hang(self) -> None:
        self.leave()
        await anyio.sleep_forever()

    async def teardown(self) -> None:
        for number in range(40):
            await self.made.emit(number)

    @rc.service(idempotent=True)
    async def slow(self) -> int:
        self.log(began=True)
        await anyio.sleep(2)
        return 7


class Caller(rc.Role):
    worker: Worker = rc.one()
    how: str = rc.option("", "what it asks for")

    async def main(self) -> None:
        try:
            if self.how == "items":
                self.log(got=len([item async for item in self.worker.items()]))
            elif self.how in ("hang", "slow"):
                self.log(got=await getattr(self.worker, self.how)())
            else:
                self.log(got=len(await self.worker.reply(int(self.how))))
        except rc.errors.RoleLost as error:
            self.log(got=f"{type(error).__name__} {error.effect}")


@pytest.mark.parametrize("network", [None, "4g"])
@pytest.mark.parametrize(("how", "got"), [("10", 10), ("3000000", 3000000), ("items", 5), ("hang", "RoleLost unknown")])
def test_the_last_answer_of_a_role_that_leaves_arrives(network, how, got):
    app = build(rc.RoleSpec(Caller, {"how": how}), rc.RoleSpec(Worker), network)
    assert rc.run_sync(app, engine="sim").last("got") == got


def run_with_crash(app, when):
    async def main():
        async with rc.simulation(app) as sim:
            await when(sim)
            sim.at(sim.time_s).crash("b")
            return await sim.finished()

    return rc.simulate(main, seed=1)


def test_a_last_answer_that_is_lost_with_its_node_fails_the_call():
    app = build(rc.RoleSpec(Caller, {"how": "30000000"}), rc.RoleSpec(Worker), on_failure="resign")
    assert run_with_crash(app, lambda sim: anyio.sleep(3)).last("got") == "NodeLost unknown"


def test_an_idempotent_call_is_repeated_when_its_role_is_reassigned_to_the_node_of_the_caller():
    app = build(rc.RoleSpec(Caller, {"how": "slow"}), rc.RoleSpec(Worker), on_failure="reassign")
    history = run_with_crash(app, lambda sim: sim.until(lambda: bool(sim.metrics)))
    assert ([failure.to for failure in history.failures], history.last("got")) == (["a"], 7)


class Listener(Caller):
    @rc.on("worker", Worker.made)
    async def on_made(self, source: rc.RoleId, number: int) -> None:
        self.log(number=number)

    async def main(self) -> None:
        await self.worker.reply(1)
        await anyio.sleep(5)


def test_the_events_of_the_teardown_of_a_role_that_leaves_arrive():
    history = rc.run_sync(build(rc.RoleSpec(Listener), rc.RoleSpec(Worker)), engine="sim")
    assert [metric.values["number"] for metric in history.metrics] == list(range(40))


class Brief(rc.Role):
    made = rc.Topic(int)
    life: int = rc.option(0, "which of the roles of this name it is")

    async def main(self) -> None:
        await self.made.emit(self.life)


class Watcher(rc.Role):
    brief: rc.Group[Brief] = rc.many()

    @brief.on(Brief.made)
    async def on_made(self, source: rc.RoleId, life: int) -> None:
        self.log(life=life)


class Manager(rc.Role):
    node: rc.NodeRole = rc.one()

    async def main(self) -> None:
        for life in range(3):
            role = await self.node.assign(rc.RoleSpec(Brief, {"life": life}), "brief")
            await anyio.sleep(1)
            await self.node.stop(role)


@pytest.mark.parametrize("home", "ab")
def test_a_handler_misses_no_event_of_roles_that_are_assigned_under_one_name(home):
    roles = {"a": {"watcher": rc.RoleSpec(Watcher)}, "b": {}}
    roles[home]["manager"] = rc.RoleSpec(Manager)
    related = {
        "a/watcher": {"brief": rc.config.Later("b/brief*")},
        f"{home}/manager": {"node": "b/node"},
        "b/node": {"manager": f"{home}/manager"},
    }
    app = rc.App(
        name="test", nodes={name: rc.NodeSpec(network="4g") for name in "ab"}, roles=roles, relationships=related
    )
    assert [metric.values["life"] for metric in rc.run_sync(app, engine="sim").metrics] == [0, 1, 2]


class Quitter(Worker):
    async def main(self) -> None:
        await anyio.sleep(3)
        self.leave()


class LateCaller(Caller):
    async def main(self) -> None:
        await anyio.sleep(2.9)
        await super().main()


def test_a_call_that_never_left_fails_although_its_role_has_stopped_cleanly():
    async def main():
        app = build(rc.RoleSpec(LateCaller, {"how": "1"}), rc.RoleSpec(Quitter), on_failure="resign")
        async with rc.simulation(app) as sim:
            sim.at(1).cut("a", "b", how="silence")
            return await sim.finished()

    assert rc.simulate(main, seed=1).last("got") == "NodeLost none"


class Emitter(rc.Role):
    made = rc.Topic(int)

    @rc.service
    async def emit(self) -> None:
        await self.made.emit(1)


class LateListener(rc.Role):
    node: rc.NodeRole = rc.one()
    sources: rc.Group[Emitter] = rc.many(optional=True)

    @sources.on(Emitter.made)
    async def on_made(self, source: rc.RoleId, number: int) -> None:
        self.log(number=number)

    async def main(self) -> None:
        await anyio.sleep(5)
        await self.node.relate("sources", ["b/source"], self.id)
        await anyio.sleep(20)
        await self.sources.call(Emitter.emit)
        await anyio.sleep(5)


class Replacer(rc.Role):
    node: rc.NodeRole = rc.one()

    async def main(self) -> None:
        await anyio.sleep(5.01)
        await self.node.stop(rc.RoleId("b/source"))
        await self.node.assign(rc.RoleSpec(Emitter), "source")


def test_a_subscription_that_reaches_the_successor_of_its_source_does_not_double_the_events():
    related = {"a/own": {"node": "a/node"}, "b/own": {"node": "b/node"}}
    app = rc.App(
        name="test",
        nodes={"a": rc.NodeSpec(network="wan"), "b": rc.NodeSpec()},
        roles={
            "a": {"own": rc.RoleSpec(LateListener)},
            "b": {"source": rc.RoleSpec(Emitter), "own": rc.RoleSpec(Replacer)},
        },
        relationships=related | {f"{node}/node": {"manager": f"{node}/own"} for node in "ab"},
    )
    assert len(rc.run_sync(app, engine="sim").metrics) == 1
