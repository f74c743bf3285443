"""`rolecall dashboard` and `run --dashboard`, and who may use what they serve."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
from tempfile import TemporaryFile
from urllib.parse import urlsplit

import psutil
import pytest

from rolecall.cli import main
from tests.dashboard.scenes import ROOT, LiveRun, request, serve, write_fedavg

READS = ["/api/runs", *(f"/api/runs/0/{view}" for view in ("graph", "timeline", "curve", "node?name=server"))]
ACTIONS = [f"/api/runs/0/{action}" for action in ("pause", "move", "stop", "continue")]
STRANGERS = [
    (401, {"Authorization": None}),
    (401, {"Authorization": "Bearer "}),
    (401, {"Authorization": "Bearer wröng"}),
    (403, {"Origin": "http://example.org"}),
    (403, {"Origin": "http://127.0.0.1:1"}),
    (403, {"Origin": "null"}),
    (403, {"Host": "example.org"}),
    (403, {"Host": "localhost.example.org"}),
    (403, {"Host": "example.org", "Origin": "http://example.org"}),
]


@pytest.mark.integration
def test_only_the_page_with_the_token_reads_or_steers_a_live_run(tmp_path):
    move = json.dumps({"role": "server/aggregator", "to": "spare"})
    with LiveRun(write_fedavg(tmp_path, rounds=100_000, sample_s=0.0005)) as run:
        run.wait_until(lambda state: state["steerable"] and state["round"])
        for expected, headers in STRANGERS:
            answers = [request(run.url, path, **headers) for path in READS]
            answers += [request(run.url, path, "POST", move, **headers) for path in ACTIONS]
            assert {(status, *content) for status, content in answers} == {(expected, "error")}, headers
        assert {request(run.url, path)[0] for path in ACTIONS} == {405}  # a link cannot steer
        assert {request(run.url, path)[0] for path in READS} == {200}
        before = run.wait_until(lambda state: True)
        assert run.wait_until(lambda state: state["round"] > before["round"] + 2)["state"] == "running"
        assert request(run.url, "/api/runs/0/graph")[1]["incidents"] == []
        listening = [one.laddr.ip for one in run.server.net_connections() if one.status == psutil.CONN_LISTEN]
        assert listening == ["127.0.0.1"]

        assert request(run.url, "/api/runs/0/stop", "POST", Origin=f"http://{urlsplit(run.url).netloc}")[0] == 200
        run.process.wait(60)
        assert run.wait_until(lambda state: True)["state"] == "stopped"  # it outlasts the run for an open page
    token = run.url.rpartition("=")[2].encode()
    assert not [file for file in run.path.iterdir() if token in file.read_bytes()]


@pytest.mark.integration
def test_a_dashboard_that_nobody_opened_ends_with_its_run(tmp_path):
    with LiveRun(write_fedavg(tmp_path), "--engine=sim") as run:
        assert run.process.wait(60) == 0
        run.wait_for_server_to_end()


def test_without_the_token_only_the_files_of_the_page_are_served(simulated):
    with serve(simulated) as url:
        assert request(url, "/", Authorization=None)[0] == 200
        assert request(url, "/", Host="localhost:9000")[0] == 200  # through a tunnel
        assert request(url, "/", Host="example.org")[0] == 403
        assert {request(url, path)[0] for path in ("/../server.py", "/metrics.jsonl")} == {404}


@pytest.mark.integration
def test_the_command_shows_the_newest_run_and_ends_on_ctrl_c(tmp_path):
    for name in ("20250102-000000-new", "20250101-000000-old"):
        (tmp_path / "runs" / name).mkdir(parents=True)
        (tmp_path / "runs" / name / "metrics.jsonl").touch()
    command = [sys.executable, "-m", "rolecall", "dashboard"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            _, runs = request(process.stdout.readline().split()[1], "/api/runs")
        finally:
            process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=60) == ("", "")
    assert process.returncode == 0
    assert [run["directory"] for run in runs] == ["20250102-000000-new"]


def test_what_cannot_be_served_is_refused_with_the_next_step(tmp_path, capsys):
    released = str(ROOT / "tests/released/ccf39ca/run")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for arguments, message in [
            ([str(tmp_path)], "this is not a run directory"),
            ([str(tmp_path / "missing")], "neither a run directory nor a live run"),
            ([released, "--port", str(taken.getsockname()[1])], "Choose another port"),
        ]:
            assert main(["dashboard", *arguments]) != 0
            assert message in capsys.readouterr().err


def test_without_aiohttp_the_extra_is_named_before_a_run_starts(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    monkeypatch.chdir(tmp_path)
    for arguments in (["dashboard"], ["run", str(write_fedavg(tmp_path)), "--dashboard"]):
        assert main(arguments) != 0
        assert "rolecall[dashboard]" in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


@pytest.mark.integration
def test_a_finished_run_is_served_without_importing_the_runtime(simulated):
    command = [sys.executable, "-X", "importtime", "-m", "rolecall", "dashboard", simulated]
    with TemporaryFile() as imports, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=imports) as process:
        try:
            url = process.stdout.readline().split()[1].decode()
            assert {request(url, path)[0] for path in READS} == {200}
        finally:
            process.kill()
        imports.seek(0)
        assert not {b"numpy", b"grpclib", b"ruamel.yaml"} & set(imports.read().split())
