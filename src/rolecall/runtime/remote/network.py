"""The network of one node: the roles on other nodes, and the links that are made to reach them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from rolecall.core.errors import NodeLost, RolecallError, RoleLost
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.directory import LocalNode
from rolecall.runtime.remote.relinking import Relinker
from rolecall.runtime.remote.roles import RemoteRole
from rolecall.runtime.remote.sending import PeerLinks, Wire
from rolecall.runtime.remote.server import PeerRequestServer
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import PROTOCOL_VIOLATION, Link
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport.identity import LinkRefused, NodeIdentity, TlsFiles, Unreachable

if TYPE_CHECKING:
    from grpclib.events import RecvRequest

    from rolecall.wire.transport.grpc import Servable

GONE_CODES: Final = frozenset({"fenced", "forgotten", "restarted"})
"""Refusals by which the node that is meant is lost; any other may come from somebody else at that address."""


class RemoteNodes(PeerLinks):
    """The roles on other nodes; takes the frames of their nodes."""

    __slots__ = ("_heard", "_servers", "awaited", "manager", "roles")

    def __init__(self, node: LocalNode, reach: Callable[[str], bool] = lambda peer: False) -> None:
        super().__init__(node, reach)
        self.roles: dict[RoleId, RemoteRole] = {}
        self.awaited: set[RoleId] = set()
        """The lost roles of nodes that may return; see `Relinker`."""
        self._servers: dict[str, PeerRequestServer] = {}
        self._heard: asyncio.Future[None] | None = None
        self.manager: LinkManager | None = None

    def transfer_s(self, roles: Iterable[RoleId]) -> float:
        """Return when a handshake or a transfer with the node of any of these roles last made progress."""
        if self.manager is None:
            return -inf
        peers = {remote.home for role in roles if (remote := self.roles.get(role)) is not None}
        if any(peer in self._links and not isinstance(self._links[peer], Link) for peer in peers):
            peers.update(self.manager.links)  # relayed messages take another link
        return max(map(self.manager.transfer_s, peers), default=-inf)

    # ------------------------------------------------------------------------------------------ who is where

    def bind(self, role: RoleId, home: str, *, listed: bool = True) -> None:
        """Bind a role to another node; patterns match it only if it is `listed`."""
        self.awaited.discard(role)
        known = self.roles.get(role)
        if known is None or known.home != home:  # else calls are under way, which end with it
            remote = self.roles[role] = RemoteRole(self, role, home, listed=listed)
            self.node.directory.add_remote(remote)
        self._has_come(role)

    def _has_come(self, role: RoleId) -> None:
        """Go on with the messages that have waited for a role to be on another node."""
        for repeat in self._bound_wanted.pop(role, {}).values():
            repeat()

    def unbind(self, role: RoleId, error: RoleLost) -> None:
        """Remove the binding of a role that has ended; calls to it fail with the error."""
        self.awaited.discard(role)
        remote = self.roles.pop(role, None)
        if remote is not None:
            remote.mark_lost(error)
            self.node.directory.remove_remote(remote, error)
            if self._heard is not None and not self._heard.done():
                self._heard.set_result(None)

    async def turn(self, role: RoleId, to: str) -> None:
        """Learn that a role has moved; return when messages, and its events, come and go where it is now.

        Events for it are kept until it subscribes again from there.
        """
        for instance in self.node.directory:
            instance.hold_events(role)
        remote = self.roles.get(role)
        if remote is not None and remote.home != to:
            turned = remote.turn(to)
            self._has_come(role)
            await turned
        elif remote is None and to != self.node.name:
            self.bind(role, to)
        await self.subscribed()

    def partners(self, role: RoleId) -> list[str]:
        """Return the nodes that exchange events with a role of this node."""
        sources = [remote.home for remote in self.roles.values() if remote.is_heard_by(role)]
        return list(dict.fromkeys((*sources, *(peer for peer, server in self._servers.items() if server.hears(role)))))

    async def unheard(self, subscriber: RoleId) -> None:
        """Wait until no events for a role that has left are under way to this node."""
        self.turning += 1
        try:
            while any(remote.is_heard_by(subscriber) for remote in self.roles.values()):
                self._heard = asyncio.get_running_loop().create_future()
                await self._heard
        finally:
            self.turning -= 1

    def check(self, role: RoleId) -> None:
        if self._heard is not None and not self._heard.done():
            self._heard.set_result(None)
        if (remote := self.roles.get(role)) is not None:
            remote.check()

    def localize(self, role: RoleId) -> None:
        self.node.directory.localize(self.roles.pop(role))

    def join(self, peer: str, link: Wire) -> None:
        """Use a link to a node; what it sends is taken from now on."""
        self._links[peer] = link
        server = self._servers[peer] = PeerRequestServer(self, peer)
        self._send_waiting(peer, link)
        link.on_frame = server.receive

    def leave(self, peer: str, why: str) -> None:
        """Mark a node and all its roles as lost."""
        self._unlink(peer)
        server = self._servers.pop(peer, None)
        with self.node.directory.bulk():
            for role, remote in list(self.roles.items()):
                if remote.leave(peer, why):
                    self.unbind(role, NodeLost(role, why, "none"))
        if server is not None:
            server.close()


# --------------------------------------------------------------------------------------------------------------- links


class LinkedNode(LocalNode, Protocol):
    """A node that gets a network."""

    incarnation: int
    network: RemoteNodes | None

    def spawn(self, function: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Start a task of the node."""


