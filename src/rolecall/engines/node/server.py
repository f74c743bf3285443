"""A node that somebody started: it serves the application of one conductor after the other."""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.importing import ImportPolicy
from rolecall.app.node_role import NodeRole
from rolecall.core.errors import RolecallError, summary_of
from rolecall.core.site_policy import get_site_policy
from rolecall.engines.code.store import CodeStore
from rolecall.engines.handle import CONDUCTOR, LIMITS, ControlHandle, Credentials
from rolecall.engines.node.agent import Agent, managed_by
from rolecall.engines.node.audit import Audit, log_event
from rolecall.engines.node.private_agent import PrivateAgent
from rolecall.engines.node.site_agent import SiteAgent
from rolecall.runtime.hosting.context import NodeOptions
from rolecall.runtime.hosting.event_loop import Watchdog
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.endpoints import RoleProxy
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.transport.identity import LinkRefused, certified_name, printable
from rolecall.wire.transport.sockets import format_address, parse_address

if TYPE_CHECKING:
    from grpclib.events import RecvRequest

    from rolecall.wire.transport.grpc import Servable

logger = logging.getLogger(__name__)

PACKAGES = ("rolecall.architectures", "rolecall.learn")
"""What any application may have imported."""
JOIN_PAUSE_S = 1.0
"""How long a node waits before it tries again to reach a conductor that is not there (yet)."""
MAX_PAUSE_S = 10.0
"""The longest pause after refusals; well below the time for which the next run waits for its nodes."""


def lengthen_pause(pause_s: float) -> float:
    """Return the pause after one more failure."""
    return min(max(2 * pause_s, JOIN_PAUSE_S), MAX_PAUSE_S)


class NodeServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """What the operator of a node says.

    `listen` is where it listens, `join` where a conductor does (`host:port`); one of them at least. `advertise` is
    where others reach it, if not there. `packages` are those an application may have imported besides `PACKAGES`.
    `audit` is the file of the audit log, `files` the directory where elements may be saved and restored. With
    `code`, the directory of a `CodeStore`, it accepts code and serves one application: modules cannot be unloaded.
    """

    name: str
    listen: str | None = None
    advertise: str | None = None
    join: str | None = None
    access: Credentials = Credentials()
    packages: tuple[str, ...] = ()
    limits: LinkLimits = LIMITS
    audit: Path | None = None
    files: Path | None = None
    code: Path | None = None

    def make_policy(self) -> ImportPolicy:
        """Return what applications may import, and where they may save."""
        files = str(self.files.resolve()) if self.files is not None else None
        return ImportPolicy((*PACKAGES, *self.packages), strict=True, files=files)


class _SiteNode(Node):
    __slots__ = ()

    def count_error(self, label: str, error: Exception) -> None:
        """Tell the operator of the first error of each handler, which otherwise only its caller sees."""
        if label not in self.errors:
            logger.warning("%s raised %s", label, printable(summary_of(error)))
        super().count_error(label, error)


Admin: TypeAlias = (
    "Callable[[ControlHandle], tuple[Sequence[Servable], Callable[[RecvRequest], Coroutine[Any, Any, None]] | None]]"
)
"""Makes the administrative services of one life of a node, and what looks at each request for them."""


