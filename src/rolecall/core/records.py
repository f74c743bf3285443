"""Records of a run: metrics, statuses of roles, dead letters, log lines and audit entries."""

from __future__ import annotations

import enum
import math
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeAlias

import msgspec

from rolecall.core.ids import RoleId


class Status(enum.Enum):
    """The lifecycle status of a role instance."""

    DECLARED = "declared"
    STARTING = "starting"
    READY = "ready"
    PAUSING = "pausing"
    PAUSED = "paused"
    RESUMING = "resuming"
    STOPPING = "stopping"
    STOPPED = "stopped"
    MOVED = "moved"
    FAILED = "failed"

    @property
    def over(self) -> bool:
        """Whether the instance has permanently stopped handling messages."""
        return self in (Status.STOPPED, Status.MOVED, Status.FAILED)


# ------------------------------------------------------------------------------------------------------------- records

DEPLOYMENT = "deployment"
"""The source of log lines that say how far the nodes of a run are before it starts."""
SIMULATION = "sim"
"""The source of the log line that says what a simulation has come to: its last, with the digest of its events."""


MetricValue: TypeAlias = bool | int | float | str


class _Scalar(Protocol):
    """A number of numpy or torch, or an array of one."""

    def item(self) -> Any: ...


Loggable: TypeAlias = MetricValue | _Scalar


class Metric(msgspec.Struct, frozen=True, tag="metric"):
    """What a role recorded with `self.log(...)`, `time_s` seconds after the run began."""

    time_s: float
    role: RoleId
    values: dict[str, MetricValue]


class StatusChange(msgspec.Struct, frozen=True, tag="status"):
    """A role has entered the status `status`."""

    time_s: float
    role: RoleId
    status: str


class DeadLetter(msgspec.Struct, frozen=True, tag="dead-letter"):
    """A message that could not be delivered or answered, and why."""

    time_s: float
    kind: str
    role: RoleId
    channel: str
    reason: str


class LogLine(msgspec.Struct, frozen=True, tag="log", omit_defaults=True):
    """A line of text about the run; `level` is one of "debug", "info", "warning", "error".

    `printed` says that it was printed, and so is on the screen already.
    """

    time_s: float
    level: str
    source: str
    text: str
    printed: bool = False


class Audited(msgspec.Struct, frozen=True, tag="audit"):
    """Somebody had something done to a node, or was refused it; `facts` say who, what and why, by name."""

    time_s: float
    node: str
    what: str
    facts: dict[str, Any]


class RoleFailure(msgspec.Struct, frozen=True, omit_defaults=True):
    """A failure of a role that the run has survived, and what was done about it.

    Attributes:
        node: where the role was.
        cause: "error" if its routine raised, "lost" if its node died or fell silent, "hung" if it made no progress.
        action: "rerun", "reassign" or "resign".
        why: the error, or how the node was lost.
        restarts: how often the role has been restarted in the run, this time included.
        to: the node on which it continues, if it does.
    """

    time_s: float
    role: str
    node: str
    cause: str
    action: str
    why: str
    restarts: int = 0
    to: str | None = None


Record: TypeAlias = Metric | StatusChange | DeadLetter | LogLine | Audited
Observer: TypeAlias = Callable[[Record], None]


def metric_value(value: Any) -> MetricValue:
    """Return a bool, a number or text as every engine and file can hold it; raise `TypeError` for anything else.

    Arrays and tensors of one element count as that element. A whole number beyond 64 bits becomes a float.
    """
    if type(value) is float or type(value) is bool:
        return value
    if isinstance(value, str):
        return sound_text(str.__str__(value))
    if isinstance(value, int):
        return int(value) if -(2**63) <= value < 2**63 else _as_float(value)
    if isinstance(value, float):
        return float(value)
    if hasattr(value, "item") and math.prod(getattr(value, "shape", (0,))) == 1:
        item = value.item()
        if isinstance(item, (bool, int, float, str)):
            return metric_value(item)
    raise TypeError(type(value).__name__ + (", which must be awaited first" if isinstance(value, Awaitable) else ""))


def _as_float(value: int) -> float:
    try:
        return float(value)
    except OverflowError:
        raise TypeError("an integer that is too large for a float") from None


def sound_text(text: str) -> str:
    """Return a text that UTF-8 can express: lone surrogates, as names of files may hold, are written out."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
