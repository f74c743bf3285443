"""What the dashboard shows of one node: its roles, labels, rounds, traffic, load and log."""

from __future__ import annotations

from collections import Counter
from typing import Any

from rolecall.core.errors import ConfigError
from rolecall.dashboard.graph import node_states
from rolecall.dashboard.watching import WatchedRun

_LOG_LINES = 200
_MAX_LABELS = 100
_MAX_ABSENCES = 2
_RECENT_METRICS = 20


def node_view(run: WatchedRun, node: str) -> dict[str, Any]:
    """Return the details of a node; raise `ConfigError` if the run has none of that name."""
    reader = run.reader
    if node not in reader.nodes:
        raise ConfigError(f"node {node!r}", "this run has no such node")
    traffic = reader.traffic.items()
    return {
        "name": node,
        "state": node_states(reader).get(node, ""),
        "roles": [_describe_role(run, role) for role in reader.nodes[node]],
        "sent": sum(one.bytes for (source, _), one in traffic if source == node) if traffic else None,
        "received": sum(one.bytes for (_, target), one in traffic if target == node) if traffic else None,
        "load": run.load.latest.get(node),
        "labels_withheld": reader.labels_withheld,
        "log": reader.log(node, _LOG_LINES),
    }


def _describe_role(run: WatchedRun, role: str) -> dict[str, Any]:
    reader = run.reader
    outcomes = {round: roles[role] for round, roles in reader.rounds.items() if role in roles}
    absences = [
        f"{outcome} in round {round}: {reader.reasons.get((round, role), '')}"
        for round, outcome in outcomes.items()
        if outcome != "selected"
    ]
    labels = reader.labels.get(role, {})
    largest = dict(Counter(labels).most_common(_MAX_LABELS))
    recent = run.metrics_of.get(role, [])[-_RECENT_METRICS:]
    return {
        "id": role,
        "rounds": Counter(outcomes.values()),
        "absences": absences[-_MAX_ABSENCES:],
        "labels": [(label, count) for label, count in labels.items() if label in largest],
        "hidden_labels": len(labels) - len(largest),
        "latest": list({name: value for metric in recent for name, value in metric.values.items()}.items()),
    }
