"""Write the trace of a run to `trace.jsonl`, in a thread of its own."""

from __future__ import annotations

import logging
import math
import os
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.main_metric import find_metric_name
from rolecall.app.name_patterns import list_templates
from rolecall.app.population import sample_roles
from rolecall.app.spec import App
from rolecall.core.errors import ConfigError
from rolecall.core.files import into_place
from rolecall.core.ids import matches
from rolecall.core.trace import Incident, Span, TraceBatch
from rolecall.observe.trace_format import MAX_SENT_POINTS, TRACE_FILE, Trace, TraceHeader, describe_graph, merge_points
from rolecall.runtime.messaging.tracing import TraceBuffer, drain

FLUSH_S: Final = 1.0
APPENDED_BYTES: Final = 8 << 20
"""After so many appended bytes the file is rewritten, which sums its batches."""
_PRIVATE_ELEMENTS: Final = ("privacy", "secure")

logger = logging.getLogger(__name__)


def default_trace_directory(run_directory: Path) -> Path | None:
    """Return where a command records its trace: in the run directory, unless `ROLECALL_TRACE` is 0."""
    return None if os.environ.get("ROLECALL_TRACE") == "0" else run_directory


def is_private(app: App) -> bool:
    """Return whether any role of an application has an element for differential privacy or secure aggregation."""
    specs = (spec for roles in sample_roles(app).values() for spec in roles.values())
    return any(name in spec.elements for spec in specs for name in _PRIVATE_ELEMENTS)


@asynccontextmanager
async def record_trace(
    directory: str | Path | None, app: App, engine: str, earlier_s: float = 0.0
) -> AsyncIterator[TraceBuffer | None]:
    """Yield the buffer for the trace of a run, and write it to a directory until the block ends; None without one.

    `earlier_s` is added to all times, so that those of a resumed run match its metrics.

    Raises:
        ConfigError: the directory cannot be written to.
    """
    if directory is None:
        yield None
        return
    recorder = await anyio.to_thread.run_sync(TraceRecorder, Path(directory), app, engine, earlier_s)
    recorder.start()
    try:
        yield recorder.buffer
    finally:
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(recorder.close)


