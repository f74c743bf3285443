"""Connections between simulated nodes, whose chunks arrive when the network model says so.

Both transports stand on them: a connection is two reliable, ordered directions that a fault can cut at any point.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from sys import maxsize
from typing import Any, Literal, Protocol, TypeAlias

import msgspec

from rolecall.core.context import context_of
from rolecall.sim.loop.loop import VirtualLoop
from rolecall.sim.loop.scheduler import ARRIVAL, DAEMON_ARRIVAL, Delivery, Kind
from rolecall.sim.models.network import PACKET_BYTES, Line, NetworkModel, Pair
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.link.timers import DAEMON

CutKind: TypeAlias = Literal["reset", "silence"]
"""Effect of a cut on connections: they break at once, or carry nothing until the cut is healed."""


class Transport(Protocol):
    """Connects the link managers of simulated nodes."""

    async def open(self, manager: LinkManager) -> str:
        """Make a node reachable, and return its address."""

    def close(self, name: str) -> None:
        """Refuse new connections to a node; its links stay until it closes them."""

    def crash(self, name: str, how: CutKind) -> None:
        """Drop all connections of a node without a farewell; with `reset`, its peers learn of that at once."""


def link_limits(limits: LinkLimits | None = None) -> LinkLimits:
    """Return link limits for simulated nodes: they share no memory, like machines, and need no sockets."""
    # Each idle client would keep a model. For smaller ones, the page faults of new buffers cost more than that.
    limits = limits or LinkLimits()
    reused_bytes = 16 << 20 if limits.reused_bytes is None else limits.reused_bytes
    return msgspec.structs.replace(
        limits, shared_memory=None, links=maxsize, connections=maxsize, fixes_links=True, reused_bytes=reused_bytes
    )


class PacketLog(Protocol):
    """Records everything that is sent."""

    def ends(self, src: str, dst: str) -> bytes:
        """Return a short key for a sender and a receiver, for `packet`."""

    def packet(self, now_s: float, ends: bytes, size_bytes: int) -> None:
        """Record a packet."""


class _LineTimer(Delivery):
    """Ends the transfers of a line when their time has come, in the context of no node."""

    __slots__ = ("_due_s", "_line", "_scheduler")

    def __init__(self, line: Line, loop: VirtualLoop) -> None:
        context = context_of(None)
        super().__init__((context, context))
        self._line, self._scheduler, self._due_s = line, loop.scheduler, inf

    def update(self) -> None:
        """Wake up when the next transfer ends. A wake-up that has become too early only schedules the next."""
        next_s = self._line.next_s
        if next_s < self._due_s:
            self._due_s = next_s
            self._scheduler.timers.add(next_s, self, DAEMON_ARRIVAL)

    def arrive(self) -> None:
        """Pass on the transfers that have ended."""
        now_s = self._scheduler.now_s
        if now_s < self._due_s:
            return
        self._due_s = -inf  # one update will do for all transfers that start meanwhile
        for direction in self._line.finished(now_s):
            direction.passed_line()
        self._due_s = inf
        self.update()


class _Chunk(msgspec.Struct):
    """A chunk under way. It left its sender at `sent_s`, and takes the connection's own rate from `begin_s` on."""

    size_bytes: int
    callback: Callable[..., Any]
    args: tuple[Any, ...]
    kind: Kind
    sent_s: float
    begin_s: float = inf
    arrived_bytes: int = 0  # before a cut


