"""The control service at a conductor's address, which is the only open port when all sites are behind NAT."""

from __future__ import annotations

import asyncio
import json
import os
import zlib
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final

import anyio
import msgspec
from grpclib.const import Status
from grpclib.events import RecvRequest
from grpclib.exceptions import GRPCError

from rolecall.control.log import LogBuffer
from rolecall.control.service import DESCRIBE, Admission, ControlService
from rolecall.engines.handle import CONDUCTOR, ControlHandle
from rolecall.observe.trace_format import TRACE_FILE
from rolecall.wire.proto.rolecall import v1 as proto
from rolecall.wire.transport.connection import Connection
from rolecall.wire.transport.grpc import Listener
from rolecall.wire.transport.identity import ADMINISTRATORS, certified_name

REMOTE_COMMAND: Final = "a remote command"
READ_RECORDS: Final = "read_records"
RECORD_FILES: Final = ("run.json", "app.yaml", TRACE_FILE, "metrics.jsonl", "log.txt", "load.jsonl")
"""What the dashboard shows. Models and checkpoints are not served."""
TRACE_VERSION: Final = "trace_version"
"""The argument of `READ_RECORDS` that says which version of the trace its offset refers to."""
_VERSION_BYTES: Final = 64  # the start of a trace's header, which has its generation
_PIECE_BYTES: Final = 256 << 10  # of each file, so that a reply stays below the 4 MiB of gRPC
_ABSENT_NAMED: Final = 1_000


class RecordPieces(msgspec.Struct):
    """The next bytes of those files that have more, and what tells this run's directory from others."""

    run: str
    files: dict[str, bytes]
    trace_version: int = 0
    """Changes when the trace is rewritten; its piece then starts at the beginning."""


class ConductorAdmission(Admission):
    """Refuses sites even `Hello`, whose reply lists the members of the run."""

    async def check(self, request: RecvRequest) -> None:
        """See `Admission`."""
        certificate = request.peer.cert() if request.method_name == "/rolecall.v1.Admin/Hello" else None
        if certificate is not None and (name := certified_name(certificate)) not in ADMINISTRATORS:
            why = f"The certificate of {name!r} is not accepted by this service; use that of manager."
            self._refuse(request, Status.PERMISSION_DENIED, why)
        await super().check(request)


class ConductorService(ControlService):
    """Also names the nodes that have not joined, and serves the records in the run directory."""

    def __init__(self, handle: ControlHandle, admission: Admission, run_dir: str | None) -> None:
        super().__init__(CONDUCTOR.home, lambda: handle, LogBuffer(), admission)
        handle.observers.append(self._log.record)
        self._run_dir = run_dir

    async def call(self, call_request: proto.CallRequest) -> AsyncIterator[proto.CallReply]:
        """See `ControlService`."""
        about_run = None if call_request.role else call_request.channel
        if about_run == READ_RECORDS:
            pieces = await asyncio.to_thread(self._read_records, call_request.arguments)
            yield proto.CallReply(result=msgspec.json.encode(pieces).decode())
            return
        replies: Any = super().call(call_request)
        async with aclosing(replies):
            async for reply in replies:
                if about_run == DESCRIBE:
                    reply.result = json.dumps({**json.loads(reply.result), "absent": self._list_absent()})
                yield reply

    async def stop(self, stop_request: proto.StopRequest) -> proto.StopReply:
        """See `ControlService`."""
        self._handle().audit("stop", who=REMOTE_COMMAND)
        return await super().stop(stop_request)

    def _list_absent(self) -> list[str]:
        handle = self._handle()
        known = {*handle.names, *handle.lost, *handle.waiting}
        return list(islice((name for name in handle.expected if name not in known), _ABSENT_NAMED))

    def _read_records(self, arguments: str) -> RecordPieces:
        """Read each file from the offset that the arguments give for its name."""
        if self._run_dir is None:
            raise GRPCError(Status.FAILED_PRECONDITION, "This run has no run directory.")
        try:
            offsets = msgspec.json.decode(arguments or "{}", type=dict[str, Annotated[int, msgspec.Meta(ge=0)]])
        except msgspec.DecodeError as error:
            raise GRPCError(Status.INVALID_ARGUMENT, f"{READ_RECORDS} takes offsets by file name: {error}.") from None
        files, version = {}, 0
        for name in RECORD_FILES:
            path, offset = Path(self._run_dir, name), offsets.get(name, 0)
            if not path.is_file():
                continue
            with path.open("rb") as file:
                if name == TRACE_FILE:
                    version = zlib.crc32(file.read(_VERSION_BYTES))
                    offset = offset if offsets.get(TRACE_VERSION, version) == version else 0
                if file.seek(0, os.SEEK_END) > offset:
                    file.seek(offset)
                    files[name] = file.read(_PIECE_BYTES)
        return RecordPieces(os.path.basename(self._run_dir), files, version)


@asynccontextmanager
async def serve_on_loopback(handle: ControlHandle, secret: bytes, run_dir: str, port: int) -> AsyncIterator[None]:
    """Serve a run in a pod, whose loopback interface commands reach by port forwarding."""

    async def refuse_link(connection: Connection) -> None:
        connection.close("there are no links here")

    admission = ConductorAdmission(secret, lambda who, why: handle.audit("deny", who=who, why=why))
    services = [ConductorService(handle, admission, run_dir)]
    listener = Listener(refuse_link, services, admission.check, tls=None, connections=64, handshake_s=30.0)
    try:
        await listener.start("127.0.0.1", port)
        yield
    finally:
        with anyio.CancelScope(shield=True):
            await listener.close()
