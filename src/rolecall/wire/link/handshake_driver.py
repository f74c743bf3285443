"""The handshake on a new connection, on either side, and the table of links that decides whether it is admitted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias

import msgspec

from rolecall.core.on_use import OnUse
from rolecall.wire.link.handshake import AcceptingHandshake, Confirm, DiallingHandshake, Established, encode_refused
from rolecall.wire.link.limits import LINKS_HINT
from rolecall.wire.link.link import Link
from rolecall.wire.link.shared_memory import SharedMemory
from rolecall.wire.serialization.limits import Malformed
from rolecall.wire.transport.connection import Connection
from rolecall.wire.transport.identity import (
    LinkRefused,
    NodeIdentity,
    PeerCertificate,
    RefusedByPeer,
    certified_name,
    local_pid,
)

if TYPE_CHECKING:
    from rolecall.wire.link.trust import LinkTrust

_FENCED_MAX: Final = 10_000
_ABSENT_S: Final = 2.0
"""Time without a connection after which a peer cannot hold its place against a new incarnation."""


class AdmissionDecision(NamedTuple):
    """What becomes of a connection that is asked for: it goes on with `resumed`, or is a new link.

    `ended` is a link that it puts an end to first, because of `reason`.
    """

    resumed: Link | None = None
    ended: Link | None = None
    reason: str = ""


class LinkTable:
    """The links of one node, at most one to each name.

    When two nodes dial each other at the same time, the one with the smaller (name, incarnation) decides: until it
    has confirmed its own dial it takes the other's, from then on it refuses it. A node that has accepted the other's
    dial abandons its own, so the two never both hold a link that they have dialled.
    """

    __slots__ = ("_confirming_", "_fenced_", "_me", "_replaces", "links", "links_max")

    _fenced = OnUse(dict[tuple[str, int], str])
    _confirming = OnUse(list[tuple[str, int]])

    def __init__(self, me: NodeIdentity, links_max: int, *, replaces: bool = True) -> None:
        self._me, self.links_max, self._replaces = me, links_max, replaces
        self.links: dict[str, Link] = {}

    # ---------------------------------------------------------------------------------------------- what there is

    def add(self, link: Link) -> None:
        """Take in a new link."""
        self.links[link.peer.name] = link

    def remove(self, link: Link, *, fence: bool) -> None:
        """Let go of a link that has ended; with `fence`, for good: the life at its other end may not come back."""
        if self.links.get(link.peer.name) is link:
            del self.links[link.peer.name]
        if fence:
            self.fence(link.peer.life, link.ended or "")

    def fence(self, life: tuple[str, int], why: str) -> None:
        """Refuse a life of a node from now on."""
        self._fenced[life] = why
        if len(self._fenced) > _FENCED_MAX:
            del self._fenced[next(iter(self._fenced))]

    def to(self, peer: NodeIdentity) -> Link | None:
        """Return the link to that very life of a node."""
        link = self.links.get(peer.name)
        return link if link is not None and link.peer.life == peer.life else None

    def unfence(self, peer: NodeIdentity) -> None:
        """Let a life of a node whose link was lost make a new one."""
        self._fenced.pop(peer.life, None)

    @contextmanager
    def confirming(self, peer: NodeIdentity) -> Iterator[None]:
        """Hold that a dial to `peer` has been confirmed, and not answered yet."""
        self._confirming.append(peer.life)
        try:
            yield
        finally:
            self._confirming.remove(peer.life)

    # -------------------------------------------------------------------------------------------------- what may be

    def check(self, peer: NodeIdentity, address: str) -> None:
        """Raise `LinkRefused` for who may not be linked with, whichever side dials."""
        if peer.life == self._me.life:
            raise LinkRefused(address, "name", f"node {peer.name!r} has dialled itself")
        if peer.name == self._me.name:
            raise LinkRefused(address, "name", f"two nodes have the name {peer.name!r}. Rename one of them")
        if (why := self._fenced.get(peer.life)) is not None:
            raise LinkRefused(
                address,
                "fenced",
                f"node {self._me.name!r} considers node {peer.name!r} lost ({why}). It can rejoin as a new "
                "incarnation only: start it again",
            )
        if peer.name not in self.links and len(self.links) >= self.links_max:
            problem = f"node {self._me.name!r} has {len(self.links):,} links already, which is its limit"
            raise LinkRefused(address, "limit", f"{problem}. {LINKS_HINT}")

    def admit(self, peer: NodeIdentity, confirm: Confirm, address: str) -> AdmissionDecision:
        """Return what becomes of a connection that `peer`, having proven who it is, asks for; or `LinkRefused`."""
        self.check(peer, address)
        if not confirm.resumed and peer.life in self._confirming and self._me.life < peer.life:
            raise LinkRefused(address, "linked", f"node {self._me.name!r} has dialled node {peer.name!r} itself")
        link = self.links.get(peer.name)
        if link is None:
            if confirm.resumed:
                raise self._forgotten(peer, address)
            return AdmissionDecision()
        if link.peer.life != peer.life:
            if not self._replaces and (link.connected or link.silent_s < _ABSENT_S):
                reason = f"node {self._me.name!r} is still linked with another incarnation of node {peer.name!r}"
                raise LinkRefused(address, "limit", reason)
            return AdmissionDecision(ended=link, reason="it has been restarted")
        if link.dialled is not None:
            raise LinkRefused(address, "linked", f"node {self._me.name!r} has a link to {peer.name!r} already")
        if (confirm.session, confirm.connection) <= (link.number, link.connection_number):
            raise LinkRefused(address, "linked", "a later connection has taken the place of this one")
        if confirm.session == link.number:
            return AdmissionDecision(resumed=link)
        if confirm.resumed:
            raise self._forgotten(peer, address)
        return AdmissionDecision(ended=link, reason="it has begun a new session")

    def _forgotten(self, peer: NodeIdentity, address: str) -> LinkRefused:
        return LinkRefused(
            address, "forgotten", f"node {self._me.name!r} has no such session with node {peer.name!r} any more"
        )


LinkFactory: TypeAlias = Callable[[NodeIdentity, int, str | None], Link]
"""Makes a link from its peer, its number, and the address dialled or None."""


class Intent(msgspec.Struct, frozen=True):
    """What a dial is for: a new link (to a node of that name, if it matters), or another connection of `link`."""

    address: str
    session: int
    connection: int
    name: str | None = None
    link: Link | None = None


class LinkedAlready(Exception):
    """Raised when a dial is not needed: a link to `peer` is there, or the peer is about to make it."""

    def __init__(self, peer: NodeIdentity) -> None:
        super().__init__(peer.name)
        self.peer = peer


class _Overtaken(LinkedAlready):
    """Raised when the peer's dial was accepted while this one waited for its last answer."""


