"""The records of a trace: what nodes were doing, what they sent to each other, and what happened to them."""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec

SpanKind: TypeAlias = Literal["computing", "sending", "waiting"]
IncidentKind: TypeAlias = Literal["lost", "joined", "failed", "started", "restarted", "moved"]
TraceLevel: TypeAlias = Literal["off", "timeline", "labels"]
"""What nodes record: nothing, everything but label counts, or everything."""


class Span(msgspec.Struct, array_like=True, gc=False):
    """A period in which a role was computing or waiting, or a node was sending (`role` is empty then).

    `busy_s` is the length of the period, or the total length of the shorter spans that were merged into it.
    """

    node: str
    role: str
    kind: SpanKind
    begin_s: float
    end_s: float
    busy_s: float


class Traffic(msgspec.Struct, array_like=True, gc=False):
    """The payload bytes and the number of messages that one node has sent to another."""

    bytes: int = 0
    messages: int = 0


class Incident(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node was `lost` or `joined` late, or a role `failed`, was `started` late, `restarted`, or `moved` to `to`."""

    time_s: float
    kind: IncidentKind
    node: str
    role: str = ""
    to: str = ""
    why: str = ""


class TraceBatch(msgspec.Struct, tag="trace", omit_defaults=True):
    """What was recorded since the previous batch.

    Attributes:
        traffic: source node, target node, bytes and messages.
        sent: a time, and the bytes that were sent since the previous time.
        labels: the number of samples of each label, by role. None says that the role must not report them.
        is_last: the run has ended, and the trace is complete.
    """

    spans: list[Span] = []
    traffic: list[tuple[str, str, int, int]] = []
    sent: list[tuple[float, int]] = []
    incidents: list[Incident] = []
    labels: dict[str, dict[str, int] | None] = {}
    is_last: bool = False

    def __bool__(self) -> bool:
        return bool(self.spans or self.traffic or self.sent or self.incidents or self.labels or self.is_last)
