"""Releases the links, lines and timers of idle clients, so that a world costs by the clients that are at work.

Real nodes would keep such a link, so it comes back without a handshake and in no virtual time: when either end has
something to send, or before a fault that its heartbeats would detect. The first link of a client takes the time of a
handshake, but is made without running one, unless a fault could make that fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping
from math import inf
from typing import Final, cast

import msgspec

from rolecall.runtime.remote.network import NodeNetwork
from rolecall.sim.node import SimulatedNode
from rolecall.sim.transport.delivery import SimulatedConnection
from rolecall.sim.transport.frames import FramesConnection, FramesTransport
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Link
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.link.timers import daemon
from rolecall.wire.transport.connection import Connection

FEW_NODES: Final = 32
"""An application with no more nodes opens them all at the start, and keeps all its links."""
SWEEP_S: Final = 2.0
"""How often idle clients are looked for; also whenever the number of active ones has doubled."""
HANDSHAKE_BYTES: Final = (412, 371)
"""What the dialling and the accepting end send until they are linked, each in `HANDSHAKE_TRIPS` packets."""
HANDSHAKE_TRIPS: Final = 3


class _Released(msgspec.Struct, frozen=True, gc=False):
    """What is kept of a link; the round trips are those that the dialling and the accepting end have measured."""

    dialler: str
    address: str
    number: int
    round_trips_s: tuple[float, float]


class SimulatedLinks(NodeNetwork):
    """The links of a simulated node; those with clients are not dialled if `idle` can make them."""

    __slots__ = ("idle",)

    idle: IdleClients | None

    def _reach(self, peer: str) -> bool:
        if self.idle is None or not (peer in self._contacts or self.idle.is_released(self._node.name, peer)):
            return super()._reach(peer)
        self.idle.loop.call_soon(self._link, self.idle, peer)  # once the frame waits for the link
        return True

    def _link(self, idle: IdleClients, peer: str) -> None:
        if not idle.is_listening(self.manager):  # it has crashed or closed meanwhile
            return
        idle.restore(self._node.name, peer)
        if peer in self._contacts and peer not in self.manager.links and not idle.connect(self._node.name, peer):
            super()._reach(peer)


class IdleClients:
    """Follows the nodes that were dormant at the start; `nodes` has the last incarnation of each node."""

    def __init__(self, transport: FramesTransport, nodes: Mapping[str, SimulatedNode], limits: LinkLimits) -> None:
        self._transport, self._network, self._nodes = transport, transport.network, nodes
        self.loop = transport.network.loop
        self.active: dict[str, float] = {}
        """The clients whose timers run, and since when."""
        self.is_restoring = False
        self._released: dict[str, dict[str, _Released]] = {}
        self._tick_s, self._next_tick_s = limits.heartbeat_s, self.loop.now_s() + limits.heartbeat_s
        self._longest_handshake_s = min(limits.handshake_s, limits.heartbeat_timeout_s / 4)
        self._sweep_above = FEW_NODES
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        transport.on_request = self._note_request

    def close(self) -> None:
        """Release no more links, and start no more timers."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    # ------------------------------------------------------------------------------------------ activating

    def activate(self, node: SimulatedNode) -> None:
        """Start the timer of a client, in step with the timers of the nodes that were open from the start."""
        if not node.is_client or node.name in self.active or self._is_closed:
            return
        now_s = self.active[node.name] = self.loop.now_s()
        while self._next_tick_s <= now_s:
            self._next_tick_s += self._tick_s
        self.loop.context(node.name).run(self._start_timer, node)
        if len(self.active) > self._sweep_above:
            self._sweep_above *= 2
            self._schedule_sweep(0.0)
        elif self._timer is None:
            self._schedule_sweep(SWEEP_S)

    def _note_request(self, name: str) -> None:
        node = self._nodes.get(name)  # which opens a client that has been closed since it was dialled
        if node is not None and name in self._transport.managers:
            self.activate(node)

    def _start_timer(self, node: SimulatedNode) -> None:
        node.links.manager.ticker.start(self._next_tick_s + (self.loop.time() - self.loop.now_s()))

    def is_listening(self, manager: LinkManager) -> bool:
        """Return whether the node of a link manager has neither crashed nor closed."""
        return self._transport.managers.get(manager.me.name) is manager

    def is_released(self, name: str, peer: str) -> bool:
        """Return whether the link between two nodes has been released."""
        return peer in self._released.get(name, ())

    def connect(self, name: str, peer: str) -> bool:
        """Make a new link from or to a client without dialling; return False if that could end otherwise."""
        a, b = self._nodes[name], self._nodes[peer]
        if not (a.is_client or b.is_client) or peer not in self._transport.managers:
            return False
        if a.incarnation > 1 or b.incarnation > 1:  # the announcement of a restart would end a link that overtook it
            return False
        if a.links.manager.link_to(peer) is not None or b.links.manager.link_to(name) is not None:
            return False
        if (a.has_lost_link and b.has_lost_link) or self.loop.scheduler.is_paused(peer):  # one may refuse the other
            return False
        if (took_s := self._draw_handshake_s(name, peer)) > self._longest_handshake_s:
            return False
        ends = self._link(a, b, _Released(name, b.address, 0, (inf, inf)))
        for end in ends:
            end.block()
        with daemon(False):
            self.loop.at(self.loop.now_s() + took_s, None, _unblock, ends)
        return True

    def _draw_handshake_s(self, name: str, peer: str) -> float:
        """Return the time of a handshake that begins now, and charge the lines for it; infinite if it may time out."""
        now_s, model, took_s = self.loop.now_s(), self._network.model, 0.0
        if HANDSHAKE_TRIPS * model.round_trip_s(name, peer) > self._longest_handshake_s:
            return inf
        for pair, size in zip((model.pair(name, peer), model.pair(peer, name)), HANDSHAKE_BYTES, strict=True):
            if (arrival_s := pair.deliver_at(size, now_s)) is None:
                return inf
            took_s += arrival_s - now_s + sum(pair.delay_s(size) for _ in range(HANDSHAKE_TRIPS - 1))
        return took_s

    def restore_all(self, name: str, but: Container[str] = ()) -> None:
        """Restore the released links of a node, except those to some peers."""
        for peer in [peer for peer in self._released.get(name, ()) if peer not in but]:
            self.restore(name, peer)

    def restore(self, name: str, peer: str) -> None:
        """Restore the link between two nodes, if it has been released."""
        if (released := self.forget(name, peer)) is None:
            return
        a, b = self._nodes[released.dialler], self._nodes[peer if released.dialler == name else name]
        self.is_restoring = True
        try:
            self._link(a, b, released)
        finally:
            self.is_restoring = False

    def _link(self, a: SimulatedNode, b: SimulatedNode, released: _Released) -> tuple[FramesConnection, ...]:
        near, far = self._transport.connect_at_once(a.name, released.address)
        with daemon(False):  # frames may be waiting for the link
            self._adopt(a, b, cast(Connection, near), released)
            self._adopt(b, a, cast(Connection, far), released)
        return near, far

    def _adopt(self, node: SimulatedNode, peer: SimulatedNode, connection: Connection, released: _Released) -> None:
        has_dialled = node.name == released.dialler
        arguments = (peer.links.manager.me, connection, released.number, released.address if has_dialled else None)
        link = self.loop.context(node.name).run(node.links.manager.adopt, *arguments)
        link.session.measured(released.round_trips_s[not has_dialled])
        self.activate(node)
        if self.is_restoring and node.is_client and not node.links.network.roles:
            for instance in peer.runtime.instances[1:]:  # which it had bound before it was closed, and may now lose
                node.directory.remote(instance.id)

    def forget(self, name: str, peer: str) -> _Released | None:
        """Remove and return what is kept of the link between two nodes."""
        if not self.is_released(name, peer):
            return None
        released = self._released[name][peer]
        for one, other in ((name, peer), (peer, name)):
            del self._released[one][other]
            if not self._released[one]:
                del self._released[one]
        return released

    def note_crash(self, node: SimulatedNode) -> None:
        """Prepare for the crash of a node. Its peers detect that of a client; idle clients are told of any other."""
        if node.is_client:
            self.restore_all(node.name)
        for peer in list(self._released.get(node.name, ())):
            self.forget(node.name, peer)
        self.active.pop(node.name, None)

    # ------------------------------------------------------------------------------------------ releasing

    def _schedule_sweep(self, after_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        with daemon():
            self._timer = self.loop.at(self.loop.now_s() + after_s, None, self._sweep)

    def _sweep(self) -> None:
        connections: dict[str, list[SimulatedConnection]] = {}
        for connection in self._network.connections:
            connections.setdefault(connection.a, []).append(connection)
            connections.setdefault(connection.b, []).append(connection)
        now_s = self.loop.now_s()
        for name in [name for name, since_s in self.active.items() if since_s < now_s]:
            own = [each for each in connections.get(name, ()) if each in self._network.connections]
            if self._is_idle(self._nodes[name], own):
                self._release(self._nodes[name], own)
        self._sweep_above = 2 * len(self.active) + FEW_NODES
        self._timer = None
        if self.active:
            self._schedule_sweep(SWEEP_S)

    def _is_idle(self, node: SimulatedNode, connections: list[SimulatedConnection]) -> bool:
        """Return whether a node has one connection for each link, and nothing is under way or pending on any."""
        if self.loop.scheduler.is_paused(node.name) or not all(map(self._is_quiet, connections)):
            return False
        return len(connections) == len(node.links.manager.links) == len({(each.a, each.b) for each in connections})

    def _is_quiet(self, connection: SimulatedConnection) -> bool:
        if connection.there.under_way or connection.back.under_way or connection.severed:
            return False
        a, b = self._nodes[connection.a], self._nodes[connection.b]
        return self._find_idle_link(a, b) is not None and self._find_idle_link(b, a) is not None

    def _find_idle_link(self, node: SimulatedNode, peer: SimulatedNode) -> Link | None:
        link = node.links.manager.link_to(peer.name)
        if link is None or not node.links.network.is_idle(peer.name) or self.loop.scheduler.is_paused(node.name):
            return None
        is_sound = (
            link.confirmed and link.connected and not link.is_silent and link.peer.incarnation == peer.incarnation
        )
        return link if is_sound and link.session.idle and not link.session.has_work else None

    def _release(self, node: SimulatedNode, connections: list[SimulatedConnection]) -> None:
        for connection in connections:
            a, b = self._nodes[connection.a], self._nodes[connection.b]
            near, far = self._find_idle_link(a, b), self._find_idle_link(b, a)
            assert near is not None and far is not None
            round_trips_s = (near.session.round_trip_s, far.session.round_trip_s)
            released = _Released(a.name, near.dialled or b.address, near.number, round_trips_s)
            connection.close()  # first, so that no farewell is sent
            for one, other, link in ((a, b, near), (b, a, far)):
                one.links.manager.release(link)
                one.links.network.release(other.name)
                self._released.setdefault(one.name, {})[other.name] = released
        node.links.manager.ticker.stop()
        del self.active[node.name]
        self._network.release(node.name)


def _unblock(ends: tuple[FramesConnection, ...]) -> None:
    for end in ends:
        end.unblock()
