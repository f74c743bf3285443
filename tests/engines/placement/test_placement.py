"""Automatic offloading, in virtual time and once with a process that is really starved."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys

import anyio
import pytest

import rolecall as rc
from rolecall.core.records import LogLine
from rolecall.engines.placement import (
    ClusterLoad,
    LeastLoaded,
    NodeLoad,
    Offloading,
    OffloadPolicy,
    PlannedMove,
    RoleLoad,
    ShortestRound,
    Thresholds,
)
from rolecall.engines.placement.loads import LoadHistory
from rolecall.engines.placement.process_meter import read_cgroup_cores, read_cgroup_memory
from rolecall.engines.placement.usage import ContainerUsage, HostUsage, NodeUsage
from rolecall.errors import ConfigError
from rolecall.sim import Stuck
from tests.conftest import SOAK

from .placement_roles import Blocked, Fixed, Stubborn, WithData, Worker, etree_with_root, large, workers

WORKER = rc.RoleSpec(Worker)
POLICIES = ("thresholds", "least-loaded", "shortest-round")


def moves(metrics):
    return [(m.role, m.values["moved_from"], m.values["moved_to"]) for m in metrics if "moved_to" in m.values]


def move_times(metrics):
    return [metric.time_s for metric in metrics if "moved_to" in metric.values]


class Log(list):
    def __call__(self, record):
        if isinstance(record, LogLine) and record.source == "placement":
            self.append(record.text)


async def simulate(app, offload, seconds=60, slow=(), **options):
    """Return the metrics and the planner's log of a run in which some nodes are 20 times slower from 10 s on."""
    log = Log()
    async with rc.simulation(app, offload=offload, observers=[log], **options) as sim:
        for node in slow:
            sim.at(10).slow(node, 20)
        await anyio.sleep(seconds)
    return sim.metrics, log


# ------------------------------------------------------------------------------------------ E-Tree


@pytest.mark.simulation
@pytest.mark.parametrize(
    ("offload", "conductor"),
    [
        ("thresholds,targets=spare", "node"),
        *([("thresholds", "outside"), ("shortest-round", "outside")] if SOAK else []),
    ],
)
async def test_the_coordinator_leaves_a_starved_root_and_rounds_recover(offload, conductor):
    app, starved_s, log = etree_with_root(rounds=20, device="edge"), 10.0, Log()
    async with rc.simulation(app, offload=offload, conductor=conductor, observers=[log]) as sim:
        began_s = sim.time_s
        sim.at(starved_s).slow("root", 60)
        history = await sim.finished()
    [moved] = [m for m in sim.metrics if m.role == "root/coordinator" and "moved_to" in m.values]
    ends = [m.time_s - began_s for m in sim.metrics if m.role == "root/coordinator" and "accuracy" in m.values]
    moved_s = moved.time_s - began_s
    assert starved_s < moved_s < starved_s + 15
    rounds = [(begin, end - begin) for begin, end in itertools.pairwise(ends)]
    unloaded = min(took for _, took in rounds)
    assert max(took for _, took in rounds) > 4 * unloaded
    after = [took for begin, took in rounds if begin >= moved_s]
    assert len(after) >= 5
    assert max(after) < 1.2 * unloaded
    assert f"moving root/coordinator from root to {moved.values['moved_to']}: {moved.values['reason']}" in log
    assert all(role.home == "root" for role, _, _ in moves(sim.metrics))
    if conductor == "node":
        assert history.digest == (await rc.run(app, engine="sim")).digest


# ------------------------------------------------------------------------------------------ stability


@pytest.mark.simulation
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("rest_s", [0.0, 1.0, 9.0], ids=["high", "medium", "low"])
async def test_a_steady_load_causes_no_moves(policy, rest_s):
    worker, loads = rc.RoleSpec(Worker, {"rest_s": rest_s}), []
    app = workers({"a/w": worker, "b/w": worker}, a="sensor", b="sensor", idle="sensor")
    metrics, log = await simulate(app, policy, 120, monitor=loads.append)
    assert (moves(metrics), log) == ([], [])
    used = [load.cpu for load in loads if load.node == "a"]
    assert sum(used) / len(used) == pytest.approx(1 / (1 + rest_s), abs=0.02)
    assert {load.pressure for load in loads} == {0.0}


@pytest.mark.simulation
async def test_a_short_spike_causes_no_move():
    app = workers({"a/w": rc.RoleSpec(Worker, {"flops": 3e7})}, a="sensor", b="sensor")
    async with rc.simulation(app, offload="thresholds") as sim:
        sim.at(15).slow("a", 20, for_s=1.5)
        await anyio.sleep(60)
    assert moves(sim.metrics) == []


