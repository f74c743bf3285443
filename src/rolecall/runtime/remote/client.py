"""Channels of roles on other nodes: they take messages as local ones do, and send them on a link."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, Final, Protocol

import anyio
import msgspec

from rolecall.core.channels import Channel, ChannelOptions
from rolecall.core.context import chain
from rolecall.core.errors import DeadlineExceeded, NodeLost, RolecallError, RoleLost
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.failures import from_wire
from rolecall.runtime.messaging.invocation import BLOCKED, ENDED, RUNNING, CallTarget, Invocation, NodeServices
from rolecall.runtime.remote.inboxes import MOVED
from rolecall.runtime.remote.progress import NO_READER, WINDOW_BYTES, measure_report
from rolecall.runtime.remote.sending import OrderedSender, PeerLinks
from rolecall.wire import ArgsCodec, Codec, Segment, decode
from rolecall.wire.link.frames import (
    CallFrame,
    CallKind,
    CancelFrame,
    CreditFrame,
    GroupCallFrame,
    GroupMember,
    PayloadFrame,
)

REPEATS = 3
"""How often a message of an idempotent channel is sent again, to a later life of its role, and ..."""
REPEAT_WITHIN_S = 30.0
"""... how long it waits for that each time."""
KINDS: Final[Mapping[str, CallKind]] = {"service": "call", "task": "start", "stream": "stream"}


class CalledRole(Protocol):
    """A role on another node, as its channels know it."""

    id: RoleId
    host: str
    network: PeerLinks

    def line(self, caller: RoleId, name: str) -> OrderedSender[Any]:
        """Return the line from a local role to a channel."""

    def lost_error(self, effect: str) -> RoleLost:
        """Return the error for those who reach for the role after it was lost."""

    def check(self) -> None:
        """Take note that something under way to the role has ended, or has come back."""


class RemoteChannel(CallTarget):
    """A channel of a role on another node; to its callers it is what a `Mailbox` is."""

    __slots__ = (
        "_codec", "_compress", "_declared", "_kind", "_lines", "_network", "_patience", "_remote", "_results", "to",
        "under_way",
    )  # fmt: skip

    def __init__(self, remote: CalledRole, owner: type, declared: Channel[Any, Any]) -> None:
        # Who may call, and what gives way when the mailbox is full, is decided where the role is.
        options: ChannelOptions = msgspec.structs.replace(declared.options, allow=None)
        super().__init__(
            remote.network.node, remote.id, declared.name, declared.kind, declared.signature(owner), options
        )
        self._remote, self._network, self._declared = remote, remote.network, (owner, declared)
        self._codec = ArgsCodec.of(self.signature)
        self._results: Codec[Any] | None = None
        self.to = str(remote.id)  # exactly a str, which takes no detour when it is encoded
        self._kind, self._compress = KINDS[declared.kind], options.compress
        self._lines: dict[RoleId, OrderedSender[Invocation]] = {}
        self.under_way: dict[int, Invocation] = {}
        self._patience: dict[Invocation, asyncio.TimerHandle] = {}  # for those to be sent again

    @property
    def host(self) -> str:
        """The host that its messages go to."""
        return self._remote.host

    def node_for(self, caller: RoleId) -> NodeServices:
        return self._network.node_of(caller)

    # ------------------------------------------------------------------------------------------ sending

    def submit(self, invocation: Invocation) -> None:
        """Send a message, or keep it while the other side is full or the link is; never waits.

        Raises:
            NodeLost: the other node is gone.
            NotEncodable: an argument cannot travel.
        """
        if self.closed:
            raise self._remote.lost_error("none")
        if not invocation.segments:
            invocation.segments = self._codec.encode(invocation.args, invocation.kwargs)
        line, gathered = self._lines.get(invocation.caller) or self.line(invocation.caller), self._network.gathered
        if gathered is not None and line.is_free and self._network.has_many_nodes(self._remote.host):
            gathered.append((self, invocation))
        elif not line.submit(invocation):
            self.park(invocation)

    def submit_or_fail(self, invocation: Invocation) -> None:
        """Submit a message whose caller is no longer there to catch an error."""
        try:
            self.submit(invocation)
        except RolecallError as error:
            invocation.fail(error)

    def forget(self, invocation: Invocation) -> None:
        """Drop a message that is kept here."""
        if invocation in self._patience:
            self._patience.pop(invocation).cancel()
            self._network.not_bound(self.role, invocation)
        elif self.line(invocation.caller).forget(invocation):
            self._take_back(invocation.call_id)

    def interrupt(self, invocation: Invocation) -> None:
        """Cancel the handler; the message ends when the other side says that it has stopped."""
        if self.under_way.get(invocation.call_id) is invocation:
            self._cancel(invocation.call_id)

    def _take_back(self, number: int) -> None:
        """Cancel a call that was only announced; it has had no effect, so that its answer does not matter."""
        self.unexpect(number)
        self._network.send(self._remote.host, CancelFrame(number))

    def _cancel(self, number: int) -> None:
        """Stop the payload of a call where it is on its way, and cancel the call."""
        self._network.withdraw(self._remote.host, ("call", number))
        self._network.send(self._remote.host, CancelFrame(number))

    def line(self, caller: RoleId) -> OrderedSender[Invocation]:
        """Return the line from a local role to this channel."""
        line = self._lines.get(caller)
        if line is None:
            line = self._lines[caller] = self._remote.line(caller, self.name)
        return line

    def park(self, invocation: Invocation) -> None:
        """Mark a message as kept here."""
        invocation.state = BLOCKED
        if invocation.admission is None:
            invocation.admission = asyncio.get_running_loop().create_future()

    def announce(self, invocation: Invocation, size: int) -> None:
        """Send the head of a call; the payload follows when the other side has room for it."""
        self._request(invocation, (), size=size, confirm=True)  # the payload asks for nothing

    def send(self, invocation: Invocation, *, confirm: bool) -> None:
        """Send a call, or the payload of an announced one; raise `LinkOverflow` where the link has no room."""
        number = invocation.call_id
        if self.under_way.get(number) is invocation:
            frame = PayloadFrame(number, self.to, self.name, str(invocation.caller))
            host, between = self._remote.host, (invocation.caller, self.role)
            self._network.send(host, frame, invocation.segments, compress=self._compress, between=between)
        else:
            self._request(invocation, invocation.segments, confirm=confirm)
        self.note_sent(invocation)

    def note_sent(self, invocation: Invocation) -> None:
        """Mark a call as sent with its payload."""
        invocation.state, invocation.worker = RUNNING, self
        if self.kind == "task" and invocation.admission is None:
            invocation.admission = asyncio.get_running_loop().create_future()

    def expect(self, invocation: Invocation) -> int:
        """Route the answers to a call here; return its id."""
        number = invocation.call_id = self._network.expect(self, self._remote.host, invocation.call_id)
        self.under_way[number] = invocation
        return number

    def unexpect(self, number: int) -> None:
        """Undo `expect`."""
        del self.under_way[number]
        self._network.forget(number)

    def group_frame(self, invocation: Invocation, members: list[GroupMember]) -> GroupCallFrame:
        """Return the frame for calls that have the caller, the deadline and the parent of this one."""
        call = self._frame(invocation, 0, 0, False)
        return GroupCallFrame(members, call.channel, call.caller, call.remaining_s, call.chain)

    def _request(
        self, invocation: Invocation, segments: Sequence[Segment], *, size: int = 0, confirm: bool = False
    ) -> None:
        host, number, window = self._remote.host, self.expect(invocation), 0
        if invocation.items is not None:
            invocation.items.on_read = partial(self._grant, number)
            window = invocation.items.window
        elif self.options.progress is not None:
            window = NO_READER if invocation.reports is None else WINDOW_BYTES
        frame = self._frame(invocation, window, size, confirm)
        try:
            self._network.send(host, frame, segments, compress=self._compress, between=(invocation.caller, self.role))
        except RolecallError:
            self.unexpect(number)
            raise

    def _frame(self, invocation: Invocation, window: int, size: int, confirm: bool) -> CallFrame:
        return CallFrame(
            invocation.call_id,
            self.to,
            self.name,
            str(invocation.caller),
            None if invocation.deadline == inf else max(0.0, invocation.deadline - anyio.current_time()),
            [waiting.key for waiting in chain(invocation.parent)] if invocation.parent is not None else [],
            self._kind,
            window,
            size,
            confirm,
        )

    def recall(self, invocation: Invocation) -> None:
        """Cancel the announcement of a call, which is kept and will be announced again."""
        self._take_back(invocation.call_id)
        invocation.call_id = 0  # the answer to the cancellation is not for the next attempt

    def never_left(self, number: int) -> None:
        """Take note that a message which was held for sent has not left this node, and will not."""
        if number in self.under_way:
            self.under_way[number].state = BLOCKED

    def unsendable(self, invocation: Invocation, error: RolecallError) -> None:
        """Fail a message that was kept and cannot be sent."""
        if self.under_way.get(invocation.call_id) is invocation:  # it was announced
            self._take_back(invocation.call_id)
        invocation.fail(error)

    def ready(self, number: int) -> None:
        """Send the payload of an announced call."""
        if number in self.under_way:
            invocation = self.under_way[number]
            self.line(invocation.caller).reserved(invocation)

    def _grant(self, number: int) -> None:
        if number in self.under_way:
            self._network.send(self._remote.host, CreditFrame(number, 1))

    # ------------------------------------------------------------------------------------------ answers

    def replied(self, number: int, segments: Sequence[memoryview]) -> None:
        """End a message with its result."""
        invocation = self._settle(number)
        if invocation is None:
            return
        if invocation.items is not None:
            invocation.finish(None)
            return
        try:
            if self._results is None:
                self._results = Codec(self.signature.result, where=f"{self.label}: result")
            self._results.limits = self._network.node_of(invocation.caller).wire_limits  # they change with each run
            invocation.finish(self._results.decode(segments))
        except Exception as error:
            invocation.fail(error)

    def failed(self, number: int, error: Any) -> None:
        """End a message with the handler's error, or keep it for the node that the role has moved to."""
        if error.type == MOVED:
            self._returned(number)
            return
        invocation = self._settle(number)
        if invocation is None:
            return
        rebuilt = from_wire(error)
        if invocation.cancel_asked and isinstance(rebuilt, DeadlineExceeded):
            invocation.end_cancelled()
        else:
            invocation.fail(rebuilt)

    def _returned(self, number: int) -> None:
        invocation = self.under_way.pop(number, None)
        self._network.forget(number)
        if invocation is not None and invocation.cancel_asked:
            invocation.end_cancelled()
        elif invocation is not None and self.closed:
            invocation.fail(self._remote.lost_error("none"))
        elif invocation is not None:
            self.park(invocation)
            self.line(invocation.caller).take_back(invocation)
        self._remote.check()

    def cancelled(self, number: int) -> None:
        """End a message that was given up or was too late."""
        invocation = self._settle(number)
        if invocation is not None:
            invocation.end_cancelled()

    def progress(self, number: int, segments: Sequence[memoryview]) -> None:
        """Pass on a progress report."""
        if number in self.under_way:
            invocation = self.under_way[number]
            if invocation.reports is not None:
                self._network.send(self._remote.host, CreditFrame(number, min(measure_report(segments), 2**31 - 1)))
                node = self.node_for(invocation.caller)
                try:
                    hint, limits = self.options.progress or Any, node.wire_limits
                    report = decode(segments, hint, limits=limits, where=f"{self.label}: progress")
                except RolecallError as error:
                    node.dead_letter("progress", self.role, self.name, error)
                else:
                    invocation.reports.add(report)

    def admitted(self, number: int) -> None:
        """Renew the credit of the line, and resolve the admission of a task."""
        if number in self.under_way:
            invocation = self.under_way[number]
            self.line(invocation.caller).confirm(invocation)
            if invocation.admission is not None and not invocation.admission.done():
                invocation.admission.set_result(True)

    def item(self, number: int, segments: Sequence[memoryview]) -> None:
        """Pass on an item of a stream."""
        if number in self.under_way:
            invocation = self.under_way[number]
            if invocation.items is not None:
                try:
                    limits = self.node_for(invocation.caller).wire_limits
                    item = decode(segments, self.signature.item, limits=limits, where=f"{self.label}: item")
                except RolecallError as error:
                    self.interrupt(invocation)
                    invocation.fail(error)
                else:
                    invocation.items.arrived(item)

    def close(self, error_class: type[RoleLost], why: str, held: Sequence[Invocation], *, has_stopped: bool) -> None:
        """End every message, since the other side is gone; those that may be repeated wait until it is there again.

        `held` are the messages that its lines have kept. After a clean stop, the calls that were sent stay under way:
        the node answers each of them, and the news of the stop may have overtaken a result.
        """
        self.closed = True
        ended = [number for number, call in self.under_way.items() if not (has_stopped and call.state == RUNNING)]
        under_way = [self.under_way.pop(number) for number in ended]
        for number in ended:
            self._network.forget(number)
        parked = [invocation for invocation in held if invocation.state == BLOCKED]
        for invocation in dict.fromkeys((*under_way, *parked)):
            if issubclass(error_class, NodeLost) and self._may_repeat(invocation):
                self._repeat_later(invocation, why)
            else:
                invocation.mark_lost(why, error_class)

    def cut(self, error: NodeLost) -> None:
        """Fail the messages under way to a node that is lost, after the role has moved from it or stopped."""
        under_way, self.under_way = self.under_way, {}
        for number, invocation in under_way.items():
            self._network.forget(number)
            if invocation.state == BLOCKED and not self.closed:  # it was only announced
                self.line(invocation.caller).take_back(invocation)
            else:
                invocation.mark_lost(error.why, NodeLost)

    def _may_repeat(self, invocation: Invocation) -> bool:
        wanted = invocation.future is not None and not invocation.future.done() and not invocation.cancel_asked
        return wanted and self.options.idempotent and invocation.items is None and invocation.attempts < REPEATS

    def _repeat_later(self, invocation: Invocation, why: str) -> None:
        """Keep a message until the role is there again, for a bounded time."""
        invocation.attempts += 1
        invocation.maybe_begun = invocation.maybe_begun or invocation.state == RUNNING
        invocation.state = BLOCKED
        loop = asyncio.get_running_loop()
        self._patience[invocation] = loop.call_later(REPEAT_WITHIN_S, self._expire, invocation, why)
        self._network.when_bound(self.role, invocation, partial(self._repeat, invocation))

    def _expire(self, invocation: Invocation, why: str) -> None:
        del self._patience[invocation]
        self._network.not_bound(self.role, invocation)
        if invocation.state != ENDED:
            invocation.mark_lost(f"{why}, and it did not come back within {REPEAT_WITHIN_S:g} s", NodeLost)

    def _repeat(self, invocation: Invocation) -> None:
        """Send a message again, to the next incarnation of the role, unless it has ended meanwhile."""
        self._patience.pop(invocation).cancel()
        directory = self._network.node.directory
        if invocation.state == ENDED:
            return
        if (remote := directory.remote(self.role)) is None:
            invocation.redirect(partial(directory.mailbox, self.role, self.name))
            return
        invocation.target = remote.channel(*self._declared)
        invocation.target.submit(invocation)

    def _settle(self, number: int) -> Invocation | None:
        invocation = self.under_way.pop(number, None)
        self._network.forget(number)
        if invocation is not None:
            invocation.segments = ()
            self._lines[invocation.caller].answered(invocation)
            if self._network.turning:
                self._remote.check()
        return invocation
