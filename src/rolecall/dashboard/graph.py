"""The graph of a run's nodes, a page at a time, and the list of its failures and moves."""

from __future__ import annotations

import functools
import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from statistics import median_low
from typing import Any

from rolecall.core.ids import is_pattern, matches
from rolecall.dashboard.watching import WatchedRun
from rolecall.observe.run_reader import RunReader
from rolecall.observe.trace_format import MAX_EDGES

PAGE_SIZE = 110  # a hundred clients and a few other nodes
OTHERS = "*"
"""Stands for all nodes that are not on the page; no node can have this name."""
_MAX_HUBS = 16
_MAX_LINKS = 600
_MAX_INCIDENTS = 200


@dataclass(frozen=True)
class NodePage:
    """The nodes that the graph and the timeline show. The `hubs`, such as servers, are on every page."""

    hubs: list[str]
    members: list[str]
    number: int
    pages: int
    matching: int

    @property
    def nodes(self) -> list[str]:
        """All nodes of the page."""
        return [*self.hubs, *self.members]


def select_page(run: WatchedRun, find: str, number: int) -> NodePage:
    """Return a page of the nodes whose name or role contains `find`, or matches it as a pattern.

    If they need several pages, nodes with a failure or a move come first, then those that took part in a round.
    """
    return _select_page(run.reader, run.version, find, number)


@functools.lru_cache(maxsize=1)  # the graph and the timeline ask for the same page
def _select_page(reader: RunReader, _version: int, find: str, number: int) -> NodePage:
    hubs = _find_hubs(reader)

    def is_wanted(name: str) -> bool:
        return matches(find, name) if is_pattern(find) else find.casefold() in name.casefold()

    members = [
        node
        for node, roles in reader.nodes.items()
        if node not in hubs and (not find or is_wanted(node) or any(map(is_wanted, roles)))
    ]
    if len(members) > PAGE_SIZE:
        notable = {node for incident in reader.incidents for node in (incident.node, incident.to)}
        active = {role.partition("/")[0] for role in set[str]().union(*reader.rounds.values())}
        members.sort(key=lambda node: (node != find, node not in notable, node not in active))
    pages = max(1, math.ceil(len(members) / PAGE_SIZE))
    number = min(max(number, 0), pages - 1)
    return NodePage(hubs, members[number * PAGE_SIZE : (number + 1) * PAGE_SIZE], number, pages, len(members))


def _find_hubs(reader: RunReader) -> list[str]:
    """Return the nodes with at least twice as many neighbours as is usual in this run."""
    pairs = {(a, b) if a < b else (b, a) for a, b, _ in reader.edges if a != b}
    degrees = Counter(node for pair in pairs for node in pair)
    usual = median_low(degrees.values()) if degrees else 0
    hubs = {node for node, degree in degrees.most_common(_MAX_HUBS) if degree >= 2 * usual}
    if len(reader.edges) >= MAX_EDGES:  # cut off, so the first of many equal peers seem to have more neighbours
        kinds = {node: frozenset(role.partition("/")[2] for role in roles) for node, roles in reader.nodes.items()}
        counts = Counter(kinds.values())
        hubs = {node for node in hubs if node in kinds and counts[kinds[node]] <= _MAX_HUBS}
    return [node for node in reader.nodes if node in hubs]


def node_states(reader: RunReader) -> dict[str, str]:
    """Return "lost" for each node that is gone, and "failed" for each with a role that failed and did not restart."""
    lost: set[str] = set()
    failed: dict[str, str] = {}
    for incident in reader.incidents:
        if incident.kind == "lost":
            lost.add(incident.node)
        elif incident.kind == "joined":
            lost.discard(incident.node)
        elif incident.kind == "failed":
            failed[incident.role] = incident.node
        else:
            failed.pop(incident.role, None)
    return dict.fromkeys(failed.values(), "failed") | dict.fromkeys(lost, "lost")


def graph_view(run: WatchedRun, find: str, number: int) -> dict[str, Any]:
    """Return a page of nodes with their roles and load, the links between them, and the latest incidents."""
    reader = run.reader
    page = select_page(run, find, number)
    shown = set(page.nodes)
    states = node_states(reader)
    computing_s: defaultdict[str, float] = defaultdict(float)
    for span in reader.spans:
        if span.kind == "computing":
            computing_s[span.node] += span.busy_s
    traced_s = max(run.traced_s, reader.trace_end_s) - reader.resumed_s
    nodes = [
        {
            "name": node,
            "roles": reader.nodes[node],
            "hub": node in page.hubs,
            "state": states.get(node, ""),
            "computing": computing_s[node] / traced_s if reader.spans and traced_s > 0 else None,
            "load": run.load.latest.get(node),
        }
        for node in page.nodes
    ]
    links = _links(reader, shown)
    moves = {(one.node, one.to): one.role for one in reader.incidents if one.kind == "moved"}
    return {
        "nodes": nodes,
        "others": len(reader.nodes) - len(shown),
        "links": links[:_MAX_LINKS],
        "hidden_links": max(0, len(links) - _MAX_LINKS),
        "moves": [{"from": a, "to": b, "role": role} for (a, b), role in moves.items() if {a, b} <= shown],
        "incidents": reader.incidents[-_MAX_INCIDENTS:],
        "incident_count": len(reader.incidents),
        "page": page.number,
        "pages": page.pages,
        "matching": page.matching,
    }


def _links(reader: RunReader, shown: set[str]) -> list[dict[str, Any]]:
    """Return the related or communicating pairs of nodes with their bytes in both directions, the busiest first."""
    sizes: Counter[tuple[str, str]] = Counter()

    def add(source: str, target: str, size: int) -> None:
        a = source if source in shown else OTHERS
        b = target if target in shown else OTHERS
        if a != b:
            sizes[(a, b) if a < b else (b, a)] += size

    for source, target, _ in reader.edges:
        add(source, target, 0)
    for (source, target), traffic in reader.traffic.items():
        if source in reader.nodes and target in reader.nodes:
            add(source, target, traffic.bytes)
    return [{"a": a, "b": b, "bytes": size} for (a, b), size in sizes.most_common()]
