"""A client that the stock compiler made of `protos/`, as another language would have it, with real nodes behind it."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from rolecall.app.resolution import Deployment

from .served import served

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]

CLIENT = """
import hmac, json, sys
sys.path.insert(0, sys.argv[1])
import grpc
from rolecall.v1 import admin_pb2 as pb, admin_pb2_grpc

admin = admin_pb2_grpc.AdminStub(grpc.insecure_channel(sys.argv[2]))
secret = bytes.fromhex(sys.argv[3])
hello = admin.Hello(pb.HelloRequest(nonce=b"n" * 16), timeout=20)
assert (hello.application, list(hello.nodes)) == ("adding", ["n1", "n2"]), hello
assert hello.proof == hmac.digest(secret, b"rolecall admin node" + b"n" * 16, "sha256")
proof = hmac.digest(secret, b"rolecall admin client" + hello.nonce, "sha256").hex()
metadata = [("rolecall-proof", proof)]


def call(role, channel, timeout=20, **arguments):
    request = pb.CallRequest(role=role, channel=channel, arguments=json.dumps(arguments))
    return [json.loads(reply.result) for reply in admin.Call(request, metadata=metadata, timeout=timeout)]


def refused(code, function, *arguments, **named):
    try:
        answer = function(*arguments, **named)
        list(answer) if hasattr(answer, "__next__") else None
    except grpc.RpcError as error:
        assert error.code() is code, error
        return error.details()
    raise SystemExit(f"not refused: {arguments}")


C = grpc.StatusCode
assert "no valid 'rolecall-proof'" in refused(C.UNAUTHENTICATED, admin.Call, pb.CallRequest(), timeout=20)
[status] = call("n1/node", "status")
assert [(role["role"], role["class"], role["status"]) for role in status["roles"]] == [
    ("n1/node", "rolecall.app.node_role:NodeRole", "ready"), ("n1/adder", "managed_roles:Adder", "ready")
], status
assert status["up_s"] > 0 and status["incarnation"] > 0 and status["application"] == "adding", status

assert call("n1/adder", "add", numbers=[1, 2]) == [3]
assert call("n1/adder", "count", to=3) == [1, 2, 3]
assert "Did you mean 'add'" in refused(C.NOT_FOUND, call, "n1/adder", "ad")
assert "n3" in refused(C.INVALID_ARGUMENT, call, "n3/adder", "add")
for arguments, problem in (("{", "not valid JSON"), ("[1]", "must be a JSON object")):
    request = pb.CallRequest(role="n1/adder", channel="add", arguments=arguments)
    assert problem in refused(C.INVALID_ARGUMENT, admin.Call, request, metadata=metadata, timeout=20)
assert "may not call" in refused(C.PERMISSION_DENIED, call, "n1/adder", "secret")
assert "went wrong" in refused(C.ABORTED, call, "n1/adder", "fail")
refused(C.DEADLINE_EXCEEDED, call, "n1/adder", "wait", timeout=0.05)

spec = {"class": "managed_roles:Asker"}
assert call("n2/node", "assign", name="asker", spec=spec, relationships={"adders": ["*/adder"]}) == ["n2/asker"]
assert call("n2/asker", "who") == [["n1/adder", "n2/adder"]]

following = admin.Logs(pb.LogsRequest(source="n1/adder", past=1, follow=True), metadata=metadata, timeout=20)
line = next(following)
assert (line.level, line.source, line.text) == ("info", "n1/adder", "sum=3") and line.time_s > 1e9, line
call("n1/adder", "add", numbers=[4])
assert next(following).text == "sum=7"
following.cancel()
loud = pb.LogsRequest(level="loud")
assert "no level" in refused(C.INVALID_ARGUMENT, admin.Logs, loud, metadata=metadata, timeout=20)

admin.Stop(pb.StopRequest(reason="test"), metadata=metadata, timeout=20)
print("fine")
"""


@pytest.fixture(scope="module")
def stock(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return where the stock compiler has put its code for grpcio."""
    folder = tmp_path_factory.mktemp("stock")
    protos = ROOT / "protos"
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", f"--python_out={folder}"]
    subprocess.run([*command, f"--grpc_python_out={folder}", *map(str, protos.rglob("admin.proto"))], check=True)
    for package in ("rolecall", "rolecall/v1"):  # before the installed package of that name
        (folder / package / "__init__.py").touch()
    return folder


async def test_a_client_in_another_language_controls_nodes(stock: Path, deployed: Deployment) -> None:
    async with served(deployed) as (management, address, secret):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", CLIENT, str(stock), address, secret.hex(),
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        output, errors = await process.communicate()
        assert output == b"fine\n", errors.decode()
        assert management.stop.is_set()
