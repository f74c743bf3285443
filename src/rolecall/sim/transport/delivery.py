"""Connections between simulated nodes, whose chunks arrive when the network model says so.

Both transports stand on them: a connection is two reliable, ordered directions that a fault can cut at any point.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Literal, Protocol, TypeAlias

import msgspec

from rolecall.sim.loop.loop import VirtualLoop
from rolecall.sim.loop.scheduler import Delivery
from rolecall.sim.models.network import NetworkModel, Pair
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.manager import LinkManager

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
    """Return link limits for simulated nodes: these share no memory, since they stand for machines."""
    return msgspec.structs.replace(limits or LinkLimits(), shared_memory=None)


class PacketLog(Protocol):
    """Records everything that is sent."""

    def ends(self, src: str, dst: str) -> bytes:
        """Return a short key for a sender and a receiver, for `packet`."""

    def packet(self, now_s: float, ends: bytes, size_bytes: int) -> None:
        """Record a packet."""


class Direction(Delivery):
    """One direction of a connection: reliable, in order, and stopped by cuts."""

    __slots__ = ("_booked", "_ends", "_held", "_network", "_pair", "_scheduler", "_stale", "_under_way", "closed")

    def __init__(self, network: SimulatedNetwork, pair: Pair) -> None:
        super().__init__(network.loop.contexts(pair.dst))
        self._network, self._pair, self._scheduler = network, pair, network.loop.scheduler
        self._under_way: list[tuple[int, Callable[..., Any], tuple[Any, ...]]] = []  # in order; a short list
        self._held = False
        self._ends = b""  # the key for the packet log
        self._booked = 0  # arrivals that are scheduled
        self._stale = 0  # how many of them, from the next one on, a cut has overtaken
        self.closed = False
        """Whether nothing arrives any more."""

    @property
    def under_way(self) -> int:
        """How many chunks have not arrived, those held by a cut included."""
        return len(self._under_way)

    def carry(self, size_bytes: int, callback: Callable[..., Any], *args: Any) -> None:
        """Call `callback(*args)` as the receiving node when so many bytes have arrived there."""
        if self.closed:
            return
        now_s = self._scheduler.now_s
        if (log := self._network.log) is not None:
            if not self._ends:
                self._ends = log.ends(self._pair.src, self._pair.dst)
            log.packet(now_s, self._ends, size_bytes)
        self._under_way.append((size_bytes, callback, args))
        if not self._held:
            self._send(size_bytes, now_s)

    def close(self) -> None:
        """Drop the chunks that are under way, and carry no more."""
        self.closed = True
        self._under_way.clear()
        self._network.held.pop(self, None)

    def release(self) -> None:
        """Send the chunks that a cut has held, unless another cut remains."""
        if self._pair.cut:
            return
        self._held = False
        self._network.held.pop(self, None)
        now_s = self._scheduler.now_s
        for size_bytes, _, _ in self._under_way:
            self._send(size_bytes, now_s)

    def _send(self, size_bytes: int, now_s: float) -> None:
        at_s = self._pair.deliver_at(size_bytes, now_s)
        if at_s is None:
            self._hold()
        else:
            if self._network.on_transfer is not None:
                self._network.on_transfer(self._pair.src, size_bytes, now_s, at_s)
            self._booked += 1
            self._scheduler.arrive_at(at_s, self)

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
        _, callback, args = self._under_way.pop(0)
        callback(*args)

    def _hold(self) -> None:
        self._held = True
        self._stale = self._booked
        self._network.held[self] = None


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
        if how == "reset":
            for connection in [connection for connection in self.connections if connection.severed]:
                connection.fail("the connection was reset")
        return token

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
