"""What one other host asks of the roles here: its calls, messages and subscriptions, and how they are answered."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any, Final

import anyio

from rolecall.core.context import RemoteHandling
from rolecall.core.errors import Overloaded, RemoteError, RolecallError, RoleMoved, pass_interrupt
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.failures import portable, to_wire
from rolecall.runtime.messaging.invocation import CallTarget, Invocation
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.messaging.queues import QueueAdmission
from rolecall.runtime.messaging.topics import LocalInbox
from rolecall.runtime.remote.grouping import send_payloads
from rolecall.runtime.remote.inboxes import moved
from rolecall.runtime.remote.progress import RemoteReports
from rolecall.runtime.remote.requests import REQUESTS_MAX, AnnouncedMessage, EarlyRequest, RemoteAnswer, RoleNotOnPeer
from rolecall.runtime.remote.sending import Between, PeerLinks
from rolecall.runtime.remote.subscriptions import RemoteItems, RemoteSubscriber
from rolecall.wire import ArgsCodec, Segment, decode, encode, size_bytes
from rolecall.wire.link import frames as f
from rolecall.wire.serialization.bundles import unbundle
from rolecall.wire.serialization.extensions import sharing_arrays
from rolecall.wire.serialization.limits import LinkOverflow, Malformed

_WITH_PAYLOAD: Final[dict[type, str]] = {
    f.ReplyFrame: "replied",
    f.ProgressFrame: "progress",
    f.ItemFrame: "item",
    f.EventFrame: "event",
}
_ANSWERS: Final[dict[type, str]] = {
    **_WITH_PAYLOAD,
    f.FailedFrame: "failed",
    f.CancelledFrame: "cancelled",
    f.ReadyFrame: "ready",
    f.AdmittedFrame: "admitted",
    f.SubscribedFrame: "subscribed",
}
"""The method that takes an answer, at those who can be answered so."""
PARKED_BYTES: Final = 1 << 30
"""Bytes of one peer's messages that may wait for room in mailboxes: more than senders have credit for."""
_PARKED_OVERHEAD: Final = 1 << 10


