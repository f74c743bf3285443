"""Roles that go on on another node while others call them: no message is lost, none doubled, the order kept."""

from __future__ import annotations

import random
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.records import DeadLetter, Record, Status
from rolecall.engines.node import shipments
from rolecall.sim.faults.schedule import RandomFaults
from rolecall.sim.transport.frames import PassingFrame
from rolecall.testing.harness import Simulation
from rolecall.wire.link.frames import CallFrame
from tests.conftest import SOAK

HERE = str(Path(__file__).parent)
NODES = ("a", "b", "c")
WRITERS = ("a/writer", "b/writer", "c/writer", "b/first")
ENGINES = ("local", "sim", "processes")
SEEDS = 200 if SOAK else 3


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(HERE)


def ledger_app(route: Sequence[str] = (), count: int = 0, ticks: int = 50, start: str = "", **more: Any) -> rc.App:
    """Return an application of a ledger on node `a`, and a writer on each node.

    `more` are arguments of the call that moves it along a route, or without one options of the application.
    """
    roles: dict[str, Any] = {node: {"writer": rc.RoleSpec("moving_roles:Writer")} for node in NODES}
    roles["a"]["ledger"] = rc.RoleSpec("moving_roles:Ledger", options={"ticks": ticks})
    table = rc.ElementSpec("moving_roles:Table")
    roles["a"]["keeper"] = rc.RoleSpec("moving_roles:Keeper", elements={"table": table})
    roles["b"]["first"] = rc.RoleSpec("moving_roles:Writer")
    roles["c"]["mover"] = rc.RoleSpec("moving_roles:Mover")
    return rc.App(
        name="moving",
        seed=3,
        nodes={node: rc.NodeSpec() for node in NODES},
        roles=roles,
        relationships={
            "*/*": {"ledger": "a/ledger"},
            "a/ledger": {"writers": ["*/writer", "b/first"]},
            "c/mover": {"nodes": "*/node", "writers": ["*/writer", "b/first"], "keeper": "a/keeper"},
            "a/keeper": {"friends": "*/writer"},
            "*/node": {"manager": "c/mover"},
        },
        start=rc.Call("c/mover.around", {"route": list(route), "count": count, **more}) if route else rc.Call(start),
        import_from=[HERE],
        **({} if route else more),
    )


@pytest.mark.sample(2)
@pytest.mark.may_block("simulated nodes import on the loop of the simulation")
@pytest.mark.parametrize("checked", [False, True])
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_role_moves_while_others_call_it(engine: str, checked: bool) -> None:
    records: list[Record] = []
    app = ledger_app("bcab", 250)
    history = await rc.run(app, engine=engine, verify_messages=checked, observers=[records.append])
    book = history.returned["c/mover.around"]
    whole = {who: list(range(250)) for who in WRITERS}
    assert (book.calls, book.events, book.messages) == (whole, whole, whole)
    assert book.odd == {who: [n % 8 for n in range(250) if n % 8 in (1, 3, 5)] for who in WRITERS}
    assert [record for record in records if isinstance(record, DeadLetter)] == []
    assert history.states["a/ledger"].ticks == 50
    assert history.final == rc.Tensors({"w": np.ones(1, np.float32)})


@pytest.mark.integration
@pytest.mark.soak
@pytest.mark.parametrize("route", ["bcab", "cacb", "bcbca"])
@pytest.mark.parametrize("workers", [1, 2])
async def test_no_message_is_lost_in_moves_within_and_between_hosts(workers: int, route: str) -> None:
    history = await rc.run(ledger_app(route, 250), engine="processes", workers=workers)
    book, whole = history.returned["c/mover.around"], {who: list(range(250)) for who in WRITERS}
    assert (book.calls, book.events, book.messages) == (whole, whole, whole)


@pytest.mark.may_block("simulated nodes import on the loop of the simulation")
@pytest.mark.parametrize("engine", ENGINES)
async def test_what_goes_with_it(engine: str) -> None:
    history = await rc.run(ledger_app(start="c/mover.keep"), engine=engine)
    assert history.returned["c/mover.keep"] == ["x=1", "a memo", "b/first", "b/writer"]


