"""The client of the control service: `async with connect(address, secret=...) as client`.

The commands use it, and Python programs may; other languages call the same service, `protos/rolecall/v1/admin.proto`.
Import this module only where it is needed: grpclib and betterproto take a while to load.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import socket
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Container, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import Any, Final

import anyio
import msgspec
from grpclib.client import Channel
from grpclib.const import Status
from grpclib.exceptions import GRPCError, StreamTerminatedError

from rolecall.control.registry import RunEntry
from rolecall.control.service import CHECK_MOVE, DESCRIBE, PROOF_KEY, client_proof, node_proof
from rolecall.core.errors import ConfigError, DeadlineExceeded, RolecallError, nearest
from rolecall.core.ids import RoleId, is_pattern, matches
from rolecall.core.records import LogLine
from rolecall.engines.handle import CONDUCTOR, Credentials
from rolecall.wire.proto.rolecall.v1 import AdminStub, CallRequest, HelloReply, HelloRequest, LogsRequest, StopRequest
from rolecall.wire.transport.grpc import close_channel, open_channel, peer_certificate, send_revocations
from rolecall.wire.transport.identity import (
    ADMINISTRATORS,
    LinkRefused,
    PeerCertificate,
    TlsFiles,
    Unreachable,
    certified_name,
    new_nonce,
    tls_context,
)
from rolecall.wire.transport.sockets import describe_os_error, parse_address

HELLO_S: Final = 10.0
"""Timeout of the first call."""
_REQUEST_ERRORS: Final = frozenset(
    {Status.INVALID_ARGUMENT, Status.NOT_FOUND, Status.FAILED_PRECONDITION, Status.PERMISSION_DENIED}
)
"""Statuses of a request that would fail again."""

_FEW_NODES = 100
"""Up to so many nodes are all asked, dormant or not."""
_PEER_PAUSE_S: Final = 10.0


class RunUnavailable(RolecallError):
    """Raised when a run in a cluster has no conductor that takes commands. Only the `phase` "ended" is final."""

    def __init__(self, phase: str, text: str) -> None:
        super().__init__(text)
        self.phase: str = phase


class RunOverview(msgspec.Struct, frozen=True):
    """The lost nodes of a run with the reasons, and the nodes of its roles with start calls and main routines."""

    lost: dict[str, str] = {}
    started: dict[str, str] = {}
    mains: dict[str, str] = {}
    absent: list[str] = []
    """The nodes that have not joined; known at a conductor's address."""
    waiting: dict[str, str] = {}
    """The nodes that are linked but cannot join yet, and what each waits for."""


