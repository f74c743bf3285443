"""Convert the timeline of a run to Chrome's trace event format, which Perfetto opens."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from rolecall.observe.run_reader import RunReader

_RUN_PID: Final = 1
_COUNTER_POINTS: Final = 1_000


def to_chrome_trace(run: RunReader) -> dict[str, Any]:
    """Return the JSON object for a run that has been read: a process for each node, a thread for each activity."""
    nodes = dict.fromkeys((*run.nodes, *(span.node for span in run.spans)))
    pids = {node: pid for pid, node in enumerate(nodes, _RUN_PID + 1)}
    events: list[dict[str, Any]] = []
    for name, pid in ((f"run {run.name}", _RUN_PID), *pids.items()):
        events.append({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": name}})
        events.append({"ph": "M", "name": "process_sort_index", "pid": pid, "args": {"sort_index": pid}})
    events += _span_events(run, pids)
    events += _incident_events(run, pids)
    events += _round_events(run, pids)
    events += _byte_counter(run)
    return {"traceEvents": events, "displayTimeUnit": "ms", "otherData": {"name": run.name, "engine": run.engine}}


def _microseconds(time_s: float) -> int:
    return round(time_s * 1e6)


def _span_events(run: RunReader, pids: dict[str, int]) -> Iterator[dict[str, Any]]:
    """Yield a slice for each span. Slices of a thread must not overlap, so concurrent ones get further threads."""
    threads: dict[tuple[str, str, str], dict[int, int]] = {}  # when each thread of an activity is free again
    last_tid = max(pids.values(), default=_RUN_PID)  # an id that equals a pid would be that process's main thread
    for span in sorted(run.spans, key=lambda span: (span.begin_s, span.end_s)):
        pid, begin, end = pids[span.node], _microseconds(span.begin_s), _microseconds(span.end_s)
        free_at = threads.setdefault((span.node, span.role, span.kind), {})
        tid = next((tid for tid, at in free_at.items() if at <= begin), None)
        if tid is None:
            tid = last_tid = last_tid + 1
            name = f"{span.role.removeprefix(f'{span.node}/')} {span.kind}".strip()
            yield {"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": name}}
        free_at[tid] = end
        place = {"pid": pid, "tid": tid, "ts": begin, "dur": end - begin}
        yield {"ph": "X", "name": span.kind, "cat": span.kind, **place, "args": {"busy_s": span.busy_s}}


def _instant(name: str, category: str, pid: int, time_s: float, **facts: Any) -> dict[str, Any]:
    place = {"pid": pid, "tid": pid, "ts": _microseconds(time_s)}
    return {"ph": "i", "s": "p", "name": name, "cat": category, **place, "args": {k: v for k, v in facts.items() if v}}


def _incident_events(run: RunReader, pids: dict[str, int]) -> Iterator[dict[str, Any]]:
    for incident in run.incidents:
        name = f"{incident.role or incident.node} {incident.kind}"
        yield _instant(name, "incident", pids[incident.node], incident.time_s, to=incident.to, why=incident.why)


def _round_events(run: RunReader, pids: dict[str, int]) -> Iterator[dict[str, Any]]:
    """Yield a mark at the last metric of each round, and one for each role that was late or excluded."""
    for (round, role), why in run.reasons.items():
        pid = pids.get(role.partition("/")[0], _RUN_PID)
        name = f"{role} {run.rounds[round][role]}"
        yield _instant(name, "round", pid, run.outcome_times[round, role], round=round, why=why)
    for round, end_s in run.round_ends.items():
        states = list(run.rounds.get(round, {}).values())
        counts = {state: states.count(state) for state in ("selected", "late", "excluded")}
        yield _instant(f"round {round}", "round", _RUN_PID, end_s, **counts)


def _byte_counter(run: RunReader) -> Iterator[dict[str, Any]]:
    name = "sent since the resume" if run.resumed_s else "sent"
    before = None
    for step in range(_COUNTER_POINTS + 1):
        time_s = run.resumed_s + max(0.0, run.end_s - run.resumed_s) * step / _COUNTER_POINTS
        if (sent := run.bytes_at(time_s)) != before:
            yield {"ph": "C", "name": name, "pid": _RUN_PID, "ts": _microseconds(time_s), "args": {"bytes": sent}}
            before = sent
