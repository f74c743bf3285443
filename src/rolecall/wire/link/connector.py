"""Dials other nodes: for a new link, and again for one whose connection broke; never without a bound."""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, Final

from rolecall.core.errors import ConfigError, LifecycleError
from rolecall.core.on_use import OnUse
from rolecall.wire.link.handshake_driver import HandshakeDriver, Intent, LinkedAlready, LinkTable
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Link
from rolecall.wire.serialization.limits import Malformed
from rolecall.wire.transport.connection import Connection, ConnectionClosed
from rolecall.wire.transport.grpc import connect
from rolecall.wire.transport.identity import FINAL_CODES, LinkRefused, NodeIdentity, Unreachable
from rolecall.wire.transport.patience import Patience
from rolecall.wire.transport.proxy import find_proxy
from rolecall.wire.transport.sockets import (
    describe_os_error,
    is_exhausted,
    is_loopback,
    out_of_descriptors,
    parse_address,
)

if TYPE_CHECKING:
    from rolecall.wire.link.trust import LinkTrust

logger = logging.getLogger(__name__)

_PAUSE_MAX_S: Final = 2.0
_PAUSE_AFTER_CUT_MAX_S: Final = 1.0
_TLS_ATTEMPTS: Final = 3
_REFUSALS_MAX: Final = 3
"""Connections refused on this machine after which a node that was there is held to be gone."""


class _Busy(TimeoutError):
    """Raised when a node has taken the connection, and not answered in time."""


