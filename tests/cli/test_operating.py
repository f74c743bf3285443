"""A federation as its operators see it: remote commands, health checks, hangups and the units for systemd."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from rolecall.control.client import connect
from rolecall.errors import ConfigError
from rolecall.wire.transport.identity import TlsFiles, tls_context

from ..ports import choose_port

pytestmark = pytest.mark.integration

PROJECT = """
import anyio
import rolecall as rc

class Counter(rc.Role):
    async def main(self) -> None:
        for number in range(1, 100_000):
            await self.safe_point()
            self.log(round=number, loss=1.0)
            print("working", flush=True)
            await anyio.sleep(0.05)

app = rc.App(name="study", nodes={"north": rc.NodeSpec()}, roles={"north": {"counter": rc.RoleSpec(Counter)}})
"""

HEALTH = """
import os, pathlib, sys, grpc
from grpclib.health.v1.health_pb2 import HealthCheckRequest as Request, HealthCheckResponse as Response

files = [pathlib.Path("north", name).read_bytes() for name in ("ca.pem", "north.key", "north.pem")]
for name, address in zip(("conductor", "north"), sys.argv[1:]):
    options = [("grpc.ssl_target_name_override", name), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check", Request.SerializeToString, Response.FromString)
        watch = channel.unary_stream("/grpc.health.v1.Health/Watch", Request.SerializeToString, Response.FromString)
        assert check(Request()).status == check(Request(service="rolecall.v1.Admin")).status == Response.SERVING
        assert check.future(Request(service="other")).code() == grpc.StatusCode.NOT_FOUND
        assert next(watch(Request())).status == Response.SERVING
        assert next(watch(Request(service="other"))).status == Response.SERVICE_UNKNOWN
os._exit(0)  # grpcio may hang when the interpreter ends
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a command beside the project."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    Path("project.py").write_text(PROJECT)

    def start(line, before=(), **streams):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, **streams}
        command = [*before, sys.executable, "-m", "rolecall", *line.split()]
        process = stack.enter_context(subprocess.Popen(command, text=True, **streams))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def read_until(process, text):
    lines = []
    for line in process.stdout:
        if text in line:
            return line
        lines.append(line)
    raise AssertionError("".join(lines))


def wait_for(condition):
    while not condition():
        time.sleep(0.05)


def read_record(name):
    return "".join(path.read_text() for path in Path("runs").glob(f"*/{name}"))


