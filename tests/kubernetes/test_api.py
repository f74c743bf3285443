"""The API layer, on the cluster and against a scripted server for faults that a real one has only by chance."""

from __future__ import annotations

import json
import os
import ssl
import sys
from datetime import datetime
from pathlib import Path

import pytest

pytest.importorskip("kubernetes_asyncio")

from aiohttp import test_utils, web
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rolecall.engines.launchers.kubernetes import api as api_module
from rolecall.engines.launchers.kubernetes.api import KubernetesError, connect
from rolecall.errors import ConfigError

POD = {"kind": "Pod", "metadata": {"name": "a"}}


def write_kubeconfig(path, server, user=None, name="test", cluster=()):
    content = {
        "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": name, "user": name, "namespace": name}}],
        "clusters": [{"name": name, "cluster": {"server": server, **dict(cluster)} if server else {}}],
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
    monkeypatch.setattr(api_module, "_RENEW_PAUSE_S", 0)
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


def write_plugin(directory, script="", status=None, **settings):
    """Return a user whose plugin, beside the kubeconfig, runs a script and replies."""
    if sys.platform == "win32":
        pytest.skip("needs sh")
    version = "client.authentication.k8s.io/v1"
    reply = json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": status or {"token": "t"}})
    (directory / "plugin").write_text(f"#!/bin/sh\ncd '{directory}'\n{script}\nprintf %s '{reply}'\n")
    (directory / "plugin").chmod(0o755)
    return {"exec": {"apiVersion": version, "command": "./plugin", **settings}}


@pytest.mark.may_block
async def test_failing_plugin_is_an_outage(kubeconfig, server, tmp_path):
    write_kubeconfig(kubeconfig, server.url, write_plugin(tmp_path))
    server.answers = [*(refusal(401) for _ in range(6)), web.json_response(POD)]
    async with connect() as api:
        write_plugin(tmp_path, "exit 3")
        with pytest.raises(KubernetesError, match=r"cannot be renewed.*exit code 3") as caught:
            await api.get("Pod", "a")
        assert caught.value.is_transient
        write_plugin(tmp_path, "mkdir failed-once && exit 3", {"token": "new"})
        assert await api.get("Pod", "a") == POD
    assert server.requests[-1].headers["Authorization"] == "Bearer new"


@pytest.mark.may_block
async def test_plugin_can_prompt_and_gets_the_cluster(kubeconfig, server, tmp_path, capfd):
    script = 'echo "$1 $CODE" >&2; echo "$KUBERNETES_EXEC_INFO" > request'
    user = write_plugin(tmp_path, script, provideClusterInfo=True, args=["enter"], env=[{"name": "CODE", "value": "7"}])
    (tmp_path / "ca").write_text("abc")
    extensions = [{"name": "client.authentication.k8s.io/exec", "extension": {"audience": "a"}}]
    write_kubeconfig(kubeconfig, server.url, user, cluster={"certificate-authority": "ca", "extensions": extensions})
    async with connect():
        assert "enter 7" in capfd.readouterr().err
    cluster = {"server": server.url, "certificate-authority-data": "YWJj", "config": {"audience": "a"}}
    assert json.loads((tmp_path / "request").read_text())["spec"]["cluster"] == cluster


@pytest.mark.may_block
async def test_broken_plugin_is_explained(kubeconfig, server, tmp_path, monkeypatch):
    write_kubeconfig(kubeconfig, server.url, write_plugin(tmp_path, "echo hidden", installHint="Install it"))
    message = await connection_error()
    assert "neither a token" in message and "hidden" not in message
    (tmp_path / "plugin").unlink()
    assert "/plugin cannot be started (No such file or directory). Install it" in await connection_error()
    write_plugin(tmp_path, "exec sleep 1000")
    monkeypatch.setattr("rolecall.engines.launchers.kubernetes.credentials._LOGIN_S", 0.1)
    assert "did not finish within" in await connection_error()


def write_certificate(path, issuer=None, is_ca=True):
    """Write a certificate without key identifiers, and its key; return them as an issuer."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={path.name}")
    signer, signer_name = issuer or (key, name)
    dates = datetime(2020, 1, 1), datetime(2120, 1, 1)
    builder = x509.CertificateBuilder(signer_name, name, key.public_key(), x509.random_serial_number(), *dates)
    extension = x509.BasicConstraints(True, None) if is_ca else x509.SubjectAlternativeName([x509.DNSName(path.name)])
    path.write_bytes(builder.add_extension(extension, True).sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM))
    path.with_suffix(".key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return key, name


@pytest.mark.may_block
async def test_server_is_verified_as_by_kubectl(kubeconfig, tmp_path, monkeypatch):
    monkeypatch.setattr(api_module, "_PAUSES_S", ())
    root = write_certificate(tmp_path / "root")
    write_certificate(tmp_path / "other", root)
    write_certificate(tmp_path / "api", write_certificate(tmp_path / "intermediate", root), is_ca=False)
    write_certificate(tmp_path / "user", write_certificate(tmp_path / "users"), is_ca=False)
    files = {"clientCertificateData": "user", "clientKeyData": "user.key"}
    user = write_plugin(tmp_path, status={key: (tmp_path / name).read_text() for key, name in files.items()})
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "api", tmp_path / "api.key")
    tls.load_verify_locations(tmp_path / "users")
    tls.verify_mode = ssl.CERT_REQUIRED

    async def answer(request):
        return web.json_response(POD)

    async def get_pod(cluster):
        write_kubeconfig(kubeconfig, str(server.make_url("/")), user, cluster=cluster)
        async with connect() as api:
            return await api.get("Pod", "a")

    server = test_utils.RawTestServer(answer)
    await server.start_server(ssl=tls)
    async with server:
        valid = {"certificate-authority": "intermediate", "tls-server-name": "api"}
        assert await get_pod(valid) == await get_pod({"insecure-skip-tls-verify": True}) == POD
        for key in valid:
            with pytest.raises(ConfigError, match="certificate verify failed"):
                await get_pod(valid | {key: "other"})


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