class Direction(Delivery):
    """One direction of a connection: reliable, in order, and stopped by cuts.

    One chunk at a time crosses the sender's and the receiver's line, on both at once, and its arrival is scheduled when
    it has passed both. As in fq_codel (RFC 8290), a connection that was idle may send one packet ahead of the transfers
    of others. That is also the cheap case, since its arrival is known at once.
    """

    __slots__ = (
        "_ahead_bytes", "_ahead_s", "_awake", "_booked", "_crossing", "_ends", "_free_s", "_held", "_last_s", "_lines",
        "_network", "_pair", "_scheduler", "_stale", "_under_way", "closed",
    )  # fmt: skip

    def __init__(self, network: SimulatedNetwork, pair: Pair) -> None:
        super().__init__(network.loop.contexts(pair.dst))
        self._network, self._pair, self._scheduler = network, pair, network.loop.scheduler
        self._under_way: list[_Chunk] = []  # in order; a short list
        self._held = False
        self._ends = b""  # the key for the packet log
        self._booked = 0  # arrivals that are scheduled
        self._stale = 0  # how many of them, from the next one on, a cut has overtaken
        self._lines: tuple[Line, ...] = ()  # those of the first chunk that is not booked
        self._crossing = 0  # how many of them it has not passed
        self._awake = False  # whether chunks that are not booked keep the world alive
        self._ahead_bytes, self._ahead_s = 0, 0.0  # sent ahead since the connection was idle, and until when
        self._free_s = self._last_s = 0.0  # until when the connection's own rate is taken; the last arrival
        self.closed = False
        """Whether nothing arrives any more."""

    @property
    def under_way(self) -> int:
        """How many chunks have not arrived, those held by a cut included."""
        return len(self._under_way)

    @property
    def arriving_bytes(self) -> int:
        """How much of the next chunk has arrived, in whole packets: the sign of life that a slow line gives."""
        return 0 if not self._under_way or self._held or self._pair.cut else self._count_arrived()

    def _count_arrived(self) -> int:
        chunk, pair, now_s = self._under_way[0], self._pair, self._scheduler.now_s
        if now_s - pair.latency_s <= chunk.begin_s:
            return 0
        bits = (chunk.size_bytes - chunk.arrived_bytes) * 8.0
        if self._booked == self._stale and self._crossing:
            bits -= max(line.remaining_bits(self, now_s) for line in self._lines)
        if pair.rate is not None:
            bits = min(bits, pair.rate.bits(chunk.begin_s, now_s - pair.latency_s))
        return max(int(bits / 8) - 1, 0) // PACKET_BYTES * PACKET_BYTES

    def carry(self, size_bytes: int, callback: Callable[..., Any], *args: Any) -> None:
        """Call `callback(*args)` as the receiving node when so many bytes have arrived there."""
        if self.closed:
            return
        now_s = self._scheduler.now_s
        if (log := self._network.log) is not None:
            if not self._ends:
                self._ends = log.ends(self._pair.src, self._pair.dst)
            log.packet(now_s, self._ends, size_bytes)
        chunk = _Chunk(size_bytes, callback, args, DAEMON_ARRIVAL if DAEMON.get() else ARRIVAL, now_s)
        self._under_way.append(chunk)
        if not self._held and not self._crossing:
            self._send(chunk, now_s)
        if self._crossing and chunk.kind == ARRIVAL:
            self._keep_awake(True)

    def close(self) -> None:
        """Drop the chunks that are under way, and carry no more."""
        self.closed = True
        self._leave_lines()
        self._under_way.clear()
        self._network.held.pop(self, None)

    def interrupt(self) -> None:
        """Stop a chunk of several packets at a cut that has just begun; the rest of it is sent afterwards."""
        if self._under_way and self._under_way[0].size_bytes > PACKET_BYTES and self._pair.cut and not self._held:
            self._under_way[0].arrived_bytes += self._count_arrived()
            self._free_s = self._scheduler.now_s
            self._hold()

    def release(self) -> None:
        """Send the chunks that a cut has held, unless another cut remains."""
        if self._pair.cut:
            return
        self._held = False
        self._network.held.pop(self, None)
        for chunk in self._under_way:
            chunk.sent_s = self._scheduler.now_s
        self._send_waiting()
        self._keep_awake(self._crossing > 0)

    def _send_waiting(self) -> None:
        while not self._crossing and not self._held and (index := self._booked - self._stale) < len(self._under_way):
            self._send(self._under_way[index], self._scheduler.now_s)

    def _send(self, chunk: _Chunk, now_s: float) -> None:
        pair, bits = self._pair, (chunk.size_bytes - chunk.arrived_bytes) * 8
        if pair.cut:
            self._hold()
            return
        chunk.begin_s = now_s
        if pair.rate is not None:
            chunk.begin_s = max(now_s, self._free_s)
            self._free_s = pair.rate.finish(chunk.begin_s, bits)
        if not pair.lines:
            self._book(chunk, now_s)
            return
        self._ahead_bytes = chunk.size_bytes + (self._ahead_bytes if now_s <= self._ahead_s else 0)
        if self._ahead_bytes <= PACKET_BYTES:
            for line in pair.lines:
                self._ahead_s = max(self._ahead_s, line.send_ahead(bits, now_s))
            self._book(chunk, self._ahead_s)
        else:
            self._lines, self._crossing = pair.lines, len(pair.lines)
            for line in pair.lines:
                line.join(self, bits, now_s)
                self._network.timer(line).update()

    def passed_line(self) -> None:
        """Note that the chunk on the lines has passed one of them."""
        self._crossing -= 1
        if self._crossing:
            return
        now_s, index = self._scheduler.now_s, self._booked - self._stale
        self._ahead_s = now_s  # the connection is not idle, so the next chunk does not go ahead
        self._book(self._under_way[index], now_s, followed=index + 1 < len(self._under_way))
        self._send_waiting()
        if not self._crossing:
            self._keep_awake(False)

    def _book(self, chunk: _Chunk, passed_s: float, *, followed: bool = False) -> None:
        at_s = max(passed_s, self._free_s) + self._pair.delay_s(chunk.size_bytes, followed=followed)
        at_s = self._last_s = max(at_s, self._last_s)
        if self._network.on_transfer is not None:
            self._network.on_transfer(self._pair.src, chunk.size_bytes, chunk.sent_s, at_s)
        self._booked += 1
        self._scheduler.timers.add(at_s, self, chunk.kind)

    def arrive(self) -> None:
        """Deliver the next chunk, unless a cut has stopped it; called by the scheduler."""
        self._booked -= 1
        if self._stale:
            self._stale -= 1
            return
        if self.closed:
            return
        if self._pair.cut:  # since the chunk was sent
            self._hold()
            return
        chunk = self._under_way.pop(0)
        chunk.callback(*chunk.args)

    def _hold(self) -> None:
        self._leave_lines()
        self._held = True
        self._stale = self._booked
        self._network.held[self] = None

    def _leave_lines(self) -> None:
        if self._crossing:
            self._crossing = 0
            for line in self._lines:
                line.leave(self, self._scheduler.now_s)
                self._network.timer(line).update()
        self._keep_awake(False)

    def _keep_awake(self, awake: bool) -> None:
        """Count as pending work: the timers of lines are daemons, since they also serve heartbeats."""
        self._scheduler.timers.foreground += awake - self._awake
        self._awake = awake


