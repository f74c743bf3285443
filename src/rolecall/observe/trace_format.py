"""The file `trace.jsonl`: a header line, then one `TraceBatch` per line. `Trace` is their sum, with a bounded size."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from rolecall.core.ids import is_pattern, select
from rolecall.core.trace import Incident, Span, TraceBatch, Traffic

if TYPE_CHECKING:
    from rolecall.app.spec import App

__all__ = ("Incident", "Span", "Trace", "TraceBatch", "TraceHeader", "Traffic", "describe_graph")

TRACE_FILE: Final = "trace.jsonl"
TRACE_FORMAT: Final = 1
MAX_SPANS: Final = 100_000
MAX_PAIRS: Final = 100_000
MAX_EDGES: Final = 50_000
MAX_INCIDENTS: Final = 20_000
MAX_SENT_POINTS: Final = 20_000
_FINEST_S: Final = 2.0**-20


class TraceHeader(msgspec.Struct, kw_only=True):
    """The first line of the file. `generation` grows each time the file is rewritten, shorter or with new nodes.

    `begin_s` is the time at which the run was resumed; the trace has nothing from before.
    """

    format: int = TRACE_FORMAT
    generation: int = 0
    name: str = ""
    engine: str = ""
    begin_s: Annotated[float, msgspec.Meta(ge=0, lt=1e12)] = 0.0
    labels_withheld: bool = False
    main_metric: str | None = None
    model_role: str | None = None
    nodes: dict[str, list[str]] = {}
    edges: list[tuple[str, str, str]] = []


def describe_graph(
    app: App, admitted: Mapping[str, str] | None = None
) -> tuple[dict[str, list[str]], list[tuple[str, str, str]]]:
    """Return the roles of each node of an expanded application, and its relationships as (node, node, name).

    The template of a name pattern is replaced by its nodes; `admitted` has the template of each of them.
    """
    from rolecall.app.name_patterns import list_templates
    from rolecall.app.population import samples_of  # slow to import, and a reader of traces does not need them
    from rolecall.app.structure import Relationships, role_ids

    roles = role_ids(app)
    nodes: dict[str, list[str]] = {node: [] for node in (*app.nodes, *samples_of(app))}
    if templates := list_templates(app):
        copies = [f"{node}/{role}" for node, like in (admitted or {}).items() for role in app.roles.get(like, ())]
        roles = [role for role in roles if role.partition("/")[0] not in templates] + copies
        nodes = {node: [] for node in (*nodes, *(admitted or ())) if node not in templates}
    for role in roles:
        nodes[role.partition("/")[0]].append(role)
    relationships = Relationships(app)
    homes: dict[str, list[str]] = {}
    edges: dict[tuple[str, str, str], None] = {}
    for role in roles:
        source = role.partition("/")[0]
        for name, target in relationships.resolved(role).items():
            for pattern in target.patterns:
                if pattern not in homes:
                    members = select(pattern, roles) if is_pattern(pattern) else [pattern]
                    homes[pattern] = [member.partition("/")[0] for member in members]
                edges.update(((source, home, name), None) for home in homes[pattern] if home != source)
                if len(edges) >= MAX_EDGES:
                    return nodes, list(edges)[:MAX_EDGES]
    return nodes, list(edges)


class Trace:
    """The sum of batches."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.traffic: dict[tuple[str, str], Traffic] = {}
        self.sent: list[tuple[float, int]] = []
        self.incidents: list[Incident] = []
        self.labels: dict[str, dict[str, int] | None] = {}
        self.is_complete = False
        self._span_limit = MAX_SPANS
        self._resolution_s = _FINEST_S

    def add(self, batch: TraceBatch) -> None:
        """Add a batch. Beyond `MAX_PAIRS` pairs of nodes, traffic to further targets counts for the target ""."""
        self.spans += batch.spans
        self.sent += batch.sent
        self.incidents += batch.incidents
        self.labels.update(batch.labels)
        self.is_complete |= batch.is_last
        for source, target, size, messages in batch.traffic:
            totals = self.traffic.get((source, target))
            if totals is None:
                pair = (source, target if len(self.traffic) < MAX_PAIRS else "")
                totals = self.traffic.setdefault(pair, Traffic())
            totals.bytes += size
            totals.messages += messages

    def as_batch(self) -> TraceBatch:
        """Return one batch with everything."""
        traffic = [(*pair, totals.bytes, totals.messages) for pair, totals in self.traffic.items()]
        return TraceBatch(self.spans, traffic, self.sent, self.incidents, self.labels, self.is_complete)

    @property
    def is_too_large(self) -> bool:
        """Whether `shrink` is due."""
        return len(self.spans) > self._span_limit or len(self.incidents) > MAX_INCIDENTS

    def shrink(self) -> None:
        """Merge neighbouring spans and points, which keeps all totals, and drop the middle of too many incidents."""
        if len(self.spans) > self._span_limit:
            self._shrink_spans()
        if len(self.sent) > MAX_SENT_POINTS:
            self.sent = merge_points(self.sent, max(time_s for time_s, _ in self.sent) / MAX_SENT_POINTS)
        if len(self.incidents) > MAX_INCIDENTS:
            del self.incidents[MAX_INCIDENTS // 4 : -MAX_INCIDENTS // 4]

    def _shrink_spans(self) -> None:
        lanes = len({(span.node, span.role, span.kind) for span in self.spans})
        self._span_limit = max(MAX_SPANS, 4 * lanes)
        last_s = max(span.begin_s for span in self.spans)
        # Powers of two, so that the intervals of a later pass contain whole intervals of an earlier one.
        fitting_s = 2.0 ** math.floor(math.log2(max(_FINEST_S, last_s * lanes / self._span_limit / 4)))
        self._resolution_s = max(self._resolution_s, fitting_s)
        while len(self.spans) > self._span_limit // 2:
            self.spans = _merge_spans(self.spans, self._resolution_s)
            if len(self.spans) > self._span_limit // 2:
                self._resolution_s *= 2


def _merge_spans(spans: list[Span], resolution_s: float) -> list[Span]:
    """Merge the spans of one role and kind that begin in the same interval."""
    merged: dict[tuple[str, str, str, float], Span] = {}
    for span in spans:
        first = merged.setdefault((span.node, span.role, span.kind, span.begin_s // resolution_s), span)
        if first is not span:
            first.begin_s = min(first.begin_s, span.begin_s)
            first.end_s = max(first.end_s, span.end_s)
            first.busy_s = round(first.busy_s + span.busy_s, 9)
    return list(merged.values())


def merge_points(points: list[tuple[float, int]], resolution_s: float) -> list[tuple[float, int]]:
    """Sum the bytes that were sent in each interval, at the last of their times."""
    merged: dict[float, tuple[float, int]] = {}
    resolution_s = max(resolution_s, _FINEST_S)
    for time_s, size in points:
        interval = time_s // resolution_s
        last_s, total = merged.get(interval, (time_s, 0))
        merged[interval] = (max(last_s, time_s), total + size)
    return list(merged.values())
