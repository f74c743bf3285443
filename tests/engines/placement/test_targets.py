"""Where "reassign", the planner and the commands may put a role, and the time limit of a restart."""

from __future__ import annotations

import threading
from functools import partial
from types import SimpleNamespace

import anyio
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.control.client import Client
from rolecall.control.log import LogBuffer
from rolecall.control.service import Admission, ControlService
from rolecall.core.records import LogLine
from rolecall.engines.placement import Offloading
from rolecall.sim import Crash
from rolecall.wire.proto.rolecall.v1 import HelloRequest
from tests.engines.placement.placement_roles import Worker, workers
from tests.engines.recovery.failing_roles import Counter, counters, driven

MODEL = rc.ElementSpec("rolecall.learn.models:LogisticRegression")
PRIVATE = {"privacy": "central(1.0, delta=1e-3, noise_seed=1)"}


def federation(spare=False, rounds=3, **options):
    app = fedavg.app(MODEL, "digits", clients=3, rounds=rounds, seed=1, **options)
    nodes = dict.fromkeys(app.nodes, rc.NodeSpec(device="edge"))
    if spare:
        nodes["spare"] = rc.NodeSpec(device="edge", join="later")
    return structs.replace(app, nodes=nodes, heartbeat_timeout_s=3)


async def finished(sim):
    with anyio.fail_after(3_000):
        return await sim.finished()


async def crash_after_a_round(sim, node, **options):
    await sim.until(lambda: any(metric.values.get("round") == 2 for metric in sim.metrics))
    sim.now(Crash(node, **options))
    return {(failure.action, failure.to) for failure in (await finished(sim)).failures}


def moved_to(sim):
    return {metric.values["moved_to"] for metric in sim.metrics if "moved_to" in metric.values}


async def drain(sim, role, source, to):
    await sim.proxy(f"{source}/node", rc.NodeRole).move(rc.RoleId(role), to)


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("options", "targets", "expected"),
    [
        (PRIVATE, None, ("rerun", "server")),
        ({"secure": "secagg"}, None, ("rerun", "server")),
        ({**PRIVATE, "spare": True}, None, ("reassign", "spare")),
        (PRIVATE, "client2", ("reassign", "client2")),
        ({"privacy": "none"}, None, ("reassign", "client1")),
        ({"spare": True}, ["client3"], ("reassign", "client3")),
        ({}, [], ("rerun", "server")),
    ],
)
@pytest.mark.simulation
async def test_reassign_respects_targets_and_keeps_a_trusted_server_off_the_clients(options, targets, expected):
    async with rc.simulation(rc.with_policy(federation(**options), "reassign", targets=targets)) as sim:
        assert await crash_after_a_round(sim, "server") == {expected}


@pytest.mark.parametrize("offload", ["thresholds,pinned=head/*", "thresholds,targets=head"])
@pytest.mark.simulation
async def test_reassign_respects_the_settings_of_offloading(offload):
    async with rc.simulation(driven(), on_failure="reassign", offload=offload) as sim:
        assert await crash_after_a_round(sim, "head") == {("rerun", "head")}


async def test_a_target_that_matches_no_node_is_refused():
    with pytest.raises(rc.errors.ConfigError, match=r"recovery\.targets.*haed"):
        await rc.run(rc.with_policy(driven(), "reassign", targets="haed"), engine="sim")


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("targets", "down_s", "expected"),
    [(None, None, ("reassign", "w1")), ("spare", None, ("rerun", "spare")), ("spare", 900, ("reassign", "head"))],
)
@pytest.mark.simulation
async def test_a_drained_node_is_the_last_resort(targets, down_s, expected):
    app = rc.with_policy(driven(rounds=40, spare=rc.NodeSpec(join="later")), "reassign", targets=targets)
    app = structs.replace(app, heartbeat_timeout_s=3)
    async with rc.simulation(app) as sim:
        await drain(sim, "head/driver", "head", "spare")
        assert await crash_after_a_round(sim, "spare", for_s=down_s) == {expected}


