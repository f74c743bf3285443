"""The header of a chunk: an acknowledgement, and the entries of the chunk.

It is MessagePack, `[received, first, entries, connection]`:

- `received` is the number of entries that the sender of the chunk has received since the session began;
- `first` is the number of the first entry of the chunk; entries are numbered from 0, in the order of writing;
- `connection` has frames about the connection itself, which are not numbered, and may be missing;
- an entry is `[segments, frame]`: a frame and the number of the chunk's segments that are its payload; or
  `[segments, frame, unpacked]`, with the size of each segment before it was compressed with zstd, or 0 for one that
  is not compressed; or
  `[0, frame, unpacked, sizes]`: a frame whose payload follows in pieces, with the sizes of its segments; or
  `[1, frame, nil, nil, [lease, segment, places]]`: a frame whose segments after the first are in shared memory, at
  those places, each an offset and a size; or
  `[segments, nil]`: the next piece; or
  `[0, nil]`: the sender has withdrawn the frame whose pieces were coming.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Hashable, Sequence
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import Meta

from rolecall.wire.link import frames as f
from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import LimitExceeded, Malformed

HEADER_BYTES: Final = 1 << 20
"""The largest header that is accepted; a session makes them of a third of that at most."""
CONNECTION_FRAMES_MAX: Final = 15

Sizes: TypeAlias = Annotated[list[f.Id], Meta(max_length=1 << 20)]


class SharedHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The place of a payload in a segment of shared memory, which the reader leases."""

    lease: f.Id
    segment: f.Id
    places: Annotated[list[tuple[f.Id, f.Id]], Meta(max_length=1 << 16)]


class EntryHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One entry as it arrives; see the module."""

    segments: f.Count
    frame: f.Frame | None
    unpacked: Sizes | None = None
    sizes: Sizes | None = None
    shared: SharedHeader | None = None


class ChunkHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The first segment of a chunk."""

    received: f.Id
    first: f.Id
    entries: list[EntryHeader]
    connection: Annotated[list[f.ConnectionFrame], Meta(max_length=CONNECTION_FRAMES_MAX)] = []


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(ChunkHeader).decode
_start: Final = struct.Struct(">BBQBQBI").pack  # an array with two numbers of 64 bits and an array
_PREFIX: Final = [bytes([0x92, segments]) for segments in range(0x80)]


def chunk_header(received: int, first: int, entries: Sequence[bytes], connection: Sequence[bytes] = ()) -> bytes:
    """Return the header of a chunk with these encoded entries and frames about the connection."""
    start = _start(0x94 if connection else 0x93, 0xCF, received, 0xCF, first, 0xDD, len(entries))
    if connection:
        return b"".join((start, *entries, bytes([0x90 + len(connection)]), *connection))
    return start + entries[0] if len(entries) == 1 else b"".join((start, *entries))


def entry_header(frame: bytes, segments: int, unpacked: Sequence[int] = (), sizes: Sequence[int] = ()) -> bytes:
    """Return the entry of an encoded frame, with `segments` segments or with pieces of `sizes` to come."""
    if not sizes and not unpacked and segments < 0x80:
        return _PREFIX[segments] + frame
    fields = [unpacked, sizes] if sizes else [unpacked] if unpacked else []
    start = bytes([0x92 + len(fields)]) + _encode(0 if sizes else segments)
    return b"".join([start, frame, *map(_encode, fields)])


def piece_header(segments: int) -> bytes:
    """Return the entry of a piece; without segments, it withdraws the frame."""
    return entry_header(b"\xc0", segments)


def shared_header(frame: bytes, shared: SharedHeader) -> bytes:
    """Return the entry of an encoded frame whose segments after the first are in shared memory."""
    return b"\x95\x01%b\xc0\xc0%b" % (frame, _encode(shared))


def decode_header(segment: Segment) -> ChunkHeader:
    """Return the header of a chunk from its first segment; raise `Malformed` or `LimitExceeded`."""
    if len(segment) > HEADER_BYTES:
        raise LimitExceeded("bytes of a chunk's header", len(segment), HEADER_BYTES)
    try:
        return _decode(segment)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:  # which includes wrong types
        raise Malformed(f"The header of a chunk is damaged: {error}.") from None
    except RecursionError:
        raise Malformed("The header of a chunk is nested too deeply for Python's stack.") from None


# ---------------------------------------------------------------------------------------------------------------- flows

Flow: TypeAlias = Hashable
"""Frames of one flow keep their order: the calls of one (caller, role, channel), the answers to one call, the events of
one subscription, and a call with its cancellation. Otherwise small frames overtake large ones."""


def flows_of(frame: f.Frame) -> tuple[Flow, ...]:
    """Return the flows a frame belongs to."""
    find = _FLOWS.get(type(frame))
    return find(frame) if find else ()


def _call(frame: Any) -> tuple[Flow, ...]:
    # An announcement may overtake the payload before it, so that room is reserved by the time the link is free.
    return () if frame.size else _payload(frame)


def _payload(frame: Any) -> tuple[Flow, ...]:
    return (frame.caller, frame.to, frame.channel), ("call", frame.id)


def _put(frame: Any) -> tuple[Flow, ...]:
    return () if frame.size else ((frame.caller, frame.to, frame.inbox), ("call", frame.id))


def _group_call(frame: Any) -> tuple[Flow, ...]:
    # Not "call": a member cannot be withdrawn from this frame, so its cancellation has to stay behind it.
    return () if frame.members[0].size else _members(frame, "member")


def _members(frame: Any, kind: str) -> tuple[Flow, ...]:
    return tuple(flow for each in frame.members for flow in ((frame.caller, each.to, frame.channel), (kind, each.id)))


def is_call(flow: Flow) -> bool:
    """Return whether a flow is that of one call, by which its payload is withdrawn."""
    return isinstance(flow, tuple) and len(flow) == 2 and flow[0] == "call"


_FLOWS: Final[dict[type[f.Frame], Callable[[Any], tuple[Flow, ...]]]] = {
    f.CallFrame: _call,
    f.PayloadFrame: _payload,
    f.PutFrame: _put,
    f.GroupCallFrame: _group_call,
    f.GroupPayloadFrame: lambda frame: _members(frame, "call"),
    f.CancelFrame: lambda frame: (("call", frame.id), ("member", frame.id)),
    **dict.fromkeys(
        (f.ReplyFrame, f.ProgressFrame, f.ItemFrame, f.CancelledFrame), lambda frame: (("answer", frame.id),)
    ),
    **dict.fromkeys((f.SubscribedFrame, f.EventFrame), lambda frame: (("event", frame.id),)),
    f.FailedFrame: lambda frame: (("answer", frame.id), ("event", frame.id)),  # it also ends a subscription
}
