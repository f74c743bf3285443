"""A grpcio client of the first release's `admin.proto`, whose compiled modules are in the working directory.

Arguments: the address, and the secret in hexadecimal, which may be empty.
"""

from __future__ import annotations

import hmac
import json
import sys

sys.path.insert(0, "")

import admin_pb2 as pb
import admin_pb2_grpc
import grpc

Code = grpc.StatusCode
address, secret = sys.argv[1], bytes.fromhex(sys.argv[2])


def connect():
    return admin_pb2_grpc.AdminStub(grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)]))


def prove(hello):
    return [("rolecall-proof", hmac.digest(secret, b"rolecall admin client" + hello.nonce, "sha256").hex())]


def ask(route, request):
    reply = getattr(admin, route)(request, metadata=metadata, timeout=60)
    return list(reply) if route in ("Stream", "Logs") else reply


def refused(code, route, request):
    try:
        ask(route, request)
    except grpc.RpcError as error:
        assert error.code() is code, error
        return error.details()
    raise SystemExit(f"{route} was not refused: {request}")


def call(role, channel, **arguments):
    return json.loads(ask("Call", pb.CallRequest(role=role, channel=channel, arguments=json.dumps(arguments))).result)


def statuses(node):
    return {role.role: role.status for role in ask("Status", pb.StatusRequest(node=node, roles="*/a*")).roles}


admin, metadata = connect(), []
hello = ask("Hello", pb.HelloRequest(name="old", nonce=b"n" * 16))
assert (hello.node, hello.application, list(hello.nodes)) == ("adding", "adding", ["n1", "n2"]), hello
assert hello.incarnation > 0 and 1 <= hello.protocol_min <= hello.protocol_max and hello.release[0].isdigit(), hello
if secret:
    assert hello.proof == hmac.digest(secret, b"rolecall admin node" + b"n" * 16, "sha256")
    for metadata in ([], prove(pb.HelloReply(nonce=b"another"))):  # noqa: B007
        for method in pb.DESCRIPTOR.services_by_name["Admin"].methods[1:]:
            refused(Code.UNAUTHENTICATED, method.name, getattr(pb, method.input_type.name)())
    metadata = prove(ask("Hello", pb.HelloRequest(name="without a nonce")))
    assert statuses("n1") == {"n1/adder": "ready"}
    metadata = prove(hello)

status = ask("Status", pb.StatusRequest(node="n1"))
assert (status.node, status.application, status.roles[1].class_path) == ("n1", "adding", "managed_roles:Adder"), status
assert status.up_s > 0 and status.incarnation > 0 and "messages" in [counter.name for counter in status.counters]
assert "n1, n2" in refused(Code.INVALID_ARGUMENT, "Status", pb.StatusRequest())

assert call("n1/adder", "add", numbers=[1, 2]) == 3
counting = pb.CallRequest(role="n1/adder", channel="count", arguments='{"to": 3}', deadline_s=60)
assert [reply.result for reply in ask("Stream", counting)] == ["1", "2", "3"]
for route in ("Call", "Stream"):
    waiting = pb.CallRequest(role="n1/adder", channel="wait", deadline_s=0.05)
    assert "n1/adder.wait" in refused(Code.DEADLINE_EXCEEDED, route, waiting)
    refused(Code.PERMISSION_DENIED, route, pb.CallRequest(role="n1/adder", channel="secret"))
assert [line.text for line in ask("Logs", pb.LogsRequest(source="n1/adder", past=1))] == ["sum=3"]

adders = {"adders": pb.RoleIds(roles=["*/adder"])}
assigning = pb.AssignRequest(node="n2", name="asker", role="class: managed_roles:Asker", relationships=adders)
assert ask("Assign", assigning).role == "n2/asker"
assert call("n2/asker", "who") == ["n1/adder", "n2/adder"]
assert "clas" in refused(Code.INVALID_ARGUMENT, "Assign", pb.AssignRequest(node="n2", name="x", role="clas: a:B"))

ask("Relate", pb.RelateRequest(of="n2/asker", relationship="adders", roles=["n1/adder"]))
assert call("n2/asker", "who") == ["n1/adder"]
ask("Relate", pb.RelateRequest(of="n2", relationship="near", roles=["n2/adder"], how="add"))
ask("Relate", pb.RelateRequest(of="n2/asker", relationship="adders", alias="near"))
assert call("n2/asker", "who") == ["n2/adder"]
assert "'add'" in refused(Code.INVALID_ARGUMENT, "Relate", pb.RelateRequest(of="n2", relationship="near", how="ad"))

assert list(ask("Pause", pb.RolesRequest(roles="*/adder")).roles) == ["n1/adder", "n2/adder"]
assert list(ask("Resume", pb.RolesRequest(roles="n2/adder")).roles) == ["n2/adder"]
assert statuses("n1") | statuses("n2") == {"n1/adder": "paused", "n2/adder": "ready", "n2/asker": "ready"}
ask("Resume", pb.RolesRequest(roles="n1/*"))
refused(Code.NOT_FOUND, "Pause", pb.RolesRequest(roles="*/nobody"))

assert "--engine nodes" in refused(Code.INVALID_ARGUMENT, "Deploy", pb.DeployRequest(application="name: mine"))

if secret:
    admin = connect()  # as after an idle connection was closed
assert list(ask("Stop", pb.StopRequest(roles="n2/asker")).roles) == ["n2/asker"]
assert list(ask("Stop", pb.StopRequest(roles="n2/*", reason="enough")).roles) == ["n2/adder"]
assert [role.role for role in ask("Status", pb.StatusRequest(node="n2")).ended] == ["n2/asker", "n2/adder"]

sys.stdout.write("roles stopped\n")
sys.stdout.flush()
input()
ask("Stop", pb.StopRequest(reason="done"))
