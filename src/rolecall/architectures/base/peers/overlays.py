"""The KNN overlay of decentralizepy: a graph that joins nodes whose labels differ."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

import rolecall as rc
from rolecall.core.errors import ConfigError
from rolecall.learn import Dataset
from rolecall.learn.data.dataset import class_labels, is_regression

Overlay: TypeAlias = dict[rc.RoleId, list[rc.RoleId]]


class LabelReport(msgspec.Struct, frozen=True):
    """The number of a node's samples by label, and the overlay if the node has one already."""

    counts: dict[int, int]
    overlay: Overlay | None


class LabelOverlay:
    """Joins each node to the `k` others whose label histograms have the lowest cosine similarity to its own.

    Similarities are rounded to three decimals, and ties are broken at random. Edges are mutual, so a node can have more
    than `k` neighbours. If the graph is not connected, the least similar pairs that join its parts are added.
    """

    def __init__(self, k: int, members: Sequence[rc.RoleId]) -> None:
        self.k = k
        self.members = tuple(members)

    def choose(self, reports: Mapping[rc.RoleId, LabelReport], rng: np.random.Generator) -> Overlay:
        """Return the neighbours of every member; one that has not reported gets `k` at random."""
        import networkx

        for report in reports.values():
            if report.overlay is not None:  # chosen by a node that has been lost since
                return report.overlay
        known = [who for who in self.members if who in reports]
        similarity = _cosines([reports[who].counts for who in known]).round(3)
        similarity += 1e-4 * rng.random(similarity.shape)
        np.fill_diagonal(similarity, np.inf)
        graph: networkx.Graph[rc.RoleId] = networkx.Graph()
        graph.add_nodes_from(self.members)
        for who, row in zip(known, similarity, strict=True):
            graph.add_edges_from((who, known[int(other)]) for other in np.argsort(row)[: min(self.k, len(known) - 1)])
        while len(part := networkx.node_connected_component(graph, known[0])) < len(known):
            inside = np.array([who in part for who in known])
            across = np.where(np.outer(inside, ~inside), similarity, np.inf)
            one, other = divmod(int(across.argmin()), len(known))
            graph.add_edge(known[one], known[other])
        for who in self.members:
            if who not in reports:
                graph.add_edges_from((who, known[int(other)]) for other in rng.permutation(len(known))[: self.k])
        return {who: list(graph[who]) for who in self.members}


def count_labels(data: Dataset) -> dict[int, int]:
    """Return the number of samples of each label; raise `ConfigError` for data without classes."""
    labels = None if is_regression(data) else class_labels(data.y)
    if labels is None or labels.dtype.kind not in "biu":
        raise ConfigError("topology", "knn compares class labels, and these data have none", hint="Use regular(4)")
    values, counts = np.unique(labels, return_counts=True)
    return {int(value): int(count) for value, count in zip(values, counts, strict=True)}


def _cosines(histograms: Sequence[Mapping[int, int]]) -> npt.NDArray[np.float64]:
    labels = sorted({label for histogram in histograms for label in histogram})
    rows = np.array([[histogram.get(label, 0) for label in labels] for histogram in histograms], np.float64)
    rows /= np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), 1)
    return np.abs(rows @ rows.T)
