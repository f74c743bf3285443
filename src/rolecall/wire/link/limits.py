"""Limits and timeouts of sessions and links."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from rolecall.wire.serialization.limits import DEFAULT_LIMITS, WireLimits
from rolecall.wire.transport.shared_segments import SharedMemoryLimits


class SessionLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on the buffers of a session, and the sizes in which it sends."""

    wire: WireLimits = DEFAULT_LIMITS
    """Limits on messages, both received and sent."""
    outbox_bytes: int = 1 << 30
    """Unacknowledged bytes that are buffered; one frame may exceed it. Results may use twice this limit, errors and
    similar frames three times, and urgent frames are always accepted.
    """
    outbox_frames: int = 65_536
    """Unacknowledged frames that are buffered, with the same allowances for results, errors and urgent frames."""
    bulk_bytes: int = 256 << 10
    """A larger payload is sent in pieces."""
    piece_bytes: int = 256 << 10
    """Bytes of a piece."""
    bulk_credit_bytes: int = 512 << 10
    """Bytes of pieces that may always be unacknowledged."""
    bulk_credit_max_bytes: int = 64 << 20
    """The maximum to which that credit grows with the bandwidth and the round-trip time."""
    ack_frames: int = 64
    """Received frames after which an acknowledgement is sent on its own, if no other frame has carried it."""
    ack_bytes: int = 128 << 10
    """The same in bytes. Pieces are acknowledged at once."""


# ------------------------------------------------------------------------------------------------------ manager limits

HEARTBEAT_TIMEOUT_S: Final = 90.0
"""The default is generous, because a node that computes or is cut off for a while is not dead. The end of a process and
a new incarnation are noticed within seconds, so only a machine that fails silently has others wait for so long."""


LINKS_HINT: Final = (
    "Raise it with `--max-links` if that `rolecall node` was started with the option, and otherwise with the "
    "application's `limits.links`"
)
"""Ends the reason of a refusal for lack of links, which shares its code with one that is worth another attempt."""


class LinkLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a `LinkManager`."""

    session: SessionLimits = SessionLimits()
    """The limits of each link."""
    shared_memory: SharedMemoryLimits | None = SharedMemoryLimits()
    """The limits of memory shared with nodes on the same machine; None sends everything over sockets."""
    reused_bytes: int | None = None
    """The largest receive buffer that is kept for the next message; None for any."""
    links: int = 1_024
    """The maximum number of links of this node."""
    fixes_links: bool = False
    """Whether `links` also holds for an application that sets another limit."""
    connections: int = 2_048
    """The maximum number of incoming connections, including those that are not links yet. It grows in proportion
    where `links` is raised."""
    handshake_s: float = 5.0
    """The first timeout for a step of a handshake. It doubles with each timeout, up to a third of the heartbeat
    timeout."""
    dial_attempts: int = 8
    """The number of attempts to connect."""
    dial_pause_s: float = 0.05
    """The pause after the first attempt. It doubles after each further one, up to 2 s."""
    heartbeat_s: float = 0.4
    """The interval of heartbeats while data is in flight; an idle link sends one after 2 s of silence."""
    heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S
    """A peer is lost after this many seconds of silence, connected or not."""
    replaces: bool = True
    """Whether a new incarnation of a peer replaces the previous one at once. Otherwise it is refused while the previous
    one is connected, and for 2 s afterwards, so that another node of the same name cannot displace it.
    """
    close_s: float = 1.0
    """How long closing waits for data in flight."""
    uses_proxy: bool = False
    """Whether connections to other machines go through the proxy in `HTTPS_PROXY`."""

    def connections_for(self, links: int) -> int:
        """Return the maximum number of incoming connections for another number of links."""
        return max(self.connections, self.connections * links // max(self.links, 1))

    def with_max_links(self, links: int | None) -> LinkLimits:
        """Return the same limits with a number of links that no application changes, if one is given."""
        return (
            self
            if links is None
            else replace(self, links=links, connections=self.connections_for(links), fixes_links=True)
        )

    def with_heartbeat_timeout(self, heartbeat_timeout_s: float | None) -> LinkLimits:
        """Return the same limits with another timeout, if one is given."""
        return self if heartbeat_timeout_s is None else replace(self, heartbeat_timeout_s=heartbeat_timeout_s)