class TraceRecorder:
    """Appends the records in `buffer` to the file, and rewrites the file when it has grown too large."""

    def __init__(self, directory: Path, app: App, engine: str, earlier_s: float = 0.0) -> None:
        nodes, edges = describe_graph(app)
        withheld = is_private(app)
        self.buffer = TraceBuffer("timeline" if withheld else "labels", is_recorded_here=True)
        self._header = TraceHeader(
            name=app.name, engine=engine, begin_s=earlier_s, labels_withheld=withheld, nodes=nodes, edges=edges
        )
        self._header.main_metric, self._header.model_role = find_metric_name(app), app.model
        self._app, self._patterns = app, list_templates(app)
        self._admitted: dict[str, str] = {}
        self._path = directory / TRACE_FILE
        self._earlier_s = earlier_s
        self._trace = Trace()
        self._unstarted = {role for roles in nodes.values() for role in roles}
        self._known = set(self._unstarted)
        self._last_sending: dict[str, Span] = {}
        self._appended = 0
        self._has_failed = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._flush_regularly, name="rolecall-trace", daemon=True)
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._rewrite()
        except OSError as error:
            problem = f"the trace cannot be written ({error.strerror or error})"
            raise ConfigError(str(directory), problem, hint="Choose a writable directory with free space") from error

    def start(self) -> None:
        """Flush every second from now on."""
        self._thread.start()

    def close(self) -> None:
        """Write the last records."""
        self._closing.set()
        self._thread.join()

    def _flush_regularly(self) -> None:
        while not self._closing.wait(FLUSH_S):
            self.flush()
        self.flush(is_last=True)

    def flush(self, *, is_last: bool = False) -> None:
        """Write what is in the buffer. A full disk ends the trace with a warning, and does not end the run."""
        batches = list(filter(None, (*drain(self.buffer.received), self.buffer.take(), TraceBatch(is_last=is_last))))
        if self._has_failed:
            return
        if not batches:
            with suppress(OSError):
                os.utime(self._path)  # tells readers that a silent run is alive
            return
        has_new_nodes = self._add_pattern_nodes(batches)
        for batch in batches:
            self._prepare(batch)
            self._trace.add(batch)
        try:
            if has_new_nodes or self._trace.is_too_large or self._appended > APPENDED_BYTES:
                self._trace.shrink()
                self._rewrite()
            else:
                with self._path.open("ab") as file:
                    self._appended += file.write(msgspec.json.Encoder().encode_lines(batches))
        except OSError as error:
            self._has_failed = True
            logger.warning("%s cannot be written (%s). The run continues without a trace.", self._path, error.strerror)

    def _add_pattern_nodes(self, batches: list[TraceBatch]) -> bool:
        """Add the nodes that name patterns have admitted to the header; return whether there are new ones."""
        header, new = self._header, dict[str, str]()
        for template, pattern in self._patterns.items():
            for node in (incident.node for batch in batches for incident in batch.incidents):
                if node not in header.nodes and matches(pattern, node):
                    new.setdefault(node, template)
        if new:
            self._admitted |= new
            header.nodes, header.edges = describe_graph(self._app, self._admitted)
            roles = {role for node in new for role in header.nodes[node]}
            self._unstarted |= roles
            self._known |= roles
        return bool(new)

    def _rewrite(self) -> None:
        self._header.generation += 1
        batch = self._trace.as_batch()
        with into_place(self._path) as unfinished:
            unfinished.write_bytes(msgspec.json.Encoder().encode_lines([self._header, *([batch] if batch else [])]))
        self._appended = 0

    def _prepare(self, batch: TraceBatch) -> None:
        """Shift and round the times of a batch, and keep only what is new."""
        earlier_s = self._earlier_s
        for span in batch.spans:
            span.begin_s = round(max(0.0, span.begin_s) + earlier_s, 6)
            span.end_s = round(max(0.0, span.end_s) + earlier_s, 6)
            span.busy_s = round(span.busy_s, 9)
        batch.spans = self._join_transfers([span for span in batch.spans if math.isfinite(span.end_s + span.busy_s)])
        if batch.sent:
            points = merge_points(batch.sent, batch.sent[-1][0] / MAX_SENT_POINTS)
            batch.sent = [(round(time_s + earlier_s, 6), size) for time_s, size in points]
        incidents = filter(None, map(self._classify, batch.incidents))
        batch.incidents = [msgspec.structs.replace(i, time_s=round(i.time_s + earlier_s, 6)) for i in incidents]

    def _join_transfers(self, spans: list[Span]) -> list[Span]:
        """Make one span of overlapping transfers of a node, and cut off what an earlier batch has covered."""
        kept: list[Span] = []
        in_batch: set[str] = set()
        for span in spans:
            if span.kind == "sending":
                last = self._last_sending.get(span.node)
                if last is not None and last.begin_s <= span.begin_s <= last.end_s:
                    if span.end_s <= last.end_s:
                        continue
                    if span.node in in_batch:
                        last.end_s = span.end_s
                        last.busy_s = round(last.end_s - last.begin_s, 6)
                        continue
                    span.begin_s = last.end_s
                    span.busy_s = round(span.end_s - span.begin_s, 6)
                    self._last_sending[span.node] = msgspec.structs.replace(span, begin_s=last.begin_s)
                    kept.append(span)
                    continue
                self._last_sending[span.node] = span
                in_batch.add(span.node)
            kept.append(span)
        return kept

    def _classify(self, incident: Incident) -> Incident | None:
        """Drop the first start of a configured role, and report each start of a role after its first as a restart."""
        role = incident.role
        if incident.kind == "lost":  # its first starts may have been lost with it
            self._unstarted.difference_update(self._header.nodes.get(incident.node, ()))
        if incident.kind != "started":
            return incident
        if role in self._unstarted:
            self._unstarted.remove(role)
            return None
        if role in self._known:
            return msgspec.structs.replace(incident, kind="restarted")
        self._known.add(role)
        return incident
