"""Graphs that change from round to round, and the option `topology` of the builders."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self, TypeAlias, TypeVar

import numpy as np

import rolecall as rc
from rolecall.app.edge_lists import MemberNames
from rolecall.app.structure import graph_of
from rolecall.app.topologies import draw_graph, list_pairs, parse_changing
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.peers.overlays import LabelOverlay
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable

R = TypeVar("R")
GraphFunction: TypeAlias = Callable[[int, Sequence[rc.RoleId], np.random.Generator], Any]
"""Returns the edges of a round, from 1, given all members and a generator that is the same on every node."""
AnyTopology: TypeAlias = str | os.PathLike[str] | Iterable[Any] | GraphFunction

_KEPT_ROUNDS: Final = 64  # a node that lags further behind draws its graph again


class _Drawn(NamedTuple):
    receivers: Mapping[rc.RoleId, set[rc.RoleId]]
    senders: Mapping[rc.RoleId, set[rc.RoleId]]


class ChangingGraph:
    """A graph for each round, which every node derives from the run's seed without communication.

    A node that lags behind gets the graph of its own round. The nodes of one process share the sampled graphs.
    """

    is_directed = False

    def __init__(self, function: GraphFunction, members: Sequence[rc.RoleId]) -> None:
        self.function = function
        self.members = tuple(members)
        self._drawn: dict[int, _Drawn] = {}

    def replicate(self) -> Self:
        return copy.copy(self)

    def share_with(self, other: Self) -> bool:
        self._drawn = other._drawn
        return True

    def receivers_of(self, role: rc.Role, round: int) -> set[rc.RoleId]:
        """Return the peers that a role sends to in a round (counted from 0)."""
        return self._graph(role, round).receivers[role.id]

    def senders_to(self, role: rc.Role, round: int) -> set[rc.RoleId]:
        """Return the peers that send to a role in a round (counted from 0)."""
        return self._graph(role, round).senders[role.id]

    def _graph(self, role: rc.Role, round: int) -> _Drawn:
        if (drawn := self._drawn.get(round)) is None:
            drawn = self._drawn[round] = self._draw(round + 1, role.common_rng("topology", round))
            if len(self._drawn) > _KEPT_ROUNDS:
                del self._drawn[next(iter(self._drawn))]
        if role.id not in drawn.receivers:
            problem = f"{role.id} is not among {self.members[0]} to {self.members[-1]}"
            raise ConfigError("topology", problem, hint="Keep the names that the builder gives to nodes and roles")
        return drawn

    def _draw(self, round: int, rng: np.random.Generator) -> _Drawn:
        graph = self.function(round, self.members, rng)
        if isinstance(graph, str):
            graph = draw_graph(graph, self.members, int(rng.integers(2**63)))
        names, where = MemberNames(self.members), f"the topology of round {round}"
        receivers = {member: set[rc.RoleId]() for member in self.members}
        senders = {member: set[rc.RoleId]() for member in self.members} if self.is_directed else receivers
        for pair in list_pairs(graph, keeps_directions=self.is_directed):
            one, other = (rc.RoleId(names.find(str(end), where)) for end in pair)
            if one != other:
                receivers[one].add(other)
                senders[other].add(one)
        return _Drawn(receivers, senders)


def present_among(group: rc.Group[R], roles: Iterable[rc.RoleId]) -> rc.Group[R]:
    """Return those of some roles that are members of a group now."""
    return group.only(role for role in roles if role in group)


def name_members(role: str, count: int, names: Sequence[str] = ()) -> list[rc.RoleId]:
    """Return the ids of a role on all the nodes that `peers_app` makes, which are numbered or have `names`."""
    return [rc.RoleId(f"{node}/{role}") for node in names or (f"node{number + 1}" for number in range(count))]


def make_graph(
    topology: Any, role: str, count: int, has_labels: bool = True, names: Sequence[str] = ()
) -> ChangingGraph | LabelOverlay | None:
    """Return the element `changing_graph` for a topology over `count` nodes; None for a fixed graph."""
    if callable(topology):
        return ChangingGraph(topology, name_members(role, count, names))
    match parse_changing(topology) if isinstance(topology, str) else None:
        case ("dynamic", None):
            raise ConfigError("topology", "dynamic needs a random graph to sample", hint="Write dynamic(regular(4))")
        case ("dynamic", text):
            return ChangingGraph(lambda round, ids, rng: text, name_members(role, count, names))
        case ("knn", k) if has_labels:
            return LabelOverlay(k, name_members(role, count, names))
        case ("knn", _):
            raise ConfigError("topology", f"this architecture cannot build {topology}", hint="Use it with dpsgd")
        case _:
            return None


class GraphSettings(Configurable):
    """The keyword that connects the nodes."""

    topology: AnyTopology = rc.option(
        "regular(4)",
        'the graph of the nodes; see `rolecall.app.topologies`. `"dynamic(regular(4))"` is resampled in each round, '
        "and a function `(round, ids, rng)` returns the edges of a round, from 1",
    )


class GraphOption(NamedTuple):
    """A builder's `topology` as the relationship `neighbours` and the elements of a role."""

    relationship: rc.Topology | str
    elements: dict[str, rc.ElementSpec]
    changes: bool


def refer_to_graph(
    topology: AnyTopology, role: str, parameters: BuilderParameters, *, is_open: bool = False, has_labels: bool = True
) -> GraphOption:
    """Return what a role of every node needs for a topology, which becomes a parameter if it is text.

    Args:
        is_open: nodes that join later are part of a `complete` graph.
        has_labels: the role holds the node's data, as `knn` requires.
    """
    members = f"node*/{role}"
    if is_open and isinstance(topology, str) and topology == "complete":
        return GraphOption(members, {}, False)
    given = parameters.refer(topology=topology)["topology"]
    if not callable(topology) and not isinstance(given, str):
        return GraphOption(rc.Topology(given, of=members), {}, False)
    options = {"topology": given, "role": role, "count": "$count", "has_labels": has_labels}
    elements = {"changing_graph": rc.ElementSpec(factory=make_graph, options=options)}
    if callable(topology):
        return GraphOption(rc.Topology("dynamic", of=members), elements, True)
    is_known = isinstance(topology, str) and "$" not in topology
    changes = is_known and isinstance(make_graph(topology, role, 0, has_labels), ChangingGraph)
    return GraphOption(rc.Topology(given, of=members), elements, changes)


def find_isolated(app: rc.App, needed: int) -> str | None:
    """Return a worker that has fewer than `needed` neighbours in the fixed graph of an application, if there is one."""
    whole = rc.expand(app, seed=app.seed or 0)
    target = next(of["neighbours"] for key, of in whole.relationships.items() if key.endswith("/worker"))
    graph = graph_of(whole, target) if isinstance(target, rc.Topology) else {}
    return next((role for role, others in graph.items() if len(others) < needed), None)
