"""Port forwarding to a pod of a real cluster."""

from __future__ import annotations

import pytest

from rolecall.app.spec import Containers
from rolecall.engines.launchers.kubernetes import manifests
from rolecall.engines.launchers.kubernetes.pod_spec import build_pod

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

ECHO = """
import socketserver

class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(1 << 20):
            self.request.sendall(data)

server = socketserver.ThreadingTCPServer(("127.0.0.1", 5000), Echo)
print("ready", flush=True)
server.serve_forever()
"""
CLIENT = """
import asyncio, os, resource, zlib
from rolecall.engines.launchers.kubernetes.api import connect
from rolecall.engines.launchers.kubernetes.forwarding import forward

async def dial(address):
    host, port = address.split(":")
    assert host == "127.0.0.1"
    return await asyncio.open_connection(host, port, limit=1 << 20)

async def send(writer):
    check = 0
    for _ in range(400):
        writer.write(piece := os.urandom(1 << 20))
        check = zlib.crc32(piece, check)
        await writer.drain()
    return check

async def main():
    async with connect() as api:
        async with forward(api, "echo", 5000) as address:
            reader, writer = await dial(address)
            before_kb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            sending = asyncio.create_task(send(writer))
            done, _ = await asyncio.wait([sending], timeout=25)  # includes a keep-alive message
            assert not done, "the sender must wait for the reader"
            check = 0
            for _ in range(400):
                check = zlib.crc32(await reader.readexactly(1 << 20), check)
            assert check == await sending
            assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kb < 100_000
        assert await reader.read() == b"", "leaving closes the connections"
        writer.close()
        async with forward(api, "echo", 5001) as address:
            reader, writer = await dial(address)
            assert await reader.read() == b"", "nobody listens"
            writer.close()
        async with forward(api, "echo", 5000) as address:
            reader, writer = await dial(address)
            writer.write(b"a")
            assert await reader.read(1) == b"a"
            await api.delete("Pod", "echo")
            assert await reader.read() == b"", "the pod is gone"
            writer.close()
    assert len(asyncio.all_tasks()) == 1

asyncio.run(main())
"""


@pytest.fixture
def echo(cluster):
    pod = build_pod(Containers(image=cluster.image), ["python", "-c", ECHO], "echo", {"metadata": {"name": "echo"}})
    cluster.apply(manifests.secret("echo", "echo", {}), {"apiVersion": "v1", "kind": "Pod", **pod})
    cluster.wait_until(lambda: "ready" in cluster.run("kubectl", "logs", "echo").stdout)


def test_large_transfer_is_intact_with_bounded_memory_and_connections_close(cluster, echo):
    done = cluster.run("python", "-W", "always::ResourceWarning", "-c", CLIENT)
    assert (done.returncode, done.stderr) == (0, "")


def test_missing_right_to_forward_is_named(cluster, echo):
    cluster.apply(*manifests.conductor_access("limited"))
    token = cluster.kubectl("create", "token", "limited").strip()
    admin = cluster.kubeconfig.read_text()
    try:
        cluster.kubectl("config", "set-credentials", "limited", f"--token={token}")
        cluster.kubectl("config", "set-context", "--current", "--user=limited")
        assert "get and create on pods/portforward" in cluster.run("python", "-c", CLIENT).stderr
    finally:
        cluster.kubeconfig.write_text(admin)
