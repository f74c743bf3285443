"""The peer: a node without a server that runs rounds at its own pace, alone or with its neighbours in a graph."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import ClassVar

import anyio
import numpy as np

import rolecall as rc
from rolecall.architectures.base.host import align_with_checkpoints, is_named
from rolecall.architectures.base.peers.catching_up import RejoiningReplica
from rolecall.architectures.base.peers.changing_graphs import ChangingGraph, present_among
from rolecall.architectures.base.peers.exchange import RoundExchange
from rolecall.architectures.base.peers.overlays import LabelOverlay, LabelReport, Overlay, count_labels
from rolecall.core.disclosure import disclose
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import median


class Peer(RejoiningReplica, RoundExchange):
    """Base class of nodes without a server, which run rounds at their own pace. Subclasses implement `one_round`.

    `exchange` sends a value to other peers and waits for theirs. A peer that restarts, joins late or was cut off
    downloads the model of one of its `peer_replicas`, and continues in that peer's round.
    """

    skips_rounds: ClassVar[bool] = True
    """Lets a checkpoint hold the role at an earlier round than its peers, since it catches up after a resume."""
    _common_options: ClassVar[tuple[str, ...]] = ("rounds",)

    async def main(self) -> None:
        await self._learn_of_stop()
        while self.state.round < self.rounds:
            if self.lockstep and self.has_met_again():
                align_with_checkpoints(self, self.state.round)
            await self.safe_point()  # in skipped rounds too, because a checkpoint waits for equally many at all peers
            await self.rejoin_peers()
            if self.state.round < self.state.downloaded_round:
                await self.skip_round()
            else:
                await self.finish_round(await self.one_round(self.params, self.state.round))

    @abstractmethod
    async def one_round(self, params: Tensors, round: int) -> Tensors:
        """Return the node's next model, given its current one; rounds are counted from 0."""

    def is_out_of_step(self, who: rc.RoleId, round: int) -> bool:
        is_about_to_skip = any(finished > round + 1 for finished in self._absences.ahead.values())
        return is_about_to_skip or round < self.state.rejoined.get(who, 0)

    def has_met_again(self) -> bool:
        return bool(self.state.rejoined)

    @property
    def _next_round(self) -> int:
        return max(self.model_round, self._sent_round + 1)

    def resume_exchange(self, who: rc.RoleId, round: int) -> None:
        super().resume_exchange(who, round)
        if self._wait is not None:
            self._wait.cancel()  # it may be for a message that will not come


