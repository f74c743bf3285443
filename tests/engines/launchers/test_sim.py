"""The engine `sim` and the harness: the same results as in real time, faults, checks, and the same run every time."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.core.records import LogLine, Metric, Record
from rolecall.sim.faults.faults import Isolate, Slow
from rolecall.sim.faults.schedule import RandomFaults, Schedule, Timed
from rolecall.sim.loop.loop import virtual_loop
from rolecall.sim.loop.tasks import Stuck
from rolecall.sim.models.network import LinkModel as Way
from rolecall.testing.harness import InvariantViolated

from . import simulated_roles as roles

HERE = Path(__file__).parent
SOAK = os.environ.get("ROLECALL_SOAK") == "1"
WORKERS = ["w1", "w2", "w3"]


def training(device: str | None = None, seed: int = 5) -> rc.App:
    return rc.App(
        name="training",
        seed=seed,
        nodes={"lead": rc.NodeSpec(), **{name: rc.NodeSpec(device=device) for name in WORKERS}},
        roles={
            "lead": {"leader": rc.RoleSpec(class_=roles.Leader)},
            **{name: {"worker": rc.RoleSpec(class_=roles.Worker)} for name in WORKERS},
        },
        relationships={"lead": {"workers": "*/worker"}},
        start="lead/leader.run",
    )


def asking(times: int = 10, on_failure: str = "continue", main: type[rc.Role] = roles.Asker, **options: Any) -> rc.App:
    given = {"times": times} if main is roles.Asker else {}
    return rc.App(
        name="asking",
        nodes={name: rc.NodeSpec(**options) for name in ("a", "b", "c")},
        roles={
            "a": {"asker": rc.RoleSpec(class_=main, options=given)},
            **{name: {"echo": rc.RoleSpec(class_=roles.Echo)} for name in ("b", "c")},
        },
        relationships={"a": {"echoes": "*/echo"}},
        on_failure=on_failure,
        heartbeat_timeout_s=2.0,
    )


# ------------------------------------------------------------------------------------------ the engine


async def test_final_parameters_are_those_of_the_local_engine() -> None:
    local = await rc.run(training())
    records: list[Record] = []
    simulated = await rc.run(training(device="edge"), engine="sim", observers=[records.append])
    assert simulated.digest == local.digest
    assert simulated.returned == {"lead/leader.run": 3}
    assert [m.values for m in simulated.metrics] == [m.values for m in local.metrics]
    assert sum(isinstance(record, Metric) for record in records) == 3
    assert any(isinstance(record, LogLine) and "digest of events" in record.text for record in records)
    assert simulated.metrics[-1].time_s > 3 * 100 * 6e6 / 3e9  # three times a hundred samples on such a device


@pytest.mark.simulation
@pytest.mark.parametrize("transport", ["frames", "bytes"])
@pytest.mark.parametrize("verify_messages", [True, False])
async def test_both_transports_give_the_same_parameters(sim_seed: int, transport: Any, verify_messages: bool) -> None:
    async with rc.simulation(training(), seed=5, transport=transport, verify_messages=verify_messages) as sim:
        history = await sim.finished()
        assert history.digest == DIGESTS.setdefault("training", history.digest)
        assert [metric.values["step"] for metric in sim.metrics] == [0, 1, 2]


DIGESTS: dict[str, str] = {}


async def test_it_can_be_stopped() -> None:
    stop = anyio.Event()
    app = msgspec.structs.replace(asking(times=10**9), until="stopped")
    with anyio.move_on_after(0.5) as scope:
        await rc.run(app, engine="sim", stop=stop)
    assert scope.cancelled_caught  # it goes on for ever, and what is around it ends it
    stop.set()
    history = await rc.run(app, engine="sim", stop=stop)
    assert history.status == "stopped"


async def test_an_error_is_raised_as_on_other_engines() -> None:
    with pytest.raises(rc.errors.ConfigError, match="nothing is started"):
        await rc.run(rc.App(name="empty", nodes={"a": rc.NodeSpec()}, roles={}), engine="sim")


async def test_a_run_that_waits_in_vain_says_for_what() -> None:
    with pytest.raises(Stuck, match=r"(?s)node a waits for an answer of 1 of node b.*b/echo\.never handles a"):
        await rc.run(asking(main=roles.Waiter), engine="sim")


APP = """
name: training
nodes: {lead: {}, "w[1-5]": {device: edge-mixed, network: edge-mixed}}
roles:
  lead: {leader: {class: "simulated_roles:Leader"}}
  w*: {worker: {class: "simulated_roles:Worker"}}
