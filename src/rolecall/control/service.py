"""The control service of a node or a run, `protos/rolecall/v1/admin.proto`: who may call it, and its methods.

Import this module only where it is needed: grpclib and betterproto take a while to load.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import partial
from typing import Any, Final

import msgspec
from grpclib.const import Handler, Status
from grpclib.events import RecvRequest
from grpclib.exceptions import GRPCError

from rolecall import __version__
from rolecall.app.structure import calls
from rolecall.control.log import LogBuffer
from rolecall.core import errors
from rolecall.core.deprecation import load_adapter
from rolecall.core.disclosure import withhold_message
from rolecall.core.error_summary import summarize_for_others
from rolecall.core.ids import RoleId
from rolecall.core.site_policy import get_site_policy
from rolecall.engines.handle import ControlHandle
from rolecall.engines.node.output import LEVELS
from rolecall.engines.node.private_rules import refuse, require_command
from rolecall.wire.proto.rolecall import v1 as proto
from rolecall.wire.serialization.inspection import as_json
from rolecall.wire.transport.identity import ADMINISTRATORS, certified_name, new_nonce, printable
from rolecall.wire.transport.sockets import format_address

logger = logging.getLogger(__name__)

PROOF_KEY: Final = "rolecall-proof"
DESCRIBE: Final = "describe"
CHECK_MOVE: Final = "check_move"
_PREFIX: Final = "/rolecall.v1.Admin/"
_HELLO: Final = f"{_PREFIX}Hello"
_PRIVATE_ROUTES: Final = ("Hello", "Call", "Stream", "Stop", "Status", "Assign", "Pause", "Resume", "Relate")
"""What a private node serves at its address."""
_NONCE_BYTES_MAX: Final = 64
_TEXT_MAX: Final = 4_000
_PAST_MAX: Final = 10_000
_STATUSES: Final[tuple[tuple[type[Exception], Status], ...]] = (
    (TimeoutError, Status.DEADLINE_EXCEEDED),  # `DeadlineExceeded` among them
    (errors.NotAllowed, Status.PERMISSION_DENIED),
    (errors.UnknownRole, Status.NOT_FOUND),
    (errors.NotAChannel, Status.NOT_FOUND),
    (errors.LifecycleError, Status.FAILED_PRECONDITION),
    (errors.CallerError, Status.INVALID_ARGUMENT),
    (errors.RoleLost, Status.UNAVAILABLE),
)


def node_proof(secret: bytes, nonce: bytes) -> bytes:
    """Return the proof by which a node shows a client that it knows the secret."""
    return hmac.digest(secret, b"rolecall admin node" + nonce, hashlib.sha256)


def client_proof(secret: bytes, nonce: bytes) -> str:
    """Return the proof that a client sends with every call but Hello."""
    return hmac.digest(secret, b"rolecall admin client" + nonce, hashlib.sha256).hex()


class Admission:
    """Admits callers that know the secret, where there is one, and over TLS have the certificate of an administrator.

    Give `check` to grpclib as a listener of `RecvRequest`. `on_refused` is called with the caller's address and the
    reason.
    """

    def __init__(self, secret: bytes | None, on_refused: Callable[[str, str], None] = lambda who, why: None) -> None:
        self.secret, self.nonce, self._on_refused = secret, new_nonce(), on_refused
        self.nonces = [self.nonce]
        """The nonces that have been handed out; a proof may be made with any of them."""

    def is_proof(self, given: object, nonce: bytes) -> bool:
        """Return whether `given` proves knowledge of the secret with a nonce."""
        if self.secret is None or not isinstance(given, str):
            return False
        return hmac.compare_digest(given.encode(), client_proof(self.secret, nonce).encode())

    async def check(self, request: RecvRequest) -> None:
        """Raise `GRPCError` for a call that is not admitted."""
        if not request.method_name.startswith(_PREFIX) or request.method_name == _HELLO:
            return
        certificate = request.peer.cert()
        if certificate is not None and (name := certified_name(certificate)) not in ADMINISTRATORS:
            allowed = " or ".join(ADMINISTRATORS)
            why = f"The certificate of {name!r} is not accepted by this service; use that of {allowed}."
            self._refuse(request, Status.PERMISSION_DENIED, why)
        given = request.metadata.get(PROOF_KEY, "")
        if self.secret is not None and not any(self.is_proof(given, nonce) for nonce in self.nonces):
            why = f"The call has no valid {PROOF_KEY!r} in its metadata: see HelloReply.nonce."
            self._refuse(request, Status.UNAUTHENTICATED, why)

    def _refuse(self, request: RecvRequest, status: Status, why: str) -> None:
        host, port = (request.peer.addr() or ("unknown", 0))[:2]
        self._on_refused(format_address(host, port), why)
        raise GRPCError(status, why)


class ControlService(proto.AdminBase):
    """Serves the nodes of `handle()`, which is another one after a node has restarted, under the name `name`.

    On a private site, only the service that `is_local`, on the operator's loopback port, answers everything.
    """

    def __init__(
        self,
        name: str,
        handle: Callable[[], ControlHandle],
        log: LogBuffer,
        admission: Admission,
        *,
        is_local: bool = False,
    ) -> None:
        self._is_restricted = get_site_policy().is_private and not is_local
        self._name, self._handle, self._log, self._admission = name, handle, log, admission

    def __mapping__(self) -> dict[str, Handler]:
        """Return today's routes with those of the first release; Hello, Call and Stop serve both."""
        old: dict[str, Handler] = load_adapter("admin:LegacyRoutes")(self).handlers()
        routes = super().__mapping__() | old
        if self._is_restricted:
            return {path: each._replace(func=partial(self._restrict, path, each)) for path, each in routes.items()}
        return routes

    async def _restrict(self, path: str, handler: Handler, stream: Any) -> None:
        """Serve a remote request to a private node."""
        try:
            with _errors_as_statuses():
                if (route := path.removeprefix(_PREFIX)) not in _PRIVATE_ROUTES:
                    raise refuse(self._name, f"the remote command {route.lower()!r}")
                await handler.func(stream)
        except GRPCError as error:
            cause = error.__cause__ or error
            if error.status is Status.PERMISSION_DENIED:
                host, port = (stream.peer.addr() or ("unknown", 0))[:2]
                self._handle().audit("deny", who=format_address(host, port), why=error.message)
                raise GRPCError(error.status, withhold_message(cause)[:_TEXT_MAX]) from None
            raise GRPCError(error.status, summarize_for_others(cause)[:_TEXT_MAX]) from None

    async def hello(self, hello_request: proto.HelloRequest) -> proto.HelloReply:
        """Identify the node or run."""
        if len(hello_request.nonce) > _NONCE_BYTES_MAX:
            raise GRPCError(Status.INVALID_ARGUMENT, f"A nonce has {_NONCE_BYTES_MAX} bytes at most.")
        handle, secret = self._handle(), self._admission.secret
        return proto.HelloReply(
            node=self._name,
            release=__version__,
            nonce=self._admission.nonce,
            proof=node_proof(secret, hello_request.nonce) if secret is not None else b"",
            nodes=handle.names,
            application=handle.application or "",
        )

    async def call(self, call_request: proto.CallRequest) -> AsyncIterator[proto.CallReply]:
        """Call a channel of a role, and send its result or its items. Without a role, answer for the run."""
        with _errors_as_statuses():
            if not call_request.role and call_request.channel == DESCRIBE:
                yield proto.CallReply(result=json.dumps(_describe(self._handle())))
                return
            if not call_request.role and call_request.channel == CHECK_MOVE:
                yield proto.CallReply(result=json.dumps(_check_move(self._handle(), call_request.arguments)))
                return
            role, arguments = RoleId(call_request.role), _arguments(call_request.arguments)
            if self._is_restricted:
                require_command(self._name, role, call_request.channel)
            handle = self._handle()
            if role.name == "node" and call_request.channel == "open_nodes" and handle.dormant:  # of all hosts
                yield proto.CallReply(result=json.dumps([name for name in handle.names if name not in handle.dormant]))
                return
            home = handle.home(role)
            async with aclosing(home.read(role, call_request.channel, arguments)) as items:
                async for item in items:
                    yield proto.CallReply(result=json.dumps(as_json(item)))

    async def logs(self, logs_request: proto.LogsRequest) -> AsyncIterator[proto.LogLine]:
        """Send past lines of the log, and follow it."""
        with _errors_as_statuses():
            level = logs_request.level or "info"
            if level not in LEVELS:
                raise errors.CallerError(
                    f"There is no level {level!r}.{errors.nearest(level, LEVELS)} Levels: {', '.join(LEVELS)}."
                )
            past = min(logs_request.past, _PAST_MAX)
            async for line in self._log.read(logs_request.source, level, past=past, follow=logs_request.follow):
                yield proto.LogLine(time_s=line.time_s, level=line.level, source=line.source, text=line.text)

    async def stop(self, stop_request: proto.StopRequest) -> proto.StopReply:
        """Stop the node or run."""
        reason = printable(stop_request.reason[:_TEXT_MAX])
        logger.info("%s: asked to stop%s", self._name, f": {reason}" if reason else "")
        self._handle().stop.set()
        return proto.StopReply()


