"""Three hosts in one process, joined by real links, with dormant nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import numpy as np

import rolecall as rc
from rolecall.core.context import set_library
from rolecall.runtime.hosting.context import NodeOptions, Target
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import ResolvedRole, RoleInstance
from rolecall.runtime.messaging.directory import Directory, DormantNodes
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.transport.identity import TlsFiles

SOCKETS = LinkLimits(shared_memory=None)
OPTIONS = NodeOptions(relationships={"workers": Target(("w*/worker",)), "boss": Target(("s/boss",))})


class Worker(rc.Role):
    reconnects = True
    boss: Boss = rc.one()
    news = rc.Topic(int)
    loads = rc.Inbox(np.ndarray)

    def __init__(self) -> None:
        self.seen: list[int] = []
        self.heard: list[int] = []
        self.models: list[rc.Tensors] = []

    @rc.service
    async def note(self, number: int, load: np.ndarray | None = None) -> str:
        self.seen.append(number)
        return self._host.node.name  # type: ignore[attr-defined]

    @rc.service(mailbox=1, idempotent=True)
    async def train(self, model: rc.Tensors, notes: list[int], own: np.ndarray | None = None) -> float:
        self.models.append(model)
        self.seen += notes
        notes.append(0)  # which no other member may see
        return float(model["w"].sum() + sum(notes) + (0 if own is None else own.sum()))

    @rc.task
    async def study(self, model: rc.Tensors) -> int:
        return model.size

    @rc.service(allow="workers")
    async def gossip(self, model: rc.Tensors) -> None:
        self.models.append(model)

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

    def __init__(self, name: str, worker: type[Worker], tasks: Any, limits: LinkLimits, certs: Path | None) -> None:
        self.directory, self._worker, self._tasks = Directory(), worker, tasks
        self.records: dict[str, list[Any]] = {}
        self.nodes: dict[str, Node] = {}
        tls = None if certs is None else TlsFiles.in_directory(certs, name)
        self.links = NodeNetwork(self._make(name), secret=b"a secret of one run", limits=limits, tls=tls)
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
async def hosts(
    count: int = 4, worker: type[Worker] = Worker, limits: LinkLimits = SOCKETS, certs: Path | None = None
) -> AsyncIterator[Hosts]:
    """Open `s` with a boss, `odd` with the nodes w1, w3, ..., and `even` with the others."""
    table = {f"w{number}": ("worker",) for number in range(1, count + 1)}
    placed = {"odd": list(table)[::2], "even": list(table)[1::2]}
    set_library()
    async with AsyncExitStack() as stack:
        tasks = await stack.enter_async_context(anyio.create_task_group())
        stack.callback(tasks.cancel_scope.cancel)
        found = Hosts({name: Host(name, worker, tasks, limits, certs) for name in ("s", *placed)})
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
