"""The timeline of a page of nodes, reduced to what a screen can show."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from rolecall.dashboard.graph import select_page
from rolecall.dashboard.watching import WatchedRun
from rolecall.observe.run_reader import RunReader
from rolecall.observe.trace_format import Span

RECENT_ROUNDS = 20
_COLUMNS = 500
_MARK_COLUMNS = 100


def timeline_view(
    run: WatchedRun, find: str, number: int, begin_s: float | None, end_s: float | None
) -> dict[str, Any]:
    """Return each node's spans and marks between two times; by default those of the last `RECENT_ROUNDS` rounds.

    The default times stay within the trace, since nodes would look idle outside it.
    """
    reader = run.reader
    last_s = run.traced_s if run.traced_s > reader.resumed_s else reader.end_s
    if begin_s is None:
        rounds = sorted(round for round, time_s in reader.round_ends.items() if time_s <= last_s)
        begin_s = reader.round_ends[rounds[-RECENT_ROUNDS - 1]] if len(rounds) > RECENT_ROUNDS else 0.0
        begin_s = max(begin_s, reader.resumed_s)
    end_s = max(last_s if end_s is None else end_s, begin_s + 1e-6)
    nodes = select_page(run, find, number).nodes
    spans: dict[str, defaultdict[str, list[Span]]] = {node: defaultdict(list) for node in nodes}
    for span in reader.spans:
        if span.end_s > begin_s and span.begin_s < end_s and span.node in spans:
            spans[span.node][span.kind].append(span)
    marks = _marks(run, set(nodes), begin_s, end_s)
    rows = [
        {
            "name": node,
            "spans": {kind: _merge(found, (end_s - begin_s) / _COLUMNS) for kind, found in spans[node].items()},
            "marks": marks[node],
        }
        for node in nodes
    ]
    return {"begin_s": begin_s, "end_s": end_s, "run_end_s": last_s, "rows": rows}


def _merge(spans: list[Span], column_s: float) -> list[tuple[float, float, float]]:
    """Return `(begin_s, end_s, busy fraction)` of bars; spans that overlap or share a column become one bar."""
    bars: list[list[float]] = []
    for span in sorted(spans, key=attrgetter("begin_s")):
        if bars and (span.begin_s <= bars[-1][1] or span.end_s - bars[-1][0] < column_s):
            bars[-1][1] = max(bars[-1][1], span.end_s)
            bars[-1][2] += span.busy_s
        else:
            bars.append([span.begin_s, span.end_s, span.busy_s])
    return [(begin, end, round(min(1.0, busy / (end - begin)), 2) if end > begin else 1.0) for begin, end, busy in bars]


def _marks(run: WatchedRun, nodes: set[str], begin_s: float, end_s: float) -> dict[str, list[dict[str, Any]]]:
    """Return the outcomes of rounds and the incidents of each node, at most one of a kind in each column."""
    reader = run.reader
    columns: dict[str, dict[tuple[str, int], dict[str, Any]]] = {node: {} for node in nodes}

    def add(node: str, time_s: float, kind: str, text: str) -> None:
        if node in nodes and begin_s <= time_s <= end_s:
            column = int((time_s - begin_s) / (end_s - begin_s) * _MARK_COLUMNS)
            columns[node][kind, column] = {"time_s": time_s, "kind": kind, "text": text}

    node_at = _locate_roles(reader)
    for round, outcomes in reader.rounds.items():
        round_end_s = reader.round_ends.get(round, reader.end_s)
        if round_end_s < begin_s:
            continue
        for role, outcome in outcomes.items():
            time_s = reader.outcome_times.get((round, role), round_end_s)
            why = reader.reasons.get((round, role))
            add(node_at(role, time_s), time_s, outcome, f"round {round}: {why}" if why else f"round {round}")
    for incident in reader.incidents:
        text = f"{incident.role} to {incident.to}" if incident.to else f"{incident.role} {incident.why}".strip()
        add(incident.node, incident.time_s, incident.kind, text)
        add(incident.to, incident.time_s, incident.kind, f"{incident.role} from {incident.node}")
    return {node: list(found.values()) for node, found in columns.items()}


def _locate_roles(reader: RunReader) -> Callable[[str, float], str]:
    """Return a function that returns the node that a role was on at a time."""
    moves: defaultdict[str, list[tuple[float, str]]] = defaultdict(list)
    for incident in reader.incidents:
        if incident.to:
            moves[incident.role].append((incident.time_s, incident.to))

    def node_at(role: str, time_s: float) -> str:
        earlier = [node for moved_s, node in moves.get(role, ()) if moved_s <= time_s]
        return earlier[-1] if earlier else role.partition("/")[0]

    return node_at
