"""Private parts of libraries stay in one module each, and a release without them stops only what needs them."""

from __future__ import annotations

import asyncio
import random
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from h2.connection import H2Connection
from packaging.requirements import Requirement

import rolecall
from rolecall.wire.serialization.limits import WireLimits
from rolecall.wire.transport import h2_tuning
from rolecall.wire.transport.grpc import Listener, connect

SOURCE = Path(rolecall.__file__).parent
HOMES = {
    "anyio": "core/anyio_internals.py",
    "grpclib": "wire/transport/h2_tuning.py",
    "h2": "wire/transport/h2_tuning.py",
    "aiodocker": "engines/launchers/docker/client.py",
    "aiohttp": "engines/launchers/docker/client.py",
    "betterproto": "compat/client.py",
    "keras": "learn/adapters/keras_model.py",
    "torch": "learn/pytorch/internals.py",
}
ALSO_ALLOWED = (
    "core/python_internals.py",
    "sim/loop/",  # a subclass of asyncio's event loop
    "wire/proto/",  # generated
)
DOCUMENTED = {"_asdict", "_replace", "_make", "_fields", "_getframe", "_current_frames", "_winapi", "_exit"}
DOCUMENTED |= {"_get_running_loop", "_set_running_loop"}  # in `asyncio.__all__`
ALLOWED_ATTRIBUTES = {"_rolecall_run", "_dynamo"}  # ours on a test function; a module that is preloaded if it exists


# Regular expressions, since parsing the whole package takes seconds.
IMPORT = re.compile(r"^ *(?:from|import) (\w+)([\w. ,]*(?:\([^)]*\))?)", re.MULTILINE)
PRIVATE = re.compile(r"\b_[A-Za-z]\w*")


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    found = {file.relative_to(SOURCE).as_posix(): file.read_text(encoding="utf-8") for file in SOURCE.rglob("*.py")}
    return {file: text for file, text in found.items() if not file.startswith(ALSO_ALLOWED)}


def test_private_names_are_imported_only_in_the_module_of_their_library(sources):
    strays = [
        (file, library + rest)
        for file, text in sources.items()
        for library, rest in IMPORT.findall(text)
        if library != "rolecall" and HOMES.get(library) != file
        if set(PRIVATE.findall(library + re.sub(r" as \w+", "", rest))) - DOCUMENTED
    ]
    assert not strays


def test_private_attributes_that_are_not_ours_are_used_only_in_those_modules(sources):
    ours, used = DOCUMENTED | ALLOWED_ATTRIBUTES, []
    for file in sorted(sources.keys() - set(HOMES.values())):
        for before, name in re.findall(r"(self\.|cls\.|def |\.)(_[a-z]\w*)", sources[file]):
            if before == ".":
                used.append((file, name))
            else:
                ours.add(name)
        ours.update(re.findall(r"\n +(_\w+)[: ]", sources[file]))  # declared in a class
    assert not [f"{file}: {name}" for file, name in used if name not in ours]


def test_these_libraries_have_an_upper_bound():
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    listed = map(Requirement, [*project["dependencies"], *extras["containers"], *extras["keras"], *extras["torch"]])
    bounded = {each.name for each in listed if any(part.operator in ("<", "==") for part in each.specifier)}
    assert not HOMES.keys() - bounded


# ----------------------------------------------------------------------------------------------------------- fallbacks


def test_an_h2_without_the_private_parts_is_recognized(monkeypatch):
    class Renamed(H2Connection):
        def send_headers(self, *args):
            super().send_headers(*args)
            del self._inbound_flow_control_window_manager

    assert h2_tuning.has_direct_path.__wrapped__()
    monkeypatch.setattr(h2_tuning, "H2Connection", Renamed)
    assert not h2_tuning.has_direct_path.__wrapped__()


async def test_without_them_chunks_larger_than_the_window_arrive_through_h2(monkeypatch):
    monkeypatch.setattr(h2_tuning, "has_direct_path", lambda: False)
    monkeypatch.delattr(h2_tuning.FrameWriter, "flush")
    sent = [b"first", random.Random(0).randbytes(h2_tuning.WINDOW_BYTES + 100_001), b"last"]
    received = asyncio.Queue()

    class Reader:
        def on_chunk(self, segments):
            received.put_nowait(b"".join(segments))

        def flush(self, *_):
            pass

        connection_lost = flush

    async def accept(connection):
        connection.start_reading(Reader(), WireLimits())
        assert not connection._stream.connection.reader.direct

    listener = Listener(accept, tls=None, connections=1, handshake_s=60)
    host, port = (await listener.start("127.0.0.1", 0)).split(":")
    connection = await connect(host, int(port), None)
    try:
        for chunk in sent:
            connection.write([chunk])
        assert [await received.get() for _ in sent] == sent
    finally:
        connection.close("done")
        await listener.close()


@pytest.mark.may_block("aiodocker reads its settings")
@pytest.mark.parametrize("is_known", [True, False])
async def test_statistics_are_read_with_and_without_the_private_parts_of_aiodocker(monkeypatch, is_known):
    aiodocker = pytest.importorskip("aiodocker")
    from aiohttp import test_utils, web

    from rolecall.engines.launchers.docker.client import get_engine_host, read_statistics

    async def stats(request):
        return web.json_response({"one-shot": "one-shot" in request.query})

    engine = web.Application()
    engine.router.add_get("/v1.43/containers/abc/stats", stats)
    async with test_utils.TestServer(engine, host="127.0.0.1") as server:
        async with aiodocker.Docker(f"http://127.0.0.1:{server.port}", api_version="v1.43") as docker:
            if not is_known:
                monkeypatch.delattr(aiodocker.Docker, "_query_json")
                del docker._connection_info
            assert await read_statistics(docker, "abc") == {"one-shot": is_known}
            assert get_engine_host(docker) == "127.0.0.1"


WITHOUT_SIMULATOR = """
import sys

import anyio._backends._asyncio, anyio._core._eventloop, grpclib.client, grpclib.server

del anyio._core._eventloop.claim_worker_thread
sys.modules["grpclib._typing"] = sys.modules["rolecall.sim"] = None  # importing either raises

import numpy as np

import rolecall as rc
import rolecall.cli.commands, rolecall.control.server, rolecall.engines.launchers.mixed, rolecall.engines.node.process
import rolecall.engines.node.server, rolecall.engines.placement.planner, rolecall.engines.placement.sampling
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, models

x = np.eye(4, dtype=np.float32).repeat(5, axis=0)
data = ArrayDataset(x, x.argmax(1))
for engine in "local", "processes":
    rc.run_sync(fedavg.app(models.LogisticRegression(inputs=4, classes=4), data, clients=2, rounds=1), engine=engine)
"""


@pytest.mark.integration
def test_other_engines_run_without_the_simulator_and_without_what_it_needs(tmp_path):
    done = subprocess.run([sys.executable, "-c", WITHOUT_SIMULATOR], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
