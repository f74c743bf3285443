"""Sending to other nodes: links, the ids of requests, and the flow control of messages.

A small message is sent while its line has credit: at most `WINDOW` of them may be unconfirmed, that is neither admitted
by the receiver nor answered. A large message is announced; its payload follows once the receiver has reserved room for
it, and later messages of the line wait for that. So a full mailbox holds up its own senders and no link, nothing is
sent twice for lack of room, and the receiver holds a bounded number of messages beyond the capacity of its mailbox.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Generic, Protocol, Self, TypeAlias, TypeVar

from rolecall.core.errors import RolecallError
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.directory import LocalNode
from rolecall.wire import Segment, encode
from rolecall.wire.link import frames as f
from rolecall.wire.link.chunk_header import Flow
from rolecall.wire.serialization.limits import LinkOverflow

WAITING_FRAMES = 65_536
WAITING_BYTES = 256 << 20

_CAN_WAIT: Final = frozenset(
    {f.CallFrame, f.PutFrame, f.PayloadFrame, f.EventFrame, f.ItemFrame, f.ProgressFrame, f.ReplyFrame}
    | {f.GroupCallFrame, f.GroupPayloadFrame}
)
"""Frames that their senders keep, or do without, while the link has no room."""
_MESSAGES: Final = frozenset({*_CAN_WAIT, f.FailedFrame})
"""Frames that carry the messages of roles."""
Between: TypeAlias = tuple[RoleId, RoleId] | None
"""The sender and the receiver of a message, for traces."""


class Wire(Protocol):
    """What a node needs of a link."""

    @property
    def on_frame(self) -> Callable[[Any, Sequence[memoryview]], None] | None:
        """What is called with each frame that comes in, and its payload."""

    @on_frame.setter
    def on_frame(self, handler: Callable[[Any, Sequence[memoryview]], None]) -> None: ...

    def send(self, frame: Any, segments: Sequence[Segment] = (), *, compress: bool = False) -> None:
        """Queue a frame; it arrives once and in order while both sides live. Raises `LinkOverflow`."""

    def withdraw(self, flow: Flow) -> bool:
        """Send no more of the large message of a flow; return False if there is none, or it has been sent."""

    def when_room(self, go_on: Callable[[], None]) -> None:
        """Call a function once, when there is room again after a `LinkOverflow`."""

    async def delivered(self, like: f.Frame) -> None:
        """Wait until the other side has the frames in the flows of `like`, or the link has ended."""

    def mark_lost(self, reason: str) -> None:
        """End the link; `RemoteNodes.leave` follows."""


class PeerLinks:
    """The links of a host to others, and the requests that those have not answered.

    A host is named after its own `node`; the nodes that are placed on it share that node's directory. A `peer` is
    always a host. `reach` is called with its name when the first frame is for it and there is no link; it returns
    whether it makes one. Frames wait until then.
    """

    __slots__ = (
        "_asked", "_bound_wanted", "_hosts", "_last", "_links", "_placed", "_reach", "_subscribing", "_unlinked",
        "gathered", "node", "on_sent", "sent_bytes", "sent_messages", "turning",
    )  # fmt: skip

    def __init__(self, node: LocalNode, reach: Callable[[str], bool]) -> None:
        self.node, self._reach = node, reach
        self.sent_messages = 0
        """Messages of roles that were sent to other nodes: calls, results, events and so on."""
        self.sent_bytes = 0
        """The bytes of arguments, results and events in them, without compression and headers."""
        self.on_sent: Callable[[int], None] | None = None
        """Called with the bytes of each such message."""
        self.turning = 0
        """How many roles have moved while messages were under way to where they were."""
        self.gathered: list[Any] | None = None
        """The calls of a group call that is being made; see `sending_together`."""
        self._hosts: dict[str, str] = {}
        self._placed: dict[str, list[str]] = {}
        """The nodes that were ever placed on each host."""
        self._links: dict[str, Wire] = {}
        self._unlinked: dict[str, _Waiting] = {}
        self._asked: dict[int, tuple[Any, str]] = {}
        self._bound_wanted: dict[RoleId, dict[Any, Callable[[], None]]] = {}
        self._subscribing: dict[int, asyncio.Future[None]] = {}
        self._last: tuple[Any, Any, list[Segment]] | None = None

    # ------------------------------------------------------------------------------------------ nodes and hosts

    def place(self, host: str, nodes: Iterable[str]) -> None:
        """Record that some nodes are on a host, which speaks for them from now on."""
        placed = dict.fromkeys(nodes, host)
        self._hosts.update(placed)
        if len(placed) > (host in placed):
            self._placed.setdefault(host, []).extend(placed)

    @property
    def has_hosts(self) -> bool:
        """Whether any host has other nodes than its own."""
        return bool(self._placed)

    def has_many_nodes(self, host: str) -> bool:
        """Return whether a host has other nodes than its own; only such a host is known to take group frames."""
        return host in self._placed

    def host_of(self, node: str) -> str:
        """Return the host of a node; one that was not placed is a host of its own."""
        return self._hosts.get(node, node)

    def is_here(self, node: str) -> bool:
        """Return whether a node is on this host."""
        return self._hosts.get(node, node) == self.node.name

    def nodes_of(self, host: str) -> list[str]:
        """Return the nodes of a host, its own one first."""
        return [node for node in dict.fromkeys((host, *self._placed.get(host, ()))) if self.host_of(node) == host]

    def node_of(self, role: RoleId) -> LocalNode:
        """Return the node of a role on this host, whose limits and records apply; else the host's own node."""
        return (self.node.directory.node_of(role) if self._hosts else None) or self.node

    def home_of(self, role: RoleId) -> str | None:
        """Return the node of a living role on another host, None for any other role."""
        raise NotImplementedError

    def silent_s(self, node: str) -> float:
        """Return for how long nothing has been heard of the host of a node; infinite while there is no link to it."""
        link = self._links.get(self.host_of(node))
        return math.inf if link is None else getattr(link, "silent_s", 0.0)

    # ------------------------------------------------------------------------------------------ frames

    def send(
        self, peer: str, frame: f.Frame, segments: Sequence[Segment] = (), *, compress: bool = False,
        between: Between = None,
    ) -> None:  # fmt: skip
        """Send a frame to a host, now or when there is a link; to one that is lost, nothing goes.

        Raises:
            LinkOverflow: too much waits for it already; see `when_room`. Only for frames that can wait: a node that
                does not even take the others is lost.
        """
        link = self._links.get(peer)
        if link is None or (self._unlinked and peer in self._unlinked):
            if not self._keep(peer, frame, segments, compress):
                return
        else:
            try:
                link.send(frame, segments, compress=compress)
            except LinkOverflow as error:
                if type(frame) in _CAN_WAIT:
                    raise
                asyncio.get_running_loop().call_soon(link.mark_lost, f"it no longer accepts data: {error}")
        if type(frame) in _MESSAGES:
            self.sent_messages += 1
            for segment in segments:
                self.sent_bytes += len(segment)
            if self.on_sent is not None:
                self.on_sent(sum(map(len, segments)))
            if not self._hosts:
                if self.node.tracer is not None:
                    self.node.tracer.count_sent(peer, sum(map(len, segments)), link)
            elif between is not None:
                self.trace(peer, *between, sum(map(len, segments)))

    def trace(self, peer: str, sender: RoleId, receiver: RoleId, size: int) -> None:
        """Trace a message from the node of one role to that of another, which is on the host `peer`."""
        if (tracer := self.node_of(sender).tracer) is not None:
            tracer.count_sent(self.home_of(receiver) or receiver.home, size, self._links.get(peer))

    def _send_waiting(self, peer: str, link: Wire) -> None:
        """Send what has waited for a link, as far as it has room; what comes meanwhile goes after that."""
        waiting = self._unlinked.get(peer)
        if waiting is None or self._links.get(peer) is not link:
            return
        while waiting.frames:
            try:
                frame, segments, compress = waiting.frames[0]
                link.send(frame, segments, compress=compress)
            except LinkOverflow:
                link.when_room(partial(self._send_waiting, peer, link))
                return
            waiting.frames.popleft()
        del self._unlinked[peer]
        if not self._unlinked:
            self._unlinked.clear()  # which gives its memory back
        for go_on in waiting.room_wanted:
            go_on()

    def _keep(self, peer: str, frame: f.Frame, segments: Sequence[Segment], compress: bool) -> bool:
        """Keep a frame for a node until there is a link; return False where there will be none."""
        f.encode_frame(frame)  # one that cannot be is an error here, and no fault of the link that comes
        waiting = self._unlinked.get(peer)
        if waiting is None:
            if not self._reach(peer):
                return False
            waiting = self._unlinked[peer] = _Waiting(peer)
        waiting.add(frame, segments, compress)
        return True

    def withdraw(self, peer: str, flow: Flow) -> bool:
        """Stop sending a large message, whose sender or receiver has cancelled it; see `Wire.withdraw`."""
        link = self._links.get(peer)
        return link is not None and link.withdraw(flow)

    def _unlink(self, peer: str) -> None:
        """Drop the link to a node, and the frames that have waited for one: their messages had no effect."""
        self._links.pop(peer, None)
        waiting = self._unlinked.pop(peer, None)
        for frame, *_ in waiting.frames if waiting is not None else ():
            for request in frame.members if isinstance(frame, f.GroupCallFrame) else (frame,):
                if isinstance(request, f.CallFrame | f.PutFrame | f.GroupMember) and request.id in self._asked:
                    self._asked[request.id][0].never_left(request.id)

    def when_room(self, peer: str, go_on: Callable[[], None]) -> None:
        """Call a function once, when there is room again for a node; never, if that is lost before."""
        if peer in self._unlinked:
            self._unlinked[peer].room_wanted.append(go_on)
        elif peer in self._links:
            self._links[peer].when_room(go_on)

    async def wait_until_delivered(self, peer: str, like: f.Frame) -> None:
        """Wait until a host has the frames in the flows of `like`, or is lost."""
        if (link := self._links.get(peer)) is not None:
            await link.delivered(like)

    def expect(self, asker: Any, peer: str, call_id: int = 0) -> int:
        """Route the answers to a request to `asker`; return the id of the request, a new one unless it has one."""
        number = call_id or self.node.new_call_id()
        self._asked[number] = (asker, peer)
        return number

    def asker(self, peer: str, number: int) -> Any:
        """Return who waits for the answer of a node to a request; None if nobody does."""
        asker, asked = self._asked.get(number, (None, None))
        return asker if asked == peer else None

    def forget(self, number: int) -> None:
        """Expect no more answers to a request."""
        self._asked.pop(number, None)

    def unanswered(self) -> list[str]:
        """Return which nodes owe answers, and how many; a subscription is answered as long as it lasts."""
        owed = Counter(peer for _, peer in self._asked.values())
        return [f"{count} of node {peer}" for peer, count in owed.items()]

    async def subscribed(self) -> None:
        """Wait until every subscription made so far is acknowledged, or was refused or lost with its node."""
        if self._subscribing:
            await asyncio.wait(list(self._subscribing.values()))

    def subscribing(self, number: int) -> asyncio.Future[None]:
        """Add a subscription that `subscribed` waits for, and return its own wait."""
        answered = self._subscribing[number] = asyncio.get_running_loop().create_future()
        return answered

    def settled(self, number: int) -> None:
        """Mark a subscription as answered or lost."""
        if (asked := self._subscribing.pop(number, None)) is not None:
            asked.set_result(None)

    def encoded(self, item: Any, hint: Any, label: str) -> list[Segment]:
        """Return an item as segments; an item that goes to many receivers at once is encoded once."""
        if self._last is None or self._last[0] is not item or self._last[1] is not hint:
            if self._last is None:
                asyncio.get_running_loop().call_soon(self._forget_last)
            self._last = (item, hint, encode(item, hint, where=label))
        return self._last[2]

    def _forget_last(self) -> None:
        self._last = None  # it may be changed from now on

    # ------------------------------------------------------------------------------------------ roles that move

    def check(self, role: RoleId) -> None:
        """See whether anything is still under way to where a role was that has moved."""
        raise NotImplementedError

    def localize(self, role: RoleId) -> None:
        """Remove the binding of a role that has moved here."""
        raise NotImplementedError

    # ------------------------------------------------------------------------------------------ roles that come back

    def when_bound(self, role: RoleId, message: Any, repeat: Callable[[], None]) -> None:
        """Call `repeat` once, when a lost role is bound again."""
        self._bound_wanted.setdefault(role, {})[message] = repeat

    def not_bound(self, role: RoleId, message: Any) -> None:
        """Cancel `when_bound`."""
        waiting = self._bound_wanted.get(role, {})
        waiting.pop(message, None)
        if not waiting:
            self._bound_wanted.pop(role, None)