class Somebody(Protocol):
    """Whose handshakes they are; `process` is the name of its process for peers on this machine."""

    me: NodeIdentity
    process: str
    trust: LinkTrust | None

    def known_by(self, connection: Connection) -> NodeIdentity:
        """Return what the node at the other end is told of this one."""


class _Turn(asyncio.Lock):
    """The turn of one dial, and how many take it or wait for it."""

    takers = 0


class HandshakeDriver:
    """Does handshakes for one node; `make_link` makes a link that is not in the table yet."""

    __slots__ = ("_make_link", "_node", "_secret", "_shared_memory", "_table", "_turns_")

    _turns = OnUse(dict[tuple[str, int], _Turn])
    """One for each life that is being dialled."""

    def __init__(
        self,
        node: Somebody,
        secret: bytes | None,
        table: LinkTable,
        make_link: LinkFactory,
        shared_memory: SharedMemory,
    ) -> None:
        self._node, self._secret, self._table, self._make_link = node, secret, table, make_link
        self._shared_memory = shared_memory

    # ------------------------------------------------------------------------------------------------- dialling

    async def dialled(self, connection: Connection, intent: Intent, on_answer: Callable[[], None]) -> Link:
        """Return the link that `connection` carries, which this side has dialled; call `on_answer` at its `Welcome`.

        Raises `LinkedAlready`, `LinkRefused`, `Malformed` or `ConnectionClosed`; the other side has been told why.
        """
        try:
            return await self._dialled(connection, intent, on_answer)
        except _Overtaken:
            raise  # the peer's handshake is over, so a refusal would violate the protocol
        except LinkedAlready as found:
            connection.write(
                encode_refused("linked", f"node {self._node.me.name!r} has a link to {found.peer.name!r} already")
            )
            raise
        except RefusedByPeer:
            raise
        except (LinkRefused, Malformed) as error:
            connection.write(_refusal(error))
            raise

    async def _dialled(self, connection: Connection, intent: Intent, on_answer: Callable[[], None]) -> Link:
        shake = DiallingHandshake(
            self._node.known_by(connection), self._secret, intent.address, process=self._node.process
        )
        connection.write(shake.hello())
        peer = shake.welcomed(await connection.receive())
        _check_certificate(connection, peer, intent.address, self._node.trust)
        _check_expected(peer, intent)
        on_answer()
        async with self._turn(peer.life):  # two dials of ours must not cross
            self._table.check(peer, intent.address)
            known = self._table.to(peer)
            if intent.link is None and known is not None and (known.confirmed or known.connected):
                raise LinkedAlready(peer)
            if intent.link is not None and intent.link.connected and not intent.link.is_silent:
                raise LinkRefused(intent.address, "linked", "the present connection works again")
            before = (known, None if known is None else known.connection_number)
            established = await self._confirm(connection, shake, peer, intent)
            accepted = self._table.to(peer)
            if intent.link is None and accepted is not None and (accepted, accepted.connection_number) != before:
                raise _Overtaken(peer)
            link = self._carry(connection, peer, intent, established)
        link.pid = local_pid(shake.peer_process)
        return link

    @asynccontextmanager
    async def _turn(self, life: tuple[str, int]) -> AsyncIterator[None]:
        """Wait until no other dial to that life is about to become a link."""
        turns = self._turns
        turn = turns.setdefault(life, _Turn())
        turn.takers += 1
        try:
            async with turn:
                yield
        finally:
            turn.takers -= 1
            if not turn.takers:
                del turns[life]
            if not turns:
                turns.clear()  # which gives its memory back

    async def _confirm(
        self, connection: Connection, shake: DiallingHandshake, peer: NodeIdentity, intent: Intent
    ) -> Established:
        link = intent.link
        if link is not None:  # it answers here, and is silent there
            link.detach("another connection has taken its place")
        confirm = Confirm(
            session=intent.session,
            connection=intent.connection,
            resumed=link is not None,
            received=link.session.received if link is not None else 0,
        )
        with self._table.confirming(peer):
            connection.write(shake.confirm(confirm))
            try:
                return shake.established(await connection.receive())
            except RefusedByPeer as refused:
                if refused.code == "linked" and link is None:
                    raise LinkedAlready(peer) from None
                raise

    def _carry(self, connection: Connection, peer: NodeIdentity, intent: Intent, established: Established) -> Link:
        link = intent.link
        if link is None:
            self._supersede(peer)
            link = self._make_link(peer, intent.session, intent.address)
        elif link.ended is not None:
            raise LinkRefused(intent.address, "closing", f"the link has ended: {link.ended}")
        link.attach(connection, intent.connection, established.received)
        self._shared_memory.connect(link, established.shared_memory)
        return link

    def _supersede(self, peer: NodeIdentity) -> None:
        older = self._table.links.get(peer.name)
        if older is None:
            return
        if older.peer.life == peer.life:  # which gave up its own dial
            older.end("closed", "another link has taken its place")
        else:
            older.mark_lost("it has been restarted")

    # ------------------------------------------------------------------------------------------------ accepting

    async def accepted(self, connection: Connection, on_answer: Callable[[], None]) -> Link:
        """Return the link that `connection` carries, which the other side has dialled; call `on_answer` at its `Hello`.

        Raises `LinkRefused`, `Malformed` or `ConnectionClosed`; the other side has been told why, then.
        """
        try:
            return await self._accepted(connection, on_answer)
        except RefusedByPeer:
            raise
        except (LinkRefused, Malformed) as error:
            connection.write(_refusal(error))
            raise

    async def _accepted(self, connection: Connection, on_answer: Callable[[], None]) -> Link:
        shake = AcceptingHandshake(
            self._node.known_by(connection), self._secret, connection.remote, process=self._node.process
        )
        peer = shake.greeted(await connection.receive())
        _check_certificate(connection, peer, connection.remote, self._node.trust)
        on_answer()
        connection.write(shake.welcome())
        confirm = shake.confirmed(await connection.receive())
        _check_certificate(connection, peer, connection.remote, self._node.trust)  # it may be revoked by now
        link = self._admitted(peer, confirm, connection.remote)
        link.detach("another connection has taken its place")
        connection.write(shake.established(link.session.received, self._shared_memory.offer(link)))
        link.attach(connection, confirm.connection, confirm.received)
        link.pid = local_pid(shake.peer_process)
        return link

    def _admitted(self, peer: NodeIdentity, confirm: Confirm, remote: str) -> Link:
        decision = self._table.admit(peer, confirm, remote)
        if decision.resumed is not None:
            return decision.resumed
        if decision.ended is not None:
            if decision.ended.peer.life != peer.life:
                decision.ended.mark_lost(decision.reason)
            else:
                decision.ended.end("left", decision.reason)
        return self._make_link(peer, confirm.session, None)