class NodeNetwork:
    """The links of one node, made when the first message needs them; use it as an async context manager.

    `on_joined` is called with the name of each node there is a new link to, `on_lost` with the name and the reason
    when a link is lost; the roles over there are lost by then. `on_unknown` is called with the name of a node there is
    something to send to, and that cannot be dialled; it says whether it finds a way. `on_refused` is called with where
    somebody was who wanted a link and got none, and why. `services`, `check_request` and `on_silence` are the
    exchange's.
    """

    __slots__ = ("_contacts", "_node", "_relinker", "manager", "network", "on_joined", "on_lost", "on_unknown")

    def __init__(
        self,
        node: LinkedNode,
        *,
        secret: bytes | None = None,
        tls: TlsFiles | None = None,
        on_joined: Callable[[str], None] = lambda peer: None,
        on_lost: Callable[[str, str], None] = lambda peer, why: None,
        limits: LinkLimits | None = None,
        on_unknown: Callable[[str], bool] = lambda peer: False,
        on_refused: Callable[[str, str], None] = lambda remote, why: None,
        on_silence: Callable[[Link, float, bool], None] = lambda link, silent_s, is_over: None,
        services: Sequence[Servable] = (),
        check_request: Callable[[RecvRequest], Coroutine[Any, Any, None]] | None = None,
    ) -> None:
        self._node, self.on_joined, self.on_lost, self.on_unknown = node, on_joined, on_lost, on_unknown
        self._contacts: dict[str, str] = {}
        self._relinker: Relinker | None = None
        self.network = node.network = RemoteNodes(node, self._reach)
        self.manager = self.network.manager = LinkManager(
            NodeIdentity(node.name, node.incarnation),
            secret=secret, tls=tls, on_link=self._linked, on_lost=self._cut_off, limits=limits,
            services=services, check_request=check_request, on_refused=on_refused, on_silence=on_silence,
        )  # fmt: skip

    async def __aenter__(self) -> Self:
        await self.manager.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.manager.__aexit__(kind, error, trace)

    def add_contacts(self, contacts: Mapping[str, str]) -> None:
        """Take note of where nodes listen; a link is made when there is something to send."""
        self._contacts.update(contacts)

    @property
    def contacts(self) -> dict[str, str]:
        """Where nodes listen, as far as it is known here: what others said, and what those linked with say."""
        linked = {name: link.peer.address for name, link in self.manager.links.items()}
        return {**self._contacts, **{name: at for name, at in linked.items() if at is not None}}

    def disconnect(self, peer: str, why: str) -> None:
        """Take a node for lost, and have no more to do with it."""
        self._contacts.pop(peer, None)
        if self._relinker is not None:
            self._relinker.cancel(peer)
        link = self.manager.links.get(peer)
        if link is not None:
            link.close(why)
        self.network.leave(peer, why)

    # ------------------------------------------------------------------------------------------ what happens

    def _reach(self, peer: str) -> bool:
        address = self._contacts.get(peer)
        if address is None:
            return self.on_unknown(peer)

        self._node.spawn(partial(self._make_link, peer, address), f"dial {peer}")
        return True

    async def dial(self, peer: str, address: str) -> None:
        """Make a link to a node; raise `RolecallError` after the first attempt if nobody takes the connection."""
        await self._dial(peer, address, attempts=1, go_on=lambda error: error.is_busy)

    async def _make_link(self, peer: str, address: str) -> None:
        """Make a link to a node; go another way where its address leads nowhere, or be patient if there is none."""
        try:
            await self.dial(peer, address)
        except RolecallError as error:
            is_gone = isinstance(error, LinkRefused) and error.code in GONE_CODES
            if peer in self.manager.links or (not is_gone and self.on_unknown(peer)):
                return
            try:
                if is_gone:
                    raise
                await self.dial_patiently(peer, address)
            except RolecallError as problem:
                if peer not in self.manager.links:
                    self._mark_lost(peer, str(problem), may_return=not is_gone)

    async def dial_patiently(self, peer: str, address: str) -> None:
        """Make a link to a node that may be silent for a while.

        Raises:
            RolecallError: nobody listens there, there can be no link, or the heartbeat timeout has passed.
        """
        await self._dial(peer, address, attempts=None, go_on=lambda error: not error.is_refused)

    async def _dial(
        self, peer: str, address: str, *, attempts: int | None, go_on: Callable[[Unreachable], bool]
    ) -> None:
        timeout_s = self.manager.heartbeat_timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    try:
                        await self.manager.dial(address, peer, attempts=attempts)
                        return
                    except Unreachable as error:
                        if not go_on(error):
                            raise
        except TimeoutError:
            raise Unreachable(address, 1, f"no answer within {timeout_s:g} s") from None

    def _linked(self, link: Link) -> None:
        self.network.join(link.peer.name, link)
        if self._relinker is not None:
            if link.peer.address is not None:  # it was dropped with the loss
                self._contacts.setdefault(link.peer.name, link.peer.address)
            self._relinker.note_link(link.peer)
        self.on_joined(link.peer.name)

    def _cut_off(self, peer: NodeIdentity, why: str) -> None:
        self._mark_lost(peer.name, why, peer, may_return=not why.startswith(PROTOCOL_VIOLATION))

    def _mark_lost(self, peer: str, why: str, identity: NodeIdentity | None = None, *, may_return: bool) -> None:
        address = self._contacts.pop(peer, None) or (None if identity is None else identity.address)
        roles = {role: remote.listed for role, remote in self.network.roles.items() if remote.home == peer}
        self.network.leave(peer, f"{why} (the link between {self._node.name} and {peer})")
        if may_return and roles and Relinker.is_wanted(self._node):
            self._relinker = self._relinker or Relinker(self.network, self.manager, self._node.spawn)
            lost = {role: listed for role, listed in roles.items() if role not in self.network.roles}
            self._relinker.begin(peer, identity, address, lost)
        self.on_lost(peer, why)