class _Waiting:
    """Frames for a node that there is no link to yet."""

    def __init__(self, peer: str) -> None:
        self.frames: deque[tuple[f.Frame, Sequence[Segment], bool]] = deque()
        self.room_wanted: list[Callable[[], None]] = []
        self._peer, self._bytes = peer, 0

    def add(self, frame: f.Frame, segments: Sequence[Segment], compress: bool) -> None:
        """Keep a frame, in order."""
        size = sum(map(len, segments))
        if len(self.frames) >= WAITING_FRAMES:
            raise LinkOverflow(self._peer, "frames", len(self.frames) + 1, WAITING_FRAMES)
        if self.frames and self._bytes + size > WAITING_BYTES:
            raise LinkOverflow(self._peer, "bytes", self._bytes + size, WAITING_BYTES)
        self.frames.append((frame, segments, compress))
        self._bytes += size


# -------------------------------------------------------------------------------------------------------- flow control

ANNOUNCED_BYTES: Final = 256 << 10
"""A larger payload is announced first."""
WINDOW: Final = 64
"""Small messages of one line that may be unconfirmed."""
_CONFIRM: Final = WINDOW // 2
"""The receiver is asked to confirm every 32nd message, if so many are unconfirmed."""


class OrderedMessage(Protocol):
    """A message that goes through an `OrderedSender`; the three methods raise `LinkOverflow` if the link is full."""

    order: int
    """Its number in the line, set when it is sent."""
    segments: Sequence[Segment]

    @property
    def target(self) -> MessageTarget[Self]: ...