class Connector:
    """Makes connections for one node.

    `on_connected` is called with each new connection, and `on_established` with a link once that connection carries it.
    """

    __slots__ = (
        "_answered_s_", "_expected_", "_handshaker", "_limits", "_numbers", "_on_connected", "_on_established",
        "_patience", "_reconnecting_", "_table", "connect", "is_stopped", "tls",
    )  # fmt: skip

    _answered_s = OnUse(dict[str, float])
    _expected = OnUse(dict[tuple[str, int], list[asyncio.Future[Link]]])
    _reconnecting = OnUse(set[Link])

    def __init__(
        self,
        handshaker: HandshakeDriver,
        table: LinkTable,
        limits: LinkLimits,
        patience: Patience,
        on_connected: Callable[[Connection], None],
        on_established: Callable[[Link, Connection], None],
    ) -> None:
        self._handshaker, self._table, self._limits = handshaker, table, limits
        self._patience = patience
        self._on_connected, self._on_established = on_connected, on_established
        self.is_stopped = False
        """Whether the node has ended its links; a dial would make the peer join a node that is about to be gone."""
        self.tls: LinkTrust | None = None
        self.connect: Callable[[str], Awaitable[Connection]] | None = None
        """What makes a connection, if not gRPC."""
        self._numbers = itertools.count(1)

    async def dial(self, address: str, name: str | None, attempts: int | None) -> Link:
        """See `LinkManager.dial`."""
        if name is not None and (link := self._table.links.get(name)) is not None and link.confirmed:
            return link
        if self.connect is None:
            self._check_allowed(address)
        problem, last = "", Exception()
        attempts = attempts or self._limits.dial_attempts
        for attempt in range(attempts):
            if attempt:
                await asyncio.sleep(min(self._limits.dial_pause_s * 2 ** (attempt - 1), _PAUSE_MAX_S))
            self._check_running(address)
            try:
                # A new number, since the peer refuses one below that of a handshake that was abandoned meanwhile.
                return await self._attempt(Intent(address, next(self._numbers), 0, name=name))
            except LinkedAlready as found:
                if (link := await self._expect(found.peer)) is not None:
                    return link
                problem, last = f"node {found.peer.name!r} was about to open the link itself, but did not", _Busy()
            except (LinkRefused, Malformed, ConnectionClosed, OSError) as error:
                self._check_running(address)
                problem, last = self._problem(error, attempt), error
        is_refused, is_busy = isinstance(last, ConnectionRefusedError), isinstance(last, _Busy)
        raise Unreachable(
            address,
            attempts,
            problem,
            is_refused=is_refused,
            is_busy=is_busy,
            is_unknown=isinstance(last, socket.gaierror),
        )

    def answered_s(self, name: str) -> float:
        """Return when a node without a link last answered a step of a dial; minus infinity if it has not."""
        return self._answered_s.get(name, -inf)

    def _check_running(self, address: str) -> None:
        if self.is_stopped:
            raise LifecycleError(f"{address} is not dialled, since this node is stopping.")

    def _check_allowed(self, address: str) -> None:
        host, _ = parse_address(address)
        if self.tls is not None and (revocation := self.tls.own_revocation) is not None:
            raise LinkRefused(address, "certificate", revocation)
        if self.tls is None and not is_loopback(host):
            raise ConfigError(
                address,
                "it is not on this machine, and without TLS anyone in between could read the traffic",
                hint="Create certificates with `rolecall certs init` and `rolecall certs issue`",
            )

    def _problem(self, error: Exception, attempt: int) -> str:
        """Return what to say of a failed attempt; raise `LinkRefused` again where another cannot do better."""
        if isinstance(error, LinkRefused):
            if error.code in FINAL_CODES or (error.code == "tls" and attempt >= _TLS_ATTEMPTS - 1):
                raise error
            return error.reason
        if is_exhausted(error):
            raise out_of_descriptors("dial another node") from error
        return describe_os_error(error) if isinstance(error, OSError) else str(error)

    # ------------------------------------------------------------------------------------------------- attempts

    async def _attempt(self, intent: Intent) -> Link:
        connection = None
        timeout_s = self._patience.timeout_s(intent.address)

        def note_answer(next_timeout_s: float) -> None:
            nonlocal timeout_s
            timeout_s = next_timeout_s
            now_s = asyncio.get_running_loop().time()
            if not timeout.expired():
                timeout.reschedule(now_s + timeout_s)
            if intent.name is not None:
                self._answered_s[intent.name] = now_s

        try:
            async with asyncio.timeout(timeout_s) as timeout:
                connection = await self._connect(intent.address)
                self._on_connected(connection)
                if self.is_stopped:
                    connection.abort("the node has stopped")
                note_answer(timeout_s)
                link = await self._shake_hands(connection, intent, lambda: note_answer(self._patience.longest_s))
        except TimeoutError:
            self._patience.double(intent.address, timeout_s)
            has_proxy = self._limits.uses_proxy and self.tls is not None and find_proxy(*parse_address(intent.address))
            way = " through the proxy in HTTPS_PROXY" if has_proxy else ""
            raise (TimeoutError if connection is None else _Busy)(f"no answer{way} within {timeout_s:g} s") from None
        self._patience.reset(intent.address)
        self._on_established(link, connection)
        return link

    async def _shake_hands(self, connection: Connection, intent: Intent, on_answer: Callable[[], None]) -> Link:
        try:
            return await self._handshaker.dialled(connection, intent, on_answer)
        except BaseException as error:
            connection.close(f"{type(error).__name__} during the handshake")
            if isinstance(error, ConnectionClosed) and self.tls is not None and not connection.answered:
                raise _refused_by_tls(intent.address, error, connection.refusal) from None
            raise

    async def _connect(self, address: str) -> Connection:
        if self.connect is not None:
            return await self.connect(address)
        context = self.tls.context() if self.tls is not None else None
        return await connect(*parse_address(address), context, uses_proxy=self._limits.uses_proxy)

    async def _expect(self, peer: NodeIdentity) -> Link | None:
        """Return the link that `peer` makes, or None if it does not in time."""
        if (link := self._table.to(peer)) is not None and link.confirmed:
            return link
        waiter: asyncio.Future[Link] = asyncio.get_running_loop().create_future()
        waiters = self._expected.setdefault(peer.life, [])
        waiters.append(waiter)
        try:
            async with asyncio.timeout(self._limits.handshake_s):
                return await waiter
        except TimeoutError:
            return None
        finally:
            waiters.remove(waiter)
            if not waiters:
                self._expected.pop(peer.life, None)

    def met(self, link: Link) -> None:
        """Tell whoever waits that a link has come about."""
        self._answered_s.pop(link.peer.name, None)
        for waiter in self._expected.get(link.peer.life, ()):
            if not waiter.done():
                waiter.set_result(link)

    # ---------------------------------------------------------------------------------------------- once more

    def _is_near(self, link: Link) -> bool:
        """Return whether a refused connection means that the process is gone: on this machine, if it has no `pid`."""
        assert link.dialled is not None
        return self.connect is not None or (link.pid is None and is_loopback(parse_address(link.dialled)[0]))

    async def reconnect(self, link: Link, *, renew: bool = False) -> None:
        """Give a link another connection; end it when its peer does not want that, or is not there any more.

        With `renew` the present connection, which may be dead unnoticed, stays until the peer answers on another one.
        The heartbeat timeout ends the link, and with it the attempts.
        """
        if link in self._reconnecting:
            return
        self._reconnecting.add(link)
        attempt = refusals = 0
        try:
            while link.ended is None and (renew or not link.connected):
                renew, before = False, link.connection_number
                try:
                    await self._once_more(link, attempt)
                except ConnectionRefusedError:
                    refusals += 1
                    if refusals >= _REFUSALS_MAX and self._is_near(link):
                        link.end("lost", f"nothing listens at {link.dialled} any more")
                except (Malformed, ConnectionClosed, OSError) as error:
                    logger.debug("%s: no new connection: %s", link.peer.name, error)
                attempt = attempt + 1 if link.connection_number == before else 0
                if attempt and not link.connected:
                    await asyncio.sleep(min(0.01 * 2 ** min(attempt, 10), _PAUSE_AFTER_CUT_MAX_S))
        finally:
            self._reconnecting.discard(link)

    async def _once_more(self, link: Link, attempt: int) -> None:
        assert link.dialled is not None
        try:
            await self._attempt(Intent(link.dialled, link.number, link.connection_number + 1 + attempt, link=link))
        except LinkRefused as refused:
            if refused.code not in ("linked", "tls"):
                link.end("lost", refused.reason)


def _refused_by_tls(address: str, error: ConnectionClosed, refusal: str | None) -> LinkRefused:
    if refusal is not None:
        return LinkRefused(
            address, "certificate", f"the remote node does not accept this node's certificate: {refusal}"
        )
    return LinkRefused(
        address,
        "tls",
        "the remote node closed the connection before the handshake, probably because it rejects this node's "
        f"certificate ({error}). Its log has the reason",
    )