@pytest.mark.may_block("simulated nodes import on the loop of the simulation")
@pytest.mark.parametrize("engine", ENGINES)
async def test_answers_that_came_too_late_for_a_group_call_follow_its_caller(engine: str) -> None:
    slow = {f"slow{number}": rc.RoleSpec("moving_roles:Slow", {"open": number == 1}) for number in (1, 2, 3)}
    app = rc.App(
        name="late",
        nodes={node: rc.NodeSpec() for node in NODES},
        roles={
            "a": {"asker": rc.RoleSpec("moving_roles:Asker")},
            "c": {"mover": rc.RoleSpec("moving_roles:AskerMover"), **slow},
        },
        relationships={
            "*/*": {"asked": "c/slow*", "asker": "a/asker", "nodes": "*/node"},
            "*/node": {"manager": "c/mover"},
        },
        start="c/mover.run",
        import_from=[HERE],
    )
    late = (await rc.run(app, engine=engine)).returned["c/mover.run"]
    assert {role: answer.question for role, answer in late.items()} == {"c/slow2": 1, "c/slow3": 1}


@pytest.mark.sample(4)
@pytest.mark.simulation(seeds=SEEDS)
@pytest.mark.parametrize("conductor", ["outside", "node"])
async def test_whatever_the_order_of_events(sim_seed: int, conductor: Any) -> None:
    route = random.Random(sim_seed).choices(NODES, k=12)
    async with rc.simulation(ledger_app(route, 60, pause_s=0.002), conductor=conductor) as sim:
        history = await sim.finished()
    book = history.returned["c/mover.around"]
    whole = {who: list(range(60)) for who in WRITERS}
    assert (book.calls, book.events, book.messages) == (whole, whole, whole)


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=SEEDS)
async def test_large_messages_go_where_it_is(sim_seed: int) -> None:
    async with rc.simulation(ledger_app("bcabc", 8, size=300_000), conductor="node") as sim:
        book = (await sim.finished()).returned["c/mover.around"]
    assert book.calls == {who: list(range(8)) for who in WRITERS}


@pytest.mark.simulation(seeds=SEEDS)
async def test_its_tasks_go_on_and_its_streams_end_first(sim_seed: int) -> None:
    async with rc.simulation(ledger_app(start="c/mover.carry", ticks=0), conductor="node") as sim:
        assert (await sim.finished()).returned == {"c/mover.carry": [40, 60]}


def lives(sim: Simulation, role: str) -> int:
    """Return on how many nodes a role handles messages, or has its own code run."""
    alive = {Status.STARTING, Status.READY, Status.PAUSING, Status.RESUMING}
    there = [instance for node in sim.world.living() for instance in node.runtime.instances if instance.id == role]
    return sum(instance.status in alive for instance in there)


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=4 * SEEDS if SOAK else 3)
async def test_whatever_happens_it_is_never_in_two_places(sim_seed: int) -> None:
    """The run goes on, or names its cause."""
    draws = random.Random(sim_seed)
    app = ledger_app(draws.choices(NODES, k=30), 100, pause_s=0.002, ticks=0)
    faults = RandomFaults(kinds={"crash": 1.0, "cut": 1.0, "silence": 1.0, "pause": 1.0, "one_way": 1.0}, longest_s=6.0)
    options: dict[str, Any] = {"heartbeat_timeout_s": 4.0, "faults_s": 0.3, "faults": faults}
    async with rc.simulation(app, conductor="node", **options) as sim:
        sim.always(lambda: lives(sim, "a/ledger") <= 1)
        try:
            history = await sim.finished()
        except rc.errors.ApplicationFailed as failure:
            assert isinstance(failure.__cause__, rc.errors.RolecallError)
        else:
            assert history.returned["c/mover.around"].calls == {who: list(range(100)) for who in WRITERS}


@pytest.mark.sample(4)
@pytest.mark.simulation(seeds=SEEDS)
@pytest.mark.parametrize("conductor", ["outside", "node"])
async def test_it_lives_on_where_it_is_when_its_first_node_comes_back(sim_seed: int, conductor: Any) -> None:
    app = ledger_app(start="c/mover.stay", ticks=0, on_failure="continue", heartbeat_timeout_s=2.0)
    async with rc.simulation(app, conductor=conductor) as sim:
        sim.always(lambda: lives(sim, "a/ledger") <= 1)
        sim.at(0.2).crash("a", for_s=0.5)
        assert (await sim.finished()).returned == {"c/mover.stay": [1, 2, 3]}