class Client:
    """A connection to the control service of a run or a node.

    Its methods raise `ConfigError` for a request that the service refuses, `DeadlineExceeded`, `Unreachable` when the
    connection ends, and `RolecallError` for any other error that a role raised.
    """

    def __init__(self, address: str, stub: AdminStub, hello: HelloReply) -> None:
        self.address, self._stub = address, stub
        self.nodes = list(hello.nodes)
        """The nodes that can be controlled."""
        self.application = hello.application or None
        """The name of the application that runs there, if one does."""
        self.is_conductor = hello.node == CONDUCTOR.home
        """Whether this is the address at which a run waits for its nodes."""

    async def call(
        self, role: str, channel: str, arguments: Mapping[str, Any] | None = None, *, timeout_s: float | None = None
    ) -> Any:
        """Call a service or task of a role in the name of its node; return the result as JSON data.

        The services of the role `<node>/node` manage the node. For a stream, the first item is returned.
        """
        async with aclosing(self.stream(role, channel, arguments, timeout_s=timeout_s)) as results:
            return await anext(results, None)

    async def stream(
        self, role: str, channel: str, arguments: Mapping[str, Any] | None = None, *, timeout_s: float | None = None
    ) -> AsyncGenerator[Any]:
        """Call any channel of a role as `call` does; yield the items of a stream, or the one result of another."""
        try:
            request = CallRequest(role=role, channel=channel, arguments=json.dumps(dict(arguments or {})))
        except TypeError as error:
            hint = "Give plain values, and a dict as in an application file for a struct or a RoleSpec"
            raise ConfigError(f"{role}.{channel}", f"an argument cannot be sent: {error}", hint=hint) from None
        with self._errors(f"{role}.{channel}", timeout_s):
            async for reply in self._stub.call(request, timeout=timeout_s):
                yield json.loads(reply.result)

    async def nodes_to_ask(self, pattern: str | None = None) -> list[str]:
        """Return the nodes. A large run's dormant nodes are included only if they match: a call would open them."""
        opened = await self.call(f"{self.nodes[0]}/node", "open_nodes") if len(self.nodes) > _FEW_NODES else None
        if opened is None:
            return self.nodes
        known = set(opened)
        return [node for node in self.nodes if node in known or (pattern is not None and matches(pattern, node))]

    async def roles(self, pattern: str) -> dict[RoleId, str]:
        """Return the node of each role that matches a pattern, excluding the management roles `<node>/node`.

        Raises:
            ConfigError: no role matches.
        """
        there: dict[RoleId, str] = {}
        if not is_pattern(pattern):
            role = RoleId(pattern)
            nodes = await self.nodes_to_ask(role.home)
            for node in sorted(nodes, key=lambda node: node != role.home):  # most are where they began
                there.update(await self.roles_on(node))
                if role in there:
                    break
            return {role: there.get(role, role.home)}
        for node in await self.nodes_to_ask(pattern.partition("/")[0]):
            there.update(await self.roles_on(node))
        found = {role: node for role, node in there.items() if role.name != "node" and matches(pattern, role)}
        if not found:
            raise ConfigError(f"roles {pattern!r}", f"no role matches.{nearest(pattern, there)}")
        return found

    async def roles_on(self, node: str) -> dict[RoleId, str]:
        """Return the roles on a node, including its management role, each mapped to the node."""
        return {RoleId(info["role"]): node for info in await self.call(f"{node}/node", "roles")}

    async def overview(self) -> RunOverview:
        """Return the lost nodes of the run and the roles that drive it. Empty for a node of `rolecall node`."""
        try:
            return msgspec.convert(await self.call("", DESCRIBE), RunOverview)
        except (RolecallError, msgspec.ValidationError) as error:
            if isinstance(error, Unreachable):
                raise
            return RunOverview()  # an earlier release

    async def move(self, role: str, to: str, timeout_s: float | None = None) -> dict[str, Any]:
        """Move a role to another node. Return `role`, its new `node`, and `pause_s`, the time it accepted no calls."""
        source = (await self.roles(role)).get(RoleId(role))
        if source is None:
            raise ConfigError(f"role {role!r}", "this is a pattern", hint="Name one role")
        return dict(await self.call(f"{source}/node", "move", {"role": role, "to": to, "timeout_s": timeout_s}))

    async def check_move(self, role: str, nodes: Sequence[str]) -> dict[str, str]:
        """Return those of some nodes on which a role would defeat `privacy=` or `secure=`, with the reasons."""
        try:
            return dict(await self.call("", CHECK_MOVE, {"role": role, "nodes": list(nodes)}))
        except ConfigError:
            return {}  # an earlier release

    async def plan_drain(self, node: str, to: Sequence[str] = ()) -> dict[RoleId, str]:
        """Return a target for each role of a node: that of `to`, or of all undrained nodes, with the fewest roles.

        Raises:
            ConfigError: there is no such target for a role, or it would defeat `privacy=` or `secure=` on each.
        """
        candidates = [name for name in to or await self.nodes_to_ask() if name != node]
        # A node that joins later is started when the first role comes.
        there = {name: await self.roles_on(name) if name in self.nodes else {} for name in candidates}
        leaving = [role for role in await self.roles_on(node) if role.name != "node"]
        if not to:  # a node that all its roles have left was drained, and may be switched off at any time
            homes = {role.home for roles in (leaving, *there.values()) for role in roles if role.name != "node"}
            there = {n: roles for n, roles in there.items() if n not in homes or any(r.name != "node" for r in roles)}
        if not there:
            problem = "there is no other node for its roles that has not been drained"
            raise ConfigError(f"node {node!r}", problem, hint="Name one with --to")
        counts = {name: len(found) for name, found in there.items()}
        plan = {}
        for role in leaving:
            exposed = await self.check_move(role, list(counts))
            if not (allowed := [name for name in counts if name not in exposed]):
                name, why = next(iter(exposed.items()))
                problem = f"{role} would weaken the privacy of the run on each target, such as {name}: {why}"
                hint = "Name a spare node with --to, or use `rolecall move`"
                raise ConfigError(f"node {node!r}", problem, hint=hint)
            plan[role] = min(allowed, key=counts.__getitem__)
            counts[plan[role]] += 1
        return plan

    async def pause_run(self) -> list[str]:
        """Pause the roles that have a start call or a main routine, each at its next safe point; return them.

        The other roles only answer calls, so they become idle. Pausing them too would block a round halfway.
        """
        overview, statuses = await self._read_drivers()
        paused = []

        async def pause(role: str, node: str, timeout_s: float | None) -> None:
            # A peer's handler may be waiting for a peer that is already paused, which holds it just as well.
            with anyio.move_on_after(timeout_s):
                await self.call(f"{node}/node", "pause", {"role": role})
                paused.append(role)

        # First the start calls: their current round may need the roles with main routines.
        for drivers, timeout_s in ((overview.started, None), (overview.mains, _PEER_PAUSE_S)):
            ready = {role: node for role, node in drivers.items() if statuses.pop(role, None) == "ready"}
            outcomes = await asyncio.gather(
                *(pause(*place, timeout_s) for place in ready.items()), return_exceptions=True
            )
            for error in filter(None, outcomes):
                raise error
        return sorted(paused)

    async def resume_run(self) -> list[str]:
        """Resume the roles that `pause_run` has paused; return them."""
        overview, statuses = await self._read_drivers()
        paused = {
            role: node for role, node in (overview.mains | overview.started).items() if statuses.get(role) == "paused"
        }
        for role, node in paused.items():
            await self.call(f"{node}/node", "resume", {"role": role})
        return sorted(paused)

    async def is_paused(self) -> bool:
        """Return whether a role that has a start call or a main routine is paused."""
        _, statuses = await self._read_drivers()
        return "paused" in statuses.values()

    async def _read_drivers(self) -> tuple[RunOverview, dict[str, str]]:
        """Return the overview, and the status of each role that has a start call or a main routine."""
        overview = await self.overview()
        drivers = overview.mains | overview.started
        listed = [info for node in set(drivers.values()) for info in await self.call(f"{node}/node", "roles")]
        return overview, {info["role"]: info["status"] for info in listed if info["role"] in drivers}

    async def stop(self, reason: str = "") -> None:
        """Stop the node or run."""
        with self._errors("stop"):
            await self._stub.stop(StopRequest(reason=reason))

    async def send_revocations(self, content: bytes) -> None:
        """Give a node or a conductor the contents of the authority's `ca.crl`."""
        with self._errors("revoke", HELLO_S):
            await send_revocations(self._stub.channel, content, HELLO_S)

    async def logs(
        self, source: str = "", level: str = "info", *, past: int = 100, follow: bool = False
    ) -> AsyncGenerator[LogLine]:
        """Yield the last lines of the log, and with `follow` later ones; their time is in seconds since 1970."""
        with self._errors("logs"):
            async for line in self._stub.logs(LogsRequest(source=source, level=level, past=past, follow=follow)):
                yield LogLine(line.time_s, line.level, line.source, line.text)

    @contextmanager
    def _errors(self, called: str, timeout_s: float | None = None) -> Iterator[None]:
        """Raise errors of gRPC as those of rolecall."""
        try:
            yield
        except GRPCError as error:
            text = error.message or error.status.name
            if error.status in _REQUEST_ERRORS:
                raise ConfigError.rebuilt(text, {}) from None
            if error.status is Status.DEADLINE_EXCEEDED:
                late = DeadlineExceeded(called, timeout_s) if timeout_s and not error.message else None
                raise late or DeadlineExceeded.rebuilt(text, {}) from None
            raise RolecallError(text) from None
        except TimeoutError:
            raise DeadlineExceeded(called, timeout_s or 0) from None
        except (StreamTerminatedError, OSError) as error:
            raise Unreachable(self.address, 1, f"the connection ended: {error}") from None


