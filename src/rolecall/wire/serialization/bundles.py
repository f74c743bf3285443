"""Several payloads as one, in which what they have in common occurs once.

The first segment is `[head, [[prefix, middle, suffix, places], ...]]`, with an item for each payload. Its MessagePack
is the first `prefix` bytes of `head`, then `middle`, then the last `suffix` bytes of `head`. `places` are the numbers
of the segments that follow its MessagePack.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, TypeAlias

import msgspec
import numpy as np
from msgspec import Meta

from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import Malformed, WireLimits

PAYLOADS_MAX: Final = 1_000
_COMPARED_BYTES: Final = 64
"""Shorter MessagePack is repeated, which costs less than comparing it."""

_Number: TypeAlias = Annotated[int, Meta(ge=0)]
_Item: TypeAlias = tuple[_Number, bytes, _Number, list[_Number]]
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[bytes, Annotated[list[_Item], Meta(max_length=PAYLOADS_MAX)]]).decode


def bundle(payloads: Sequence[Sequence[Segment]]) -> list[Segment]:
    """Return payloads as one. A segment occurs once if it is the same object, as after `sharing_arrays`."""
    head = payloads[0][0]
    segments: list[Segment] = [b""]
    numbers: dict[int, int] = {}
    items = []
    for own, *arrays in payloads:
        for array in arrays:
            if numbers.setdefault(id(array), len(segments)) == len(segments):
                segments.append(array)
        prefix, suffix = _common_ends(head, own)
        items.append((prefix, own[prefix : len(own) - suffix], suffix, [numbers[id(array)] for array in arrays]))
    segments[0] = _encode((head, items))
    return segments


def _common_ends(head: Segment, own: Segment) -> tuple[int, int]:
    """Return how many bytes two segments have in common at their start, and how many others at their end."""
    if own is head:
        return len(head), 0
    size = min(len(head), len(own))
    if size < _COMPARED_BYTES:
        return 0, 0
    first, second = np.frombuffer(head, np.uint8), np.frombuffer(own, np.uint8)
    prefix = _equal_run(first[:size], second[:size])
    return prefix, _equal_run(first[::-1][: size - prefix], second[::-1][: size - prefix])


def _equal_run(first: np.ndarray, second: np.ndarray) -> int:
    differs = first != second
    return int(differs.argmax()) if differs.any() else len(differs)


def unbundle(segments: Sequence[Segment], count: int, limits: WireLimits) -> list[list[memoryview]]:
    """Return the `count` payloads of a bundle, whose segments are shared and read-only.

    Raises:
        Malformed: the segments are no such bundle.
        LimitExceeded: the MessagePack of all payloads together is larger than a message may be.
    """
    try:
        head, items = _decode(segments[0] if segments else b"")
    except msgspec.DecodeError as error:
        raise Malformed(f"The arguments of a group call are damaged: {error}.") from None
    if len(items) != count:
        raise Malformed(f"A group call to {count} members arrived with the arguments of {len(items)}.")
    for prefix, _, suffix, places in items:
        if prefix + suffix > len(head) or not all(0 < place < len(segments) for place in places):
            raise Malformed("The arguments of a group call refer to bytes that did not arrive.")
    limits.check("message_bytes", sum(prefix + len(middle) + suffix for prefix, middle, suffix, _ in items))
    shared = [memoryview(segment).toreadonly() for segment in segments]
    return [
        [memoryview(head[:prefix] + middle + head[len(head) - suffix :]), *(shared[place] for place in places)]
        for prefix, middle, suffix, places in items
    ]
