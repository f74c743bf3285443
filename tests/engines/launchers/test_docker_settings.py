"""Mistakes in Docker's settings, and engines that answer otherwise than Docker's; none is an internal error."""

from __future__ import annotations

import hashlib
import http.server
import json
import re
import sys
import threading
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest

import rolecall as rc
from rolecall.app.spec import Containers
from rolecall.cli import main
from rolecall.engines.launchers.docker.client import get_engine_host
from rolecall.engines.launchers.docker.settings import ContainerSettings
from rolecall.engines.launchers.docker.statistics import parse_usage
from rolecall.engines.placement.usage import ContainerUsage


class Idle(rc.Role):
    async def main(self) -> None: ...


@pytest.fixture(autouse=True)
def _own_docker_settings(tmp_path, monkeypatch):
    for name in ("DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / ".docker"))
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture
def engine(monkeypatch):
    """Serve `answers`, a status and a body by the last part of a path, as the engine; all else is an empty list."""
    found = SimpleNamespace(answers={"version": (200, {"ApiVersion": "1.41"})}, names=[])

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            url = urlsplit(self.path)
            found.names += parse_qs(url.query).get("name", [])
            status, body = next((a for end, a in found.answers.items() if url.path.endswith(end)), (200, []))
            raw = (body if isinstance(body, str) else json.dumps(body)).encode()
            self.send_response(status)
            self.send_header("Content-Type", "text/plain" if isinstance(body, str) else "application/json")
            self.send_header("Content-Length", str(len(raw)))
            self.end_headers()
            self.wfile.write(raw)

        do_GET = do_POST = answer

        def log_message(self, *arguments): ...

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{server.server_port}")
        yield found
        server.shutdown()


def run_in(engine, node="a", role=Idle, **settings):
    roles = {node: {"idle": rc.RoleSpec(role)}}
    app = rc.App(name="idle", nodes={node: rc.NodeSpec()}, roles=roles, containers=Containers(image="some", **settings))
    rc.run_sync(app, engine=engine, workers="each")


@pytest.mark.parametrize("status", [404, 501, 503])
def test_an_engine_without_services_is_cleaned(engine, capsys, status):
    engine.answers["services"] = (status, "no such thing")
    assert main(["clean"]) == 0
    assert "Nothing to remove" in capsys.readouterr().out


@pytest.mark.parametrize(
    "answers",
    [
        {"version": (200, "<html>another server</html>")},
        {"version": (200, {})},
        {"version": (200, [])},
        {"containers/json": (403, {"message": "denied by a plugin"})},
        {"networks": (500, "broken")},
        {"services": (403, {"message": "denied by a plugin"})},
    ],
    ids=str,
)
def test_an_engine_that_refuses_or_is_none_is_named(engine, capsys, answers):
    engine.answers.update(answers)
    assert main(["clean"]) == 2
    assert "Docker Engine tcp://127.0.0.1" in capsys.readouterr().err


@pytest.mark.parametrize("address", ["no-scheme", "tcp://127.0.0.1:port", "tcp://[", "tcp://", "ssh://", "npipe://x"])
def test_a_malformed_address_is_named(capsys, address):
    assert main(["clean", "--docker-host", address]) == 2
    assert f"Docker Engine {address}" in capsys.readouterr().err


@pytest.mark.parametrize("content", [None, "no certificate"])
def test_certificates_that_cannot_be_used(engine, tmp_path, monkeypatch, capsys, content):
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(tmp_path))
    for name in ("ca.pem", "cert.pem", "key.pem") if content else ():
        (tmp_path / name).write_text(content)
    assert main(["clean"]) == 2
    assert "invalid connection settings" in capsys.readouterr().err


@pytest.mark.parametrize("content", [None, "{", "[]"])
def test_a_context_that_cannot_be_used(tmp_path, monkeypatch, capsys, content):
    monkeypatch.delenv("DOCKER_HOST")
    monkeypatch.setenv("DOCKER_CONTEXT", "lab")
    if content:
        directory = tmp_path / ".docker" / "contexts" / "meta" / hashlib.sha256(b"lab").hexdigest()
        directory.mkdir(parents=True)
        (directory / "meta.json").write_text(content)
    assert main(["clean"]) == 2
    assert "invalid connection settings" in capsys.readouterr().err


def test_an_engine_that_knows_no_swarm(engine):
    engine.answers["info"] = (200, {})
    with pytest.raises(rc.errors.ConfigError, match="the Docker Engine is not a swarm manager"):
        run_in("swarm")


@pytest.mark.parametrize(("runtime", "gpus", "warns"), [("runc", 1, True), ("nvidia", 1, False), ("runc", None, False)])
def test_a_swarm_whose_runtime_hides_gpus_gets_a_warning(engine, monkeypatch, caplog, runtime, gpus, warns):
    monkeypatch.setattr("rolecall.engines.launchers.docker.swarm.address_toward", lambda host: "127.0.0.2")
    swarm = {"ControlAvailable": True, "NodeAddr": "127.0.0.2", "Nodes": 1}
    engine.answers["info"] = (200, {"Swarm": swarm, "DefaultRuntime": runtime})
    engine.answers["secrets/create"] = (500, {"message": "far enough"})
    with pytest.raises(rc.errors.RolecallError, match="far enough"):
        run_in("swarm", role=rc.Role, gpus=gpus)  # the modules of the tests are too large for a secret
    assert ("default runtime is 'runc'" in caplog.text) == warns


