"""The network of one host: the roles on other hosts, and the links that are made to reach them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from rolecall.core.errors import LifecycleError, NodeLost, RolecallError, RoleLost
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.directory import LocalNode, LocalRole
from rolecall.runtime.remote.named import RoleNames
from rolecall.runtime.remote.relinking import Relinker
from rolecall.runtime.remote.roles import RemoteRole
from rolecall.runtime.remote.sending import PeerLinks, Wire
from rolecall.runtime.remote.server import PeerRequestServer
from rolecall.wire.link.limits import LINKS_HINT, LinkLimits
from rolecall.wire.link.link import PROTOCOL_VIOLATION, Link
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport.identity import LinkRefused, NodeIdentity, TlsFiles, Unreachable

if TYPE_CHECKING:
    from grpclib.events import RecvRequest

    from rolecall.wire.transport.grpc import Servable

GONE_CODES: Final = frozenset({"fenced", "forgotten", "restarted"})
"""Refusals by which the node that is meant is lost; any other may come from somebody else at that address."""


class RemoteNodes(PeerLinks):
    """The roles on other hosts; takes the frames of those hosts."""

    __slots__ = ("_by_node", "_heard", "_named", "_servers", "_stopped", "awaited", "manager", "roles")

    def __init__(self, node: LocalNode, reach: Callable[[str], bool] = lambda peer: False) -> None:
        super().__init__(node, reach)
        self.roles: dict[RoleId, RemoteRole] = {}
        """The bound roles; one that is known by name is bound at its first use."""
        self._by_node: dict[str, dict[RoleId, None]] = {}
        """The bound roles that are or were on each node, or are moving there."""
        self._stopped: dict[str, list[RemoteRole]] = {}
        """By node, the roles that have stopped while answers of them were under way."""
        self._named: RoleNames | None = None
        self.awaited: set[RoleId] = set()
        """The lost roles of nodes that may return; see `Relinker`."""
        self._servers: dict[str, PeerRequestServer] = {}
        self._heard: asyncio.Future[None] | None = None
        self.manager: LinkManager | None = None

    def transfer_s(self, roles: Iterable[RoleId]) -> float:
        """Return when a handshake or a transfer with the node of any of these roles last made progress."""
        if self.manager is None:
            return -inf
        peers = {self.host_of(home) for role in roles if (home := self.home_of(role)) is not None}
        if any(peer in self._links and not isinstance(self._links[peer], Link) for peer in peers):
            peers.update(self.manager.links)  # relayed messages take another link
        return max(map(self.manager.transfer_s, peers), default=-inf)

    # ------------------------------------------------------------------------------------------ who is where

    def place(self, host: str, nodes: Iterable[str]) -> None:
        """Record that some nodes are on a host; roles that were bound to one of them on another host are lost."""
        placed = [node for node in nodes if self._hosts.get(node) != host]
        bound = [node for node in placed if node in self._by_node]
        if anew := [node for node in bound if node in self._hosts]:
            self._lose(anew, "its node has been restarted on another host")
        super().place(host, placed)
        for role in (role for node in bound for role in self._by_node.get(node, ()) if role in self.roles):
            self.roles[role].set_home(self.roles[role].home)
        if self._named is not None and placed:
            self.node.directory.changed(self._named.ids_of(placed))

    def know(self, table: Mapping[str, tuple[str, ...]]) -> None:
        """Learn the names of the living roles of some nodes; those of nodes on this host are skipped.

        The first table is kept by reference and never written, so that the hosts of a simulation can share one.
        """
        directory = self.node.directory
        if self._named is None:
            self._named = directory.named = RoleNames(table, self.is_here, lambda role: self._add(role, role.home))
        self._named.add(table)
        directory.revive_named(table)
        self.awaited -= {role for role in self.awaited if directory.is_named_only(role)}
        self._have_come(self._named, table)

    def _have_come(self, named: RoleNames, nodes: Iterable[str]) -> None:
        self.node.directory.changed(named.ids_of(nodes))
        for role in [role for role in self._bound_wanted if self.node.directory.is_named_only(role)]:
            self.has_come(role)

    def home_of(self, role: RoleId) -> str | None:
        if (remote := self.roles.get(role)) is not None:
            return remote.home
        return role.home if self.node.directory.is_named_only(role) else None

    def bind(self, role: RoleId, home: str, *, listed: bool = True) -> None:
        """Bind a role to a node, unless that is on this host; patterns match it only if it is `listed`."""
        self.awaited.discard(role)
        if self.is_here(home):
            return
        known = self.roles.get(role)
        if known is None or known.home != home:  # else calls are under way, which end with it
            self._add(role, home, listed=listed)
        self.has_come(role)

    def _add(self, role: RoleId, home: str, *, listed: bool = True) -> None:
        for stopped in self._stopped.get(home, ()):
            if stopped.id == role:
                stopped.give_up_events()
        remote = self.roles[role] = RemoteRole(self, role, home, listed=listed)
        self._by_node.setdefault(home, {})[role] = None
        self.node.directory.add_remote(remote)

    def has_come(self, role: RoleId) -> None:
        """Resend the calls that wait for a role to be restarted or reassigned."""
        for repeat in self._bound_wanted.pop(role, {}).values():
            repeat()

    def unbind(self, role: RoleId, error: RoleLost) -> None:
        """Remove the binding of a role that has ended; calls to it fail with the error."""
        self.awaited.discard(role)
        if role in self.roles:
            self._remove(role, error, self.node.directory)
        elif self._named is not None and self._named.is_named(role):
            self.node.directory.end_named(role, error)

    def _remove(self, role: RoleId, error: RoleLost, listeners: Iterable[LocalRole]) -> None:
        remote = self.roles.pop(role)
        self._by_node.get(remote.home, {}).pop(role, None)
        remote.mark_lost(error)
        if owing := [each for each in (*self._stopped.pop(remote.home, ()), remote) if each.owes_answers]:
            self._stopped[remote.home] = owing
        self.node.directory.remove_remote(remote, error, listeners)
        if self._heard is not None and not self._heard.done():
            self._heard.set_result(None)

    async def turn(self, role: RoleId, to: str) -> None:
        """Learn that a role has moved; return when messages, and its events, come and go where it is now.

        Events for it are kept until it subscribes again from there.
        """
        for instance in self.node.directory:
            instance.hold_events(role)
        remote = self.roles.get(role)
        if remote is None:
            self.bind(role, to)
        elif remote.home != to:
            self._by_node.setdefault(to, {})[role] = None
            if remote.next is None and remote.host == self.host_of(to):
                remote.set_home(to)  # what is under way follows it there
            else:
                turned = remote.turn(to)
                self.has_come(role)
                await turned
        await self.subscribed()

    def partners(self, role: RoleId) -> list[str]:
        """Return the other hosts that exchange events with a role of this host."""
        sources = [remote.host for remote in self.roles.values() if remote.is_heard_by(role)]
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
        """Use a link to a host; what it sends is taken from now on."""
        self._links[peer] = link
        server = self._servers[peer] = PeerRequestServer(self, peer)
        self._send_waiting(peer, link)
        link.on_frame = server.receive

    def is_idle(self, peer: str) -> bool:
        """Return whether there is a link to a host, and nothing that it has asked for is under way."""
        return peer not in self._unlinked and peer in self._servers and self._servers[peer].is_idle

    def release(self, peer: str) -> None:
        """Forget the link to a host that is not lost."""
        del self._links[peer], self._servers[peer]

    def forget_binding(self, role: RoleId) -> bool:
        """Forget a living role that is not in use, for a directory that binds it again; return whether it was."""
        if not (remote := self.roles[role]).retire():
            return False
        del self.roles[role], self._by_node[remote.home][role]
        if not self._by_node[remote.home]:
            del self._by_node[remote.home]
        return True

    # ------------------------------------------------------------------------------------------ losses

    def leave(self, peer: str, why: str) -> tuple[list[RemoteRole], list[str]]:
        """Mark a host, its nodes and their roles as lost; return the bound roles and the named nodes among them."""
        self._unlink(peer)
        server = self._servers.pop(peer, None)
        lost = self._lose(self.nodes_of(peer), why)
        if server is not None:
            server.close()
        return lost

    def lose_node(self, node: str, why: str) -> None:
        """Mark one node of another host and its roles as lost; the link to that host stays."""
        self._lose([node], why)

    def _lose(self, nodes: list[str], why: str) -> tuple[list[RemoteRole], list[str]]:
        directory, gone = self.node.directory, set(nodes)
        bound = [role for node in nodes for role in self._by_node.pop(node, ())]
        for stopped in [each for node in nodes for each in self._stopped.pop(node, ())]:
            stopped.cut(why)
        listeners = [each for each in directory if each.watchers or each.declared.inboxes or each.declared.topics]
        lost: list[RemoteRole] = []
        named: list[str] = []
        with directory.bulk():
            if self._named is not None:
                named = self._named.lose(nodes, why)
                directory.changed(self._named.ids_of(named))
            for role in bound:
                if (remote := self.roles.get(role)) is not None and remote.leave(gone, why):
                    lost.append(remote)
                    self._remove(role, NodeLost(role, why, "none"), listeners)
        return lost, named

    def may_return(self, role: RoleId) -> bool:
        """Return whether this host is trying to reconnect to that of a lost role."""
        return role in self.awaited or (self._named is not None and role.home in self._named.awaited)

    def await_nodes(self, nodes: Sequence[str]) -> None:
        """Expect lost nodes back whose roles are known by name."""
        if self._named is not None:
            self._named.awaited.update(nodes)

    def end_awaiting(self, nodes: Sequence[str], *, are_back: bool) -> None:
        """Stop expecting such nodes."""
        if self._named is not None:
            awaited = [node for node in nodes if node in self._named.awaited]
            self._named.awaited.difference_update(awaited)
            if are_back:
                self._named.revive(awaited)
                self._have_come(self._named, awaited)


# --------------------------------------------------------------------------------------------------------------- links


def _is_full(error: RolecallError) -> bool:
    """Return whether a dial has failed because one of the two sides has reached its limit of links."""
    return LINKS_HINT in str(error)


class LinkedNode(LocalNode, Protocol):
    """A node that gets a network."""

    incarnation: int
    network: RemoteNodes | None

    def spawn(self, function: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Start a task of the node."""


