"""The routes of the first release's gRPC service `Admin`, in terms of today's service and the role `<node>/node`.

They share the path `/rolecall.v1.Admin/` with today's routes, so `Admission` checks them too.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from math import inf
from typing import Any, Final, get_args
from weakref import WeakSet

import anyio
from betterproto import Message
from grpclib.const import Cardinality, Handler, Status
from grpclib.exceptions import GRPCError
from grpclib.server import Stream

from rolecall.app.conversion import _convert, read
from rolecall.app.node_role import NodeRole
from rolecall.app.spec import RoleSpec, SourceMap
from rolecall.compat import admin_messages as old
from rolecall.compat.applications import deploy
from rolecall.control import service
from rolecall.core.errors import CallerError, DeadlineExceeded, UnknownRole, nearest
from rolecall.core.ids import RoleId, is_pattern, matches
from rolecall.runtime.hosting.context import How
from rolecall.runtime.hosting.node import RoleInfo
from rolecall.wire.link.handshake import PROTOCOLS
from rolecall.wire.proto.rolecall import v1 as proto
from rolecall.wire.transport.h2_tuning import get_stream
from rolecall.wire.transport.identity import new_nonce, printable

logger = logging.getLogger(__name__)

_INCARNATION_BYTES: Final = 7


class LegacyRoutes:
    """Translates the requests of the first release.

    A `Stop` with field 1 alone names roles in one release and a reason in the other. To tell them apart, a client that
    sends the old `Hello` gets a nonce of its own, which its proof then shows; without a secret, its connection does.
    """

    def __init__(self, current: service.ControlService) -> None:
        self._current, self._handle, self._admission = current, current._handle, current._admission
        self._nonce = new_nonce()
        self._admission.nonces.append(self._nonce)
        self._old_connections: WeakSet[object] = WeakSet()

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of each route."""
        unary: dict[str, tuple[Callable[[Any, Any], Awaitable[Message]], type[Message]]] = {
            "Hello": (self._hello, old.HelloRequest),
            "Status": (self._status, old.StatusRequest),
            "Assign": (self._assign, old.AssignRequest),
            "Deploy": (self._deploy, old.Text),
            "Pause": (lambda request, stream: self._apply("pause", request.text), old.Text),
            "Resume": (lambda request, stream: self._apply("resume", request.text), old.Text),
            "Relate": (self._relate, old.RelateRequest),
            "Stop": (self._stop, old.StopRequest),
        }
        handlers = {
            name: Handler(partial(_answer, method), Cardinality.UNARY_UNARY, request, Message)
            for name, (method, request) in unary.items()
        }
        # On the wire, a stream of one reply is a unary reply.
        calling = Handler(self._call, Cardinality.UNARY_STREAM, old.CallRequest, Message)
        handlers |= {"Call": calling, "Stream": calling}
        return {service._PREFIX + name: handler for name, handler in handlers.items()}

    async def _hello(self, request: old.HelloRequest, stream: Stream[Any, Any]) -> Message:
        now = await self._current.hello(proto.HelloRequest(nonce=request.nonce or request.name_or_nonce))
        if not request.nonce and not _is_text(request.name_or_nonce):
            return now  # a nonce, so today's client; the old fields would take long to skip in a large run
        reply = old.HelloReply(nonce=self._nonce, nodes=now.nodes, application=now.application)
        if not request.nonce:
            # Today's client, or an old one without a nonce, which finds what it needs in fields that are now unused.
            return proto.HelloReply().parse(bytes(now) + bytes(reply))
        self._old_connections.add(get_stream(stream).connection)
        reply.node, reply.release, reply.proof = now.node, now.release, now.proof
        reply.protocol_min, reply.protocol_max = PROTOCOLS
        reply.incarnation = int.from_bytes(self._nonce[:_INCARNATION_BYTES])  # new with each life, as the nonce is
        return reply

    def _is_old_client(self, stream: Stream[Any, Any]) -> bool:
        if self._admission.secret is None:
            return get_stream(stream).connection in self._old_connections
        assert stream.metadata is not None
        return self._admission.is_proof(stream.metadata.get(service.PROOF_KEY), self._nonce)

    async def _call(self, stream: Stream[Any, Any]) -> None:
        request = await _receive(stream)
        current = proto.CallRequest(role=request.role, channel=request.channel, arguments=request.arguments)
        replies: Any = self._current.call(current)
        with anyio.move_on_after(request.deadline_s if request.deadline_s > 0 else inf):
            async with aclosing(replies):
                async for reply in replies:
                    await stream.send_message(reply)
            return
        with service._errors_as_statuses():
            raise DeadlineExceeded(f"{request.role}.{request.channel}", request.deadline_s)

    async def _status(self, request: old.StatusRequest, stream: Stream[Any, Any]) -> Message:
        status = await self._node(request.node).status()
        return old.StatusReply(
            node=status.name,
            incarnation=status.incarnation,
            up_s=status.up_s,
            application=status.application or "",
            roles=_statuses(status.roles, request.roles),
            ended=_statuses(status.ended, request.roles),
            links=[
                old.LinkStatus(
                    link.node,
                    link.incarnation,
                    link.address or "",
                    link.connected,
                    link.sent_bytes,
                    link.received_bytes,
                )
                for link in status.links
            ],
            counters=[old.Counter(name, value) for name, value in sorted(status.counters.items())],
            dead_letters=status.dead_letters,
        )

    async def _assign(self, request: old.AssignRequest, stream: Stream[Any, Any]) -> Message:
        source = f"role {request.name!r}"
        document = read(request.role, source)
        spec = _convert(document.tree, RoleSpec, (), SourceMap(source, document.locations))
        relationships = {name: list(ids.roles) for name, ids in request.relationships.items()}
        return old.Text(await self._node(request.node).assign(spec, request.name, relationships))

    async def _deploy(self, request: old.Text, stream: Stream[Any, Any]) -> Message:
        tree = read(request.text, "the application").tree
        if not isinstance(tree, dict):
            raise CallerError("The application must be a mapping with the key 'name'.")
        return old.RoleIds(list(await deploy(self._handle(), tree)))

    async def _relate(self, request: old.RelateRequest, stream: Stream[Any, Any]) -> Message:
        role = RoleId(request.of) if "/" in request.of else None
        node = self._node(request.of) if role is None else self._handle().home(role)
        how: Any = request.how or "replace"
        if request.alias and (request.roles or request.how):
            raise CallerError("An alias stands for another relationship: leave `roles` and `how` empty.")
        if how not in get_args(How):
            raise CallerError(f"`how` is {how!r}.{nearest(how, get_args(How))} Use one of: {', '.join(get_args(How))}.")
        if request.alias:
            await node.alias(request.relationship, request.alias, role)
        else:
            await node.relate(request.relationship, list(request.roles), role, how)
        return old.RoleIds()

    async def _stop(self, request: old.StopRequest, stream: Stream[Any, Any]) -> Message:
        pattern = request.roles_or_reason
        if not request.reason and not self._is_old_client(stream):
            return await self._current.stop(proto.StopRequest(reason=pattern))
        if not pattern:
            return await self._current.stop(proto.StopRequest(reason=request.reason))
        logger.info("asked to stop %s", printable(f"{pattern}: {request.reason}"[: service._TEXT_MAX]))
        return await self._apply("stop", pattern)

    def _node(self, name: str) -> NodeRole:
        handle = self._handle()
        if not name and len(handle.names) != 1:
            raise CallerError(f"Specify the node; there are {len(handle.names)}: {', '.join(handle.names)}.")
        return handle.node(name or handle.names[0])

    async def _apply(self, channel: str, pattern: str) -> Message:
        """Call a service of the node of each role that matches, and return those roles."""
        handle = self._handle()
        if is_pattern(pattern):
            infos = [info for name in handle.names for info in await handle.node(name).roles()]
            known = [info.role for info in infos if info.role.name != "node"]
            roles = [role for role in known if matches(pattern, role)]
            if not roles:
                raise UnknownRole(pattern, known)
        else:
            roles = [RoleId(pattern)]
        for role in roles:
            await getattr(handle.home(role), channel)(role)
        return old.RoleIds(list(roles))


async def _receive(stream: Stream[Any, Any]) -> Any:
    request = await stream.recv_message()
    if request is None:
        raise GRPCError(Status.INVALID_ARGUMENT, "The call has no request message.")
    return request


async def _answer(method: Callable[[Any, Any], Awaitable[Message]], stream: Stream[Any, Any]) -> None:
    request = await _receive(stream)
    with service._errors_as_statuses():
        reply = await method(request, stream)
    await stream.send_message(reply)


def _is_text(field: bytes) -> bool:
    return field.decode(errors="ignore").encode() == field


def _statuses(infos: list[RoleInfo], pattern: str) -> list[old.RoleStatusMessage]:
    return [
        old.RoleStatusMessage(info.role, info.class_, info.status, info.why, info.since_s)
        for info in infos
        if not pattern or matches(pattern, info.role)
    ]
