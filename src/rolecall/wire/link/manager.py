"""What connects one node with others: it listens and dials, and keeps each link alive or says that it is lost."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import anyio
import msgspec

from rolecall.core.errors import ConfigError, LifecycleError
from rolecall.core.on_use import OnUse
from rolecall.wire.link.connector import Connector
from rolecall.wire.link.handshake_driver import HandshakeDriver, LinkTable
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Ending, Link
from rolecall.wire.link.receiver import BufferPool
from rolecall.wire.link.session import Session
from rolecall.wire.link.shared_memory import CAPABILITY, SharedMemory
from rolecall.wire.link.timers import FlushScheduler, PeriodicTimer, daemon
from rolecall.wire.serialization.limits import Malformed
from rolecall.wire.transport import identity
from rolecall.wire.transport.connection import Connection, ConnectionClosed, Pace
from rolecall.wire.transport.grpc import Listener
from rolecall.wire.transport.patience import Patience
from rolecall.wire.transport.sockets import format_address, is_wildcard, parse_address

if TYPE_CHECKING:
    from grpclib.events import RecvRequest

    from rolecall.wire.link.trust import LinkTrust
    from rolecall.wire.transport.grpc import Servable

logger = logging.getLogger(__name__)


class _ConfirmedLinks(Mapping[str, Link]):
    """The confirmed ones among some links; looking one up does not cost by their number."""

    __slots__ = ("_links",)

    def __init__(self, links: Mapping[str, Link]) -> None:
        self._links = links

    def __getitem__(self, name: str) -> Link:
        if not (link := self._links[name]).confirmed:
            raise KeyError(name)
        return link

    def __iter__(self) -> Iterator[str]:
        return iter([name for name, link in self._links.items() if link.confirmed])

    def __len__(self) -> int:
        return sum(link.confirmed for link in self._links.values())


class LinkManager:
    """The links of one node; use it as an async context manager.

    `secret` is what all nodes of a run know, `tls` the files for mutual TLS; without `tls` all stays on this machine.
    `on_link` is called with each new link, and sets its `on_frame`; `on_lost` with the peer and the reason when one
    ends, unless this side has closed it. Both are called by the event loop, and must not raise. `services` are further
    gRPC services to offer where the node listens. `on_refused` is called with where somebody was who dialled, and why
    there is no link: this side did not want it, or the other. `on_silence` is called with a link of which nothing has
    been heard for 5 s, the length of the silence, and False; and again with True when it is over.
    """

    __slots__ = (
        "_buffer_pool", "_clock", "_closing", "_connections", "_connector", "_flusher", "_handshaker", "_listeners_",
        "_on_link", "_on_lost", "_on_refused", "_on_silence", "_pace_of", "_patience", "_prune_at", "_secret", "_table",
        "_tasks_", "_tls", "check_request", "heartbeat_timeout_s", "limits", "me", "process", "services",
        "shared_memory", "ticker", "trust",
    )  # fmt: skip

    _listeners = OnUse(list[Listener])
    _tasks = OnUse(set[asyncio.Task[None]])

    def __init__(
        self,
        me: identity.NodeIdentity,
        *,
        secret: bytes | None = None,
        tls: identity.TlsFiles | None = None,
        on_link: Callable[[Link], None],
        on_lost: Callable[[identity.NodeIdentity, str], None],
        limits: LinkLimits | None = None,
        services: Sequence[Servable] = (),
        check_request: Callable[[RecvRequest], Coroutine[Any, Any, None]] | None = None,
        on_refused: Callable[[str, str], None] = lambda remote, why: None,
        on_silence: Callable[[Link, float, bool], None] = lambda link, silent_s, is_over: None,
    ) -> None:
        identity.check_secret(secret)
        self.limits = limits or LinkLimits()
        self.shared_memory = SharedMemory(self.limits.shared_memory)
        self.me = msgspec.structs.replace(me, capabilities=(*me.capabilities, *self.shared_memory.capabilities))
        self._secret, self._tls = secret, tls
        self.trust: LinkTrust | None = None
        self.services, self.check_request = list(services), check_request
        self._on_link, self._on_lost, self._on_refused = on_link, on_lost, on_refused
        self._on_silence = on_silence
        self.heartbeat_timeout_s = self.limits.heartbeat_timeout_s
        """See `LinkLimits`; it may be changed at any time."""
        self.process = (
            identity.process_name() if self.limits.shared_memory is not None else ""
        )  # else as if on other machines
        self._table = LinkTable(me, self.limits.links, replaces=self.limits.replaces)
        self._handshaker = HandshakeDriver(self, secret, self._table, self._new_link, self.shared_memory)
        self._patience = Patience(self.limits.handshake_s, lambda: self.heartbeat_timeout_s)
        self._connector = Connector(
            self._handshaker, self._table, self.limits, self._patience, self._track, self._established
        )
        self._flusher, self._buffer_pool = FlushScheduler(), BufferPool(self.limits.reused_bytes)
        self._clock = asyncio.get_running_loop().time
        self.ticker = PeriodicTimer(self.limits.heartbeat_s, self._tick, self._stalled)
        self._pace_of: Callable[[identity.NodeIdentity], Pace | None] | None = None
        self._connections: dict[Connection, None] = {}
        self._prune_at = 0
        self._closing = False

    async def __aenter__(self) -> Self:
        if self._tls is not None:
            self.trust = self._connector.tls = await asyncio.to_thread(self._prepare_tls, self._tls)
            self.trust.warn_of_own()
            self._spawn(self._watch_certificates(self.trust))
        self.ticker.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def _prepare_tls(self, files: identity.TlsFiles) -> LinkTrust:
        from rolecall.wire.link import trust  # which imports cryptography

        self.me = msgspec.structs.replace(self.me, capabilities=(*self.me.capabilities, trust.CAPABILITY))
        return trust.LinkTrust(files, self.me.name, self._table.links)

    async def _watch_certificates(self, trust: LinkTrust) -> None:
        while True:
            await asyncio.sleep(2 * self.limits.heartbeat_s)
            try:
                await trust.refresh()
                for listener in self._listeners:
                    listener.end_invalid()
            except Exception:  # later revocations must still take effect
                logger.exception("%s: the certificates could not be checked", self.me.name)

    @property
    def links(self) -> Mapping[str, Link]:
        """A view of the links by the name of the peer, those without a connection at the moment included."""
        return _ConfirmedLinks(self._table.links)

    def link_to(self, name: str) -> Link | None:
        """Return the link to a node, even if the other side has not confirmed it yet."""
        return self._table.links.get(name)

    def transfer_s(self, name: str) -> float:
        """Return when a handshake or a transfer with a node last made progress; see `Link.progressed_at_s`."""
        link = self._table.links.get(name)
        answered_s = self._connector.answered_s(name)
        return answered_s if link is None else max(answered_s, link.progressed_at_s)

    # ------------------------------------------------------------------------------------------------- connecting

    async def listen(self, host: str = "127.0.0.1", port: int = 0, *, advertise: str | None = None) -> str:
        """Listen, and return the address, with the port that was chosen if `port` is 0.

        Peers are told `advertise` (with that port, if its own is 0), or else that address; where it stands for all
        interfaces, each peer is told that of the interface which its connection uses. Raises `ConfigError` for an
        address that may not be listened on, or cannot be, and for an `advertise` that nobody can dial.
        """
        reached, reached_port = parse_address(advertise) if advertise is not None else ("", 0)
        if is_wildcard(reached):
            raise ConfigError(
                f"advertise {advertise}",
                "other nodes cannot connect to this address",
                hint="Give an address that peers reach",
            )
        identity.check_listening(host, self._tls, self._secret)
        if self._tls is not None and self.trust is None:
            raise LifecycleError("a LinkManager with certificates must be entered before it listens.")
        limits = self.limits
        listener = Listener(
            self.accept,
            self.services,
            self.check_request,
            tls=self.trust,
            connections=limits.connections_for(self._table.links_max),
            handshake_s=self._patience,
        )
        try:
            address = await listener.start(host, port)
        except OSError as error:
            raise ConfigError(f"listen on {host}:{port}", error.strerror or str(error)) from None
        listener.on_refused = self._on_refused
        self._listeners.append(listener)
        port = reached_port or parse_address(address)[1]
        self.me = msgspec.structs.replace(self.me, address=format_address(reached, port) if reached else address)
        return address

    def known_by(self, connection: Connection) -> identity.NodeIdentity:
        """Return what the node at the other end of a connection is told of this one; see `listen`."""
        host, port = parse_address(self.me.address) if self.me.address is not None else ("", 0)
        if not is_wildcard(host):
            return self.me
        reached = connection.local_host
        is_listening = (":" in reached) == (":" in host)
        return msgspec.structs.replace(self.me, address=format_address(reached, port) if is_listening else None)

    async def dial(self, address: str, name: str | None = None, *, attempts: int | None = None) -> Link:
        """Return the link to the node at `address`, which must have that `name` if one is given.

        Where there is a link already, or comes about meanwhile by the other side's dial, that is it. Raises
        `ConfigError` for an address that may not be dialled, `LinkRefused` when the node there does not want a link
        or is not the right one, `Unreachable` when there is none after so many attempts (`LinkLimits`), and
        `LifecycleError` once this node has closed.
        """
        return await self._connector.dial(address, name, attempts)

    def limit_links(self, links: int | None) -> None:
        """Apply an application's limit of links, unless this node fixes its own; None restores that."""
        self._table.links_max = self.limits.links if links is None or self.limits.fixes_links else links
        for listener in self._listeners:
            listener.connections_max = self.limits.connections_for(self._table.links_max)

    def require_links(self, count: int, what: str) -> None:
        """Raise `ConfigError` if this node may not have a link to each of `count` peers, which `what` names."""
        if count > self._table.links_max:
            problem = f"{self.me.name!r} needs links to {count:,} {what}, and its limit is {self._table.links_max:,}"
            raise ConfigError("limits.links", problem, hint=f"Raise it, as with `--set limits.links={2 * count}`")

    def fence(self, name: str, incarnation: int, why: str) -> None:
        """Refuse an incarnation of a node from now on, whether or not there has been a link to it."""
        self._table.fence((name, incarnation), why)

    def connect_by(self, connect: Callable[[str], Awaitable[Connection]]) -> None:
        """Have connections made by a function that takes an address, in place of gRPC, to whatever address it takes."""
        self._connector.connect = connect

    def unfence(self, peer: identity.NodeIdentity) -> None:
        """Let a life of a node whose link was lost make a new one."""
        self._table.unfence(peer)

    def pace_by(self, pace_of: Callable[[identity.NodeIdentity], Pace | None]) -> None:
        """Slow the links down that are made from now on: `pace_of` says how, or None for one to be left as it is.

        They share no memory with their peers, which would be as fast as ever.
        """
        self._pace_of = pace_of
        self.shared_memory.capabilities = ()
        others = tuple(word for word in self.me.capabilities if word != CAPABILITY)
        self.me = msgspec.structs.replace(self.me, capabilities=others)

    async def accept(self, connection: Connection) -> None:
        """Take a connection that another node has made; `listen` sees to those that come by gRPC."""
        remote = connection.remote
        timeout_s = self._patience.timeout_s(remote)

        def note_answer() -> None:
            nonlocal timeout_s
            timeout_s = self._patience.longest_s
            if not timeout.expired():
                timeout.reschedule(self._clock() + timeout_s)

        try:
            async with asyncio.timeout(timeout_s) as timeout:
                if self._closing:
                    raise ConnectionClosed("this node is stopping")
                link = await self._handshaker.accepted(connection, note_answer)
        except TimeoutError:
            self._patience.double(remote, timeout_s)
            self._log_failure(remote, TimeoutError(f"no handshake within {timeout_s:g} s"))
            connection.close("the handshake timed out")
        except (identity.LinkRefused, Malformed, ConnectionClosed) as error:
            self._log_failure(remote, error)
            connection.close(str(error))
        else:
            self._patience.reset(remote)
            self._established(link, connection)

    def _log_failure(self, remote: str, error: Exception) -> None:
        level = logging.WARNING
        if isinstance(error, identity.LinkRefused):
            level = logging.DEBUG if error.code == "linked" else level  # two nodes dialled each other; all is well
            if error.code != "linked":
                self._on_refused(remote, error.reason)
            who = "it has refused the link" if isinstance(error, identity.RefusedByPeer) else "refused"
            logger.log(level, "%s: %s: %s", remote, who, error.reason)
        elif isinstance(error, ConnectionClosed):
            logger.info("%s: disconnected during the handshake: %s", remote, str(error))
        else:  # a handler may keep what it is given, and an error the whole connection
            logger.warning("%s: refused: %s", remote, str(error))
            self._on_refused(remote, str(error))

    # ------------------------------------------------------------------------------------------- the life of links

    def _new_link(self, peer: identity.NodeIdentity, number: int, dialled: str | None) -> Link:
        limits = self.limits
        link = Link(
            peer,
            Session(limits.session, peer=peer.name, buffer_pool=self._buffer_pool, clock=self._clock),
            self._flusher,
            number=number,
            dialled=dialled,
            owner=self,
        )
        if self._pace_of is not None:
            link.pace = self._pace_of(peer)
        return link

    def _track(self, connection: Connection) -> None:
        """Keep a connection until it is gone, so that none outlasts `close`, and then the event loop."""
        if len(self._connections) >= self._prune_at:
            self._connections = {old: None for old in self._connections if not old.gone}
            self._prune_at = len(self._connections) * 5 // 4  # seldom where there are thousands
        self._connections[connection] = None

    def _established(self, link: Link, connection: Connection) -> None:
        self._track(connection)
        if self._table.to(link.peer) is link:
            logger.debug("%s: connected again, by %s", link.peer.name, connection.remote)
        elif self._closing:
            link.close("the node is stopping")
        else:
            self._table.add(link)
            if link.confirmed:
                self.link_confirmed(link)
                link.greet()
        if self.trust is not None and link.ended is None:
            self.trust.watch(link, connection)
        link.resume()

    def adopt(self, peer: identity.NodeIdentity, connection: Connection, number: int, dialled: str | None) -> Link:
        """Make a link without a handshake, for a simulation that does so on both sides at once."""
        link = self._new_link(peer, number, dialled)
        link.confirmed = True
        link.attach(connection, 0, 0)
        self._table.add(link)
        self.link_confirmed(link)
        link.resume()
        return link

    def release(self, link: Link) -> None:
        """End an idle link without telling its peer or `on_lost`; see `adopt`."""
        if link.connection is not None:
            self._connections.pop(link.connection, None)
        link.end("closed", "it is idle")

    def link_confirmed(self, link: Link) -> None:
        """Have the link used."""
        logger.debug("%s: linked", link.peer.name)
        try:
            self._on_link(link)
        except Exception:
            logger.exception("%s: the link could not be set up", link.peer.name)
            link.mark_lost("the link could not be set up, which is this node's fault")
        self._connector.met(link)

    def link_cut(self, link: Link, reason: str) -> None:
        """Give a link another connection, if it was this side that made the last one."""
        logger.debug("%s: disconnected: %s", link.peer.name, reason)
        if link.dialled is not None and not self._closing:
            self._spawn(self._connector.reconnect(link))

    def link_silent(self, link: Link, silent_s: float, *, still: bool) -> None:
        """Tell of a silence; while it goes on, try other connections, since the present one may be dead unnoticed."""
        if self.heartbeat_timeout_s < inf:
            with daemon(False):  # a simulation is not stuck while a timeout is running; this lasts until the next call
                asyncio.get_running_loop().call_later(silent_s, lambda: None)
        if not still:
            logger.info("%s: nothing was heard for %.1f s: %s", link.peer.name, silent_s, link.why_silent)
            self._on_silence(link, silent_s, False)
        elif link.dialled is not None and link.connected and not self._closing:
            self._spawn(self._connector.reconnect(link, renew=True))

    def link_heard(self, link: Link, silent_s: float) -> None:
        """Tell that a silence is over."""
        logger.debug("%s: heard again after %.1f s", link.peer.name, silent_s)
        self._on_silence(link, silent_s, True)

    def link_revocations(self, link: Link, content: bytes) -> None:
        """Apply a peer's revocation list, if the authority has signed it."""
        try:
            if self.trust is not None:
                self.trust.receive(content, f"the ca.crl of node {link.peer.name!r}")
        except ConfigError as error:
            logger.warning("%s: ignored: %s", self.me.name, str(error))

    def link_ended(self, link: Link, how: Ending, reason: str) -> None:
        """Let go of a link, and tell if this side has not closed it."""
        known = self._table.links.get(link.peer.name) is link
        self._table.remove(link, fence=how == "lost")
        self._prune_at -= 1
        level = logging.WARNING if how == "lost" else logging.INFO
        logger.log(level, "%s: %s: %s", link.peer.name, "lost" if how == "lost" else "closed", reason)
        if how != "closed" and known and link.confirmed:
            self._on_lost(link.peer, reason)

    def _tick(self, now_s: float) -> None:
        for link in list(self._table.links.values()):
            link.tick(now_s, self.heartbeat_timeout_s)
        self.shared_memory.trim(now_s)
        self._buffer_pool.trim(now_s)

    def _stalled(self, late_s: float) -> None:
        for link in self._table.links.values():
            link.ignore_pause(late_s)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # ---------------------------------------------------------------------------------------------------- closing

    async def close(self, reason: str = "the node is stopping") -> None:
        """End all links, after waiting shortly for what is on its way; tell the peers `reason`."""
        if self._closing:
            return
        self._closing = True
        try:
            await self._settle()
        finally:
            self.ticker.stop()
            for link in list(self._table.links.values()):
                link.close(reason)
            self.shared_memory.close()
            self._buffer_pool.clear()
            await self._finish()

    def abandon(self, reason: str) -> None:
        """End without a word to anyone, as when the process is killed; for nodes that share one."""
        self._closing = True
        self.ticker.stop()
        for link in list(self._table.links.values()):
            link.end("closed", reason)
        self.shared_memory.close()
        self._buffer_pool.clear()
        for listener in self._listeners:
            listener.abandon()
        for task in self._tasks:
            task.cancel()

    async def _settle(self) -> None:
        try:
            async with asyncio.timeout(self.limits.close_s):
                for link in list(self._table.links.values()):
                    if link.connected:
                        await link.acknowledged()
        except TimeoutError:
            pass

    async def _finish(self) -> None:
        self._connector.is_stopped = True
        for connection in list(self._connections):
            if connection.closed is None:  # the links have ended, so it is in a handshake
                connection.abort("the node has stopped")
        for task in list(self._tasks):
            task.cancel()
        try:
            with anyio.CancelScope(shield=True):  # `gather` would raise a cancellation that no scope takes for its own
                await asyncio.gather(*self._tasks, return_exceptions=True)
            async with asyncio.timeout(self.limits.close_s):
                for connection in list(self._connections):
                    await connection.wait_gone()
        except TimeoutError:
            pass
        finally:  # also when the run is aborted: uvloop cannot close with a connection that is still open
            for connection in self._connections:
                if not connection.gone:
                    connection.abort("the node has stopped")
            with anyio.CancelScope(shield=True):
                for listener in self._listeners:
                    await listener.close()
                if self.trust is not None:
                    await self.trust.save()
