"""Clients that come while federated averaging is under way are selected, on every engine that starts nodes itself."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.errors import ConfigError
from rolecall.core.records import LogLine, Metric, Record
from rolecall.engines.handle import ControlHandle


def federated(rounds: int) -> rc.App:
    """Return federated averaging of two clients, with a third that may come."""
    model = rc.ElementSpec("rolecall.learn.models:LogisticRegression", options={"dataset": "digits"})
    data = rc.ElementSpec(
        factory="rolecall.learn:shard",
        options={"dataset": "digits", "partition": "iid", "index": "$ordinal", "of": "$count"},
    )
    return rc.App(
        name="joining",
        seed=3,
        nodes={"server": rc.NodeSpec(), "client[1-2]": rc.NodeSpec(), "client3": rc.NodeSpec(join="later")},
        roles={
            "server": {
                "coordinator": rc.RoleSpec(fedavg.Coordinator, options={"rounds": rounds}, elements={"model": model}),
                "selector": rc.RoleSpec(fedavg.RandomSelector),
                "aggregator": rc.RoleSpec(fedavg.Aggregator),
            },
            "client*": {"trainer": rc.RoleSpec(fedavg.Trainer, elements={"model": model, "data": data})},
        },
        relationships={"server": {"trainers": "client*/trainer"}},
        start="server/coordinator.run",
    )


class Joiner:
    """Has the third client join after the first round, and ends the run after a round with three."""

    def __init__(self) -> None:
        self.stop, self.begun = anyio.Event(), anyio.Event()
        self.clients: list[int] = []
        self.lines: list[str] = []
        self.management: ControlHandle | None = None

    def record(self, record: Record) -> None:
        if isinstance(record, LogLine):
            self.lines.append(f"{record.source}: {record.text}")
        if isinstance(record, Metric) and "clients" in record.values:
            self.clients.append(int(record.values["clients"]))
            self.begun.set()
            if self.clients[-1] == 3:
                self.stop.set()

    def take(self, management: ControlHandle) -> None:
        self.management = management

    async def join(self) -> None:
        await self.begun.wait()
        assert self.management is not None
        await self.management.join("client3")
        with pytest.raises(ConfigError, match="node 'client3': it has already joined"):
            await self.management.join("client3")
        with pytest.raises(ConfigError, match=r"no such node\. Did you mean 'client3'"):
            await self.management.join("client4")


@pytest.mark.parametrize("engine", ["local", "processes"])
async def test_a_client_that_comes_later_is_selected(engine: str) -> None:
    joiner, ended = Joiner(), list[rc.History]()

    async def run() -> None:
        options: dict[str, Any] = {"observers": [joiner.record], "stop": joiner.stop, "on_control": joiner.take}
        ended.append(await rc.run(federated(100_000), engine=engine, **options))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(joiner.join)
        tasks.start_soon(run)
    assert joiner.clients[0] == 2 and joiner.clients[-1] == 3
    assert "client3: has joined: trainer" in joiner.lines
    final = ended[0].final
    assert final is not None and all(np.isfinite(final[name]).all() for name in final)


@pytest.mark.sample(2)
@pytest.mark.simulation
@pytest.mark.parametrize("transport", ["frames", "bytes"])
async def test_a_client_that_comes_later_in_virtual_time_is_selected(transport: Any) -> None:
    async with rc.simulation(federated(6), seed=3, transport=transport) as sim:

        def clients() -> list[float | int | str]:
            return [metric.values["clients"] for metric in sim.metrics if "clients" in metric.values]

        await sim.until(clients)
        joined_s = sim.time_s
        await sim.join("client3")
        assert joined_s <= sim.time_s < joined_s + 1
        with pytest.raises(ConfigError, match="node 'client3': it has already joined"):
            await sim.join("client3")
        with pytest.raises(ConfigError, match=r"no such node\. Did you mean 'client3'"):
            await sim.join("client4")
        await sim.finished()
        assert len(clients()) == 6 and clients()[0] == 2 and clients()[-1] == 3
        assert [event.node for event in sim.events if event.kind == "join"] == ["client3"]


@pytest.mark.may_block("simulated nodes read their data on the loop of the simulation")
async def test_a_simulated_run_is_managed_on_the_loop_of_the_simulation() -> None:
    clients: list[int] = []
    tasks: list[asyncio.Task[None]] = []

    def record(record: Record) -> None:
        if isinstance(record, Metric) and "clients" in record.values:
            clients.append(int(record.values["clients"]))

    def managed(management: ControlHandle) -> None:
        async def join() -> None:
            begun = anyio.Event()
            management.observers.append(lambda found: begun.set() if isinstance(found, Metric) else None)
            await begun.wait()
            await management.join("client3")

        tasks.append(asyncio.get_running_loop().create_task(join()))

    history = await rc.run(federated(6), engine="sim", observers=[record], on_control=managed)
    assert tasks[0].done() and tasks[0].exception() is None
    assert clients[0] == 2 and clients[-1] == 3 and history.status == "ok"


async def test_without_joiners_all_is_as_if_they_were_not_named() -> None:
    history = await rc.run(federated(1))
    assert history.last("clients") == 2


def test_what_starts_must_be_there() -> None:
    app = rc.App(
        name="x", nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec(join="later")}, roles={"b": {"r": rc.RoleSpec("m:R")}}
    )
    wrong = rc.App(name="x", nodes=app.nodes, roles=app.roles, start="b/r.run")
    with pytest.raises(ConfigError, match="the node 'b' joins later, so its roles do not exist when"):
        rc.expand(wrong)
    with pytest.raises(ConfigError, match="all of them join later"):
        rc.expand(rc.App(name="x", nodes={"b": rc.NodeSpec(join="later")}))
    with pytest.raises(ConfigError, match=r"nodes\.b\.join: found 'latter', expected 'start' or 'later'"):
        rc.expand(rc.App(name="x", nodes={"b": rc.NodeSpec(join="latter")}))  # type: ignore[arg-type]


class Late(rc.Role):
    """Fails in setup, if it is told to."""

    def __init__(self, fails: bool = False) -> None:
        self.fails = fails

    async def setup(self) -> None:
        if self.fails:
            raise OSError("the disk is not mounted yet")

    @rc.service
    async def hello(self) -> int:
        return 1


def with_late_node(**options: Any) -> rc.App:
    """Return an application that waits, with a node that may come."""
    return rc.App(
        name="lately",
        nodes={"a": rc.NodeSpec(), "late": rc.NodeSpec(join="later")},
        roles={"a": {"role": rc.RoleSpec(Late)}, "late": {"role": rc.RoleSpec(Late, options)}},
        until="stopped",
    )


@asynccontextmanager
async def controlled(app: rc.App) -> AsyncIterator[ControlHandle]:
    """Run an application while the body runs."""
    stop, found = anyio.Event(), asyncio.get_running_loop().create_future()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: rc.run(app, stop=stop, on_control=found.set_result))
        yield await found
        stop.set()


async def test_a_node_that_joins_at_once_has_its_roles() -> None:
    async with controlled(with_late_node()) as handle:
        await handle.join("late")
        assert [info.role for info in await handle.node("late").roles()] == ["late/node", "late/role"]


async def test_a_node_whose_role_fails_in_setup_cannot_join() -> None:
    async with controlled(with_late_node(fails=True)) as handle:
        with pytest.raises(rc.errors.ApplicationFailed, match="late/role failed in setup: OSError: the disk is not"):
            await handle.join("late")


@pytest.mark.may_block("a command reads and writes files of its own")
async def test_commands_find_a_node_that_joined_later() -> None:
    from rolecall.cli.targets import ControlTargets
    from rolecall.control.server import control_server

    entered, stop, handles = anyio.Event(), anyio.Event(), list[ControlHandle]()
    async with (
        control_server("lately", "local", on_entry=lambda entry: entered.set()) as begin,
        anyio.create_task_group() as tasks,
    ):

        def managed(handle: ControlHandle) -> None:
            handles.append(handle)
            begin(handle)

        tasks.start_soon(lambda: rc.run(with_late_node(), stop=stop, on_control=managed))
        await entered.wait()
        await handles[0].join("late")
        async with ControlTargets().of("late/role").connected() as client:
            assert await client.call("late/role", "hello") == 1
        stop.set()


@pytest.mark.integration
async def test_a_client_that_fails_to_join_is_never_selected() -> None:
    joiner, data = Joiner(), rc.ElementSpec("tests.engines.conductor.joining_roles:read_slowly_and_fail")
    app = rc.expand(rc.replace(federated(100_000), "server/coordinator", quorum=1.0))
    trainer = app.roles["client3"]["trainer"]
    trainer = structs.replace(trainer, elements={**trainer.elements, "data": data})

    def control(handle):
        async def join():
            await joiner.begun.wait()
            with pytest.raises(rc.errors.RolecallError, match="a column is missing"):
                await handle.join("client3")
            joiner.stop.set()

        handle.tasks.append(join)

    app = structs.replace(app, roles={**app.roles, "client3": {"trainer": trainer}})
    history = await rc.run(app, engine="processes", observers=[joiner.record], stop=joiner.stop, on_control=control)
    assert history.status == "stopped" and history.last("left_out") is None