@asynccontextmanager
async def connect(
    address: str,
    *,
    secret: bytes | None = None,
    tls: ssl.SSLContext | None = None,
    timeout_s: float = HELLO_S,
    revoked: Container[int] = (),
) -> AsyncIterator[Client]:
    """Connect to the control service at `address`.

    Raises:
        Unreachable: nothing answers there within `timeout_s`.
        LinkRefused: it has another secret, or a certificate that is not its own or whose serial number is `revoked`.
    """
    host, port = parse_address(address)
    channel = open_channel(host, port, tls, uses_proxy=True)
    try:
        nonce = new_nonce()
        hello = await _hello(address, channel, nonce, timeout_s)
        if tls is not None:
            certificate = peer_certificate(channel)
            if certificate is None or certified_name(certificate) != hello.node:
                problem = f"it claims to be node {hello.node!r}, but its certificate has another name"
                raise LinkRefused(address, "certificate", problem)
            if (shown := PeerCertificate.of(certificate)).serial in revoked:
                raise LinkRefused(address, "certificate", f"{shown} has been revoked")
        metadata = {}
        if secret is not None:
            if not hmac.compare_digest(hello.proof, node_proof(secret, nonce)):
                problem = f"node {hello.node!r} has another secret: it belongs to another run"
                raise LinkRefused(address, "secret", problem)
            metadata[PROOF_KEY] = client_proof(secret, hello.nonce)
        yield Client(address, AdminStub(channel, metadata=metadata), hello)
    finally:
        close_channel(channel)