@pytest.mark.sample(2)
@pytest.mark.simulation
@pytest.mark.parametrize("policy", POLICIES)
async def test_a_role_does_not_bounce_between_nodes_that_are_starved_in_turn(policy):
    app = workers({"a/w": rc.RoleSpec(Worker, {"flops": 1e8})}, a="sensor", b="sensor")
    async with rc.simulation(app, offload=f"{policy},interval_s=4") as sim:
        for turn in range(12):
            sim.at(10 + 40 * turn).slow("ab"[turn % 2], 20, for_s=40)
        await anyio.sleep(490)
    assert moves(sim.metrics) == [("a/w", "a", "b")]


@pytest.mark.simulation
async def test_the_cooldown_doubles_with_each_move_of_a_role():
    app = workers({"a/w": rc.RoleSpec(Worker, {"flops": 1e7})}, **dict.fromkeys("abcd", "sensor"))
    async with rc.simulation(app, offload="thresholds,cooldown_s=30") as sim:
        for count, node in enumerate("abc", 1):
            sim.at(sim.time_s + 0.1).slow(node, 20)
            await sim.until(lambda count=count: len(moves(sim.metrics)) == count, within_s=100)
    first, second, third = move_times(sim.metrics)
    assert 30 <= second - first < 34
    assert 60 <= third - second < 64


def node(name, roles=(), **figures):
    loads = tuple(RoleLoad(rc.RoleId(f"{name}/{role}"), 0.1, 1000) for role in roles)
    return NodeLoad(time_s=0, node=name, process=name, roles=loads, **{"machine": name, **figures})


def test_a_node_stays_overloaded_until_it_is_below_the_low_threshold():
    policy = Thresholds(high=0.5, low=0.2)

    def is_relieved(pressure):
        return bool(list(policy.plan(ClusterLoad([node("a", ["w"], pressure=pressure, slowdown=5), node("b")]))))

    assert [is_relieved(pressure) for pressure in (0.4, 0.6, 0.4, 0.1, 0.4)] == [False, True, True, False, False]


@pytest.mark.parametrize("policy", [Thresholds(), LeastLoaded(), ShortestRound()], ids=POLICIES)
def test_an_idle_node_on_a_crowded_machine_is_no_target(policy):
    crowded = {"machine": "one", "cpu": 0.1, "pressure": 0.9, "slowdown": 10}
    nodes = [node("a", ["w"], **crowded), node("b", ["v"], **crowded)]
    assert list(policy.plan(ClusterLoad([*nodes, node("idle", machine="one")]))) == []
    assert next(iter(policy.plan(ClusterLoad([*nodes, node("idle", machine="two")])))).to == "idle"


# ------------------------------------------------------------------------------------------ constraints


@pytest.mark.simulation
async def test_pinned_roles_and_roles_with_data_stay():
    light = {"flops": 1e7}
    roles = {
        "a/free": rc.RoleSpec(Worker, light),
        "a/pinned": rc.RoleSpec(Worker, light),
        "a/fixed": rc.RoleSpec(Fixed, light),
        "a/data": rc.RoleSpec(WithData, light, {"data": [1, 2]}),
    }
    metrics, _ = await simulate(workers(roles, a="sensor", b="sensor"), "thresholds,pinned=*/pin*", slow="a")
    assert moves(metrics) == [("a/free", "a", "b")]


@pytest.mark.simulation
async def test_a_target_needs_room_for_all_that_it_is_given():
    app = workers({"a/one": large(160), "a/two": large(160)}, a="sensor", b="sensor")  # each has 512 MiB
    metrics, log = await simulate(app, "thresholds", 30, slow="a")
    assert moves(metrics) == [("a/one", "a", "b")]
    assert "a is starved of CPU, but no faster node can take a/two" in log


@pytest.mark.simulation
async def test_the_largest_role_leaves_a_node_that_is_short_of_memory():
    roles = {f"a/mb{size}": large(size) for size in (10, 30, 20)}
    metrics, log = await simulate(workers(roles, a="sensor", b="edge"), "thresholds,memory=0.1", 30)
    assert moves(metrics) == [("a/mb30", "a", "b")]
    assert "a is short of memory: 12% in use (limit 10%)" in log[0]


