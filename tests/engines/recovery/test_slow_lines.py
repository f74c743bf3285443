"""The conductor waits for a transfer as long as it makes progress, and for a stuck node only a bounded time."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc
from rolecall.config import Limits
from rolecall.core.records import LogLine
from rolecall.engines.placement import Offloading, OffloadPolicy, PlannedMove
from rolecall.sim import AccessLine, NetworkModel
from tests.engines.recovery.slow_roles import SEEN, Driver, Keeper, Restarter, Restless, Talker

pytestmark = pytest.mark.simulation

BYTES_PER_S = 4_000


class MoveKeeper(OffloadPolicy):
    def plan(self, cluster):
        yield PlannedMove("a/keeper", "b", "planned")


def slow(node):
    network = NetworkModel()
    network.attach(node, AccessLine(latency_s=0.02, up_bps=8 * BYTES_PER_S, down_bps=8 * BYTES_PER_S))
    return network


def keeping(start=None, *, limits=Limits(), **options):  # noqa: B008
    SEEN.clear()  # here, since a test may be run twice
    return rc.App(
        name="keeping",
        nodes={name: rc.NodeSpec() for name in "abc"},
        roles={"a": {"keeper": rc.RoleSpec(Keeper, options)}, "c": {"driver": rc.RoleSpec(Driver)}},
        relationships={"c/driver": {"keeper": "a/keeper", "nodes": "*/node"}, "*/node": {"manager": "c/driver"}},
        start=[] if start is None else [start],
        until="stopped" if start is None else "all-returned",
        limits=limits,
    )


def restarting(size, *, is_stuck=False):
    SEEN.clear()
    roles = {"a": {"restarter": rc.RoleSpec(Restarter, {"size": size, "is_stuck": is_stuck})}}
    relationships = {}
    if is_stuck:
        roles["a"]["talker"], roles["b"] = rc.RoleSpec(Talker), {"keeper": rc.RoleSpec(Keeper)}
        relationships["a/talker"] = {"keeper": "b/keeper"}
    nodes = {name: rc.NodeSpec() for name in roles}
    app = rc.App(name="restarting", nodes=nodes, roles=roles, relationships=relationships, start=["a/restarter.run"])
    return rc.with_policy(app, "rerun", setup_timeout_s=20, max_restarts=1)


def call(name, **arguments):
    return rc.Call(name, arguments)


def warnings(records):
    return [each.text for each in records if isinstance(each, LogLine) and each.level in ("warning", "error")]


async def test_last_records_arrive():
    records, app = [], keeping("a/keeper.step", last_lines=300)
    async with rc.simulation(app, network=slow("a"), conductor="node", observers=[records.append]) as sim:
        await sim.finished()
    assert [metric.values["line"] for metric in sim.metrics] == list(range(300))
    assert warnings(records) == []


async def test_state_of_a_failed_run_arrives_in_many_parts():
    app = keeping("a/keeper.fail", size=20 << 20, limits=Limits(message_bytes=1 << 20))
    app.nodes["a"] = rc.NodeSpec(network="fibre")
    with pytest.raises(rc.errors.ApplicationFailed, match="planned") as raised:
        async with rc.simulation(app, conductor="node") as sim:
            await sim.finished()
    assert len(raised.value.history.states["a/keeper"].blob) == 20 << 20


async def test_node_that_falls_silent_while_it_returns_its_state_is_named():
    records, app = [], keeping("a/keeper.fail", size=400_000)
    with pytest.raises(rc.errors.ApplicationFailed, match="planned"):
        async with rc.simulation(app, network=slow("a"), conductor="node", observers=[records.append]) as sim:
            sim.at(20).cut("a", "conductor")
            await sim.finished()
    assert any(text.endswith("nothing has arrived for 10 s; node a does not answer") for text in warnings(records))
    assert anyio.current_time() < 100


@pytest.mark.sample(2)
@pytest.mark.parametrize("conductor", ["outside", "node"])
async def test_waiting_messages_follow_a_moved_role(conductor):
    app = keeping(call("c/driver.move", size=3_000_000))
    async with rc.simulation(app, network=slow("b"), conductor=conductor) as sim:
        history = await sim.finished()
    assert history.returned["c/driver.move"] == 3_000_000
    assert anyio.current_time() > 3_000_000 / BYTES_PER_S


async def test_move_over_a_broken_line_is_given_up():
    app = keeping(call("c/driver.move", size=3_000_000))
    with pytest.raises(rc.errors.ApplicationFailed, match="a/keeper from a to b has made no progress for 600 s"):
        async with rc.simulation(app, network=slow("b"), heartbeat_timeout_s=1e6) as sim:
            sim.at(20).cut("a", "b")
            await sim.finished()
    assert 620 < anyio.current_time() < 720


async def test_move_that_is_stuck_in_setup_names_the_node():
    app = keeping(call("c/driver.move", size=1), stuck_in="setup")
    with pytest.raises(rc.errors.ApplicationFailed, match="node b has not set up a/keeper within 600 s"):
        async with rc.simulation(app) as sim:
            await sim.finished()


async def test_offloading_waits_for_the_state():
    offload = Offloading(MoveKeeper(), timeout_s=20)
    async with rc.simulation(keeping(size=400_000), network=slow("b"), conductor="node", offload=offload) as sim:
        await anyio.sleep(150)
    [moved] = [metric.values for metric in sim.metrics if "moved_to" in metric.values]
    assert moved["pause_s"] > 400_000 / BYTES_PER_S


async def test_other_transfers_do_not_prolong_stuck_offloading():
    records, app = [], keeping()
    app.roles["a"] = {"keeper": rc.RoleSpec(Restless), "talker": rc.RoleSpec(Talker)}
    app.roles["b"], app.relationships["a/talker"] = {"keeper": rc.RoleSpec(Keeper)}, {"keeper": "b/keeper"}
    app.relationships["c/driver"]["keeper"] = "b/keeper"
    offload = Offloading(MoveKeeper(), timeout_s=20)
    async with rc.simulation(app, network=slow("b"), offload=offload, observers=[records.append]):
        await anyio.sleep(50)
    assert any(text.startswith("could not move a/keeper to b") for text in warnings(records))


async def test_restart_waits_for_the_snapshot():
    async with rc.simulation(restarting(400_000), network=slow("a"), conductor="node") as sim:
        history = await sim.finished()
    assert history.returned["a/restarter.run"] == 400_000


async def test_other_transfers_do_not_prolong_a_stuck_restart():
    records, app = [], restarting(10, is_stuck=True)
    with pytest.raises(rc.errors.ApplicationFailed), anyio.fail_after(200):
        async with rc.simulation(app, network=slow("a"), conductor="node", observers=[records.append]) as sim:
            await sim.finished()
    assert any("node a has not set up its roles within 20 s" in text for text in warnings(records))


async def test_rollback_waits_for_the_snapshot():
    records, app = [], rc.with_policy(keeping("c/driver.train", size=400_000), "rerun")
    options = {"heartbeat_timeout_s": 30, "states": "a/keeper", "observers": [records.append]}
    async with rc.simulation(app, network=slow("a"), conductor="node", **options) as sim:
        history = await sim.finished()
    assert history.states["a/keeper"].rounds == 1
    assert history.states["a/keeper"].blob == b"x" * 400_000
    assert not any("rolled back" in text for text in warnings(records))