async def _hello(address: str, channel: Channel, nonce: bytes, timeout_s: float) -> HelloReply:
    try:
        return await AdminStub(channel, timeout=timeout_s).hello(HelloRequest(nonce=nonce))
    except ssl.SSLCertVerificationError as error:
        problem = f"the certificate of the remote node is not acceptable: {error.verify_message}"
        raise LinkRefused(address, "certificate", problem) from None
    except GRPCError as error:
        if error.status is Status.UNIMPLEMENTED:
            hint = "Give the address of a `rolecall node`, or that in --listen of a `rolecall run` with such nodes"
            raise ConfigError(address, "the server there takes no commands", hint=hint) from None
        raise ConfigError(address, error.message or error.status.name) from None
    except OSError as error:
        raise Unreachable(address, 1, describe_os_error(error), is_unknown=isinstance(error, socket.gaierror)) from None
    except StreamTerminatedError as error:
        raise Unreachable(address, 1, str(error) or type(error).__name__) from None


@asynccontextmanager
async def connect_to_entry(entry: RunEntry) -> AsyncIterator[Client]:
    """Connect to a run or a node of this machine."""
    async with connect(entry.address, secret=entry.secret) as client:
        yield client


@asynccontextmanager
async def connect_to_node(address: str, credentials: Credentials) -> AsyncIterator[Client]:
    """Connect to a node or a conductor, with its secret, or with a certificate of `manager` or `conductor`."""
    parse_address(address)
    secret = await asyncio.to_thread(credentials.secret)
    tls, revoked = await asyncio.to_thread(_load_tls, credentials) if credentials.certs is not None else (None, ())
    if secret is None and tls is None:
        hint = "Pass --certs DIR (with manager.pem or conductor.pem) or --secret-file FILE"
        raise ConfigError(address, "this node requires a certificate or a secret", hint=hint)
    async with connect(address, secret=secret, tls=tls, revoked=revoked) as client:
        yield client


def _load_tls(credentials: Credentials) -> tuple[ssl.SSLContext, Container[int]]:
    """Return the TLS settings of an administrator, and the revoked serial numbers."""
    from rolecall.wire.transport.certificates import check_own_certificate, load_certificate
    from rolecall.wire.transport.revocations import RevocationList

    assert credentials.certs is not None
    present = [name for name in reversed(ADMINISTRATORS) if (credentials.certs / f"{name}.pem").exists()]
    if not present:
        missing = " nor ".join(f"{name}.pem" for name in ADMINISTRATORS)
        raise ConfigError(
            str(credentials.certs), f"there is neither {missing}", hint="Run `rolecall certs issue manager`"
        )
    # The authority's directory also has the certificates that it signed for keys elsewhere.
    name = next((name for name in present if (credentials.certs / f"{name}.key").exists()), present[0])
    files = TlsFiles.in_directory(credentials.certs, name)
    check_own_certificate(files, name)
    return tls_context(files), RevocationList.load(files.revocation_file, load_certificate(files.authority)).revoked