@pytest.mark.simulation
async def test_a_dry_run_logs_the_move_and_starts_nothing():
    app = workers({"a/w": WORKER}, a="sensor", spare=rc.NodeSpec(device="sensor", join="later"))
    loads = []
    metrics, [line] = await simulate(app, Offloading(dry_run=True), slow="a", monitor=loads.append)
    assert line.startswith("dry run: would move a/w from a to spare: a is starved of CPU: pressure ")
    assert [metric.values["would_move_to"] for metric in metrics] == ["spare"]
    assert {(load.node, load.roles[0].role) for load in loads} == {("a", "a/w")}
    assert (loads[-1].cpu, loads[-1].pressure, loads[-1].slowdown) == pytest.approx((0.05, 0.95, 20))


@pytest.mark.simulation
async def test_a_failed_move_is_logged_and_the_run_continues():
    app = workers({"a/w": rc.RoleSpec(Stubborn)}, a="sensor", b="sensor")
    metrics, log = await simulate(app, "thresholds,timeout_s=5", 200, slow="a")
    assert moves(metrics) == []
    assert sum(line.startswith("could not move a/w to b: ") for line in log) == 1


@pytest.mark.simulation
async def test_a_crashed_node_is_no_target():
    app = workers(
        {"a/w": WORKER, "b/w": rc.RoleSpec(Worker, {"rest_s": 99}, on_failure="continue")},
        **dict.fromkeys("abc", "sensor"),
    )
    async with rc.simulation(app, offload="thresholds") as sim:
        sim.at(9).crash("b")
        sim.at(10).slow("a", 5)
        await anyio.sleep(40)
    assert moves(sim.metrics) == [("a/w", "a", "c")]


# ------------------------------------------------------------------------------------------ policies


@pytest.mark.simulation
async def test_least_loaded_spreads_roles_until_the_load_is_even():
    roles = {f"a/w{number}": rc.RoleSpec(Worker, {"rest_s": 0.5}) for number in (1, 2, 3)}
    metrics, _ = await simulate(workers(roles, a="sensor", b="sensor", c="sensor"), "least-loaded", 300)
    assert sorted(to for _, _, to in moves(metrics)) == ["b", "c"]


@pytest.mark.simulation
async def test_shortest_round_chooses_the_fastest_device():
    app = workers({"a/w": rc.RoleSpec(Worker, {"flops": 1e7})}, a="sensor", b="edge", c="laptop")
    metrics, log = await simulate(app, "shortest-round", 11)
    assert moves(metrics) == [("a/w", "a", "c")]
    assert log[0].endswith("rounds are expected to be 98% shorter on c than on a")  # 0.3 against 20 GFLOP/s


class Everything(OffloadPolicy):
    window_s = 4.0

    def __init__(self, to="b"):
        self.to = to

    def plan(self, cluster):
        return [PlannedMove(role.role, self.to, "asked for") for role in cluster.nodes["a"].roles]


@pytest.mark.simulation
async def test_the_planner_enforces_the_constraints_on_a_policy_of_the_user():
    app = workers({"a/w": WORKER, "a/fixed": rc.RoleSpec(Fixed)}, a="edge", b="edge", c="edge")
    metrics, log = await simulate(app, f"{__name__}:Everything,to=c", 6)
    assert moves(metrics) == [("a/w", "a", "c")]
    assert "refused to move a/fixed to c: its class has movable = False" in log
    metrics, log = await simulate(app, Offloading(Everything(), targets="c"), 6)
    assert moves(metrics) == []
    assert "refused to move a/w to b: the node is not among the targets" in log


@pytest.mark.simulation
async def test_a_policy_that_raises_ends_offloading_and_not_the_run():
    _, [line] = await simulate(workers({"x/w": WORKER}, x="sensor"), Everything(), 20)
    assert line.startswith("the policy Everything failed, so offloading is off: KeyError")


@pytest.mark.parametrize(
    ("offload", "message"),
    [
        ("treshold", "no policy 'treshold'.*thresholds"),
        ("thresholds,hihg=0.5", "'hihg=0.5'.*high"),
        ("thresholds,high=80", "high is 80.*from 0 to 1"),
        ("thresholds,high=0.2,low=0.3", "low is 0.3.*from 0 to 0.2"),
        ("thresholds,cooldown_s=soon", "cooldown_s is 'soon'"),
        ("thresholds,dry_run=1", "dry_run is 1"),
        ("thresholds,high=0.5,high=0.6", "high is given twice"),
        ("thresholds,pinned=a/x", "'a/x', which matches no role"),
        ("thresholds,targets=nowhere", "'nowhere', which matches no node"),
        ("json:JSONDecoder", "not a subclass of OffloadPolicy"),
        (Thresholds, "Give an instance"),
    ],
)
def test_invalid_settings_are_refused_before_the_run(offload, message):
    with pytest.raises(ConfigError, match=message):
        rc.run_sync(workers({"a/w": WORKER}, a="sensor"), engine="sim", offload=offload)