relationships: {lead: {workers: w*/worker}}
start: lead/leader.run
"""


@pytest.mark.skipif(
    not SOAK, reason="slow; `nox -s soak`, and test_two_processes_have_the_same_accidents, run the like"
)
def test_two_processes_give_the_same_lines(tmp_path: Path) -> None:
    (tmp_path / "app.yaml").write_text(APP)
    found = []
    for hash_seed in ("1", "2"):
        command = ["run", "app.yaml", "--engine", "sim", "--seed", "7", "--format", "jsonl", "--runs-dir", hash_seed]
        env = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join([str(HERE), *sys.path])}
        done = subprocess.run(
            [sys.executable, "-m", "rolecall", *command],
            capture_output=True,
            text=True,
            env=env,
            check=True,
            cwd=tmp_path,
        )
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        for line in lines:
            line.pop("wall_s", None)
            line.pop("run_dir", None)
        found.append(lines)
    assert found[0] == found[1]
    assert found[0][-1]["status"] == "ok" and len(found[0]) > 20


# ------------------------------------------------------------------------------------------ the harness


@pytest.mark.simulation(seeds=2)
@pytest.mark.parametrize("transport", ["frames", "bytes"])
async def test_faults_happen_when_they_should(sim_seed: int, transport: Any) -> None:
    async with rc.simulation(asking(), transport=transport, trace=True) as sim:
        sim.at(3.5).crash("c", for_s=3.0)
        sim.at(7.8).pause("b", for_s=1.0)
        await sim.finished()
        assert 10 <= len(sim.role("a/asker").answers) < 20
        kinds = [(round(event.time_s, 1), event.kind) for event in sim.events if event.kind in ("crash", "restart")]
        assert kinds == [(3.5, "crash"), (6.5, "restart")]
        assert [event.node for event in sim.events if event.kind == "lost"] == ["a"]
        assert await sim.proxy("b/echo", of="c").echo(7) == 7
        assert {packet.src for packet in sim.packets} == {"a", "b", "c"}
    assert sim.time_s < 30


@pytest.mark.simulation
@pytest.mark.parametrize("timeout_s", [None, 5.0])
async def test_a_silent_node_is_lost_after_the_heartbeat_timeout(sim_seed: int, timeout_s: float | None) -> None:
    app = msgspec.structs.replace(asking(), heartbeat_timeout_s=None)
    async with rc.simulation(app, heartbeat_timeout_s=timeout_s) as sim:
        sim.at(2.0).crash("c")
        await sim.until(lambda: any(event.kind == "lost" for event in sim.events), within_s=200)
        assert -2.4 < sim.time_s - 2.0 - (timeout_s or 90.0) < 1.0  # it was idle, and so may have been silent before


@pytest.mark.simulation
async def test_a_role_comes_back_with_its_state_or_without(sim_seed: int) -> None:
    async with rc.simulation(asking()) as sim:
        sim.at(4.5).crash("b", for_s=1.0)
        await sim.until(lambda: sim.time_s > 8)
        assert sim.role("b/echo").heard < 6
        assert sim.world.node("b").incarnation == 2


@pytest.mark.simulation
async def test_a_node_whose_roles_must_live_ends_the_application(sim_seed: int) -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match="node b"):
        async with rc.simulation(asking(on_failure="fail")) as sim:
            sim.at(2.5).crash("b")
            await sim.finished()


@pytest.mark.simulation
async def test_what_must_hold_is_checked_all_the_time(sim_seed: int) -> None:
    reached: list[str] = []
    with pytest.raises(InvariantViolated, match=r"at 4\.\d+ s: few answers does not hold") as info:
        async with rc.simulation(asking()) as sim:
            sim.always(lambda: len(sim.role("a/asker").answers) < 8, "few answers")
            await sim.finished()
            reached.append("the end")
    assert reached == [] and info.value.time_s < 4.1


@pytest.mark.simulation
async def test_what_must_come_true_is_waited_for(sim_seed: int) -> None:
    async with rc.simulation(asking()) as sim:
        sim.eventually(lambda: len(sim.role("a/asker").answers) >= 6, within_s=5)
    assert 3 <= sim.time_s < 16

    def six_answers_of_nobody() -> None:
        assert not sim.events

    with pytest.raises(InvariantViolated, match=r"six answers of nobody did not become true: the limit was 2 s"):
        async with rc.simulation(asking()) as sim:
            sim.eventually(six_answers_of_nobody, within_s=2)


@pytest.mark.simulation
async def test_an_error_in_the_body_is_raised_as_it_is(sim_seed: int) -> None:
    with pytest.raises(ZeroDivisionError):
        async with rc.simulation(asking()) as sim:
            await anyio.sleep(1)
            sim.now(Isolate("b"))
            raise ZeroDivisionError
    loop = virtual_loop()
    assert loop is not None and loop.scheduler.on_advance == [] and loop.explain == []


@pytest.mark.simulation
async def test_faults_that_make_no_sense_are_refused(sim_seed: int) -> None:
    async with rc.simulation(asking()) as sim:
        with pytest.raises(rc.errors.ConfigError, match="aa"):
            sim.at(1).crash("aa")
        with pytest.raises(rc.errors.ConfigError, match="no device"):
            sim.world.slow("a", 2)
        with pytest.raises(rc.errors.ConfigError, match=r"fault `1 s: slow a 2`: the node has no device"):
            sim.at(1).slow("a", 2)
        with pytest.raises(rc.errors.ConfigError, match="the node has no device"):
            async with rc.simulation(asking(), faults=Schedule((Timed(1.0, Slow("b", 2.0)),))):
                pass
        with pytest.raises(rc.errors.ConfigError, match=r"no transport 'frame'.*frames"):
            async with rc.simulation(asking(), transport="frame"):  # type: ignore[arg-type]
                pass


async def test_it_must_be_entered_in_virtual_time() -> None:
    with pytest.raises(rc.errors.ConfigError, match=r"real time.*rc\.simulate"):
        async with rc.simulation(asking()):
            pass


@pytest.mark.simulation
async def test_slow_devices_and_ways_take_time(sim_seed: int) -> None:
    from rolecall.sim.models.network import NetworkModel

    async with rc.simulation(training(device="edge"), network=NetworkModel(1, Way(latency_s=0.2))) as sim:
        sim.at(0.0).slow("w2", 10.0)
        history = await sim.finished()
    step_s = 100 * 6e6 / 3e9
    assert history.metrics[-1].time_s == pytest.approx(3 * (2 * 0.2 + 10 * step_s) + 4 * 2 * 0.2, abs=0.5)


@pytest.mark.simulation(seeds=6)
async def test_a_node_without_a_device_is_never_drawn_to_be_slow(sim_seed: int) -> None:
    slow = RandomFaults(kinds={"slow": 1.0}, faults=8)
    async with rc.simulation(asking(), faults=slow, faults_s=5.0) as sim:
        await sim.finished()
        assert not sim.schedule.faults
    async with rc.simulation(asking(device="edge"), faults=slow, faults_s=5.0) as sim:
        await sim.finished()
        assert sim.schedule.faults


FAULTY = """
import sys
import rolecall as rc
from simulated_roles import Asker, Echo

