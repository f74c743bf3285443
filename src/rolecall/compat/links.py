"""Adapters for the limits and the sessions of links."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct, structs

from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.session import Session


class ExchangeLimits(LinkLimits, frozen=True, kw_only=True):
    """Link limits with separate timeouts for silence and for a missing connection; the longest now covers both."""

    suspicion_min_s: float = 2.0
    suspicion_max_s: float = 2.5
    resume_s: float = 2.0

    def __post_init__(self) -> None:
        structs.force_setattr(
            self, "heartbeat_timeout_s", max(self.suspicion_min_s, self.suspicion_max_s, self.resume_s)
        )


class Acks(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """How many entries a session has received on each lane. One counter now serves all, and is reported as `normal`."""

    control: int = 0
    normal: int = 0
    bulk: int = 0


class SessionStatistics(NamedTuple):
    """Counters since a session began; entries are frames, and pieces of large ones."""

    connections: int
    entries_sent: int
    entries_resent: int
    entries_received: int
    duplicates: int
    queued_bytes: int
    unacknowledged: int


def read_acks(session: Session) -> Acks:
    """Implement `Session.acks`."""
    return Acks(normal=session.received)


def count_acks(acks: Acks) -> int:
    """Return the argument of `Session.connected`."""
    return acks.control + acks.normal + acks.bulk


def name_flow(call_id: int) -> tuple[str, int]:
    """Return the argument of `Session.withdraw`."""
    return "call", call_id


def read_statistics(session: Session) -> SessionStatistics:
    """Implement `Session.statistics`."""
    entries = session.written, session.resent, session.received, session.duplicates
    return SessionStatistics(session.connections, *entries, session.queued_bytes, session.kept_frames)