def test_a_run_is_watched_and_steered_at_its_conductor(start, rolecall):
    pytest.importorskip("aiohttp")
    pytest.importorskip("grpc")
    rolecall("certs", "init")
    for name in ("conductor", "manager", "north"):
        rolecall("certs", "issue", name)
        Path(name).mkdir()
        for file in ("ca.pem", f"{name}.pem", f"{name}.key"):
            shutil.copy(f"certs/{file}", name)
    at, node_at = (f"127.0.0.1:{choose_port()}" for _ in range(2))
    remote = f"--at {at} --certs manager"

    def ask(line):
        return rolecall(*f"{line} {remote} --format jsonl".split())

    run_line = f"run project.py --engine nodes --listen {at} --certs conductor"
    run = start(run_line, stdout=subprocess.DEVNULL)
    wait_for(lambda: "waiting for nodes" in read_record("log.txt"))
    assert [event["node"] for event in ask("status").of("absent")] == ["north"]
    start(f"node north --join {at} --listen {node_at} --certs north --allow project --audit audit", stdout=None)
    dashboard = start(f"dashboard {remote}")
    wait_for(lambda: read_record("metrics.jsonl"))
    assert "north/counter" in ask("status").out
    assert [load["node"] for load in ask("top --interval 0.2").of("load")[0]["nodes"]] == ["north"]
    assert "not the node 'north'" in ask("stop north").err
    assert ask("pause conductor").code == ask("resume conductor").code == 0
    assert "this is a node" in rolecall("dashboard", "--at", node_at, "--certs", "manager").err

    for address in (at, node_at):
        socket.create_connection(tuple(address.split(":"))).close()
    subprocess.run([sys.executable, "-c", HEALTH, at, node_at], check=True, timeout=60)

    async def connect_as_site(tls):
        async with connect(at, tls=tls):
            pass

    with pytest.raises(ConfigError, match="certificate of 'north' is not accepted"):
        asyncio.run(connect_as_site(tls_context(TlsFiles.in_directory("north", "north"))))

    url, token = read_until(dashboard, "dashboard: ").split()[-1].split("#token=")

    def fetch(path="", data=None):
        request = urllib.request.Request(f"{url}api/runs{path}", data, {"Authorization": f"Bearer {token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return json.load(response)

    wait_for(lambda: "loss" in fetch()[0]["metrics"])
    [first] = fetch()
    assert (first["state"], first["steerable"], first["path"]) == ("running", True, at)
    fetch("/0/stop", b"")
    assert run.wait() == 5
    wait_for(lambda: fetch()[0]["state"] == "disconnected")
    assert read_record("audit.jsonl").count('"deny"') == 1  # the site's command, and no probe
    assert '"deny"' not in Path("audit").read_text()

    start(run_line, stdout=subprocess.DEVNULL)
    wait_for(lambda: (now := fetch()[0])["state"] == "running" and now["directory"] != first["directory"])
    follower = start(f"logs -f {remote}")
    read_until(follower, "loss")
    assert rolecall("certs", "revoke", "manager", "--at", at).code == 0
    follower.communicate()
    assert "'manager' has been revoked" in ask("status").err
    wait_for(Path("north/ca.crl").exists)
    assert "'manager' has been revoked" in rolecall("status", "--at", node_at, "--certs", "manager").err
    dashboard.terminate()
    assert dashboard.wait() == 0


@pytest.mark.parametrize("engine", ["local", pytest.param("processes", marks=pytest.mark.soak)])
def test_a_closed_terminal_ends_a_run_with_a_summary(start, engine):
    outer, inner = os.openpty()
    before = ["env", "--default-signal=HUP", "setsid", "--ctty"]
    run = start(f"run project.py --engine {engine}", before, stdin=inner, stdout=inner)
    os.close(inner)
    while not read_record("metrics.jsonl"):
        os.read(outer, 65_536)
    os.close(outer)
    run.send_signal(signal.SIGHUP)  # the shell's, after the kernel's
    run.wait()
    assert json.loads(read_record("summary.json"))["status"] == "stopped"


@pytest.mark.sample(3)
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("engine", ["local", "processes"])
def test_a_role_may_print_between_the_closing_of_the_terminal_and_its_signal(start, unbuffered, engine):
    outer, inner = os.openpty()
    before = ["env", "--default-signal=HUP", f"PYTHONUNBUFFERED={unbuffered}"]
    run = start(f"run project.py --engine {engine}", before, stdout=inner)  # no controlling terminal, so no signal
    os.close(inner)
    while not read_record("metrics.jsonl"):
        os.read(outer, 65_536)
    os.close(outer)
    later = read_record("metrics.jsonl").count("\n") + 20
    wait_for(lambda: run.poll() is not None or read_record("metrics.jsonl").count("\n") > later)
    run.send_signal(signal.SIGHUP)
    run.wait()
    summary = json.loads(read_record("summary.json"))
    assert (summary["status"], run.returncode) == ("stopped", 5), summary.get("error")


def test_a_run_under_nohup_ignores_the_hangup(start):
    run = start("run project.py", ["nohup"])
    read_until(run, "working")
    run.send_signal(signal.SIGHUP)
    run.terminate()  # as a second signal, it would abort the run
    run.communicate()
    assert run.returncode == 5


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_the_units_are_valid(tmp_path):
    units = []
    for unit in (Path(__file__).parents[2] / "examples/systemd").glob("*.service"):
        units.append(tmp_path / unit.name)
        units[-1].write_text(unit.read_text().replace("/opt/rolecall/bin/rolecall", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True)
    assert (len(units), done.returncode) == (2, 0), done.stderr
    assert "rolecall-" not in done.stderr


@pytest.mark.parametrize("engine", ["local", "processes"])
def test_a_disowned_run_continues_if_its_terminal_closes_while_it_starts(start, engine):
    waiting = "import os, time\nprint('loading', flush=True)\nwhile os.isatty(1): time.sleep(0.01)\nprint('loaded')\n"
    Path("project.py").write_text(waiting + PROJECT.replace("100_000", "3"))
    outer, inner = os.openpty()
    run = start(f"run project.py --engine {engine}", stdout=inner)
    os.close(inner)
    os.read(outer, 65_536)
    os.close(outer)
    assert run.wait() == 0
    assert read_record("metrics.jsonl").count("\n") == 2
