"""The hooks through which the runtime records a trace.

They only append to queues. They start no timer and no task in a simulation, where that would change the schedule.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from itertools import repeat
from typing import Any, Final, TypeVar

from rolecall.core.ids import RoleId
from rolecall.core.trace import Incident, IncidentKind, Span, SpanKind, TraceBatch, TraceLevel
from rolecall.wire import size_bytes

T = TypeVar("T")

COMPUTE_TIMES: Final[ContextVar[list[float] | None]] = ContextVar("compute_times", default=None)
"""In a traced computation, the list to which the backend adds the loop times at which it began and ended."""
SPAN_BYTES: Final = 1 << 10
"""Smaller messages count as traffic but get no span, which also keeps heartbeats off the timeline."""
FOLLOWED_BYTES: Final = 64 << 10
"""On a real link, a message of this size is followed until it has left. Smaller ones are written at once."""
WHY_CHARS: Final = 500
_NOT_TRACED: Final = nullcontext()


class TraceBuffer:
    """The trace records of the nodes of one process. The event loop adds them, and any one thread may take them.

    `is_recorded_here` says that the recorder of the run empties the buffer, so that no node has to report it.
    """

    def __init__(self, level: TraceLevel, *, is_recorded_here: bool = False) -> None:
        self.level, self.is_recorded_here = level, is_recorded_here
        self.spans: deque[tuple[str, str, SpanKind, float, float]] = deque()
        self.messages: deque[tuple[float, str, str, int]] = deque()
        self.incidents: deque[Incident] = deque()
        self.labels: deque[tuple[str, dict[str, int] | None]] = deque()
        self.received: deque[TraceBatch] = deque()
        """Batches from nodes in other processes."""
        self.places: dict[RoleId, str] = {}
        """The node of each role of this process."""
        self.reported_s = 0.0

    def add_incident(self, time_s: float, kind: IncidentKind, node: str, role: str = "", **more: str) -> None:
        """Record an incident; `more` is `to` or `why`."""
        texts = {name: text[:WHY_CHARS] for name, text in more.items()}
        self.incidents.append(Incident(time_s, kind, node, str(role), **texts))

    def add_transfer(self, node: str, size: int, begin_s: float, end_s: float) -> None:
        """Record that a node was sending so many bytes."""
        if size >= SPAN_BYTES:
            self.spans.append((node, "", "sending", begin_s, end_s))

    def take(self) -> TraceBatch:
        """Remove and return what the nodes of this process have recorded."""
        traffic: dict[tuple[str, str], list[int]] = {}
        sent: list[tuple[float, int]] = []
        for time_s, source, target, size in drain(self.messages):
            totals = traffic.setdefault((source, target), [0, 0])
            totals[0] += size
            totals[1] += 1
            if sent and time_s == sent[-1][0]:
                sent[-1] = (sent[-1][0], sent[-1][1] + size)
            elif size:
                sent.append((time_s, size))
        return TraceBatch(
            spans=self._take_spans(),
            traffic=[(*pair, size, count) for pair, (size, count) in traffic.items()],
            sent=sent,
            incidents=drain(self.incidents),
            labels=dict(drain(self.labels)),
        )

    def _take_spans(self) -> list[Span]:
        return [
            Span(node, str(role), kind, begin_s, end_s, end_s - begin_s)
            for node, role, kind, begin_s, end_s in drain(self.spans)
        ]


def drain(queue: deque[T]) -> list[T]:
    """Remove and return the items that are in a queue now, while another thread may add more."""
    return list(map(deque.popleft, repeat(queue, len(queue))))


class Activity:
    """A context in which a role is waiting or a node is sending. Nested and concurrent uses make one span."""

    __slots__ = ("_begin_s", "_depth", "_end_s", "_kind", "_role", "_tracer")

    def __init__(self, tracer: NodeTracer, role: str, kind: SpanKind) -> None:
        self._tracer, self._role, self._kind = tracer, role, kind
        self._depth = 0
        self._begin_s = 0.0
        self._end_s = 0.0

    def __enter__(self) -> None:
        if not self._depth:
            self._begin_s = self._tracer.clock()
        self._depth += 1

    def __exit__(self, *error: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._record(self._tracer.clock())

    def add(self, begin_s: float, end_s: float) -> None:
        """Add a period that has just ended, as far as no span covers it yet."""
        begin_s = max(begin_s, self._end_s)
        if self._depth:
            self._begin_s = min(self._begin_s, begin_s)
        else:
            self._begin_s = begin_s
            self._record(end_s)

    def split(self) -> None:
        """Record the part of a span that has passed, so that a long wait shows while it lasts."""
        if self._depth:
            self._record(self._tracer.clock())

    def _record(self, now_s: float) -> None:
        if now_s > self._begin_s:
            self._tracer.buffer.spans.append((self._tracer.node, self._role, self._kind, self._begin_s, now_s))
        self._begin_s = self._end_s = now_s


class NodeTracer:
    """Records the trace of one node.

    Args:
        clock: returns the seconds since the run began.
        linked: the roles on other hosts, whose messages the links count.
        conductor: the node of the conductor, whose messages are not traffic of the application.
    """

    __slots__ = ("_conductor", "_followed", "_linked", "_sending", "_waits", "buffer", "clock", "node")

    def __init__(
        self, node: str, buffer: TraceBuffer, clock: Callable[[], float], linked: Container[RoleId], conductor: str
    ) -> None:
        self.node, self.buffer, self.clock = node, buffer, clock
        self._linked, self._conductor = linked, conductor
        self._waits: dict[RoleId, AbstractContextManager[None]] = {}
        self._sending: Activity | None = None
        self._followed: dict[str, asyncio.Task[None]] = {}

    def waiting(self, role: RoleId) -> AbstractContextManager[None]:
        """Return the context in which a role waits for others."""
        found = self._waits.get(role)
        if found is None:
            is_management = role.name == "node"
            found = self._waits[role] = _NOT_TRACED if is_management else Activity(self, role, "waiting")
        return found

    def add_wait(self, role: RoleId, begin_s: float, end_s: float) -> None:
        """Record a wait of a role that has just ended."""
        if isinstance(activity := self.waiting(role), Activity):
            activity.add(begin_s, end_s)

    def split_spans(self) -> None:
        """Record the spans that have not ended, up to now."""
        for activity in (*self._waits.values(), self._sending):
            if isinstance(activity, Activity):
                activity.split()

    def count_passed(self, sender: RoleId, receiver: RoleId, size: int) -> None:
        """Count a message between two roles, unless links count it."""
        if sender not in self._linked and receiver not in self._linked:
            places = self.buffer.places
            source, target = places.get(sender) or sender.home, places.get(receiver) or receiver.home
            if source != target:
                self.buffer.messages.append((self.clock(), source, target, size))

    def count_returned(self, sender: RoleId, receiver: RoleId, value: object) -> None:
        """Count a result or an item of a stream, unless links count it."""
        if receiver not in self._linked:
            self.count_passed(sender, receiver, size_bytes(value))

    def count_sent(self, peer: str, size: int, link: Any) -> None:
        """Count a message that was queued for another node; `link` is None while there is none yet."""
        if peer == self._conductor:
            return
        now_s = self.clock()
        self.buffer.messages.append((now_s, self.node, peer, size))
        if self._sending is None or peer in self._followed:
            return
        if size >= FOLLOWED_BYTES and hasattr(link, "acknowledged"):
            self._followed[peer] = asyncio.create_task(self._follow(peer, link, self._sending))
        elif not self._followed:
            self.buffer.add_transfer(self.node, size, now_s, now_s)

    def time_links(self) -> None:
        """Measure how long real links take to send. A simulated network reports its modelled times instead."""
        self._sending = Activity(self, "", "sending")

    async def _follow(self, peer: str, link: Any, sending: Activity) -> None:
        try:
            with sending:
                # An acknowledgement may come 20 ms late, but an emulated network takes its data at once.
                await (link.drained() if link.pace is None else link.acknowledged())
        finally:
            del self._followed[peer]


def record_waiting(host: Any, what: str, callee: RoleId | None = None) -> AbstractContextManager[None]:
    """Return the context of a role's wait for a channel of a `callee`, or for its own inbox or subscription."""
    node = host.node
    if node.watches_waits and host.id.name != "node":
        return node.waits.open_single(host, what, callee)  # type: ignore[no-any-return]
    return _NOT_TRACED if node.tracer is None else node.tracer.waiting(host.id)