M = TypeVar("M", bound=OrderedMessage)
T = TypeVar("T", contravariant=True)


class MessageTarget(Protocol[T]):
    """The remote channel or inbox that the messages of a line are for."""

    def announce(self, message: T, size: int) -> None:
        """Send the head of a message, whose payload will follow."""

    def send(self, message: T, *, confirm: bool) -> None:
        """Send a message with its payload, or the payload alone if the message is announced."""

    def recall(self, message: T) -> None:
        """Cancel the announcement of a message, which is kept and will be announced again."""

    def unsendable(self, message: T, error: RolecallError) -> None:
        """Fail a message that was kept and cannot be sent."""


class OrderedSender(Generic[M]):
    """Sends the messages of one line in order, and keeps those that have to wait.

    `when_room` registers a callback for the moment when the link has room again after a `LinkOverflow`.
    """

    __slots__ = ("_announced", "_confirmed", "_kept", "_reserved", "_returned", "_sent", "_waits", "_when_room", "held")

    def __init__(self, when_room: Callable[[Callable[[], None]], None], *, held: bool = False) -> None:
        self._when_room, self.held = when_room, held
        """Whether nothing is sent for now, since the receiver is moving."""
        self._returned = 0
        """How many of the kept messages were sent, and have come back."""
        self._kept: deque[M] = deque()
        self._sent = self._confirmed = 0
        self._announced: M | None = None
        """The first of the kept messages, if it was announced; `_reserved` says whether its payload may follow."""
        self._reserved = self._waits = False

    def submit(self, message: M) -> bool:
        """Send a message now, or keep it; return whether it was sent."""
        if self._kept or not self._forward(message):
            self._kept.append(message)
            return False
        return True

    @property
    def is_free(self) -> bool:
        """Whether the next message could be sent or announced at once."""
        return not self._kept and not self.held and self._sent - self._confirmed < WINDOW

    @property
    def wants_confirmation(self) -> bool:
        """Whether the receiver is to confirm the next message."""
        return self._sent - self._confirmed >= _CONFIRM and self._sent % _CONFIRM == 0

    def may_send_payload(self, message: M) -> bool:
        """Return whether a message is the announced one, and its payload could be sent at once."""
        return message is self._announced and not self.held

    def note_announced(self, message: M) -> None:
        """Keep a message that was announced together with those of other lines."""
        self._kept.append(message)
        message.order, self._announced, self._reserved = -1, message, False

    def note_sent(self, message: M) -> None:
        """Count a message that was sent together with those of other lines."""
        message.order = self._sent
        self._sent += 1
        if message is self._announced:
            self._kept.popleft()
            self._announced = None
            self._flush()

    def answered(self, message: M) -> None:
        """Confirm a message that has ended, perhaps because it was refused before its payload was sent."""
        if message is self._announced:
            self.forget(message)
        self.confirm(message)

    def confirm(self, message: M) -> None:
        """Renew the credit: the receiver has admitted or answered this message, and so has admitted all before it."""
        if message.order >= self._confirmed:
            self._confirmed = message.order + 1
            if self._kept:
                self._flush()

    def reserved(self, message: M) -> None:
        """Send the payload of the announced message: the receiver has room for it."""
        if message is self._announced:
            self._reserved = True
            self._flush()

    def forget(self, message: M) -> bool:
        """Drop a message that was kept; return whether it was announced."""
        announced = message is self._announced
        if message in self._kept:
            if self._returned and self._kept.index(message) < self._returned:
                self._returned -= 1
            self._kept.remove(message)
            if announced:
                self._announced = None
                self._flush()
        return announced

    def drop(self) -> list[M]:
        """Drop all messages that were kept, and return them: the receiver is lost."""
        kept = list(self._kept)
        self._kept.clear()
        self._announced, self._returned = None, 0
        return kept

    def take_back(self, message: M) -> None:
        """Keep a message that has come back, since the receiver is moving: after those before it, ahead of all others.

        Messages of a line come back in order.
        """
        self.held = True
        if message is self._announced:
            self._announced = None  # it is among the others still
        else:
            self._kept.insert(self._returned, message)
            self._returned += 1

    def hold(self) -> None:
        """Send nothing more, since the receiver is moving; it would wait for an announced payload for ever."""
        self.held = True
        if (message := self._announced) is not None:
            self._announced = None
            message.target.recall(message)

    def restart(self) -> None:
        """Go on with a receiver that has moved: nothing is under way."""
        self.held = self._waits = self._reserved = False
        self._sent = self._confirmed = self._returned = 0
        self._announced = None
        self._flush()

    def _flush(self) -> None:
        while self._kept:
            message = self._kept[0]
            try:
                if not self._forward(message):
                    return
            except RolecallError as error:
                self._kept.popleft()
                self._announced = None
                message.target.unsendable(message, error)
            else:
                self._kept.popleft()

    def _forward(self, message: M) -> bool:
        """Send a message if that is possible now; announce a large one."""
        unconfirmed = self._sent - self._confirmed
        if self.held or unconfirmed >= WINDOW:
            return False
        try:
            if message is not self._announced:
                size = sum(map(len, message.segments))
                if size > ANNOUNCED_BYTES:
                    message.target.announce(message, size)
                    message.order = -1  # it confirms nothing if it is answered now
                    self._announced, self._reserved = message, False
                    return False
            elif not self._reserved:
                return False
            message.order = self._sent
            message.target.send(message, confirm=unconfirmed >= _CONFIRM and self.wants_confirmation)
        except LinkOverflow:
            if not self._waits:
                self._waits = True
                self._when_room(self._has_room)
            return False
        self._sent += 1
        self._announced = None
        return True

    def _has_room(self) -> None:
        self._waits = False
        self._flush()