class SimulatedConnection:
    """Two directions between two nodes, which break together; created by `SimulatedNetwork.connect`."""

    __slots__ = ("_broken", "_network", "a", "b", "back", "there")

    def __init__(self, network: SimulatedNetwork, a: str, b: str, broken: Callable[[str, str], None]) -> None:
        self._network, self._broken, self.a, self.b = network, broken, a, b
        self.there = Direction(network, network.model.pair(a, b))
        """From `a` to `b`."""
        self.back = Direction(network, network.model.pair(b, a))
        """From `b` to `a`."""

    def close(self) -> None:
        """End the connection without telling either side."""
        self.there.close()
        self.back.close()
        self._network.connections.pop(self, None)

    def fail(self, reason: str, *, told: Iterable[str] | None = None) -> None:
        """Break the connection, and tell both nodes, or only those in `told`."""
        self.close()
        loop = self._network.loop
        for node in (self.a, self.b) if told is None else told:
            loop.at(loop.now_s(), node, self._broken, node, reason)

    @property
    def severed(self) -> bool:
        """Whether a cut blocks one direction or both."""
        model = self._network.model
        return model.pair(self.a, self.b).cut or model.pair(self.b, self.a).cut


class SimulatedNetwork:
    """All connections of a world, and the effect of cuts and crashes on them."""

    def __init__(self, model: NetworkModel, loop: VirtualLoop, log: PacketLog | None = None) -> None:
        self.model, self.loop, self.log = model, loop, log
        self.on_transfer: Callable[[str, int, float, float], None] | None = None
        """Called with the sender, the bytes, and the times at which a chunk leaves and arrives."""
        self.connections: dict[SimulatedConnection, None] = {}
        """The open connections, oldest first."""
        self.held: dict[Direction, None] = {}
        """The directions that hold chunks until a cut is healed."""
        self._timers: dict[Line, _LineTimer] = {}
        self._tokens: list[int] = []

    def timer(self, line: Line) -> _LineTimer:
        """Return the timer of a line."""
        found = self._timers.get(line)
        if found is None:
            found = self._timers[line] = _LineTimer(line, self.loop)
        return found

    def release(self, node: str) -> None:
        """Free what is kept for a node without connections; it is made again on use."""
        for line in self.model.release(node):
            if line is not None:
                self._timers.pop(line, None)
        self.loop.release(node)

    def connect(self, a: str, b: str, broken: Callable[[str, str], None]) -> SimulatedConnection:
        """Return a new connection; `broken(node, reason)` is called as each side when it breaks."""
        made = SimulatedConnection(self, a, b, broken)
        self.connections[made] = None
        return made

    def cut(self, a: str, b: str, *, both: bool = True, how: CutKind = "reset") -> int:
        """Block messages between two nodes, or only from `a` to `b`; return a token for `mend`."""
        return self._severed(self.model.cut(a, b, both=both), how)

    def isolate(self, node: str, *, how: CutKind = "reset") -> int:
        """Block all messages to and from a node; return a token for `mend`."""
        return self._severed(self.model.isolate(node), how)

    def partition(self, groups: Iterable[Iterable[str]], *, how: CutKind = "reset") -> int:
        """Block messages between groups of nodes; return a token for `mend`."""
        return self._severed(self.model.partition(groups), how)

    def mend(self, token: int) -> None:
        """Undo one of these, and send the chunks it held."""
        self.model.mend(token)
        self._release()

    def heal(self, a: str | None = None, b: str | None = None) -> None:
        """Undo all cuts between two nodes, of one node, or of all, and send the chunks they held."""
        self.model.heal(a, b)
        self._release()

    def _severed(self, token: int, how: CutKind) -> int:
        self._tokens.append(token)
        for connection in [connection for connection in self.connections if connection.severed]:
            if how == "reset":
                connection.fail("the connection was reset")
            else:
                connection.there.interrupt()
                connection.back.interrupt()
        return token

    def forget_cuts(self) -> None:
        """Remove this world's cuts from the model, which may serve another simulation."""
        while self._tokens:
            self.model.mend(self._tokens.pop())

    def _release(self) -> None:
        for direction in list(self.held):
            direction.release()

    def crash(self, node: str, *, how: CutKind = "silence") -> None:
        """End all connections of a node; with `reset`, the other sides learn of that at once."""
        for connection in [each for each in self.connections if node in (each.a, each.b)]:
            if how == "silence":
                connection.close()
            else:
                other = connection.b if connection.a == node else connection.a
                connection.fail("the process at the other end is gone", told=(other,))