@pytest.mark.sample(4)
@pytest.mark.simulation
@pytest.mark.parametrize("conductor", ["outside", "node"])
@pytest.mark.parametrize("node", ["a", "b"])
async def test_it_is_there_again_when_the_node_that_it_was_lost_with_comes_back(node: str, conductor: Any) -> None:
    """Wherever it was: that is its first node or another."""
    app = ledger_app(start="c/mover.recover", on_failure="continue", heartbeat_timeout_s=2.0)
    ticks = import_module("moving_roles").Ticks()  # an object that is sent with the role
    app.roles["a"]["ledger"] = rc.RoleSpec("moving_roles:Ledger", options={"ticks": ticks})
    app = msgspec.structs.replace(app, start=rc.Call("c/mover.recover", {"to": node}))
    async with rc.simulation(app, conductor=conductor) as sim:
        sim.always(lambda: lives(sim, "a/ledger") <= 1)
        sim.at(0.2).crash(node, for_s=3.0)
        [roles] = (await sim.finished()).returned.values()
    own = {"a": ["a/writer", "a/ledger", "a/keeper"], "b": ["b/writer", "b/first", "a/ledger"]}
    assert roles == [f"{node}/node", *own[node]]


LONGER = "To wait longer, give the move `--timeout SECONDS` or `timeout_s=`."
STEPS = (
    "expect_role",
    "prepare_role",
    "take_state",
    "commit_move",
    "rebind",
    "hand_messages",
    "take_messages",
    "start_moved",
)


@pytest.mark.sample(6)
@pytest.mark.simulation
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("victim", ["a", "b", "conductor"])
async def test_a_node_crashes_at_each_step(step: str, victim: str) -> None:
    """The role stays while it has not left, and lives on where it is going once it has all; no run has no conductor."""
    app = ledger_app(start="c/mover.survive", ticks=0, on_failure="continue", heartbeat_timeout_s=2.0)
    async with rc.simulation(app, conductor="node") as sim:

        def watch(passing: PassingFrame) -> None:
            if isinstance(passing.frame, CallFrame) and passing.frame.channel == step:
                sim.world.crash(victim)

        sim.world.watch(watch)
        sim.always(lambda: lives(sim, "a/ledger") <= 1)
        if victim == "conductor":
            with pytest.raises(rc.errors.ApplicationFailed, match="node conductor failed"):
                await sim.finished()
            return
        [outcome] = (await sim.finished()).returned.values()
    before_it_leaves = STEPS.index(step) < STEPS.index("commit_move")
    lives_on = before_it_leaves if victim == "b" else step == "start_moved"
    assert outcome == ("lives, and has noted 1" if lives_on else "lost")


@pytest.mark.simulation
async def test_what_cannot_move_stays_and_says_why() -> None:
    app = ledger_app(start="c/mover.refused")
    app.roles["a"]["stuck"] = rc.RoleSpec("moving_roles:Stuck")
    app.roles["a"]["busy"] = rc.RoleSpec("moving_roles:Busy")
    async with rc.simulation(msgspec.structs.replace(app, until="stopped")) as sim:
        await sim.until(lambda: len(sim.metrics) == 6, within_s=100)
        errors = [metric.values["error"] for metric in sim.metrics if "error" in metric.values]
    assert errors == [
        "ConfigError: node 'd': there is no such node. The nodes are: a, b, c.",
        "UnknownRole: There is no role 'a/ledgr'. Did you mean 'a/ledger'?",
        "LifecycleError: a/node is the node's own role; it lives as long as the node.",
        f"LifecycleError: a/stuck cannot move now: its main routine has not awaited `self.safe_point()`. {LONGER}",
        f"LifecycleError: a/busy cannot move now: a/busy.work has not ended. {LONGER}",
    ]


@pytest.mark.simulation
async def test_a_state_that_is_too_large_for_a_message_goes_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shipments, "PART_BYTES", 300_000)
    app = ledger_app("bc", 8)
    app.roles["a"]["ledger"] = rc.RoleSpec("moving_roles:Ledger", options={"size": 250_000})  # numbers of 4 bytes
    sizes: list[int] = []
    async with rc.simulation(app, conductor="node") as sim:

        def watch(passing: PassingFrame) -> None:
            if (
                isinstance(passing.frame, CallFrame)
                and passing.moment == "sent"
                and passing.frame.channel.startswith("take_")
            ):
                sizes.append(passing.frame.size)

        sim.world.watch(watch)
        history = await sim.finished()
    assert history.final == rc.Tensors({"w": np.ones(250_000, np.float32)})
    assert max(sizes) < 301_000 and sum(sizes) > 2 * 900_000
