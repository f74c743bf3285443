"""The policies rerun, resign and reassign, hung roles, and the results after failures."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import signal
from collections import Counter
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import anyio
import psutil
import pytest
from msgspec import structs
from typer.testing import CliRunner

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.records import LogLine, Metric
from rolecall.learn import FedAdam
from rolecall.learn.privacy import CentralDP, SecureSum
from tests.conftest import SOAK
from tests.engines.launchers.test_nodes import Started
from tests.engines.recovery.failing_roles import Tied, counters, driven

TOTALS = [(1, 1), (2, 3), (3, 6), (4, 10), (5, 15), (6, 21)]
CONDUCTORS = pytest.mark.parametrize("conductor", ["outside", "node"])
MODEL = rc.ElementSpec("rolecall.learn.models:LogisticRegression")


def quickly(app, policy, **settings):
    return rc.with_policy(app, policy, backoff_s=0.02, **settings)


def done(history):
    return [(each.role, each.cause, each.action, each.to) for each in history.failures]


def logged(history):
    """Return how often each role has logged each set of names in each round."""
    return Counter((m.role, m.values["round"], *sorted(m.values)) for m in history.metrics if "round" in m.values)


def has_logged(sim, role, round):
    return lambda: any(m.role == role and m.values.get("round") == round for m in sim.metrics)


async def finished(sim):
    with anyio.fail_after(2_000):
        return await sim.finished()


# ------------------------------------------------------------------------------------------------ a role that raises


@pytest.mark.parametrize("engine", ["local", "sim", *(["processes"] if SOAK else [])])
@pytest.mark.parametrize(("policy", "to"), [("rerun", "a"), ("reassign", "b")])
@pytest.mark.may_block
async def test_a_main_routine_that_raises_continues_from_its_last_round(engine, policy, to, tmp_path):
    records = []
    app = quickly(counters(does="raise", marks=str(tmp_path)), policy)
    history = await rc.run(app, engine=engine, observers=[records.append])
    assert history.curve("total", role="a/counter") == TOTALS
    assert history.states["a/counter"].total == 21
    assert done(history) == [("a/counter", "error", policy, to)]
    assert [history.last(name) for name in ("failed", "action", "restarts", "to")] == ["a/counter", policy, 1, to]
    lines = [record.text for record in records if isinstance(record, LogLine)]
    assert any("ValueError: no luck" in line for line in lines) and f"{policy}: it continues on node {to}" in lines


@pytest.mark.parametrize("engine", ["local", "sim", *(["processes"] if SOAK else [])])
@pytest.mark.parametrize("policy", ["rerun", "reassign"])
@pytest.mark.may_block
async def test_a_start_call_repeats_its_round_with_the_roles_that_it_drives_rolled_back(engine, policy, tmp_path):
    history = await rc.run(quickly(driven(str(tmp_path)), policy), engine=engine)
    assert history.returned == {"head/driver.run": 42}
    assert history.curve("total") == [(round, 2 * total) for round, total in TOTALS]
    assert set(logged(history).values()) == {1} and len(history.failures) == 1


@pytest.mark.may_block
async def test_a_tied_role_is_rerun_on_its_node_instead_of_reassigned(tmp_path):
    history = await rc.run(quickly(counters(Tied, does="raise", marks=str(tmp_path)), "reassign"), engine="sim")
    assert done(history) == [("a/counter", "error", "rerun", "a")]


async def test_resign_continues_without_the_role():
    history = await rc.run(counters(does="raise"), engine="sim", on_failure="resign")
    assert done(history) == [("a/counter", "error", "resign", None)] and history.last("action") == "resign"
    assert list(history.states) == ["b/counter"]


async def test_restarts_back_off_and_end_at_the_limit():
    records = []
    app = rc.with_policy(counters(does="raise"), "rerun", max_restarts=3, backoff_s=2, max_backoff_s=5)
    with pytest.raises(rc.errors.ApplicationFailed, match="no luck") as caught:
        await rc.run(app, engine="sim", observers=[records.append])
    times = [0, *(each.time_s for each in caught.value.history.failures)][:4]
    assert [round(later - earlier) for earlier, later in pairwise(times)] == [2, 4, 5]
    assert any("after 3 restarts (recovery.max_restarts)" in r.text for r in records if isinstance(r, LogLine))

    history = await rc.run(rc.with_policy(app, "rerun", at_limit="resign"), engine="sim")
    assert [each.action for each in history.failures] == ["rerun"] * 3 + ["resign"]


@pytest.mark.parametrize(("own", "actions"), [("continue", ["rerun", "resign"]), ("resign", ["resign"])])
async def test_only_resign_of_a_role_hides_the_policy_of_the_application(own, actions):
    app = rc.with_policy(counters(does="raise"), own, "a/*", max_restarts=1)
    history = await rc.run(app, engine="sim", on_failure="rerun")
    assert [each.action for each in history.failures] == actions


@pytest.mark.parametrize(
    ("policy", "settings", "message"),
    [
        ("restart", {}, "found 'restart', expected .*'rerun'"),
        ("rerun", {"max_restart": 1}, "unknown key 'max_restart'.*max_restarts"),
        ("rerun", {"snapshot_every": 0}, "snapshot_every: found 0, expected at least 1"),
        ("rerun", {"backoff_s": float("nan")}, "backoff_s: found nan"),
        ("rerun", {"roles": "c/counter"}, "c/counter"),
    ],
)
def test_a_wrong_policy_is_refused(policy, settings, message):
    with pytest.raises(rc.errors.ConfigError, match=message):
        rc.validate(rc.with_policy(counters(), policy, **settings))


def test_policies_are_kept_in_application_files(tmp_path):
    app = rc.with_policy(rc.with_policy(counters(), "rerun", max_restarts=2), "reassign", "a/*")
    rc.save(app, tmp_path / "app.yaml")
    loaded = rc.load(tmp_path / "app.yaml")
    assert (loaded.on_failure, loaded.roles["a"]["counter"].on_failure) == ("rerun", "reassign")
    assert loaded.recovery == rc.config.Recovery(max_restarts=2)


# -------------------------------------------------------------------------------------------------- a node that dies


@pytest.mark.simulation
@CONDUCTORS
@pytest.mark.parametrize(("policy", "to"), [("rerun", "a"), ("reassign", "b")])
async def test_the_main_routine_of_a_dead_node_continues(conductor, policy, to):
    async with rc.simulation(counters(), on_failure=policy, conductor=conductor) as sim:
        await sim.until(has_logged(sim, "a/counter", 3))
        sim.at(sim.time_s).crash("a", how="reset")
        history = await finished(sim)
    assert history.curve("total", role="a/counter") == TOTALS
    assert done(history) == [("a/counter", "lost", policy, to)] and list(history.lost_nodes) == ["a"]


@pytest.mark.simulation
@CONDUCTORS
async def test_reassign_prefers_a_spare_node_and_survives_its_death_too(conductor):
    app = rc.with_policy(driven(spare=rc.NodeSpec(join="later")), "reassign")
    async with rc.simulation(app, conductor=conductor, heartbeat_timeout_s=5) as sim:
        for node, round in (("head", 2), ("spare", 4)):
            await sim.until(has_logged(sim, "head/driver", round))
            sim.at(sim.time_s).crash(node, how="reset")
        history = await finished(sim)
    assert [each.to for each in history.failures] == ["spare", "w1"]
    assert history.returned == {"head/driver.run": 42} and set(logged(history).values()) == {1}


@pytest.mark.simulation
@CONDUCTORS
@pytest.mark.parametrize("fault", ["pause", "isolate"])
async def test_a_node_that_reappears_does_not_run_the_reassigned_role_again(conductor, fault):
    if (conductor, fault) == ("outside", "isolate"):
        pytest.skip("a conductor outside of the network is never cut off")
    app = rc.with_policy(driven(), "reassign")
    async with rc.simulation(app, conductor=conductor, heartbeat_timeout_s=5) as sim:
        await sim.until(has_logged(sim, "head/driver", 2))
        getattr(sim.at(sim.time_s), fault)("head", for_s=6.02)
        history = await finished(sim)
        await anyio.sleep(30)
        assert [sim.role(f"w{n}/adder").state.total for n in (1, 2)] == [21, 21]
    assert done(history) == [("head/driver", "lost", "reassign", "w1")]


@pytest.mark.simulation
@CONDUCTORS
async def test_a_node_that_returns_by_itself_gets_its_snapshot(conductor):
    async with rc.simulation(counters(Tied), on_failure="reassign", conductor=conductor) as sim:
        await sim.until(has_logged(sim, "a/counter", 4))
        sim.at(sim.time_s).crash("a", how="reset", for_s=20)
        history = await finished(sim)
    assert history.curve("total", role="a/counter") == TOTALS
    assert done(history) == [("a/counter", "lost", "rerun", "a")] and history.failures[0].time_s > 20


@pytest.mark.skipif(not SOAK, reason="it waits for heartbeats in real time")
@pytest.mark.may_block
@pytest.mark.parametrize("engine", ["processes", "nodes"])
async def test_a_suspended_process_is_fenced_off(engine, tmp_path, monkeypatch):
    """Its role continues elsewhere; a standing node joins again without it."""
    handles, lines, suspended = [], [], []
    app = rc.with_policy(driven(rounds=400), "reassign", backoff_s=0.1)

    def watch(record):
        if isinstance(record, LogLine):
            lines.append(f"{record.source}: {record.text}")
        elif isinstance(record, Metric) and record.values.get("total") == 6:
            pid = standing["head"].process.pid if standing else int(handles[0].workers["head"].id)
            suspended.append(psutil.Process(pid))
            suspended[0].suspend()
        elif isinstance(record, Metric) and "failed" in record.values and standing:
            suspended[0].resume()

    with ExitStack() as stack:
        standing = {}
        if engine == "nodes":
            (secret := tmp_path / "secret").write_text(os.urandom(20).hex())
            secret.chmod(0o600)
            monkeypatch.setenv("ROLECALL_SECRET_FILE", str(secret))
            monkeypatch.chdir(Path(__file__).parents[3])
            for name in ("head", "w1", "w2"):
                words = f"{name} --listen 127.0.0.1:0 --allow tests --secret-file {secret}".split()
                standing[name] = Started(*words, log=tmp_path / f"{name}.log")
                stack.callback(standing[name].end, signal.SIGKILL)
            nodes = {name: rc.NodeSpec(address=node.first()["address"]) for name, node in standing.items()}
            app = structs.replace(app, nodes=nodes)
        options = {"workers": "each"} if engine == "processes" else {}
        history = await rc.run(
            app, engine=engine, heartbeat_timeout_s=8, observers=[watch], on_control=handles.append, **options
        )
    assert history.returned == {"head/driver.run": 400 * 401} and set(logged(history).values()) == {1}
    assert done(history) == [("head/driver", "lost", "reassign", "w1")]
    assert ("head: has joined: no role" in lines) == (engine == "nodes")


def federation(**options):
    return fedavg.app(MODEL, "digits", clients=3, rounds=5, optimizer=FedAdam(), seed=1, **options)


FEDERATIONS = [("outside", "reassign", {"keep_optimizer": True})]
if SOAK:
    FEDERATIONS += [
        ("node", "rerun", {"upload": "ef(topk(0.1))"}),
        ("node", "reassign", {"keep_optimizer": True, "fraction": 0.5}),
        ("outside", "rerun", {"secure": SecureSum()}),
    ]


@pytest.mark.parametrize(("conductor", "policy", "options"), FEDERATIONS)
def test_fedavg_is_undisturbed_by_the_death_of_its_server_at_any_moment(conductor, policy, options):
    app = structs.replace(federation(devices="edge", **options), heartbeat_timeout_s=3)

    def run(at_s):
        async def main():
            async with rc.simulation(app, on_failure=policy, conductor=conductor, seed=1) as sim:
                began_s = sim.time_s
                if at_s is not None:
                    sim.at(began_s + at_s).crash("server", how="reset")
                return await finished(sim), sim.time_s - began_s

        return rc.simulate(main, seed=1)

    calm, took_s = run(None)
    moments = 40 if SOAK else 2
    for step in range(moments):
        history, _ = run(took_s * (step + 0.5) / moments)
        assert (history.digest, history.best_round, logged(history)) == (calm.digest, calm.best_round, logged(calm))
        assert history.curve("accuracy") == calm.curve("accuracy")


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(10 if SOAK else 1))
@pytest.mark.may_block
async def test_fedavg_on_processes_survives_kill_9_of_its_coordinator(seed, tmp_path):
    """The process is killed while the clients train, and again at a random metric; checkpoints stay in step."""
    calm = await rc.run(federation(), engine="sim")
    moments = [(2, "trained"), (4, random.Random(seed).choice(["trained", "failures", "train_loss_std", "accuracy"]))]
    handles = []

    def kill(record):
        values = record.values if isinstance(record, Metric) else {}
        if moments and values.get("round") == moments[0][0] and moments[0][1] in values:
            moments.pop(0)
            node = handles[0].places.home(rc.RoleId("server/coordinator"))
            os.kill(int(handles[0].workers[node].id), signal.SIGKILL)

    spares = {f"spare{n}": rc.NodeSpec(join="later") for n in (1, 2)}
    app = quickly(federation(), "rerun" if seed % 2 else "reassign")
    app = structs.replace(app, nodes={**app.nodes, **spares})
    options = {"observers": [kill], "on_control": handles.append, "checkpoints": tmp_path, "checkpoint_every": 2}
    history = await rc.run(app, engine="processes", **options)
    assert not moments and "server" in history.lost_nodes
    assert (history.digest, logged(history)) == (calm.digest, logged(calm))
    resumed = await rc.run(federation(), engine="sim", resume=tmp_path, overrides=["rounds=6"])
    assert resumed.resumed_round == 5 and [round for round, _ in resumed.curve("accuracy")] == [1, 2, 3, 4, 5, 6]


@pytest.mark.simulation
async def test_a_repeated_round_is_charged_to_the_privacy_account():
    async def epsilon(rounds, crash):
        privacy = CentralDP(noise_seed=1)
        app = fedavg.app(MODEL, "digits", clients=3, rounds=rounds, privacy=privacy)
        async with rc.simulation(app, on_failure="rerun") as sim:
            if crash:
                await sim.until(has_logged(sim, "client1/trainer", 2))
                sim.at(sim.time_s).crash("server")
            return (await finished(sim)).last("epsilon")

    assert await epsilon(3, crash=True) == pytest.approx(await epsilon(4, crash=False))


@pytest.mark.integration
def test_the_command_lists_lost_nodes_and_what_was_done(tmp_path, monkeypatch):
    from rolecall.cli.commands import app as command

    monkeypatch.syspath_prepend(Path(__file__).parents[3])
    rc.save(quickly(counters(does="exit", marks=str(tmp_path)), "fail"), tmp_path / "app.yaml")
    words = f"run {tmp_path}/app.yaml --engine processes --workers 1 --on-failure rerun --runs-dir {tmp_path}/runs"
    result = CliRunner().invoke(command, words.split())
    assert result.exit_code == 0, result.output
    [run] = (tmp_path / "runs").iterdir()
    summary = json.loads((run / "summary.json").read_text())
    assert sorted(summary["lost_nodes"]) == ["a", "b"]
    assert sorted((each["role"], each["action"]) for each in summary["failures"])[0] == ("a/counter", "rerun")
    metrics = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert [(m["round"], m["total"]) for m in metrics if m["role"] == "a/counter"] == TOTALS


# ---------------------------------------------------------------------------------------------------- a role that hangs


@pytest.mark.simulation
@CONDUCTORS
async def test_a_run_with_a_deadline_ends_although_a_main_routine_hangs(conductor):
    async with rc.simulation(counters(does="hang", deadline_s=2), conductor=conductor) as sim:
        history = await finished(sim)
        assert 60 <= sim.time_s <= 100
    assert done(history) == [("a/counter", "hung", "resign", None)] and not history.lost_nodes


@pytest.mark.simulation
async def test_a_slow_role_is_not_taken_for_hung():
    async with rc.simulation(counters(step_s=50, deadline_s=2)) as sim:
        assert not (await finished(sim)).failures


@pytest.mark.parametrize(("engine", "does"), [("sim", "hang"), ("local", "block")])
@pytest.mark.may_block
async def test_a_hung_role_is_restarted_by_its_policy(engine, does, tmp_path):
    app = quickly(counters(does=does, marks=str(tmp_path)), "rerun", hung_after_s=1.0)
    history = await rc.run(app, engine=engine)
    assert history.curve("total", role="a/counter") == TOTALS
    assert ("a/counter", "hung", "rerun", "a") in done(history)


async def test_a_hung_role_without_a_policy_fails_the_run():
    with pytest.raises(rc.errors.ApplicationFailed, match=r"a/counter.*it hangs.*no safe point for"):
        await rc.run(rc.with_policy(counters(does="hang"), "fail", hung_after_s=50), engine="sim")


@pytest.mark.parametrize("everything", [False, True])
def test_cancelling_a_run_is_no_failure_of_its_roles(everything, caplog):
    records = []

    async def main():
        app = rc.with_policy(counters(rounds=10**6, others={"rounds": 10**6}), "continue")
        begun = asyncio.Event()
        observers = [records.append, lambda record: begun.set() if isinstance(record, Metric) else None]
        task = asyncio.create_task(rc.run(app, observers=observers))
        await begun.wait()
        if not everything:  # else `asyncio.run` cancels all tasks
            task.cancel()
            await asyncio.wait([task])

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    assert not [record.text for record in records if isinstance(record, LogLine) and record.level == "error"]
    assert "CancelledError" not in caplog.text