class NodeServer:
    """Serves one application after another, each in a life of its own: a new incarnation that knows no former roles.

    `on_listening` is called once, with the address (None if it does not listen); `admin` at the beginning of each life,
    for what else is to be served where the node listens.
    """

    def __init__(
        self,
        config: NodeServerConfig,
        on_listening: Callable[[str | None], None],
        admin: Admin = lambda management: ((), None),
    ) -> None:
        self._config, self._on_listening, self._admin = config, on_listening, admin
        self._address = parse_address(config.listen) if config.listen is not None else None
        if config.join is not None:
            parse_address(config.join)
        self._tls, self._secret = config.access.tls(config.name), config.access.secret()
        self._policy = config.make_policy()
        self._store = CodeStore(config.code) if config.code is not None else None
        self._announced = False
        self._audit: Audit | None = None
        self._pause_s = 0.0
        """The pause before the next attempt to join, which grows while conductors turn this node away."""

    async def serve(self, stop: anyio.Event) -> None:
        """Serve until `stop` is set; what runs here then is stopped.

        Raises:
            ConfigError: it cannot listen there, or may not, or the audit log cannot be written.
        """
        if self._config.audit is not None:
            self._audit = await anyio.to_thread.run_sync(Audit, self._config.audit, self._config.name)
        path = list(sys.path)
        try:
            while not stop.is_set():
                agent = await self._live(stop)
                sys.path[:] = path
                if agent.is_used and self._store is not None:
                    return
                self._pause_s = 0.0 if agent.is_wanted else lengthen_pause(self._pause_s)
                del agent
        finally:
            if self._audit is not None:
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(self._audit.close)

    def _write(self, event: str, **what: Any) -> None:
        log_event(self._config.name, event, what)
        if self._audit is not None:
            self._audit.write(event, **what)

    async def _live(self, stop: anyio.Event) -> SiteAgent:
        """Serve one conductor, from before it comes until it is gone; return the agent of that life."""
        config, over = self._config, anyio.Event()

        def lost(peer: str, why: str) -> None:
            if peer == CONDUCTOR.home:
                over.set()
            self._write("leave", who=peer, why=why)

        def joined(peer: str) -> None:
            self._write("join", who=peer)

        options = NodeOptions(role_relationships={NATIVE: {"manager": managed_by(CONDUCTOR, {})}})
        kind = PrivateAgent if get_site_policy().is_private else SiteAgent
        native = (kind, {"conductor": CONDUCTOR, "policy": self._policy, "store": self._store, "leave": over.set})
        async with _SiteNode(config.name, options=options, native=native) as node:
            agent = cast(SiteAgent, node.native.role)
            node.auditor = self._write
            services, check_request = self._admin(self._management(node, agent, stop))
            async with NodeNetwork(
                node,
                secret=self._secret,
                tls=self._tls,
                on_lost=lost,
                limits=config.limits,
                on_joined=joined,
                on_refused=lambda remote, why: self._write("deny", who=remote, why=why),
                on_unknown=agent.reach,
                services=services,
                check_request=None if check_request is None else partial(self._check_command, check_request),
            ) as links:
                agent.links = links
                links.network.bind(CONDUCTOR, CONDUCTOR.home, listed=False)
                await self._listen(links)
                address = links.manager.me.address
                self._write("begin", incarnation=node.incarnation, address=address, join=config.join)
                with Watchdog(lambda blockage: node.log("warning", blockage.task, str(blockage))):
                    await self._wait(links, stop, over)
                if agent.is_withdrawn:
                    await links.manager.close("its operator has withdrawn the approval of the code")
        self._write("end", incarnation=node.incarnation, why="the node is stopped" if stop.is_set() else None)
        return agent

    async def _check_command(self, check: Callable[[RecvRequest], Awaitable[None]], request: RecvRequest) -> None:
        """Record who sends a command to the node's address, since the node carries it out in its own name."""
        await check(request)
        service, _, command = request.method_name.rpartition("/")
        if service == "/rolecall.v1.Admin" and command != "Hello":
            address = format_address(*(request.peer.addr() or ("unknown", 0))[:2])
            certificate = request.peer.cert()
            who = certified_name(certificate) if certificate is not None else address
            self._write("command", who=who, address=address, what=command.lower())

    def _management(self, node: Node, agent: Agent, stop: anyio.Event) -> ControlHandle:
        """Return what manages this node alone, in its own name."""
        own = cast(NodeRole, RoleProxy(node.native, node.native_id, NodeRole))
        return ControlHandle(
            lambda: agent.application,
            lambda: [node.name],
            lambda name: own,
            observers=node.observers,
            stop=stop,
            audit=self._write,
            clock=lambda: node.time_s,
        )

    async def _listen(self, links: NodeNetwork) -> None:
        address = None
        if self._address is not None:
            address = await links.manager.listen(*self._address, advertise=self._config.advertise)
            self._address = parse_address(address)  # the port that was chosen is kept
        if not self._announced:
            self._announced = True
            self._on_listening(address)

    async def _wait(self, links: NodeNetwork, stop: anyio.Event, over: anyio.Event) -> None:
        """Wait until the conductor has come and gone, or this node is stopped."""
        async with anyio.create_task_group() as tasks:

            async def until(event: anyio.Event) -> None:
                await event.wait()
                tasks.cancel_scope.cancel()

            tasks.start_soon(until, stop)
            tasks.start_soon(until, over)
            if self._config.join is not None:
                tasks.start_soon(self._join, links, self._config.join)

    async def _join(self, links: NodeNetwork, address: str) -> None:
        """Dial the conductor whenever there is none: this life outlasts one that finds the node occupied."""
        said = ""
        await anyio.sleep(self._pause_s)
        while True:
            if CONDUCTOR.home not in links.manager.links:
                try:
                    await links.manager.dial(address, CONDUCTOR.home)
                except RolecallError as error:
                    is_refused = isinstance(error, LinkRefused)
                    self._pause_s = lengthen_pause(self._pause_s) if is_refused else 0.0
                    if str(error) != said:  # the same again and again is said once
                        said = str(error)
                        if is_refused:
                            self._write("deny", who=address, why=said)
                        else:
                            logger.info("%s: no conductor yet: %s", self._config.name, said)
            await anyio.sleep(max(self._pause_s, JOIN_PAUSE_S))
