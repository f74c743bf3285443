"""Clients of the first release's gRPC service control today's nodes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.app.resolution import deployment
from rolecall.control.client import connect
from rolecall.control.log import LogBuffer
from rolecall.control.server import ControlServer

HERE = Path(__file__).parent

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compiled")
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{HERE / 'c2b6e31'}"]
    subprocess.run([*protoc, f"--python_out={folder}", f"--grpc_python_out={folder}", "admin.proto"], check=True)
    return folder


@pytest.fixture
def serve(monkeypatch):
    monkeypatch.syspath_prepend(HERE.parent / "control")
    import served

    deployed = deployment(served.APP)

    @asynccontextmanager
    async def serve(secret):
        async with served.managed(deployed) as handle:
            log = LogBuffer()
            handle.observers.append(log.record)
            server = ControlServer("adding", lambda: handle, log)
            server.secret = secret
            async with server.open() as address:
                yield handle, address

    return serve


@pytest.mark.integration
@pytest.mark.parametrize("secret", [b"s" * 32, None], ids=["secret", "no secret"])
async def test_a_client_generated_from_the_old_proto_uses_every_route(compiled, serve, secret):
    async with serve(secret) as (handle, address):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        arguments = (HERE / "old_client.py", address, (secret or b"").hex())
        process = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=compiled, **pipes)
        line = await process.stdout.readline()
        stopped_early = handle.stop.is_set()
        _, errors = await process.communicate(b"\n")
        assert (line, process.returncode) == (b"roles stopped\n", 0), errors.decode()
        assert not stopped_early and handle.stop.is_set()


@pytest.mark.parametrize("secret", [b"s" * 32, None], ids=["secret", "no secret"])
async def test_the_reason_of_a_current_client_is_never_taken_for_a_role(serve, secret):
    async with serve(secret) as (handle, address), connect(address, secret=secret) as client:
        await client.stop("n1/adder")
        assert handle.stop.is_set()
        assert await client.call("n1/adder", "add", {"numbers": [2]}) == 2


async def test_the_old_python_client_has_its_status_and_is_told_what_replaces_deploy(serve):
    from rolecall.fleet.client import manage

    async with serve(b"s" * 32) as (_, address), manage(address, secret=b"s" * 32) as client:
        status = await client.status("n2", "*/adder")
        assert (status.node, [role.class_path for role in status.roles]) == ("n2", ["managed_roles:Adder"])
        with pytest.raises(rc.errors.ConfigError, match=r"'mine'.*rolecall run --engine nodes"):
            await client.deploy("name: mine")
