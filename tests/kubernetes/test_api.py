"""The API layer, on the cluster and against a scripted server for faults that a real one has only by chance."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

pytest.importorskip("kubernetes_asyncio")

from aiohttp import test_utils, web

from rolecall.engines.launchers.kubernetes import api as api_module
from rolecall.engines.launchers.kubernetes.api import connect
from rolecall.errors import ConfigError

POD = {"kind": "Pod", "metadata": {"name": "a"}}


def write_kubeconfig(path, server, user=None, name="test"):
    content = {
        "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": name, "user": name, "namespace": name}}],
        "clusters": [{"name": name, "cluster": {"server": server} if server else {}}],
        "users": [{"name": name, "user": user or {}}],
    }
    path.write_text(json.dumps(content))


def refusal(status, message="no"):
    return web.json_response({"message": message}, status=status)


@pytest.fixture(autouse=True)
def kubeconfig(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    return tmp_path / "config"


@pytest.fixture
async def server(kubeconfig, monkeypatch):
    """A server that gives its `answers` in order, and keeps the `requests`."""

    async def answer(request):
        server.requests.append(request)
        return server.answers.pop(0)

    monkeypatch.setattr(api_module, "_PAUSES_S", (0, 0, 0))
    monkeypatch.setattr(api_module, "_REOPEN_S", 0)
    async with test_utils.RawTestServer(answer) as server:
        server.requests, server.url = [], str(server.make_url("/"))
        write_kubeconfig(kubeconfig, server.url)
        yield server


async def connection_error(**options):
    with pytest.raises(ConfigError) as caught:
        async with connect(**options):
            pass
    return str(caught.value)


async def test_no_address_is_guessed_without_a_configuration(kubeconfig):
    assert "no Kubernetes cluster is configured" in await connection_error()
    write_kubeconfig(kubeconfig, None)
    assert "needs a `server`" in await connection_error()
    kubeconfig.write_text(kubeconfig.read_text().replace('"cluster": {}', '"cluster": {"tls-server-name": "a"}'))
    assert "needs a `server`" in await connection_error()
    assert "no context 'other'; its contexts are: test" in await connection_error(context="other")


@pytest.mark.parametrize("damage", [('"user": {', '"usr": {'), ('"hidden"', '"hidden" ]')])
async def test_errors_do_not_quote_credentials(kubeconfig, server, damage):
    write_kubeconfig(kubeconfig, server.url, {"token": "hidden"})
    kubeconfig.write_text(kubeconfig.read_text().replace(*damage))
    message = await connection_error()
    assert str(kubeconfig) in message and "hidden" not in message


async def test_first_kubeconfig_chooses_the_context(kubeconfig, server, tmp_path, monkeypatch):
    write_kubeconfig(tmp_path / "second", server.url, name="second")
    monkeypatch.setenv("KUBECONFIG", f"{kubeconfig}{os.pathsep}{tmp_path / 'second'}")
    async with connect() as first, connect(context="second") as second:
        assert (first.namespace, second.namespace) == ("test", "second")


@pytest.mark.may_block  # the library reads the small credential files in a coroutine
@pytest.mark.parametrize("source", ["file", "plugin"])
async def test_expired_token_is_renewed_once(kubeconfig, server, tmp_path, source):
    if source == "plugin" and sys.platform == "win32":
        pytest.skip("needs cat")
    file, version = tmp_path / "token", "client.authentication.k8s.io/v1"

    def issue(token):
        credential = {"apiVersion": version, "kind": "ExecCredential", "status": {"token": token}}
        file.write_text(f"{token}\n" if source == "file" else json.dumps(credential))

    plugin = {"exec": {"apiVersion": version, "command": "cat", "args": [str(file)]}}
    write_kubeconfig(kubeconfig, server.url, {"tokenFile": str(file)} if source == "file" else plugin)
    issue("old")
    server.answers = [refusal(401), web.json_response(POD), refusal(401), refusal(401, "Unauthorized")]
    async with connect() as api:
        issue("new")
        assert await api.get("Pod", "a") == POD
        assert [each.headers["Authorization"] for each in server.requests] == ["Bearer old", "Bearer new"]
        with pytest.raises(ConfigError, match="log in"):
            await api.get("Pod", "a")


async def test_retries_are_limited(server):
    server.answers = [refusal(429), refusal(503), web.json_response(POD), *(refusal(500, "down") for _ in range(5))]
    async with connect() as api:
        assert await api.get("Pod", "a") == POD
        with pytest.raises(ConfigError, match="cannot get Pod a: down"):
            await api.get("Pod", "a")
    assert len(server.answers) == 1


async def test_creation_survives_a_lost_answer(server):
    exists = 'pods "a" already exists'
    server.answers = [refusal(504), refusal(409, exists), web.json_response(POD), refusal(409, exists)]
    async with connect() as api:
        assert await api.create(POD) == POD
        with pytest.raises(ConfigError, match=exists):
            await api.create(POD)


async def test_empty_name_does_not_delete_the_collection(server):
    async with connect() as api:
        with pytest.raises(ConfigError, match="not a valid name"):
            await api.delete("Pod", "")
    assert not server.requests


async def test_resumed_log_repeats_no_line(server):
    lines = [f"2026-01-01T00:00:00.00000000{number}Z line {number}\n" for number in range(3)]
    running = {"status": {"containerStatuses": [{"name": "main", "state": {"running": {}}}]}}
    logs = [web.Response(text="".join(lines[:end])) for end in (1, 2, 3)]
    server.answers = [logs[0], web.json_response(running), logs[1], web.json_response(POD), logs[2]]
    async with connect() as api:
        assert b"".join([chunk async for chunk in api.follow_logs("a", "main")]) == b"line 0\nline 1\nline 2\n"


def test_watch_survives_a_broken_connection_and_expiry(cluster):
    done = cluster.run("python", Path(__file__).with_name("interrupted_watch.py"), timeout=200)
    assert done.stdout.splitlines() == [
        *("ADDED a", "ADDED b", "ADDED c", "ADDED d"),
        "DELETED a",
        *("expired", "DELETED b", "MODIFIED c", "ADDED e"),
        "DELETED d",
    ], done.stderr
