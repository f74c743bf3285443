"""The standard gRPC health service, `grpc.health.v1.Health`.

grpclib's own needs Google's protobuf package, for two messages of one field each.
"""

from __future__ import annotations

import asyncio
from typing import Final, Self

from grpclib.const import Cardinality, Handler, Status
from grpclib.exceptions import GRPCError
from grpclib.server import Stream

from rolecall.wire.serialization.limits import Malformed
from rolecall.wire.transport.chunk import chunk_decode


class EncodedMessage(bytes):
    """A protobuf message that grpclib sends and receives as it is."""

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        """See protobuf."""
        return cls(data)

    def SerializeToString(self) -> bytes:
        """See protobuf."""
        return bytes(self)


async def receive_first_field(stream: Stream[EncodedMessage, EncodedMessage]) -> bytes:
    """Return field 1 of a request, a string or bytes, which is encoded as the segments of a `Chunk` are."""
    try:
        found = chunk_decode(bytes(await stream.recv_message() or b""))
    except Malformed:
        raise GRPCError(Status.INVALID_ARGUMENT, "The request is not a valid protobuf message.") from None
    return bytes(found[-1]) if found else b""


_SERVING: Final = EncodedMessage(b"\x08\x01")
_SERVICE_UNKNOWN: Final = EncodedMessage(b"\x08\x03")


class HealthService:
    """Answers SERVING for the server as a whole, and for each of its services, while the event loop runs."""

    def __init__(self) -> None:
        self._known = {b""}

    def add_routes(self, routes: list[str]) -> None:
        """Answer for the services that have these methods."""
        self._known.update(route.split("/")[1].encode() for route in routes)

    def __mapping__(self) -> dict[str, Handler]:
        messages = EncodedMessage, EncodedMessage
        return {
            "/grpc.health.v1.Health/Check": Handler(self._check, Cardinality.UNARY_UNARY, *messages),
            "/grpc.health.v1.Health/Watch": Handler(self._watch, Cardinality.UNARY_STREAM, *messages),
        }

    async def _check(self, stream: Stream[EncodedMessage, EncodedMessage]) -> None:
        if await receive_first_field(stream) not in self._known:
            raise GRPCError(Status.NOT_FOUND, "There is no such service. Leave the name empty to check the server.")
        await stream.send_message(_SERVING)

    async def _watch(self, stream: Stream[EncodedMessage, EncodedMessage]) -> None:
        await stream.send_message(_SERVING if await receive_first_field(stream) in self._known else _SERVICE_UNKNOWN)
        await asyncio.Event().wait()  # the only change is the end of the connection
