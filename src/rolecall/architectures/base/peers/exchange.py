"""Calls and exchanges between peers, with deadlines and lost peers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple, TypeVar, cast

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.host import offer
from rolecall.architectures.base.tolerance import Tolerant
from rolecall.core.endpoints import Endpoint, InboxEnd, SentMessage
from rolecall.core.groups import Late
from rolecall.wire import LimitExceeded, decode, encode

M = TypeVar("M")
R = TypeVar("R")


class PeerMessage(msgspec.Struct, frozen=True):
    """A value that a peer sends in a round; `phase` tells several exchanges of one round apart."""

    round: int
    phase: str
    value: Any


class _Key(NamedTuple):
    round: int
    phase: str


class _Matching:
    """An inbox key that matches every key for which a condition holds."""

    def __init__(self, condition: Callable[[Any], bool]) -> None:
        self.condition = condition

    def __eq__(self, key: object) -> bool:
        return self.condition(key)

    __hash__ = object.__hash__


class PeerCaller(Tolerant):
    """Calls other peers, and tolerates any number of them failing."""

    async def call_peers(
        self,
        peers: rc.Group[R],
        round: int,
        channel: Callable[[R], Endpoint[..., M]],
        *args: object,
        late: Late = "cancel",
    ) -> rc.Replies[M]:
        """Call a service of some peers, and return the replies that arrive within `deadline_s`.

        Peers that fail, are lost or are late are reported for `round` (counted from 1). A refusal is not a failure.
        `late` is that of `Group.within`; the group keeps its own `wait_for_transfers`.

        Raises:
            LimitExceeded: the message or a reply is too large to be sent.
        """
        waits = peers._within.wait_for_transfers  # pyright: ignore[reportPrivateUsage]
        peers = peers.within(quorum=0, deadline_s=self.deadline_s, late=late, wait_for_transfers=waits)
        replies = await peers.call(channel, *args)
        failures = {who: error for who, error in replies.failures.items() if not isinstance(error, rc.Refused)}
        for error in failures.values():
            if isinstance(error, LimitExceeded):  # every later call would fail too, and each peer would train alone
                raise error
        self.leave_out(failures, round)
        return replies


class RoundExchange(PeerCaller):
    """Exchanges messages with other peers, round by round.

    A peer that is lost, or whose message misses `deadline_s`, is excluded from that round and reported by
    name. Its message is dropped if it comes later. Messages of later rounds wait in the inbox until they are needed.
    """

    peer_messages = rc.Inbox(PeerMessage, key=lambda message: _Key(message.round, message.phase))
    _sent_round = -1
    _wait: anyio.CancelScope | None = None

    async def exchange(
        self, value: M, round: int, *, to: rc.Group[Any], sources: Iterable[rc.RoleId] | None = None, phase: str = ""
    ) -> dict[rc.RoleId, M]:
        """Send a value to some peers, and return the values that `sources` send in the same round, in their order.

        Args:
            value: `Tensors`, an array, plain data, or a `msgspec.Struct` of these. A peer that sends another type is
                excluded.
            round: counted from 0.
            to: the receivers, a group of peers without this one.
            sources: the senders to wait for; by default those in `to`.
            phase: a name for this exchange, if a round has several.
        """
        await self.send_value(value, round, to=to, phase=phase)
        return await self.receive_values(type(value), round, sources=to if sources is None else sources, phase=phase)

    async def send_value(self, value: object, round: int, *, to: rc.Group[Any], phase: str = "") -> None:
        """Send without receiving (the first half of `exchange`), and wait until the value has arrived."""
        await self.send_messages(RoundExchange.peer_messages, [(to, PeerMessage(round, phase, value))], round)

    async def send_values(
        self, values: Mapping[rc.RoleId, object], round: int, *, to: rc.Group[Any], phase: str = ""
    ) -> None:
        """Like `send_value`, with a separate value for each receiver."""
        messages = [(to.only([who]), PeerMessage(round, phase, values[who])) for who in to]
        await self.send_messages(RoundExchange.peer_messages, messages, round)

    async def receive_values(
        self, type_: type[M], round: int, *, sources: Iterable[rc.RoleId], phase: str = ""
    ) -> dict[rc.RoleId, M]:
        """Receive values of the given type (the second half of `exchange`)."""
        found: dict[rc.RoleId, M] = {}
        for who, message in (await self.collect_messages(self.peer_messages, round, sources, phase=phase)).items():
            sent, where = message.value, f"{who}: its message"
            try:  # a struct from another process has arrived as a dictionary
                found[who] = sent if isinstance(sent, type_) else decode(encode(sent, where=where), type_, where=where)
            except rc.errors.RolecallError as error:
                self.leave_out({who: error}, round + 1)
        return found

    async def send_messages(
        self, inbox: Callable[[Any], InboxEnd[M]], messages: Iterable[tuple[rc.Group[Any], M]], round: int
    ) -> None:
        """Put each message into an inbox of its receivers. For peers that declare their own inbox, keyed by round."""
        await self._start_sending(inbox, messages, round)()

    def _start_sending(
        self, inbox: Callable[[Any], InboxEnd[M]], messages: Iterable[tuple[rc.Group[Any], M]], round: int
    ) -> Callable[[], Awaitable[None]]:
        """Send as `send_messages` does, and return a function that waits until the messages have arrived."""
        self._sent_round = round
        messages = list(messages)
        for _, message in messages:
            self._check_sent(message)
        sent = [offer(self._in_step(to, round), inbox, message) for to, message in messages]
        return partial(self._finish_sending, sent, round)

    async def _finish_sending(self, sent: list[SentMessage], round: int) -> None:
        async def finish(delivery: SentMessage) -> None:
            try:
                await delivery.wait()
            except rc.errors.RoleLost as lost:  # the others have it
                self.leave_out({rc.RoleId(lost.role): lost}, round + 1)

        # The inbox of a peer that hangs is full after a while. A needless cancel scope would slow down small rounds.
        with nullcontext() if self.deadline_s is None else anyio.move_on_after(self.deadline_s):
            if len(sent) == 1:
                await finish(sent[0])
                return
            async with anyio.create_task_group() as tasks:
                for delivery in sent:
                    tasks.start_soon(finish, delivery)

    async def collect_messages(
        self,
        inbox: InboxEnd[M],
        round: int,
        sources: Iterable[rc.RoleId],
        *,
        phase: str | None = None,
        poll: Callable[[rc.RoleId], Awaitable[M | None]] | None = None,
    ) -> dict[rc.RoleId, M]:
        """Return the message of each source that sends one in time; the counterpart of `send_messages`.

        At the deadline, `poll` takes the message of a source if it has arrived.
        """
        key = round if phase is None else _Key(round, phase)
        expected, buffer = list(sources), cast(Any, inbox).buffer
        due_s = inf if self.deadline_s is None else anyio.current_time() + self.deadline_s
        found: dict[rc.RoleId, M] | None = None
        while found is None:
            if self.has_met_again():
                expected = [who for who in expected if not self.is_out_of_step(who, round)]
            if buffer.holds(expected, key):  # they were sent while this peer trained, so there is no wait to record
                found = await inbox.collect(expected, key=key)
                break
            waiting = self.waiting_for(buffer.list_awaited, round + 1, "exchange")
            with waiting, anyio.CancelScope(deadline=due_s) as self._wait:
                try:
                    found = await inbox.collect(expected, key=key)
                except rc.errors.RoleLost as lost:
                    if lost.role not in expected:
                        raise
                    expected.remove(rc.RoleId(lost.role))
                    self.leave_out({rc.RoleId(lost.role): lost}, round + 1)
            if found is None and anyio.current_time() >= due_s:
                poll = poll or partial(take_now, inbox, key)
                found = {who: message for who in expected if (message := await poll(who)) is not None}
                late = (who for who in expected if who not in found)
                self.leave_out({who: rc.errors.DeadlineExceeded(who, self.deadline_s or 0) for who in late}, round + 1)
        if self.deadline_s is not None or self.has_met_again():  # messages of past rounds would fill the inbox
            await drop_messages(inbox, lambda key: isinstance(its := getattr(key, "round", key), int) and its < round)
        return found

    def has_met_again(self) -> bool:
        """Return whether any peer has returned or joined late."""
        return False

    def is_out_of_step(self, who: rc.RoleId, round: int) -> bool:
        """Return whether a live peer is skipped in a round because it is at a different round."""
        return False

    def _check_sent(self, message: object) -> None:
        """Raise an error for a message that must not leave this peer."""

    def _in_step(self, group: rc.Group[Any], round: int) -> rc.Group[Any]:
        if not self.has_met_again():
            return group
        return group.only(who for who in group if not self.is_out_of_step(who, round))


async def take_now(inbox: InboxEnd[M], key: Hashable, source: rc.RoleId | None = None) -> M | None:
    """Take a message that is in an inbox already; return None if there is none."""
    with anyio.move_on_after(0), suppress(rc.errors.RoleLost):
        return await inbox.take(key, source=source)
    return None


async def drop_messages(inbox: InboxEnd[Any], is_stale: Callable[[Any], bool]) -> None:
    """Remove from an inbox the messages whose keys are stale."""
    while len(inbox) and await take_now(inbox, _Matching(is_stale)) is not None:
        pass
