"""Policies at their limits: slow roles, slow snapshots, private data, privacy accounts and long partitions."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import allreduce, dpsgd, fedavg
from rolecall.core.records import LogLine
from rolecall.engines.conductor import hangs, snapshots
from rolecall.learn import Dataset, Model, shard
from rolecall.learn.privacy import CentralDP
from rolecall.sim import Crash, Cut, Isolate, Partition, Pause, Slow
from tests.engines.recovery.failing_roles import Counter, Driver, counters, driven
from tests.engines.recovery.test_policies import CONDUCTORS, MODEL, done, finished, has_logged

# ------------------------------------------------------------------------------------------------------ slow or hung


async def sleep_in_steps(role):
    for _ in range(100):
        await anyio.sleep(3)


async def sleep_in_a_task_group(role):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.sleep, 300)


async def wait_with_a_timeout(role):
    with anyio.move_on_after(300):
        await anyio.Event().wait()


SLOW = {
    "sleep": lambda role: anyio.sleep(300),
    "steps": sleep_in_steps,
    "group": sleep_in_a_task_group,
    "gather": lambda role: asyncio.gather(asyncio.sleep(300)),
    "timeout": wait_with_a_timeout,
    "compute": lambda role: role.compute(int, cost=150_000),
}
ENDINGS = {
    **SLOW,
    "thread": lambda role: role.compute(time.sleep, 0.6),
    "event": lambda role: asyncio.Event().wait(),
    "future": lambda role: asyncio.Future(),
    "years": lambda role: anyio.sleep(10 * hangs.LEAST_S**4),
}


class Evaluating(Counter):
    async def main(self):
        await super().main()
        if self.id.home == "a":
            await ENDINGS[self.marks](self)
        self.state.total = -1


def evaluating(how):
    app = counters(Evaluating, marks=how, deadline_s=0.01)
    return rc.App(name="slow", nodes={name: rc.NodeSpec(device="edge") for name in "ab"}, roles=app.roles, seed=1)


@pytest.mark.sample(3)
@pytest.mark.simulation
@pytest.mark.parametrize("how", SLOW)
async def test_a_role_that_works_long_after_its_last_round_is_not_hung(how):
    async with rc.simulation(evaluating(how)) as sim:
        history = await finished(sim)
        assert sim.time_s > 200
    assert history.states["a/counter"].total == -1 and not history.failures


@pytest.mark.may_block
async def test_a_role_that_computes_in_a_thread_is_not_hung(monkeypatch):
    monkeypatch.setattr(hangs, "LEAST_S", 0.1)
    history = await rc.run(counters(Evaluating, marks="thread", deadline_s=0.01, step_s=0))
    assert history.states["a/counter"].total == -1 and not history.failures


@pytest.mark.simulation
@pytest.mark.parametrize("how", ["event", "future", "years"])
async def test_a_role_that_waits_for_nothing_is_hung(how):
    async with rc.simulation(evaluating(how)) as sim:
        assert done(await finished(sim)) == [("a/counter", "hung", "resign", None)]


class Stuck(fedavg.Coordinator):
    hangs = 0

    async def after_round(self, round, params):
        if round == 2 and Stuck.hangs:
            Stuck.hangs -= 1
            await anyio.sleep_forever()


def stuck(times):
    Stuck.hangs = times
    return rc.replace(fedavg.app(MODEL, "digits", clients=2, rounds=3, deadline_s=5), "server/coordinator", Stuck)


@pytest.mark.sample(2)
@pytest.mark.simulation
@CONDUCTORS
async def test_the_policy_applies_to_a_start_call_that_hangs(conductor):
    async with rc.simulation(stuck(1), on_failure="rerun", conductor=conductor) as sim:
        history = await finished(sim)
    assert done(history) == [("server/coordinator", "hung", "rerun", "server")]
    assert [round for round, _ in history.curve("accuracy")] == [1, 2, 3]


@pytest.mark.parametrize("policy", [None, "reassign"])
@pytest.mark.may_block
async def test_a_start_call_that_always_hangs_fails_the_run(policy, tmp_path):
    app = stuck(100) if policy is None else rc.with_policy(stuck(100), policy, max_restarts=1)
    with pytest.raises(rc.errors.ApplicationFailed, match=r"server/coordinator.*it hangs"), anyio.fail_after(80):
        await rc.run(app, engine="sim", checkpoints=tmp_path, checkpoint_every=1)


@pytest.mark.sample(2)
@pytest.mark.simulation
@pytest.mark.parametrize(
    ("builder", "options", "role"),
    [(fedavg.app, {"rounds": 3}, "client2/trainer"), (allreduce.app, {"rounds": 12}, "node2/worker")],
)
async def test_a_hung_worker_is_blamed_and_not_the_routine_that_waits_for_it(builder, options, role):
    app = builder(MODEL, "digits", clients=3, devices="edge", test_every=1000, **options)
    async with rc.simulation(rc.with_policy(app, "rerun", hung_after_s=20)) as sim:
        await anyio.sleep(0.3)
        sim.now(Slow(rc.RoleId(role).home, 1e9, for_s=10))
        assert [each[:3] for each in done(await finished(sim))] == [(role, "hung", "rerun")]


# ---------------------------------------------------------------------------------------- failures of other roles


@pytest.mark.sample(2)
@pytest.mark.simulation
@CONDUCTORS
@pytest.mark.parametrize("policy", [None, "reassign"])
async def test_the_node_that_a_start_call_has_left_can_be_switched_off(conductor, policy):
    app = driven(rounds=20)
    app.relationships["head/node"] = {"manager": "w2/node"}
    async with rc.simulation(app, on_failure=policy, conductor=conductor) as sim:
        await sim.until(has_logged(sim, "head/driver", 2))
        await sim.proxy("head/node", of="w2").move(rc.RoleId("head/driver"), "w1")
        await sim.until(has_logged(sim, "head/driver", 10))
        sim.now(Crash("head", how="reset"))
        history = await finished(sim)
    assert history.returned == {"head/driver.run": 420} and not history.failures


@pytest.mark.simulation
async def test_a_restarted_start_call_waits_for_the_roles_that_were_lost_with_it():
    async with rc.simulation(driven(), on_failure="rerun") as sim:
        await sim.until(has_logged(sim, "head/driver", 2))
        for fault in (Crash("head"), Crash("w1", for_s=5), Crash("w2", for_s=7)):
            sim.now(fault)
        history = await finished(sim)
    assert history.returned == {"head/driver.run": 42} and {each.cause for each in history.failures} == {"lost"}


@pytest.mark.simulation
async def test_a_role_that_fails_for_lack_of_another_stays_on_its_node():
    app = rc.with_policy(rc.with_policy(driven(), "rerun"), "reassign", "head/*")
    async with rc.simulation(app) as sim:
        await sim.until(has_logged(sim, "w1/adder", 2))
        for node in ("w1", "w2"):
            sim.now(Crash(node, how="silence"))
        history = await finished(sim)
    assert ("head/driver", "error", "rerun", "head") in done(history)


# ---------------------------------------------------------------------------------------------------- slow snapshots


def delay_snapshots(monkeypatch, seconds):
    """Let the snapshots of w1 take some time to arrive."""
    fetch = snapshots.SnapshotKeeper._fetch

    async def slowly(keeper, nodes):
        found = await fetch(keeper, nodes)
        await anyio.sleep(seconds if "w1" in nodes else 0)
        return found

    monkeypatch.setattr(snapshots.SnapshotKeeper, "_fetch", slowly)


class Hurried(Driver):
    def __init__(self, marks: str = "", deadline_s: float = 0.0):
        super().__init__(marks)


def hurried(marks, deadline_s, rounds=6):
    app = driven(marks, rounds)
    app.roles["head"]["driver"] = rc.RoleSpec(Hurried, {"marks": marks, "deadline_s": deadline_s})
    return app


def warnings_in(records):
    return "\n".join(f"{r.source}: {r.text}" for r in records if isinstance(r, LogLine) and r.level == "warning")


@pytest.mark.may_block
@pytest.mark.parametrize("deadline_s", [0, 10])
async def test_a_slow_snapshot_is_waited_for(deadline_s, monkeypatch, tmp_path):
    delay_snapshots(monkeypatch, 5)
    history = await rc.run(hurried(str(tmp_path), deadline_s), engine="sim", on_failure="rerun")
    assert history.returned == {"head/driver.run": 42}


@pytest.mark.may_block
async def test_a_snapshot_that_misses_the_deadline_is_named_and_so_is_the_rollback(monkeypatch, tmp_path):
    delay_snapshots(monkeypatch, 5)
    records = []
    await rc.run(hurried(str(tmp_path), 1), engine="sim", on_failure="rerun", observers=[records.append])
    assert "w1: its snapshot has not arrived within 2 s" in warnings_in(records)
    assert "head/driver: the rollback is not consistent: w1/adder" in warnings_in(records)


@pytest.mark.simulation
async def test_a_late_snapshot_is_kept_for_the_restart_of_its_own_role(monkeypatch):
    monkeypatch.undo()  # --sim-check runs the test twice
    async with rc.simulation(hurried("", 1), on_failure="rerun") as sim:
        await sim.until(has_logged(sim, "head/driver", 2))
        delay_snapshots(monkeypatch, 2.015)  # the snapshot after round 2 is late
        await sim.until(has_logged(sim, "head/driver", 3))
        await anyio.sleep(0.007)
        sim.now(Crash("w1", how="reset"))
        sim.now(Pause("head", for_s=3))
        await anyio.sleep(2)
        assert sim.role("w1/adder").state.total == 3


# ------------------------------------------------------------------------------------------------------- private data


class Rows:
    x = y = np.zeros(3)

    def __len__(self):
        return 3


class Items:
    def __len__(self):
        return 3

    def __getitem__(self, index):
        return [0, 1, 2][index]


def make_rows():
    return {"first": [Rows()]}


def make_arrays():
    return np.zeros((3, 2)), np.zeros(3)


SHARD = rc.ElementSpec(factory=shard, options={"dataset": "digits", "index": 0, "of": 2})


@pytest.mark.sample(3)
@pytest.mark.simulation
@pytest.mark.parametrize(
    ("name", "hint", "element", "action"),
    [
        ("part", rc.Lazy[Any], SHARD, "rerun"),
        ("part", rc.Lazy[Dataset], SHARD, "rerun"),
        ("part", rc.Fresh[Rows], rc.ElementSpec(Rows), "rerun"),
        ("part", Any, rc.ElementSpec(Rows), "rerun"),
        ("part", Any, rc.ElementSpec(Items), "rerun"),
        ("parts", Any, rc.ElementSpec(factory=make_rows), "rerun"),
        ("local_data", Any, rc.ElementSpec(factory=make_arrays), "rerun"),
        ("train", Any, rc.ElementSpec(factory=make_arrays), "rerun"),
        ("weights", Any, rc.ElementSpec(factory=make_arrays), "reassign"),
        ("test_data", rc.Lazy[Dataset], SHARD, "reassign"),
        ("model", rc.Lazy[Model], MODEL, "reassign"),
    ],
)
async def test_any_training_data_ties_a_role_to_its_node(name, hint, element, action):
    app = counters()
    holder = type("Holder", (Counter,), {name: rc.element(), "__annotations__": {name: hint}, "__module__": __name__})
    app.roles["a"]["counter"] = rc.RoleSpec(holder, {}, {name: element})
    async with rc.simulation(app, on_failure="reassign") as sim:
        await sim.until(has_logged(sim, "a/counter", 3))
        sim.at(sim.time_s).crash("a")
        assert [each.action for each in (await finished(sim)).failures] == [action]


# ------------------------------------------------------------------------------------------------------------ privacy


def private(rounds, **privacy):
    privacy = CentralDP(noise_seed=1, **privacy)
    return fedavg.app(MODEL, "digits", clients=2, rounds=rounds, privacy=privacy, devices="edge")


async def spend(app, crash_in=None):
    async with rc.simulation(app, on_failure="rerun") as sim:
        if crash_in is not None:
            await sim.until(has_logged(sim, "client1/trainer", crash_in))
            sim.at(sim.time_s).crash("server")
        return (await finished(sim)).last("epsilon")


@pytest.mark.sample(2)
@pytest.mark.simulation
@pytest.mark.parametrize(("failing", "lost"), [({2, 3}, 3), ({1, 2, 3}, 3), ({2}, 1)])
async def test_all_rounds_since_the_last_snapshot_are_charged(failing, lost, monkeypatch):
    monkeypatch.undo()  # --sim-check runs the test twice
    expected = await spend(private(4 + lost))
    fetch, asked = snapshots.SnapshotKeeper._fetch, []

    async def fail_at_times(keeper, nodes):
        asked.append(nodes)
        return None if nodes == ["server"] and asked.count(nodes) in failing else await fetch(keeper, nodes)

    monkeypatch.setattr(snapshots.SnapshotKeeper, "_fetch", fail_at_times)
    assert await spend(private(4), crash_in=3) == pytest.approx(expected)


@pytest.mark.simulation
async def test_a_restart_is_charged_in_addition_to_the_lost_rounds_of_the_user():
    assert await spend(private(2, lost_rounds=2), crash_in=1) == pytest.approx(await spend(private(5)))


# --------------------------------------------------------------------------------------------------------- partitions


def federation(builder=fedavg.app, rounds=12, **options):
    return builder(MODEL, "digits", rounds=rounds, devices="edge", deadline_s=2, test_every=1000, **options)


async def disturb(app, fault, policy):
    async with rc.simulation(app, on_failure=policy, heartbeat_timeout_s=3, seed=1) as sim:
        await anyio.sleep(1)
        sim.now(fault)
        return await finished(sim)


def rounds_of(history, node):
    return [m.values["round"] for m in history.metrics if m.role.home == node and "trained" in m.values]


@pytest.mark.sample(4)
@pytest.mark.simulation
@pytest.mark.parametrize(
    ("fault", "policy"),
    [
        (Isolate("client2", for_s=8, how="silence"), "reassign"),
        (Partition((("client2",), ("server", "client1", "client3")), for_s=8), "rerun"),
        (Isolate("client2", for_s=8, how="silence"), None),
        (Cut("server", "client2", for_s=8, how="silence"), None),
        (Pause("client2", for_s=8), None),
    ],
    ids=str,
)
async def test_a_node_that_is_cut_off_is_listed_and_returns_with_a_policy(fault, policy):
    history = await disturb(federation(clients=3), fault, policy)
    assert list(history.lost_nodes) == ["client2"]
    assert (12 in rounds_of(history, "client2")) == (policy is not None)


@pytest.mark.simulation
async def test_a_node_that_reconnects_in_time_is_not_lost():
    history = await disturb(federation(clients=3), Isolate("client2", for_s=1), "rerun")
    assert not history.lost_nodes and 12 in rounds_of(history, "client2")


@pytest.mark.simulation
async def test_a_peer_returns_after_a_long_partition():
    history = await disturb(federation(dpsgd.app, 40, nodes=4), Isolate("node2", for_s=8, how="silence"), "rerun")
    assert list(history.lost_nodes) == ["node2"] and 40 in rounds_of(history, "node2")