def _describe(handle: ControlHandle) -> dict[str, Any]:
    """Return the fields of a `RunOverview`."""
    if handle.app is None or handle.places is None:
        return {"lost": {}, "started": {}, "mains": {}}
    called = {call.role for call in calls(handle.app)}
    started = {role: node for node, roles in handle.places.roles.items() for role in roles if role in called}
    lost = {node: why for node, why in handle.lost.items() if node not in handle.waiting}  # those have come back
    return {"lost": lost, "started": started, "mains": dict(handle.places.mains), "waiting": dict(handle.waiting)}


class _ProposedMove(msgspec.Struct, forbid_unknown_fields=True):
    role: str
    nodes: list[str]


def _check_move(handle: ControlHandle, arguments: str) -> dict[str, str]:
    """Return those of some nodes on which a role would defeat `privacy` or `secure`, with the reasons."""
    try:
        move = msgspec.convert(_arguments(arguments), _ProposedMove)
    except msgspec.ValidationError as error:
        raise errors.CallerError(f"{CHECK_MOVE} takes a `role` and a list of `nodes`: {error}.") from None
    if handle.targets is None:
        return {}
    return {node: why for node in move.nodes if (why := handle.targets.why_exposed(RoleId(move.role), node))}


@contextmanager
def _errors_as_statuses() -> Iterator[None]:
    try:
        yield
    except GRPCError:
        raise
    except Exception as error:
        status = next((status for kind, status in _STATUSES if isinstance(error, kind)), Status.ABORTED)
        text = errors.message_of(error) if isinstance(error, errors.RolecallError) else errors.summary_of(error)
        raise GRPCError(status, text[:_TEXT_MAX]) from error


def _arguments(text: str) -> dict[str, Any]:
    try:
        found = json.loads(text) if text else {}
    except ValueError as error:
        raise errors.CallerError(f"The arguments are not valid JSON: {error}.") from None
    if not isinstance(found, dict):
        raise errors.CallerError(f"The arguments must be a JSON object, but they are a {type(found).__name__}.")
    return found