class GraphPeer(Peer):
    """A peer with `neighbours`, which may be lost and return.

    With the element `changing_graph`, the relationship holds all peers, and `neighbours_in` picks those of a round.

    A returning neighbour is at a different round than this peer. The two resume exchanging in the first round that
    neither has started. The returning peer downloads a neighbour's model and skips to that round.
    """

    neighbours: rc.Group[GraphPeer] = rc.many()
    peer_replicas: rc.Group[RejoiningReplica] = rc.many("neighbours")
    changing_graph: ChangingGraph | LabelOverlay | None = rc.element(optional=True)
    uses_changing_graph = True
    _neighbours_seen: Sequence[str] = ()
    _kept_in_snapshots = ("_neighbours_seen",)

    async def setup(self) -> None:
        await super().setup()
        graph, state = self.changing_graph, self.state
        if isinstance(graph, LabelOverlay):
            if state.overlay_k not in (0, graph.k) or set(state.overlay or ()) != set(graph.members):
                state.overlay = None  # the run has resumed with another k, or with more nodes
            state.overlay_k = graph.k

    def _count_absent(self, round: int, counted: set[rc.RoleId]) -> int:
        """Return how many of a round's senders, besides those `counted`, are lost or catching up."""
        graph, overlay, present = self.changing_graph, self.state.overlay, self.neighbours
        if isinstance(graph, ChangingGraph):
            senders = graph.senders_to(self, round)
        else:
            senders = set(overlay[self.id]) if graph and overlay else self._recall_neighbours()
        return sum(who not in present or self.is_out_of_step(who, round) for who in senders - counted)

    def _recall_neighbours(self) -> set[rc.RoleId]:
        """Return all neighbours that the peer has had, also before a resume, unless that has changed the graph."""
        known = {*self.neighbours, *self._absences.missing}
        known.update(
            rc.RoleId(who) for who in self._neighbours_seen if who not in known and is_named(self, "neighbours", who)
        )
        self._neighbours_seen = sorted(known)
        return known - {self.id}

    async def neighbours_in(self, round: int) -> rc.Group[GraphPeer]:
        """Return the live neighbours to send to in a round (counted from 0)."""
        graph = self.changing_graph
        if graph is None:
            group = self.neighbours
            if self.id in group:
                group = group.others
        elif isinstance(graph, LabelOverlay):
            overlay = await self._fetch_overlay(graph)
            group = present_among(self.neighbours, overlay[self.id])
        else:
            group = present_among(self.neighbours, graph.receivers_of(self, round))
        return self._in_step(group, round)

    async def sources_in(self, round: int) -> rc.Group[GraphPeer]:
        """Return the neighbours that send to this peer in a round: `neighbours_in`, unless the graph is directed."""
        if not isinstance(self.changing_graph, ChangingGraph):
            return await self.neighbours_in(round)
        return self._in_step(present_among(self.neighbours, self.changing_graph.senders_to(self, round)), round)

    # ------------------------------------------------------------------------------------------- neighbours that return

    async def agree_on_skipping(self, model_round: int) -> int:
        last_round = await super().agree_on_skipping(model_round)
        neighbours = self.neighbours.others.within(quorum=0, deadline_s=self.deadline_s, late="ignore")
        for who, first in (await neighbours.call(GraphPeer.agree_on_round, last_round)).items():
            self.resume_exchange(who, first)
        return last_round

    @rc.service(concurrent=True)
    async def agree_on_round(self, earliest: int) -> int:
        """Return the round in which the exchange with the caller resumes; the caller skips to `earliest`."""
        self.resume_exchange(rc.caller(), max(earliest, self._next_round))
        return self.state.rejoined[rc.caller()]

    # -------------------------------------------------------------------------------------------------- the KNN overlay

    async def _fetch_overlay(self, graph: LabelOverlay) -> Overlay:
        """Return the overlay; the first peer that is not lost chooses it for all, so that they agree."""
        while self.state.overlay is None:
            self._require_overlay()
            first = next(who for who in graph.members if who == self.id or who in self.neighbours)
            if first == self.id:
                return await self._choose_overlay()
            with suppress(rc.errors.RoleLost):
                self.state.overlay = await self.neighbours[first].provide_overlay()
        return self.state.overlay

    @rc.service(concurrent=True)
    async def provide_overlay(self) -> Overlay:
        """Return the neighbours of every peer in the topology `knn`."""
        return await self._choose_overlay()

    @rc.service(concurrent=True)
    async def report_labels(self) -> LabelReport:
        """Return how many samples of each label this peer holds; refused unless the topology is `knn`."""
        return await self._count_labels()

    async def _count_labels(self) -> LabelReport:
        self._require_overlay()
        return LabelReport(await self.compute(count_labels, self.data, cost=0), self.state.overlay)

    async def _choose_overlay(self) -> Overlay:
        graph = self._require_overlay()
        async with self._choosing:
            if self.state.overlay is None:
                others = self.neighbours.others
                replies = await self.call_peers(others, self.state.round + 1, GraphPeer.report_labels)
                reports = {**replies, self.id: await self._count_labels()}
                self.state.overlay = await self.compute(graph.choose, reports, self.common_rng("overlay"), cost=0)
            return self.state.overlay

    def _require_overlay(self) -> LabelOverlay:
        if not isinstance(self.changing_graph, LabelOverlay):
            raise rc.Refused("its topology is not knn")
        if get_site_policy().is_private:
            problem = "the topology knn needs its label counts, which its private node does not send"
            raise disclose(rc.errors.ConfigError(self.id, problem, hint="Use another topology"))
        return self.changing_graph

    @cached_property
    def _choosing(self) -> anyio.Lock:
        return anyio.Lock()


def carried(current: Tensors, before: Tensors, after: Tensors) -> Tensors:
    """Return a model that moved while it was trained, with what training has made of it: `current + (after - before)`.

    Running statistics stay between those of `current` and `after`: else a variance could fall below zero.
    """
    if not any(entry.part in ("statistics", "counter") for entry in current.spec):
        return current.add_difference(after, before)
    with np.errstate(invalid="ignore"):  # the check after training reports an infinite buffer, by its name
        moved = current.add_difference(after, before)
    statistics = median([model.only("statistics") for model in (moved, current, after)])
    counters = Tensors.reduce([model.only("counter") for model in (current, before, after)], _carry_counters)
    return moved.replace(statistics | counters)


def _carry_counters(rows: Array) -> Array:
    current, before, after = rows  # as float64, since a difference of booleans or unsigned integers wraps around
    return np.asarray(np.median([current + (after - before), current, after], axis=0))