class PeerRequestServer:
    """Takes the frames of one peer: its answers, and its requests, which it keeps while they are under way here."""

    __slots__ = ("_lost", "_network", "_parked_bytes", "_peer", "_ready_now", "_requests", "_sinks")

    def __init__(self, network: PeerLinks, peer: str) -> None:
        self._network, self._peer = network, peer
        self._requests: dict[int, Invocation | AnnouncedMessage | QueueAdmission] = {}
        """Running calls, messages whose payload has not come, and messages that wait for room in an inbox."""
        self._sinks: dict[int, RemoteSubscriber] = {}
        self._ready_now: list[int] | None = None
        """The calls of the group call at hand for which there is room."""
        self._parked_bytes = 0
        self._lost = False

    @property
    def is_idle(self) -> bool:
        """Whether the peer has neither requests nor subscriptions here."""
        return not self._requests and not self._sinks

    def close(self) -> None:
        """Cancel all requests of a lost peer."""
        self._lost = True
        for number, request in list(self._requests.items()):
            if isinstance(request, Invocation):
                request.cancel()
            else:
                self.cancel(number)
        for number in list(self._sinks):
            self.unsubscribe(number)

    # ------------------------------------------------------------------------------------------ frames

    def receive(self, frame: f.Frame, segments: Sequence[memoryview]) -> None:
        """Give a frame to whom it concerns; an error ends what the frame is about, and never the link."""
        try:
            if isinstance(frame, f.CallFrame):
                self.call(frame, segments)
            elif type(frame) in _ANSWERS:
                self._answer(frame, segments)
            else:
                self._request(frame, segments)
        except Exception as error:
            self._not_handled(frame, error)

    def _not_handled(self, frame: Any, error: Exception) -> None:
        """Log an error of the runtime; fail the request that the frame makes or answers, so that no caller waits."""
        node = self._network.node
        node.logger.error("node %s: %.200r could not be handled", self._peer, frame, exc_info=error)
        if isinstance(frame, f.CallFrame | f.PutFrame | f.SubscribeFrame):
            self.fail(frame.id, error, f"node {node.name}")
        elif type(frame) in _ANSWERS and (asker := self._network.asker(self._peer, frame.id)) is not None:
            asker.failed(frame.id, to_wire(RemoteError.of(error, f"node {node.name}"), f"node {node.name}"))

    def _request(self, frame: f.Frame, segments: Sequence[memoryview]) -> None:
        match frame:
            case f.PutFrame():
                self.put(frame, segments)
            case f.PayloadFrame(id=number):
                self.payload(number, segments)
            case f.GroupCallFrame():
                self.group_call(frame, segments)
            case f.GroupReadyFrame(ids=numbers):
                send_payloads(self._network, self._peer, numbers)
            case f.GroupPayloadFrame():
                self.group_payload(frame, segments)
            case f.CancelFrame(id=number):
                self.cancel(number)
            case f.CreditFrame(id=number, count=count):
                self.credit(number, count)
            case f.EventCreditFrame(id=number, count=count):
                self.event_credit(number, count)
            case f.SubscribeFrame():
                self.subscribe(frame)
            case f.UnsubscribeFrame(id=number):
                self.unsubscribe(number)

    def _answer(self, frame: Any, segments: Sequence[memoryview]) -> None:
        """Give an answer to who asked the peer for it; any other, or one nobody waits for any more, is dropped."""
        number, kind = frame.id, type(frame)
        take = getattr(self._network.asker(self._peer, number), _ANSWERS[kind], None)
        if take is None:
            return
        if kind in _WITH_PAYLOAD:
            take(number, segments)
        elif kind is f.FailedFrame:
            take(number, frame.error)
        else:
            take(number)

    # ------------------------------------------------------------------------------------------ calls

    def call(self, frame: f.CallFrame, segments: Sequence[memoryview]) -> None:
        """Submit a call to its mailbox, or reserve room for an announced one."""
        try:
            caller = self._sender(frame.caller, frame.to, frame.channel)
            mailbox = self._network.node.directory.mailbox(RoleId(frame.to), frame.channel)
            if mailbox.guarded:
                mailbox.instance.require_allowed(caller, frame.channel)
            remaining_s = frame.remaining_s
            if remaining_s is not None and remaining_s <= 0:
                self._send(f.CancelledFrame(frame.id))
                return
            deadline = inf if remaining_s is None else anyio.current_time() + remaining_s
            if not frame.size:
                self._submit(mailbox, caller, frame, deadline, segments)
                return
            submit = partial(self._submit_announced, mailbox, caller, frame, deadline)
            ready, parent = partial(self._ready, frame.id), RemoteHandling.of(frame.chain)
            reserve = partial(mailbox.reserve, frame.size, ready, parent)
            self._announce(frame.id, AnnouncedMessage(frame.size, mailbox, ready, submit, mailbox.label), reserve)
        except RoleNotOnPeer as why:
            self._keep(frame, segments, why)
        except BaseException as error:
            pass_interrupt(error)
            self.fail(frame.id, error, f"{frame.to}.{frame.channel}")

    def group_call(self, frame: f.GroupCallFrame, segments: Sequence[memoryview]) -> None:
        """Take the calls of a group frame one by one; ask at once for all announced payloads that have room."""
        members = frame.members
        payloads = [()] * len(members) if members[0].size else self._unbundle(frame, segments)
        ready = self._ready_now = []
        with sharing_arrays():
            for member, payload in zip(members, payloads, strict=False):
                call = f.CallFrame(
                    member.id, member.to, frame.channel, frame.caller, frame.remaining_s, frame.chain, "call", 0,
                    member.size, member.confirm,
                )  # fmt: skip
                self.receive(call, payload)
        self._ready_now = None
        for start in range(0, len(ready), f.ITEMS_MAX):
            self._send(f.GroupReadyFrame(ready[start : start + f.ITEMS_MAX]))

    def group_payload(self, frame: f.GroupPayloadFrame, segments: Sequence[memoryview]) -> None:
        """Submit announced calls, whose common payload has come."""
        with sharing_arrays():
            for member, payload in zip(frame.members, self._unbundle(frame, segments), strict=False):
                self.payload(member.id, payload)

    def _unbundle(
        self, frame: f.GroupCallFrame | f.GroupPayloadFrame, segments: Sequence[memoryview]
    ) -> Sequence[Sequence[memoryview]]:
        """Return the payload of each member; if there are none, fail the calls and return nothing."""
        try:
            return unbundle(segments, len(frame.members), self._network.node.wire_limits)
        except Malformed as error:
            for member in frame.members:
                if isinstance(announced := self._requests.get(member.id), AnnouncedMessage):
                    self._drop_announced(member.id, announced)
                self.fail(member.id, error, f"{member.to}.{frame.channel}")
            return ()

    def _drop_announced(self, number: int, announced: AnnouncedMessage) -> None:
        self._end_announcement(number, announced)
        announced.keeper.admit_waiting()

    def _end_announcement(self, number: int, announced: AnnouncedMessage) -> None:
        del self._requests[number]
        announced.keeper.release(announced.ready)

    def _announce(self, number: int, announced: AnnouncedMessage, reserve: Callable[[], object]) -> None:
        if len(self._requests) >= REQUESTS_MAX:
            raise Overloaded(announced.where, len(self._requests), announced.size)
        self._enter(number, announced)
        try:
            reserve()
        except BaseException:
            del self._requests[number]
            raise

    def _enter(self, number: int, request: AnnouncedMessage | QueueAdmission) -> None:
        if number in self._requests:  # a peer that uses a number again has no other by it
            self.cancel(number)
        self._requests[number] = request

    def _ready(self, number: int, reserved: bool = True) -> bool:
        """Ask for the payload of an announced message; return False if that was cancelled."""
        announced = self._requests.get(number)
        if not isinstance(announced, AnnouncedMessage):
            return False
        announced.reserved = reserved
        if self._ready_now is None:
            self._send(f.ReadyFrame(number))
        else:
            self._ready_now.append(number)
        return True

    def payload(self, number: int, segments: Sequence[memoryview]) -> None:
        """Submit an announced message, whose payload has come."""
        announced = self._requests.get(number)
        if not isinstance(announced, AnnouncedMessage):  # it was cancelled
            return
        self._end_announcement(number, announced)
        try:
            announced.submit(segments, reserved=announced.reserved)
        except BaseException as error:
            pass_interrupt(error)
            self.fail(number, error, announced.where)
        announced.keeper.admit_waiting()

    def cancel(self, number: int) -> None:
        """Stop a handler, whose answer says when it has stopped; or drop a message or an answer under way."""
        if isinstance(waiting := self._requests.get(number), Invocation):
            waiting.stop()
            return
        if isinstance(waiting, AnnouncedMessage):
            self._drop_announced(number, waiting)
        elif waiting is not None:
            del self._requests[number]
            waiting.withdraw()
            waiting.future.cancel()
        else:  # it was answered, or withdrawn before it was sent
            self._network.withdraw(self._peer, ("answer", number))
        self._send(f.CancelledFrame(number))

    def credit(self, number: int, count: int) -> None:
        """Allow more items of a stream, or more reports of a task."""
        invocation = self._requests.get(number)
        if isinstance(invocation, Invocation) and isinstance(invocation.items, RemoteItems):
            invocation.items.grant(count)
        elif isinstance(invocation, Invocation) and isinstance(invocation.reports, RemoteReports):
            invocation.reports.grant(count)

    def _submit_announced(
        self, mailbox: Mailbox, caller: RoleId, frame: f.CallFrame, deadline: float, segments: Sequence[memoryview],
        *, reserved: bool,
    ) -> None:  # fmt: skip
        if mailbox.closed and isinstance(mailbox.instance.lost_error("none"), RoleMoved):  # perhaps within this host
            mailbox = self._network.node.directory.mailbox(mailbox.role, mailbox.name)
        self._submit(mailbox, caller, frame, deadline, segments, reserved=reserved)

    def _submit(
        self,
        mailbox: Mailbox,
        caller: RoleId,
        frame: f.CallFrame,
        deadline: float,
        segments: Sequence[memoryview],
        *,
        reserved: bool = False,
    ) -> None:
        args, kwargs = ArgsCodec.of(mailbox.signature).decode(segments, mailbox.label, mailbox.node.wire_limits)
        invocation = Invocation(mailbox, caller, args, kwargs, parent=RemoteHandling.of(frame.chain), deadline=deadline)
        invocation.call_id = frame.id
        invocation.bytes = len(segments[0]) if len(segments) == 1 else sum(map(len, segments))
        number: int = frame.id
        invocation.answer = RemoteAnswer(self, number, mailbox)
        if (kind := frame.kind) != "call":
            self._prepare(invocation, number, kind, frame.window)
        if self._requests.setdefault(number, invocation) is not invocation:
            raise Malformed(f"Call {number} is already in progress.")
        try:
            mailbox.submit(invocation, reserved=reserved)
        except BaseException:
            del self._requests[number]
            raise
        admission = invocation.admission
        if admission is not None and not self._park(invocation.bytes, admission):
            mailbox.forget(invocation)
            invocation.fail(Overloaded(mailbox.label, len(mailbox.waiting), self._parked_bytes))
        elif kind == "start" or frame.confirm:
            if admission is None:
                self._send(f.AdmittedFrame(number))
            else:
                admission.add_done_callback(partial(self._confirm, number))

    def _confirm(self, number: int, admission: asyncio.Future[bool]) -> None:
        if admission.result():
            self._send(f.AdmittedFrame(number))

    def _park(self, size: int, admission: asyncio.Future[Any]) -> bool:
        """Count a message that waits for room until it is admitted; return False if there are too many."""
        size += _PARKED_OVERHEAD
        if self._parked_bytes + size > PARKED_BYTES:
            return False
        self._parked_bytes += size
        admission.add_done_callback(partial(self._unpark, size))
        return True

    def _unpark(self, size: int, admission: asyncio.Future[Any]) -> None:
        self._parked_bytes -= size

    def _prepare(self, invocation: Invocation, number: int, kind: f.CallKind, window: int) -> None:
        """Have what a task reports, or a stream yields, go to the peer."""
        mailbox = invocation.target
        if kind == "stream":
            when_room = partial(self._network.when_room, self._peer)
            invocation.items = RemoteItems(window, partial(self._item, number, mailbox, invocation.caller), when_room)
        else:
            send = partial(self._send_report, number, mailbox, invocation.caller)
            invocation.reports = RemoteReports(mailbox.label, window, partial(self._encode_report, mailbox), send)

    def finished(self, number: int, mailbox: Mailbox, result: Any) -> None:
        """Answer with the result of a handler."""
        request = self._requests.pop(number, None)
        between = (mailbox.role, request.caller) if isinstance(request, Invocation) else None
        try:
            segments = encode(result, mailbox.signature.promised, where=mailbox.label + ": result")
            self._send(f.ReplyFrame(number), segments, compress=mailbox.options.compress, between=between)
        except BaseException as problem:  # it cannot travel, or is too large
            pass_interrupt(problem)
            self.fail(number, problem, mailbox.label)

    def failed(self, number: int, where: str, error: Exception) -> None:
        """Answer with what went wrong."""
        request = self._requests.pop(number, None)
        between = (request.target.role, request.caller) if isinstance(request, Invocation) else None
        self._send(f.FailedFrame(number, to_wire(portable(error, where), where)), between=between)

    def fail(self, number: int, error: BaseException, where: str) -> None:
        """Answer a request with an error of the runtime, or of user code that it has called."""
        if isinstance(error, RoleMoved):
            self._send(moved(number, RoleId(error.role), where))
            return
        known = error if isinstance(error, RolecallError) else RemoteError.of(error, where)
        self._send(f.FailedFrame(number, to_wire(known, where)))

    def is_here(self, role: RoleId) -> bool:
        """Return whether a role that has left its node is still on this host."""
        return self._network.node.directory.remote(role) is None

    def moved(self, number: int, mailbox: Mailbox) -> None:
        """Send a call back, since its role is on another node now."""
        self._requests.pop(number, None)
        self._send(moved(number, mailbox.role, mailbox.label))

    def cancelled(self, number: int) -> None:
        """Answer that there will be no result."""
        self._requests.pop(number, None)
        self._send(f.CancelledFrame(number))

    def _item(self, number: int, mailbox: CallTarget, caller: RoleId, item: Any) -> None:
        segments = encode(item, mailbox.signature.promised_item, where=f"{mailbox.label}: item")
        self._send(f.ItemFrame(number), segments, compress=mailbox.options.compress, between=(mailbox.role, caller))

    def _encode_report(self, mailbox: CallTarget, report: Any) -> Sequence[Segment] | None:
        try:
            return encode(report, mailbox.options.progress or Any, where=f"{mailbox.label}: progress")
        except RolecallError as error:
            mailbox.node.dead_letter("progress", mailbox.role, mailbox.name, error)
            return None

    def _send_report(self, number: int, mailbox: CallTarget, caller: RoleId, segments: Sequence[Segment]) -> bool:
        try:
            compress = mailbox.options.compress
            self._send(f.ProgressFrame(number), segments, compress=compress, between=(mailbox.role, caller))
        except LinkOverflow:  # of many reports the newest count, and the link is full
            return False
        except RolecallError as error:
            mailbox.node.dead_letter("progress", mailbox.role, mailbox.name, error)
            return False
        return True

    # ------------------------------------------------------------------------------------------ inboxes and topics

    def put(self, frame: f.PutFrame, segments: Sequence[memoryview]) -> None:
        """Put a message into an inbox, or reserve room for an announced one."""
        where = f"{frame.to}.{frame.inbox}"
        try:
            caller = self._sender(frame.caller, frame.to, frame.inbox)
            inbox = self._network.node.directory.local_inbox(RoleId(frame.to), frame.inbox)
            if frame.size:
                submit = partial(self._put_announced, frame, where, caller)
                ready = partial(self._ready, frame.id)
                reserve = partial(inbox.buffer.reserve, caller, frame.size, ready)
                self._announce(frame.id, AnnouncedMessage(frame.size, inbox.buffer, ready, submit, where), reserve)
            else:
                self._put(inbox, where, caller, frame, segments)
        except RoleNotOnPeer as why:
            self._keep(frame, segments, why)
        except BaseException as error:
            pass_interrupt(error)
            self.fail(frame.id, error, where)

    def _put_announced(
        self, frame: f.PutFrame, where: str, caller: RoleId, segments: Sequence[memoryview], *, reserved: bool
    ) -> None:
        inbox = self._network.node.directory.local_inbox(RoleId(frame.to), frame.inbox)  # it may have moved meanwhile
        self._put(inbox, where, caller, frame, segments, reserved=reserved)

    def _put(
        self,
        inbox: LocalInbox[Any],
        where: str,
        caller: RoleId,
        frame: f.PutFrame,
        segments: Sequence[memoryview],
        *,
        reserved: bool = False,
    ) -> None:
        number, limits = frame.id, self._network.node_of(RoleId(frame.to)).wire_limits
        item = decode(segments, inbox.declaration.type, limits=limits, where=f"{where}: message")
        size = size_bytes(item)
        admission = inbox.buffer.offer(caller, item, size, reserved=reserved)
        if admission is None:
            self._send(f.AdmittedFrame(number))
            return
        if not self._park(size, admission.future):
            admission.withdraw()
            raise Overloaded(where, len(inbox), self._parked_bytes)
        self._enter(number, admission)
        admission.future.add_done_callback(partial(self._put_ended, number, where))

    def _put_ended(self, number: int, where: str, admission: asyncio.Future[None]) -> None:
        request = self._requests.get(number)
        if not isinstance(request, QueueAdmission) or request.future is not admission:  # it was cancelled
            return
        del self._requests[number]
        if (error := admission.exception()) is None:
            self._send(f.AdmittedFrame(number))
        else:
            self.fail(number, error, where)

    def subscribe(self, frame: f.SubscribeFrame) -> None:
        """Send the events of a topic to the peer from now on."""
        try:
            self._sender(frame.subscriber, frame.to, frame.topic, former=False)
            sink = RemoteSubscriber(self._network, self._peer, frame, partial(self._sinks.pop, frame.id, None))
            sink.topic.attach(sink, sink.condition)
        except RoleNotOnPeer as why:
            self._keep(frame, (), why)
        except BaseException as error:
            pass_interrupt(error)
            self.fail(frame.id, error, f"{frame.to}.{frame.topic}")
        else:
            self.unsubscribe(frame.id)  # a peer that uses a number again has no other by it
            self._sinks[frame.id] = sink
            self._send(f.SubscribedFrame(frame.id))

    def unsubscribe(self, number: int) -> None:
        """End a subscription."""
        if number in self._requests:  # it is early, and waits
            self.cancel(number)
        if (sink := self._sinks.pop(number, None)) is not None:
            sink.topic.detach(sink)
            sink.close()

    def hears(self, role: RoleId) -> bool:
        """Return whether the peer gets events of a role of this node."""
        return any(sink.topic.role == role for sink in self._sinks.values())

    def event_credit(self, number: int, count: int) -> None:
        """Let more events of a subscription come."""
        if number in self._sinks:
            self._sinks[number].grant(count)

    # ------------------------------------------------------------------------------------------ both

    def _sender(self, role: str, to: str, name: str, *, former: bool = True) -> RoleId:
        """Return the id of a role that makes a request; raise `RoleNotOnPeer` unless it is on the peer.

        What a role has sent before it moved away may come afterwards, with `former`.
        """
        remote = self._network.node.directory.remote(RoleId(role))
        if remote is not None:
            if remote.host == self._peer:
                return remote.id
            for node in (remote.next, remote.former if former else None):
                if node is not None and self._network.host_of(node) == self._peer:
                    return remote.id
        raise RoleNotOnPeer(RoleId(role), f"{to}.{name}")

    def _keep(self, frame: Any, segments: Sequence[memoryview], why: RoleNotOnPeer) -> None:
        """Keep a request until this node hears that its role has moved to the peer; refuse it if that cannot be."""
        if self._network.node.directory.remote(why.role) is not None:
            early = EarlyRequest(self._network, frame, segments, why, self._heard, self._refuse)
            self._enter(frame.id, early)
            if self._park(sum(map(len, segments)), early.future):
                return
        self._refuse(frame, why)

    def _heard(self, frame: Any, segments: Sequence[memoryview]) -> None:
        del self._requests[frame.id]
        self.receive(frame, segments)

    def _refuse(self, frame: Any, why: RoleNotOnPeer) -> None:
        if isinstance(early := self._requests.get(frame.id), EarlyRequest):
            del self._requests[frame.id]
            early.withdraw()
        node = self._network.node_of(RoleId(frame.to))
        node.audit("deny", who=self._peer, channel=why.where, why=f"it does not hold {why.role}")
        self.fail(frame.id, why.refusal(self._peer), why.where)

    def _send(
        self, frame: f.Frame, segments: Sequence[Segment] = (), *, compress: bool = False, between: Between = None
    ) -> None:
        if not self._lost:  # another life of the peer would take it for an answer to a request of its own
            self._network.send(self._peer, frame, segments, compress=compress, between=between)