def _refusal(error: LinkRefused | Malformed) -> list[bytes | memoryview]:
    if isinstance(error, LinkRefused):
        return encode_refused(error.code, error.reason)
    return encode_refused("malformed", str(error))


def _check_certificate(connection: Connection, peer: NodeIdentity, address: str, trust: LinkTrust | None) -> None:
    """Raise `LinkRefused` if there is a certificate, and it does not name the peer or is no longer valid."""
    certificate = connection.certificate
    if certificate is None:
        return
    named = certified_name(certificate)
    if named != peer.name:
        found = f"names node {named!r}" if named else "names no node"
        raise LinkRefused(address, "certificate", f"its certificate {found}, but it claims to be {peer.name!r}")
    if trust is not None and (problem := trust.find_problem(PeerCertificate.of(certificate))) is not None:
        raise LinkRefused(address, "certificate", problem)


def _check_expected(peer: NodeIdentity, intent: Intent) -> None:
    link = intent.link
    if link is not None and peer.name == link.peer.name and peer.incarnation != link.peer.incarnation:
        raise LinkRefused(intent.address, "restarted", f"node {peer.name!r} has been restarted")
    name = link.peer.name if link is not None else intent.name
    if name is not None and peer.name != name:
        raise LinkRefused(intent.address, "name", f"the node at this address is {peer.name!r}, not {name!r}")
