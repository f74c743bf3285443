"""The protobuf side of links: generated code, and clients in any language."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path

import anyio
import pytest

from rolecall.wire.link.handshake import DiallingHandshake
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.proto.rolecall.v1 import Chunk
from rolecall.wire.transport.chunk import chunk_decode, chunk_encode
from rolecall.wire.transport.identity import NodeIdentity, new_secret

ROOT = Path(__file__).parents[2]
SECRET = new_secret()


# --------------------------------------------------------------------------------------------- generated code


@pytest.mark.integration
def test_the_generated_code_is_what_the_protos_say(tmp_path: Path) -> None:
    spec = importlib.util.spec_from_file_location("generate", ROOT / "protos" / "generate.py")
    assert spec is not None and spec.loader is not None
    generate = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(generate)
    generate.generate(tmp_path)
    made = {path.relative_to(tmp_path): path.read_text() for path in tmp_path.rglob("*.py")}
    kept = {path.relative_to(generate.TARGET): path.read_text() for path in generate.TARGET.rglob("*.py")}
    assert kept == made, "run `python protos/generate.py`"


def test_it_is_used_by_the_control_service_and_its_client_only() -> None:
    starts = ("import betterproto", "from betterproto", "from rolecall.wire.proto")
    sources = [path for path in (ROOT / "src").rglob("*.py") if "proto" not in path.parts]
    users = {path.name for path in sources if any(line.startswith(starts) for line in path.read_text().splitlines())}
    assert users == {"admin.py", "admin_messages.py", "client.py", "conductor_service.py", "service.py"}


@pytest.mark.parametrize("segments", [[], [b""], [b"a", b"x" * 300, b""]])
def test_a_chunk_of_ours_is_a_chunk_of_protobuf(segments: list[bytes]) -> None:
    assert Chunk().parse(chunk_encode(segments)).segments == segments
    assert chunk_decode(bytes(Chunk(segments=segments))) == segments


# ------------------------------------------------------------------------- a client made by the stock compiler


CLIENT = """
import os, queue, sys
sys.path.insert(0, sys.argv[1])
import grpc
from rolecall.v1 import link_pb2, link_pb2_grpc

channel = grpc.insecure_channel(sys.argv[2])
chunks = queue.Queue()  # the stream stays open: its end would end the link, perhaps before the welcome is read
chunks.put(link_pb2.Chunk(segments=[bytes.fromhex(sys.argv[3])]))
answers = link_pb2_grpc.LinkStub(channel).Connect(iter(chunks.get, None), timeout=20)
welcome = next(answers)
assert b"welcome" in welcome.segments[0] and len(welcome.segments[1]) == 32, welcome
print("fine", flush=True)
os._exit(0)  # grpcio may wait for ever, when the interpreter ends, for a thread that has ended with a lock in its hand
"""


@pytest.fixture(scope="module")
def stock(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return where the stock compiler has put its code for grpcio."""
    folder = tmp_path_factory.mktemp("stock")
    protos = ROOT / "protos"
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", f"--python_out={folder}"]
    subprocess.run([*command, f"--grpc_python_out={folder}", *map(str, protos.rglob("*.proto"))], check=True)
    for package in ("rolecall", "rolecall/v1"):  # before the installed package of that name
        (folder / package / "__init__.py").touch()
    return folder


@pytest.mark.integration
async def test_a_client_in_another_language_is_linked(stock: Path) -> None:
    me = NodeIdentity("a", 7)
    async with LinkManager(me, secret=SECRET, on_link=lambda link: None, on_lost=lambda peer, why: None) as manager:
        address = await manager.listen()
        (hello,) = DiallingHandshake(NodeIdentity("client", 1), SECRET, address).hello()
        client = [sys.executable, "-c", CLIENT, str(stock), address, bytes(hello).hex()]
        with anyio.fail_after(25):  # after which it is killed
            done = await anyio.run_process(client, check=False)
    assert done.stdout == b"fine\n", done.stderr.decode()
