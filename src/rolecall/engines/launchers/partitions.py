"""Tells a conductor that is outside of the simulated network which nodes a real one would have lost."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from itertools import chain

from rolecall.sim.faults.faults import Cut, Fault, Isolate, Partition
from rolecall.sim.world import World


class _AllBut(Collection[str]):
    """The nodes of a world except some; dormant ones come last, and may be very many."""

    def __init__(self, world: World, excluded: Collection[str]) -> None:
        self._world, self._excluded = world, set(excluded)

    def __contains__(self, node: object) -> bool:
        return node not in self._excluded and node in self._world.nodes

    def __iter__(self) -> Iterator[str]:
        nodes = chain(self._world.open_nodes, self._world.roles.dormant.roles)
        return (node for node in nodes if node not in self._excluded)

    def __len__(self) -> int:
        return len(self._world.nodes) - sum(node in self._world.nodes for node in self._excluded)


class PartitionWatcher:
    """Follows the nodes that faults cut off from the rest of a world.

    The rest is the nodes that a partition does not name, or else its largest group; `central` nodes, which have a start
    call, decide a tie, and are the rest for a single cut. `on_timeout` is called with a node that has been cut off for
    the heartbeat timeout, and `on_healed` with that node once it can be reached again.
    """

    def __init__(
        self,
        world: World,
        central: Collection[str],
        on_timeout: Callable[[str], None],
        on_healed: Callable[[str], None],
    ) -> None:
        self._world, self._central = world, central
        self._on_timeout, self._on_healed = on_timeout, on_healed
        self._rest: dict[str, Collection[str]] = {}
        """For each node that is cut off, the nodes that it is cut off from."""
        self._overdue: set[str] = set()
        self.unlinked: dict[str, str] = {}
        """The nodes that the rest has lost its link to and has not linked again, and why."""
        world.on_link = self._note_link

    def is_overdue(self, node: str) -> bool:
        """Return whether a node is still cut off after the heartbeat timeout."""
        return node in self._overdue

    def begin(self, fault: Fault) -> None:
        """Note a fault that is about to begin."""
        loop, timeout_s = self._world.loop, self._world.limits.heartbeat_timeout_s
        apart, rest = self._split(fault)
        apart = [node for node in apart if node not in self._rest]
        self._rest |= dict.fromkeys(apart, rest)
        if apart and timeout_s and not isinstance(fault, Cut):
            loop.at(loop.now_s() + timeout_s, None, self._time_out, apart, rest)

    def update(self) -> None:
        """Forget the nodes that can be reached again."""
        model = self._world.network.model
        samples: dict[int, list[str]] = {}
        for node, rest in list(self._rest.items()):
            if id(rest) not in samples:
                samples[id(rest)] = model.distinguish(rest)
            if any(not model.blocked(node, other) and not model.blocked(other, node) for other in samples[id(rest)]):
                del self._rest[node]
                if node in self._overdue:
                    self._overdue.remove(node)
                    self._on_healed(node)

    def _split(self, fault: Fault) -> tuple[list[str], Collection[str]]:
        """Return the nodes that a fault cuts off, and the rest."""
        rest: Collection[str]
        if isinstance(fault, Cut):
            rest = {fault.a, fault.b}.intersection(self._central)
        elif isinstance(fault, Isolate | Partition):
            rest = _AllBut(self._world, fault.nodes)
            if not rest and isinstance(fault, Partition):
                groups = [set(group) for group in fault.groups]
                rest = max(groups, key=lambda nodes: (len(nodes), any(node in nodes for node in self._central)))
        else:
            rest = set()
        named = dict.fromkeys(fault.nodes) if rest else ()
        return [node for node in named if node not in rest and node in self._world.nodes], rest

    def _time_out(self, nodes: list[str], rest: Collection[str]) -> None:
        self.update()
        for node in nodes:
            if self._rest.get(node) is rest:
                self._overdue.add(node)
                self._on_timeout(node)

    def _note_link(self, node: str, peer: str, why_lost: str | None) -> None:
        if why_lost is None:
            if peer not in self._rest:
                self.unlinked.pop(peer, None)
        elif node in self._rest.get(peer, ()):
            self.unlinked.setdefault(peer, f"node {node} has lost its link to it: {why_lost}")