@pytest.mark.simulation
async def test_reassign_avoids_the_node_that_the_planner_has_evacuated():
    app = rc.with_policy(federation(spare=True, rounds=8), "reassign")
    async with rc.simulation(app, offload="thresholds,window_s=2,high=0.1,targets=spare") as sim:
        sim.at(0).slow("server", 20)
        await sim.until(lambda: sum("moved_to" in metric.values for metric in sim.metrics) == 3)
        assert await crash_after_a_round(sim, "spare") == {("rerun", "spare")}


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("options", "offload", "targets", "expected"),
    [
        (PRIVATE, "thresholds", None, set()),
        (PRIVATE, "thresholds,targets=client2", None, {"client2"}),
        (PRIVATE, "thresholds", "client3", {"client3"}),
        ({"spare": True}, "thresholds", None, {"spare"}),
        ({"spare": True}, "shortest-round", None, {"spare"}),
        ({"spare": True}, "least-loaded", None, {"spare"}),
    ],
)
@pytest.mark.simulation
async def test_the_planner_prefers_a_spare_and_keeps_a_trusted_server_off_the_clients(
    options, offload, targets, expected
):
    app = rc.with_policy(federation(rounds=6, **options), "fail", targets=targets)
    async with rc.simulation(app, offload=f"{offload},window_s=4") as sim:
        sim.at(0).slow("server", 20)
        await finished(sim)
    assert moved_to(sim) == expected


@pytest.mark.simulation
async def test_the_planner_moves_nothing_to_a_drained_node():
    roles = {"a/w": rc.RoleSpec(Worker), "b/w": rc.RoleSpec(Worker, {"rest_s": 9})}
    async with rc.simulation(workers(roles, **dict.fromkeys("abc", "sensor")), offload=Offloading()) as sim:
        await drain(sim, "b/w", "b", "c")
        sim.at(sim.time_s).slow("a", 20)
        await anyio.sleep(60)
    assert moved_to(sim) == {"c"}


async def connect(handle):
    """Return a client of the control service of a run, without the socket that a simulation cannot have."""
    service = ControlService("run", lambda: handle, LogBuffer(), Admission(None))
    stub = SimpleNamespace(call=lambda request, timeout: service.call(request))
    return Client("run", stub, await service.hello(HelloRequest()))


async def steer(app, act):
    """Return the result of `act(client)` during a run, and the warnings of the run."""
    results, records = [], []

    async def command(handle):
        try:
            results.append(await act(await connect(handle)))
        except rc.errors.ConfigError as error:
            results.append(str(error))
        handle.stop.set()

    def on_control(handle):
        handle.tasks.append(partial(command, handle))

    await rc.run(app, engine="sim", on_control=on_control, observers=[records.append])
    return results[0], [each.text for each in records if isinstance(each, LogLine) and each.level == "warning"]


@pytest.mark.sample(8)
@pytest.mark.parametrize("protection", [{}, PRIVATE, {"secure": "secagg"}], ids=["none", "privacy", "secure"])
@pytest.mark.parametrize("how", ["reassign", "planner", "drain", "offload", "move"])
@pytest.mark.simulation
async def test_only_an_explicit_move_puts_a_trusted_server_on_a_client_and_it_warns(how, protection):
    app = rc.with_policy(federation(rounds=3 if how == "reassign" else 6, **protection), "reassign", targets="*")
    if how == "reassign":
        async with rc.simulation(app) as sim:
            assert await crash_after_a_round(sim, "server") == {
                ("rerun", "server") if protection else ("reassign", "client1")
            }
    elif how == "planner":
        async with rc.simulation(app, offload="thresholds,window_s=4") as sim:
            sim.at(0).slow("server", 20)
            await finished(sim)
        assert bool(moved_to(sim)) != bool(protection)
    elif how == "drain":
        plan, _ = await steer(app, lambda client: client.plan_drain("server"))
        assert "weaken the privacy" in plan if protection else set(plan.values()) == {"client1", "client2", "client3"}
    elif how == "offload":
        app = rc.expand(app)
        app = structs.replace(app, nodes={**app.nodes, "client3": rc.NodeSpec(join="later", engine="containers")})
        moved, _ = await steer(app, lambda client: client.move("server/aggregator", "containers"))
        assert "weaken the privacy" in moved if protection else moved["node"] == "client3"
    else:
        moved, warnings = await steer(app, lambda client: client.move("server/aggregator", "client2"))
        assert moved["node"] == "client2"
        assert any("to client2 weakens the privacy" in text for text in warnings) == bool(protection)


