"""Trace a node: time its computations, count the labels of its data, and report the records to the conductor."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import anyio

from rolecall.core.ids import RoleId
from rolecall.core.trace import TraceBatch
from rolecall.engines.node.reports import DeployRequest
from rolecall.runtime.hosting.computing import ComputeBackend, Threads
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.messaging.tracing import COMPUTE_TIMES, NodeTracer, TraceBuffer

REPORT_S: Final = 1.0
"""How often a process reports its records. Those since the last report are lost if it is killed."""


def start_tracing(
    node: Node, request: DeployRequest, conductor: RoleId, report: Callable[[TraceBatch], None], *, is_site: bool
) -> None:
    """Trace a node that has been configured for an application, if the request asks for it and a site allows it."""
    if request.trace == "off" or (is_site and os.environ.get("ROLECALL_TRACE") == "0"):
        node.tracer = None
        return
    buffer = node.cache.trace = node.cache.trace or TraceBuffer(request.trace)
    linked = () if node.network is None else node.network.roles
    tracer = node.tracer = NodeTracer(node.name, buffer, lambda: node.time_s, linked, conductor.home)
    if node.network is not None and isinstance(node.computing, Threads):  # which a simulated node does not have
        tracer.time_links()
    node.computing = _TracedComputing(node, tracer, node.computing)
    node.waits.on_ended = tracer.add_wait
    if request.is_late:
        buffer.add_incident(node.time_s, "joined", node.name)
    if not buffer.is_recorded_here:
        node.native.spawn(partial(_report_regularly, node, tracer, report), f"{node.name}: trace")


def stop_tracing(node: Node, report: Callable[[TraceBatch], None]) -> None:
    """Stop tracing a node whose roles have ended, and report the last records."""
    tracer, node.tracer = node.tracer, None
    if tracer is None:
        return
    node.waits.on_ended = None
    if not tracer.buffer.is_recorded_here and (batch := tracer.buffer.take()):
        report(batch)


async def _report_regularly(node: Node, tracer: NodeTracer, report: Callable[[TraceBatch], None]) -> None:
    """Report for all nodes of the process, unless another of them has just done so."""
    buffer = tracer.buffer
    while True:
        await anyio.sleep(REPORT_S)
        if node.tracer is not tracer:
            return
        tracer.split_spans()
        if anyio.current_time() - buffer.reported_s >= 0.9 * REPORT_S:
            buffer.reported_s = anyio.current_time()
            if batch := buffer.take():
                report(batch)


class _TracedComputing:
    """Records when the computations of a node run, without the time for which they wait for a thread or a core."""

    __slots__ = ("_backend", "_counted", "_node", "_tracer")

    def __init__(self, node: Node, tracer: NodeTracer, backend: ComputeBackend) -> None:
        self._node, self._tracer, self._backend = node, tracer, backend
        self._counted: tuple[RoleId, ...] = ()

    async def run(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None) -> Any:
        times: list[float] = []
        COMPUTE_TIMES.set(times)
        try:
            result = await self._backend.run(role, function, args, cost)
        finally:
            COMPUTE_TIMES.set(None)
            if len(times) > 1 and times[-1] > times[-2]:
                node = self._node
                begin_s, end_s = times[-2] - node.began_s, times[-1] - node.began_s
                self._tracer.buffer.spans.append((node.name, role, "computing", begin_s, end_s))
        if role not in self._counted:
            self._counted += (role,)
            self._count_labels(role)
        return result

    async def load(self, role: RoleId, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        return await self._backend.load(role, function, args)

    async def save(self, role: RoleId, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        await self._backend.save(role, function, args)

    def _count_labels(self, role: RoleId) -> None:
        """Count after the first computation: by then the data are loaded, and code that uses Opacus has imported it."""
        buffer, instance = self._tracer.buffer, self._node.directory.get(role)
        if buffer.level != "labels" or instance is None or "data" not in instance.declared.elements:
            return
        if "opacus" in sys.modules:
            buffer.labels.append((str(role), None))
        elif "rolecall.learn.data.dataset" in sys.modules:  # otherwise the element is no data set of ours
            from rolecall.learn.data.label_counts import count_labels

            if counts := count_labels(vars(instance.role).get("data")):
                buffer.labels.append((str(role), counts))