app = rc.App(
    name="asking",
    nodes={name: rc.NodeSpec(network="edge-mixed") for name in "abc"},
    roles={"a": {"asker": rc.RoleSpec(Asker)}, **{name: {"echo": rc.RoleSpec(Echo)} for name in "bc"}},
    relationships={"a": {"echoes": "*/echo"}},
    on_failure="continue",
)


async def main():
    async with rc.simulation(app, transport=sys.argv[1], faults="everything", faults_s=10.0, spare=["a"]) as sim:
        await sim.finished()
    return sim.digest


if __name__ == "__main__":
    for seed in range(4):
        print(rc.simulate(main, seed=seed))
"""


@pytest.mark.integration
@pytest.mark.parametrize("transport", ["frames", "bytes"])
def test_two_processes_have_the_same_accidents(tmp_path: Path, transport: str) -> None:
    (tmp_path / "faulty.py").write_text(FAULTY)
    found = []
    for hash_seed in ("3", "4"):
        env = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join([str(HERE), *sys.path])}
        done = subprocess.run(
            [sys.executable, "faulty.py", transport], capture_output=True, text=True, env=env, check=True, cwd=tmp_path
        )
        found.append(done.stdout.split())
    assert found[0] == found[1]
    assert len(set(found[0])) == 4


class Echo(rc.Role):
    @rc.service
    async def say(self) -> int:
        return 1


def echoing() -> rc.App:
    """Return an application of two nodes, of which one answers, and one that may come."""
    nodes = {"a": rc.NodeSpec(), "b": rc.NodeSpec(), "late": rc.NodeSpec(join="later")}
    echo = rc.RoleSpec(Echo, on_failure="continue")
    return rc.App(name="echo", nodes=nodes, roles={"a": {"echo": echo}, "late": {"echo": echo}}, until="stopped")


def test_a_network_model_is_used_as_it_is_in_every_simulation() -> None:
    from rolecall.sim.models.network import AccessLine, NetworkModel

    model = NetworkModel()
    for node in ("a", "b"):
        model.attach(node, AccessLine(latency_s=0.25))

    async def ask() -> float:
        async with rc.simulation(echoing(), network=model) as sim:
            await sim.proxy("a/echo", of="b").say()
            began_s = sim.time_s
            await sim.proxy("a/echo", of="b").say()
            took_s = sim.time_s - began_s
            await anyio.sleep(500)
            return took_s

    assert [rc.simulate(ask) for _ in range(2)] == [pytest.approx(1.0, abs=0.01)] * 2


@pytest.mark.simulation
async def test_a_fault_of_a_node_that_has_not_joined_has_no_effect_and_later_ones_have(sim_seed: int) -> None:
    async with rc.simulation(echoing()) as sim:
        for at_s in (1.0, 8.0):
            sim.at(at_s).crash("late")
        await anyio.sleep(5)
        await sim.join("late")
        assert sim.world.node("late").alive
        await anyio.sleep(5)
        assert not sim.world.node("late").alive
