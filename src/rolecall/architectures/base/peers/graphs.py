"""Peers that exchange with their neighbours in a graph."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property

import anyio

import rolecall as rc
from rolecall.architectures.base.peers.catching_up import RejoiningReplica
from rolecall.architectures.base.peers.changing_graphs import ChangingGraph, present_among
from rolecall.architectures.base.peers.overlays import LabelOverlay, LabelReport, Overlay, count_labels
from rolecall.architectures.base.peers.peer import Peer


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
        return self.changing_graph

    @cached_property
    def _choosing(self) -> anyio.Lock:
        return anyio.Lock()