# ------------------------------------------------------------------------------------------ the monitor


def test_the_monitor_alone_writes_the_load_of_a_throttled_device(tmp_path):
    roles = {f"a/w{core}": rc.RoleSpec(Worker, {"flops": 1e10}) for core in range(4)}
    app = workers(roles, seconds=400, a="phone")  # at half its speed after 360 s of work
    rc.run_sync(app, engine="sim", monitor=tmp_path / "load.jsonl")
    loads = [json.loads(line) for line in (tmp_path / "load.jsonl").read_text().splitlines()]
    assert [load["time_s"] for load in loads[:2]] == pytest.approx([2, 4], abs=0.1)
    figures = [(load["cpu"], load["pressure"], load["roles"][0]["cpu"]) for load in (loads[1], loads[-1])]
    assert figures == [pytest.approx((1, 0, 1)), pytest.approx((0.5, 1, 0.5))]


@pytest.mark.timeout(20)
def test_a_deadlock_in_a_monitored_simulation_is_still_reported():
    app = rc.App(name="stuck", nodes={"a": rc.NodeSpec()}, roles={"a": {"w": rc.RoleSpec(Blocked)}})
    with pytest.raises(Stuck):
        rc.run_sync(app, engine="sim", offload="thresholds")


def test_the_statistics_of_a_container_stand_in_for_a_node_that_does_not_answer():
    host = HostUsage(
        machine="m",
        process="p",
        clock_s=0,
        cpu_s=1,
        stalled_s=0,
        cores=8,
        memory_bytes=1,
        free_bytes=800,
        total_bytes=1000,
    )
    history, limits = LoadHistory(), {"cores": 0.1, "memory_bytes": 75, "memory_limit_bytes": 100}
    history.add(0, NodeUsage("a", 1, host, []), ContainerUsage(cpu_s=1, throttled_s=0, **limits))
    assert not history.add(1, None)
    assert history.add(2, None, ContainerUsage(cpu_s=1.2, throttled_s=1.8, **limits))
    load = history.mean()
    assert (load.cpu, load.pressure, load.slowdown, load.memory) == pytest.approx((1, 0.9, 10, 0.75))


@pytest.mark.parametrize(
    ("files", "cores", "memory"),
    [
        (
            {"cpu.max": "50000 100000", "memory.max": "100", "memory.current": "70", "memory.stat": "inactive_file 20"},
            0.5,
            (50, 100),
        ),
        ({"cpu.max": "max 100000", "memory.max": "max"}, None, None),
        ({"cpu/cpu.cfs_quota_us": "200000", "cpu/cpu.cfs_period_us": "100000"}, 2, None),
        ({"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None, None),
    ],
)
def test_the_limits_of_a_container_are_read_from_its_cgroup(tmp_path, files, cores, memory):
    (tmp_path / "cpu").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(f"{text}\n")
    assert (read_cgroup_cores(tmp_path), read_cgroup_memory(tmp_path)) == (cores, memory)


@pytest.mark.integration
@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="needs Linux's scheduler statistics")
async def test_a_role_leaves_a_process_that_others_crowd_out():
    core, stop, loads, hogs = {max(os.sched_getaffinity(0))}, anyio.Event(), [], []

    def crowd(handle):
        os.sched_setaffinity(int(handle.workers["a"].id), core)  # the threads that it starts inherit this

    def stop_after_move(load):
        loads.append(load)
        if load.node == "spare" and any(role.cpu > 0 for role in load.roles):
            stop.set()

    def start_hogs():
        for _ in range(4):
            hog = subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"], start_new_session=True)
            hogs.append(hog)
            os.sched_setaffinity(hog.pid, core)

    def end_hogs():
        for hog in hogs:
            hog.kill()
            hog.wait()

    app = workers({"a/w": rc.RoleSpec(Worker, {"cpu_s": 0.02})}, 90, a=rc.NodeSpec(), spare=rc.NodeSpec(join="later"))
    offload = Offloading(Thresholds(window_s=1), interval_s=0.5)
    try:
        await anyio.to_thread.run_sync(start_hogs)
        history = await rc.run(
            app, engine="processes", offload=offload, monitor=stop_after_move, on_control=crowd, stop=stop
        )
    finally:
        await anyio.to_thread.run_sync(end_hogs)
    assert moves(history.metrics) == [("a/w", "a", "spare")]
    starved = max((load for load in loads if load.node == "a"), key=lambda load: load.pressure)
    assert starved.pressure > 0.5 > starved.cpu  # its own CPU use would not have shown it
    assert history.states["a/w"].count > 0