@pytest.mark.simulation
async def test_drain_keeps_a_trusted_server_and_a_client_apart_wherever_they_are():
    async def act(client):
        to_spare = await client.plan_drain("server", ["client1", "spare"])
        await client.move("client1/trainer", "spare")
        nodes = ["server", "spare"]
        return to_spare, *[await client.check_move(role, nodes) for role in ("server/aggregator", "client1/trainer")]

    (to_spare, of_server, of_client), warnings = await steer(federation(spare=True, rounds=6, **PRIVATE), act)
    assert set(to_spare.values()) == {"spare"} and not warnings
    assert (list(of_server), list(of_client)) == (["spare"], ["server"])


class BlockedInSetup(Counter):
    setups = 0
    blocked = ()

    async def setup(self):
        if self.id.home == "a":
            BlockedInSetup.setups += 1
            if self.setups in self.blocked:
                await anyio.sleep_forever()


@pytest.mark.sample(2)
@pytest.mark.parametrize("conductor", ["outside", "node"])
@pytest.mark.parametrize("policy", ["rerun", "reassign"])
@pytest.mark.simulation
async def test_a_restart_that_blocks_counts_as_failed(policy, conductor, monkeypatch):
    monkeypatch.setattr(BlockedInSetup, "setups", 0)
    monkeypatch.setattr(BlockedInSetup, "blocked", (2,))
    app, records = rc.with_policy(counters(BlockedInSetup, step_s=1), policy), []
    async with rc.simulation(app, conductor=conductor, observers=[records.append]) as sim:
        sim.at(sim.time_s + 2.5).crash("a", how="reset")
        history = await finished(sim)
    assert history.states["a/counter"].total == 21
    assert [failure.restarts for failure in history.failures] == [2]
    assert any("600 s (recovery.setup_timeout_s)" in each.text for each in records if isinstance(each, LogLine))


@pytest.mark.parametrize("policy", ["rerun", "reassign"])
@pytest.mark.simulation
async def test_restarts_that_always_block_end_the_run_with_its_history(policy, monkeypatch):
    monkeypatch.setattr(BlockedInSetup, "setups", 0)
    monkeypatch.setattr(BlockedInSetup, "blocked", range(2, 99))
    app = rc.with_policy(counters(BlockedInSetup, step_s=1), policy, max_restarts=2, setup_timeout_s=5)
    async with rc.simulation(app) as sim:
        sim.at(sim.time_s + 2.5).crash("a", how="reset")
        with pytest.raises(rc.errors.ApplicationFailed) as caught:
            await finished(sim)
    assert "recovery.setup_timeout_s" in caught.value.__notes__[0]
    assert BlockedInSetup.setups == 3
    assert caught.value.history.status == "failed"
    assert caught.value.history.curve("total", role="a/counter") == [(1, 1), (2, 3)]


class StuckInThread(Counter):
    setups = 0
    release = threading.Event()
    gave_up = False

    async def setup(self):
        if self.id.home == "a":
            StuckInThread.setups += 1
            if self.setups == 2:
                await self.compute(self.block)
            elif self.setups > 2:
                self.release.set()

    def block(self):
        StuckInThread.gave_up = not self.release.wait(30)


@pytest.mark.may_block
async def test_the_next_attempt_does_not_wait_for_a_stuck_thread(tmp_path):
    app = counters(StuckInThread, does="raise", marks=str(tmp_path))
    history = await rc.run(rc.with_policy(app, "rerun", backoff_s=0.02, setup_timeout_s=1), engine="local")
    assert history.states["a/counter"].total == 21
    assert StuckInThread.release.is_set() and not StuckInThread.gave_up
