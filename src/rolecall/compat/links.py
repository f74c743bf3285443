"""Adapters for the limits of links."""

from __future__ import annotations

from msgspec import structs

from rolecall.wire.link.limits import LinkLimits


class ExchangeLimits(LinkLimits, frozen=True, kw_only=True):
    """Link limits with separate timeouts for silence and for a missing connection; the longest now covers both."""

    suspicion_min_s: float = 2.0
    suspicion_max_s: float = 2.5
    resume_s: float = 2.0

    def __post_init__(self) -> None:
        structs.force_setattr(
            self, "heartbeat_timeout_s", max(self.suspicion_min_s, self.suspicion_max_s, self.resume_s)
        )
