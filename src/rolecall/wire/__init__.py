"""Communication between nodes: serialization, and limits on incoming data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports
from rolecall.wire.link.limits import SessionLimits
from rolecall.wire.link.session import Session
from rolecall.wire.serialization.codec import ArgsCodec, Codec, decode, encode
from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.inspection import fingerprint, load_value, save_value, size_bytes
from rolecall.wire.serialization.limits import LimitExceeded, LinkOverflow, Malformed, WireLimits
from rolecall.wire.transport.chunk import chunk_decode, chunk_encode

if TYPE_CHECKING:
    from rolecall.wire.link.limits import LinkLimits
    from rolecall.wire.transport.certificates import create_authority, issue, read_certificate
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "rolecall.wire.link.manager": ("LinkLimits",),
            "rolecall.wire.transport.certificates": ("create_authority", "issue", "read_certificate"),
        },
    )

__all__ = (
    "ArgsCodec",
    "Codec",
    "LimitExceeded",
    "LinkLimits",
    "LinkOverflow",
    "Malformed",
    "Segment",
    "Session",
    "SessionLimits",
    "WireLimits",
    "chunk_decode",
    "chunk_encode",
    "create_authority",
    "decode",
    "encode",
    "fingerprint",
    "issue",
    "load_value",
    "read_certificate",
    "save_value",
    "size_bytes",
)
