"""Hosts: many nodes behind one link, roles that are known by name, and moves within and between hosts."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.context import set_library
from rolecall.core.errors import NodeLost, NotAllowed, RoleLost
from rolecall.core.ids import select
from rolecall.core.records import Audited, DeadLetter
from rolecall.runtime.hosting.context import NodeOptions, Target
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance
from rolecall.runtime.messaging import directory as directories
from rolecall.runtime.messaging.directory import Directory, DormantNodes
from rolecall.runtime.messaging.tracing import NodeTracer, TraceBuffer
from rolecall.runtime.remote import requests
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.limits import LinkLimits

OPTIONS = NodeOptions(relationships={"workers": Target(("w*/worker",)), "boss": Target(("s/boss",))})


class Worker(rc.Role):
    boss: Boss = rc.one()
    news = rc.Topic(int)

    def __init__(self) -> None:
        self.seen: list[int] = []
        self.heard: list[int] = []

    @rc.service
    async def note(self, number: int, load: np.ndarray | None = None) -> str:
        self.seen.append(number)
        return self._host.node.name  # type: ignore[attr-defined]

    @rc.service
    async def wait(self) -> None:
        await anyio.sleep_forever()


class Boss(rc.Role):
    reconnects = True
    workers: rc.Group[Worker] = rc.many()
    orders = rc.Topic(int)
    box = rc.Inbox(int)

    @rc.service
    async def who(self) -> str:
        return rc.caller()


class Follower(Worker):
    @Worker.boss.on(Boss.orders)
    async def on_order(self, source: rc.RoleId, number: int) -> None:
        self.heard.append(number)


class Host:
    """A host whose nodes `w<n>` are dormant; each has a worker."""

    def __init__(self, name: str, worker: type[Worker], tasks: Any) -> None:
        self.directory, self._worker, self._tasks = Directory(), worker, tasks
        self.records: dict[str, list[Any]] = {}
        self.nodes: dict[str, Node] = {}
        self.links = NodeNetwork(self._make(name), secret=b"a secret of one run", limits=LinkLimits(shared_memory=None))
        self.network = self.links.network

    def _make(self, name: str) -> Node:
        node = self.nodes[name] = Node(name, self.directory, OPTIONS, [self.records.setdefault(name, []).append])
        node.open_in(self._tasks)
        return node

    def open(self, name: str) -> None:
        self.links.add_node(node := self._make(name))
        instance = node.host(ResolvedRole(id=rc.RoleId(f"{name}/worker"), role_class=self._worker))
        node.spawn(instance.start, "start")

    def instance(self, role: str) -> Any:
        return self.directory.find(rc.RoleId(role))


class Hosts(dict[str, Host]):
    boss: Any

    def of(self, node: str) -> Host:
        return self[self["s"].network.host_of(node)]

    async def move(self, role: str, to: str, meanwhile: Callable[[], Any] = lambda: None) -> Any:
        """Move a role in the steps that the agents take."""
        old = next(host.instance(role) for host in self.values() if host.directory.get(rc.RoleId(role)) is not None)
        source, target = self.of(old.node.name), self.of(to)
        target.directory.open_node(to)
        new = RoleInstance(target.nodes[to], old.hosting)
        await old.withdraw()
        meanwhile()
        await anyio.sleep(0.02)
        target.nodes[to].arrive(new)
        queued = old.release(to)
        await asyncio.gather(*(host.network.turn(old.id, to) for host in self.values()))
        await source.network.unheard(old.id)
        queued.events = old.queued_events()
        new.settle_in(queued)
        await target.network.subscribed()
        new.arrived = True
        await new.start()
        await old.clear_out()
        return new.role


@asynccontextmanager
async def hosts(count: int = 4, worker: type[Worker] = Worker) -> AsyncIterator[Hosts]:
    """Open `s` with a boss, `odd` with the nodes w1, w3, ..., and `even` with the others."""
    table = {f"w{number}": ("worker",) for number in range(1, count + 1)}
    placed = {"odd": list(table)[::2], "even": list(table)[1::2]}
    set_library()
    async with AsyncExitStack() as stack:
        tasks = await stack.enter_async_context(anyio.create_task_group())
        stack.callback(tasks.cancel_scope.cancel)
        found = Hosts({name: Host(name, worker, tasks) for name in ("s", *placed)})
        addresses = {}
        for name, host in found.items():
            await stack.enter_async_context(host.links)
            addresses[name] = await host.links.manager.listen()
            host.directory.dormant = DormantNodes({node: table[node] for node in placed.get(name, ())}, host.open)
            for other, nodes in placed.items():
                host.network.place(other, nodes)
            host.network.know(table)
            host.network.bind(rc.RoleId("s/boss"), "s")
        for host in found.values():
            host.links.add_contacts(addresses)
        boss = found["s"].nodes["s"].host(ResolvedRole(id=rc.RoleId("s/boss"), role_class=Boss))
        await boss.start()
        found.boss = boss.role
        try:
            yield found
        finally:
            for host in found.values():
                host.directory.closing = True
            for node in [node for host in found.values() for node in host.nodes.values()]:
                await node.stop()


async def until(condition: Callable[[], object]) -> None:
    with anyio.fail_after(30):
        while not condition():  # noqa: ASYNC110
            await anyio.sleep(0.005)


async def test_a_population_costs_one_link_for_each_host_and_one_binding_for_each_role_that_is_used() -> None:
    async with hosts(1_000) as found:
        assert len(found.boss.workers) == 1_000 and not found["s"].network.roles
        for number in (1, 2, 3, 999):
            assert await found.boss.workers[rc.RoleId(f"w{number}/worker")].note(0) == f"w{number}"
        assert await found["odd"].instance("w3/worker").role.boss.who() == "w3/worker"
        assert len(found["s"].network.roles) == 4
        assert set(found["s"].links.manager.links) == {"odd", "even"}
        assert set(found["odd"].nodes) == {"odd", "w1", "w3", "w999"}


async def test_a_host_speaks_only_for_its_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "EARLY_S", 0.01)
    async with hosts() as found:
        odd = found["odd"]
        odd.network.place("odd", ["w2"])
        odd.open("w2")
        stranger = odd.instance("w2/worker")
        with pytest.raises(NotAllowed, match="through node odd"):
            await stranger.group("boss").only([rc.RoleId("s/boss")])[rc.RoleId("s/boss")].who()
        assert [record.facts["who"] for record in found["s"].records["s"] if isinstance(record, Audited)] == ["odd"]


async def test_losing_a_host_loses_its_nodes_whether_they_were_used_or_not() -> None:
    async with hosts() as found:
        boss, directory = found.boss, found["s"].directory
        waiting = asyncio.ensure_future(boss.workers[rc.RoleId("w1/worker")].wait())
        collecting = asyncio.ensure_future(boss.box.take(source=rc.RoleId("w3/worker")))
        await until(lambda: "w1" in found["odd"].nodes)
        found["s"].links.disconnect("odd", "it has crashed")
        for pending in (waiting, collecting):
            with pytest.raises(NodeLost, match="it has crashed"):
                await pending
        assert boss.workers.ids == ("w2/worker", "w4/worker")
        found["s"].network.lose_node("w4", "it was switched off")
        assert boss.workers.ids == ("w2/worker",)
        assert isinstance(directory.loss(rc.RoleId("w4/worker")), NodeLost)
        assert isinstance(directory.last_loss(["w4/*"]), NodeLost)

        found["s"].network.place("even", ["w1"])  # it is restarted there
        found["even"].network.place("even", ["w1"])
        found["even"].open("w1")
        found["s"].network.know({"w1": ("worker",)})
        assert boss.workers.ids == ("w1/worker", "w2/worker")
        assert await boss.workers[rc.RoleId("w1/worker")].note(0) == "w1"


async def test_the_nodes_of_a_host_that_was_cut_off_return_with_it() -> None:
    async with hosts(6) as found:
        boss, network = found.boss, found["s"].network
        await boss.workers[rc.RoleId("w1/worker")].note(0)
        found["s"].links.manager.links["odd"].end("left", "a partition")
        assert len(boss.workers) == 3 and all(network.may_return(rc.RoleId(f"w{n}/worker")) for n in (1, 3))
        network.unbind(rc.RoleId("w5/worker"), RoleLost("w5/worker", "it has stopped", "none"))
        await until(lambda: len(boss.workers) == 5)
        found["odd"].network.bind(rc.RoleId("s/boss"), "s")
        assert [await boss.workers[rc.RoleId(f"w{n}/worker")].note(0) for n in (1, 3)] == ["w1", "w3"]


async def test_a_change_does_not_scan_the_population(monkeypatch: pytest.MonkeyPatch) -> None:
    async with hosts(200) as found:
        network, generator = found["s"].network, random.Random(0)
        living = set(found.boss.workers.ids)
        monkeypatch.setattr(directories, "select", None)
        for _ in range(100):
            role = rc.RoleId(f"w{generator.randrange(1, 220)}/worker")
            if (choice := generator.randrange(3)) == 0:
                network.know({role.home: ("worker",)})
            elif choice == 1:
                network.unbind(role, RoleLost(role, "it has stopped", "none"))
            else:
                network.lose_node(role.home, "it has crashed")
            (living.discard if choice else living.add)(role)
            assert found.boss.workers.ids == tuple(select("*/*", living))


async def test_records_name_the_node_and_not_its_host() -> None:
    async with hosts() as found:
        odd, buffer = found["odd"], TraceBuffer("messages")
        await found.boss.workers[rc.RoleId("w3/worker")].note(0)
        for name in ("s", "w3"):
            host = found.of(name)
            host.nodes[name].tracer = NodeTracer(name, buffer, lambda: 0.0, host.network.roles, "conductor")
        await found.boss.workers[rc.RoleId("w3/worker")].note(0)
        assert [message[1:3] for message in buffer.messages] == [("s", "w3"), ("w3", "s")]

        async with odd.instance("w3/worker").subscribe("boss", ("s/boss",), Worker.news.topic, {}, 1, "wait"):
            await odd.network.subscribed()  # refused: a boss has no such topic
        assert any(isinstance(record, DeadLetter) for record in odd.records["w3"])
        assert not any(isinstance(record, DeadLetter) for record in odd.records["odd"])


@pytest.mark.parametrize("to", ["w3", "w2", "s"], ids=["within its host", "to another", "to the caller"])
@pytest.mark.parametrize("size", [0, 100_000], ids=["small", "announced"])
async def test_calls_and_events_keep_their_order_while_a_role_moves(to: str, size: int) -> None:
    async with hosts(worker=Follower) as found:
        boss, role, calls = found.boss, rc.RoleId("w1/worker"), []
        await boss.workers[role].note(-1)
        await found["odd"].network.subscribed()

        def send(numbers: range) -> None:
            for number in numbers:
                calls.append(asyncio.ensure_future(boss.workers[role].note(number, np.zeros(size))))
                boss.orders.publish(number)

        async with boss.workers.only([role]).subscribe(Worker.news) as news:
            await found["s"].network.subscribed()
            moving = asyncio.ensure_future(found.move(role, to, lambda: send(range(10))))
            await until(lambda: calls)
            for number in range(10, 30):
                send(range(number, number + 1))
                await anyio.sleep(0.002)
            moved = await moving
            assert await asyncio.gather(*calls) == [to] * 30
            await until(lambda: len(moved.heard) == 30)
            assert moved.seen == moved.heard == list(range(30))
            await moved.news.emit(7)
            assert await news.take() == (role, 7)
        assert await moved.boss.who() == role