def test_names_suit_a_swarm_and_a_network_needs_no_gateway(engine, monkeypatch):
    monkeypatch.setattr("rolecall.engines.launchers.docker.containers.address_toward", lambda host: "127.0.0.2")
    engine.answers["networks/create"] = (201, {"Id": "net"})
    engine.answers["networks/net"] = (200, {"Id": "net", "IPAM": {"Config": None}})
    engine.answers["containers/create"] = (500, {"message": "far enough"})
    with pytest.raises(rc.errors.RolecallError, match="far enough"):
        run_in("containers", "clinic.example.org-" + "x" * 40)
    [name] = engine.names
    assert re.fullmatch(r"[A-Za-z0-9][\w-]{,61}[A-Za-z0-9]", name) and "clinic-example-org" in name


@pytest.mark.parametrize(
    ("address", "host"),
    [("ssh://me@gpu1:2222", "gpu1"), ("tcp://gpu2:2376", "gpu2"), ("unix:///run/docker.sock", None)],
)
async def test_the_host_of_an_engine(address, host):
    import aiodocker
    import aiohttp

    async with aiohttp.BaseConnector() as connector:  # which cannot connect
        async with aiodocker.Docker(address, connector=connector) as docker:
            assert get_engine_host(docker) == host


def test_the_default_image_has_this_python():
    assert Containers().base == "python:{}.{}-slim".format(*sys.version_info)


def test_containers_and_tasks_get_the_same_settings():
    spec = Containers(user="7:8", env={"A": "b=c"}, mounts=["/x:/y:rw"], memory_mb=300, cpus=1.5)
    settings = ContainerSettings.from_spec(spec, "some", {"run": "1"})
    container = settings.as_container(["a", "b"], "network", {})
    task = settings.as_task(["a", "b"], {}, [])
    host, inner = container["HostConfig"], task["ContainerSpec"]
    assert container["User"] == inner["User"] == "7:8"
    assert dict(pair.split("=", 1) for pair in container["Env"]) == inner["Env"] and inner["Env"]["A"] == "b=c"
    assert container["Labels"] == inner["Labels"] == {"run": "1", "rolecall.nodes": "a,b"}
    assert (
        host["Mounts"] == inner["Mounts"][2:] == [{"Type": "bind", "Source": "/x", "Target": "/y", "ReadOnly": False}]
    )
    assert (host["Memory"], host["NanoCpus"]) == (*task["Resources"]["Limits"].values(),) == (300 << 20, 1_500_000_000)
    assert host["ShmSize"] == inner["Mounts"][1]["TmpfsOptions"]["SizeBytes"] == 300 << 20


@pytest.mark.parametrize(
    ("memory", "limits", "cores", "memory_limit"),
    [
        ({"total_inactive_file": 30, "inactive_file": 1}, {"NanoCpus": 250_000_000, "Memory": 500}, 0.25, 500),
        ({"inactive_file": 30}, {"NanoCpus": 0, "CpuQuota": 25_000, "CpuPeriod": 50_000, "Memory": 0}, 0.5, None),
        ({"inactive_file": 30}, {"CpuQuota": -1}, None, None),
    ],
    ids=["cgroups v1", "cgroups v2 with a quota", "no limits"],
)
def test_statistics_are_read_as_docker_stats_shows_them(memory, limits, cores, memory_limit):
    cpu = {"cpu_usage": {"total_usage": 3_000_000_000}, "throttling_data": {"throttled_time": 500_000_000}}
    sample = {"cpu_stats": cpu, "memory_stats": {"usage": 100, "limit": 1 << 40, "stats": memory}}
    expected = ContainerUsage(cpu_s=3, throttled_s=0.5, memory_bytes=70, cores=cores, memory_limit_bytes=memory_limit)
    assert parse_usage(sample, limits) == expected


def test_a_stopped_container_has_no_statistics():
    assert parse_usage({"cpu_stats": {"cpu_usage": {"total_usage": 0}}, "memory_stats": {}}, {}) is None


@pytest.mark.parametrize(
    ("text", "target", "is_read_only"),
    [("/x", "/x", True), ("/x:rw", "/x", False), ("/x:/y", "/y", True), ("/x:/y:ro", "/y", True)],
)
def test_mounts_may_be_added_to_an_expanded_application(text, target, is_read_only):
    [mount] = ContainerSettings.from_spec(Containers(mounts=[text]), "some", {}).mounts
    assert (mount["Source"], mount["Target"], mount["ReadOnly"]) == ("/x", target, is_read_only)
