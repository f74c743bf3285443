"""`top`, `status`, `pause` and `move` on a run that a script started; `run --offload` and its resumption."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.control import accept_commands
from rolecall.errors import ConfigError

from .steered import app


@pytest.fixture
def script(tmp_path, monkeypatch):
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path / "state"))
    words = [sys.executable, str(Path(__file__).with_name("steered.py"))]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def until(condition):
    for _ in range(100):
        if found := condition():
            return found
        time.sleep(0.3)
    pytest.fail("the condition never held")


@pytest.mark.integration
def test_the_commands_reach_a_run_that_a_script_started(rolecall, script):
    def ask(*words):
        done = rolecall(*words, "--format", "jsonl")
        assert done.code == 0, done.err
        return done

    def rounds():
        return ask("call", "server/leader", "count").of("result")[0]["result"]

    [run] = until(lambda: ask("ps").of("run"))
    assert (run["id"], run["engine"]) == (f"steered-{script.pid}", "script")

    [sample] = ask("top", "--interval", "0.3").of("load")
    loads = {load["node"]: load for load in sample["nodes"]}
    assert loads.keys() == {"server", "c1", "c2", "idle"}
    assert [role["role"] for role in loads["c1"]["roles"]] == ["c1/helper"]
    assert loads["c1"]["memory_bytes"] > 10_000_000
    heading, row = rolecall("top", "c1", "--interval", "0.2").out.strip().splitlines()
    assert heading.split()[:4] == ["node", "cores", "cpu", "pressure"]
    assert row.startswith("c1 ")

    def helped():
        return ask("call", "c1/helper", "count").of("result")[0]["result"]

    assert rolecall("pause", run["id"]).out == "server/leader is paused.\n"
    before = helped()
    assert ask("move", "c1/helper", "--to", "idle").of("moved")[0]["to"] == "idle"
    assert helped() == before
    assert rolecall("resume", run["id"]).out == "server/leader is resumed.\n"
    until(lambda: rounds() > before + 1)

    pid = int(loads["c2"]["process"].rpartition(":")[2])
    os.kill(pid, signal.SIGSTOP)
    try:
        assert "c2: hung or unreachable" in rolecall("status", "c2", "--timeout", "0.3").out
        [wait] = until(lambda: ask("status", "server").of("node")[0]["waits"])
        assert "c2/helper" in wait["members"]
        assert f"server/leader: round {wait['round']} (" in (text := rolecall("status", "server").out)
        assert "hung or slow" not in text  # the wait has only just begun
    finally:
        os.kill(pid, signal.SIGKILL)
    until(lambda: rounds() > wait["round"])
    [lost] = ask("status").of("lost")
    assert lost["node"] == "c2"
    assert f"c2: dead: {lost['why']}" in rolecall("status", "c2").out

    ask("pause", run["id"])
    assert rolecall("stop", run["id"]).out == f"{run['id']} has ended.\n"
    assert script.stdout.readline() == "stopped\n"
    assert script.poll() is None  # the script continues after its run


def test_a_simulation_refuses_commands():
    with pytest.raises(ConfigError, match="virtual time"):
        rc.run_sync(app, engine="sim", on_control=accept_commands)


def test_offloading_is_recorded_and_kept_on_resume(rolecall, tmp_path):
    file, runs = Path(__file__).with_name("steered.py"), tmp_path / "runs"

    def run(*words):
        done = rolecall("run", *words, "--runs-dir", runs, "--format", "jsonl")
        assert done.code == 0, done.err
        return Path(done.last["run_dir"])

    policy = "shortest-round,targets=idle,pinned=c2/*"
    first = run(file, "--engine", "sim", "--set", "rounds=30", "--checkpoint-every", "10", "--offload", policy)
    second = run("--resume", first, "--set", "rounds=60")
    for directory in (first, second):
        assert "moving c1/helper from c1 to idle: rounds are expected" in (directory / "log.txt").read_text()
        assert json.loads((directory / "load.jsonl").read_text().splitlines()[0])["node"] == "server"
    assert "replay: as in" in rolecall("replay", first, "--runs-dir", runs).err
    assert not (run("--resume", second, "--set", "rounds=62", "--offload", "off") / "load.jsonl").exists()

    refused = rolecall("run", file, "--offload", "fastest", "--runs-dir", tmp_path / "none")
    assert "there is no policy 'fastest'" in refused.err
    assert not (tmp_path / "none").exists()
