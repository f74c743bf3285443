"""Hosts: many nodes behind one link, roles that are known by name, and moves within and between hosts."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import anyio
import anyio.lowlevel
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.errors import ConfigError, NodeLost, NotAllowed, RoleLost
from rolecall.core.ids import select
from rolecall.core.records import Audited, DeadLetter
from rolecall.runtime.messaging import directory as directories
from rolecall.runtime.messaging.tracing import NodeTracer, TraceBuffer
from rolecall.runtime.remote import requests
from rolecall.wire.link.limits import LinkLimits
from tests.runtime.remote.hosts import Follower, Worker, hosts, until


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


@pytest.mark.sample(4)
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


@pytest.mark.parametrize("full", ["s", "even"], ids=["the caller", "the callee"])
async def test_reaching_the_limit_of_links_is_an_error_that_names_the_option(full: str, caplog: Any) -> None:
    async with hosts() as found:
        found["s"].links.on_unknown = pytest.fail  # which would find a relay
        await found.boss.workers[rc.RoleId("w1/worker")].note(0)
        await found["even"].links.dial("odd", found["odd"].links.manager.me.address)
        found[full].links.manager.limit_links(1)
        with pytest.raises(NodeLost, match=f"'{full}' has 1 links already.*--max-links.*limits.links"):
            await found.boss.workers[rc.RoleId("w2/worker")].note(0)
        await until(lambda: "refused" in caplog.text)
        assert "limits.links" in next(line for line in caplog.messages if "refused" in line)


@pytest.mark.parametrize(("own", "allowed"), [(None, 5_000), (3, 3)])
async def test_an_application_limits_links_unless_the_node_has_its_own_limit(own: int | None, allowed: int) -> None:
    async with hosts(limits=LinkLimits().with_max_links(own)) as found:
        manager = found["s"].links.manager
        manager.limit_links(5_000)
        manager.require_links(allowed, "processes")
        with pytest.raises(ConfigError, match=f"its limit is {allowed:,}.*--set limits.links="):
            manager.require_links(allowed + 1, "processes")
        manager.limit_links(None)
        with pytest.raises(ConfigError, match=f"its limit is {own or 1_024:,}"):
            manager.require_links(1_025, "processes")


@pytest.mark.parametrize("is_put", [False, True], ids=["call", "put"])
async def test_a_move_does_not_wait_for_a_payload_that_was_only_announced(is_put: bool) -> None:
    async with hosts() as found:
        role, load = rc.RoleId("w1/worker"), np.zeros(100_000)
        worker = found.boss.workers[role]
        await worker.note(0)
        sending = asyncio.ensure_future(worker.loads.put(load) if is_put else worker.note(1, load))
        await anyio.lowlevel.checkpoint()
        assert found["s"].network.unanswered()
        turned = found["s"].network.roles[role].turn("w2")  # before the answer that there is room
        assert turned.done()
        sending.cancel()
        await until(lambda: found["odd"].network.is_idle("s"))