class NodeNetwork:
    """The links of one host, made when the first message needs them; use it as an async context manager.

    The host has the name of `node`, and `add_node` adds others. Every other name here is that of a host.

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

    def add_node(self, node: LinkedNode) -> None:
        """Let another node use these links; it must have the directory of the host's own node."""
        node.network = self.network
        self.network.place(self._node.name, (node.name,))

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
        except LifecycleError:  # this node is stopping, which says nothing of the peer
            pass
        except RolecallError as error:
            is_gone = isinstance(error, LinkRefused) and error.code in GONE_CODES
            is_final = is_gone or _is_full(error)  # a relay would hide that a limit is too low
            if peer in self.manager.links or (not is_final and self.on_unknown(peer)):
                return
            try:
                if is_final:
                    raise
                with suppress(LifecycleError):
                    await self.dial_patiently(peer, address)
            except RolecallError as problem:
                if peer not in self.manager.links:
                    self._mark_lost(peer, str(problem), may_return=not is_final)

    async def dial_patiently(self, peer: str, address: str) -> None:
        """Make a link to a node that may be silent for a while.

        Raises:
            RolecallError: nobody listens there, there can be no link, or the heartbeat timeout has passed.
        """
        await self._dial(peer, address, attempts=None, go_on=lambda error: not (error.is_refused or _is_full(error)))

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
        lost, named = self.network.leave(peer, f"{why} (the link between {self._node.name} and {peer})")
        roles = {remote.id: (remote.home, remote.listed) for remote in lost if remote.host == peer}
        if may_return and (roles or named) and Relinker.is_wanted(self._node):
            self._relinker = self._relinker or Relinker(self.network, self.manager, self._node.spawn)
            self._relinker.begin(peer, identity, address, roles, named)
        self.on_lost(peer, why)
