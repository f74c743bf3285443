"""Limits on data from outside: sizes, counts and depth, checked before anything is built."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from rolecall.core.errors import RolecallError

if TYPE_CHECKING:
    import numpy.typing as npt

_OPTIONS = {
    "message_bytes": "limits.message_bytes",
    "tensors": "limits.message_arrays",
    "segments": "limits.message_arrays",
}
"""The options of an application that set limits."""


class Malformed(RolecallError):
    """Raised when received bytes are not a valid message: truncated, corrupted, or written by another program."""


class LimitExceeded(Malformed):
    """Raised when a received message exceeds a limit of this node, before memory is allocated for it."""

    def __init__(self, limit: str, found: int, allowed: int) -> None:
        other = f", or raise WireLimits({limit}=...) on the receiver" if limit in WireLimits.__struct_fields__ else ""
        if (option := _OPTIONS.get(limit)) is not None:
            other = f", or raise the application's `{option}`, as with `--set {option}={1 << found.bit_length()}`"
        super().__init__(
            f"A message exceeds the limit `{limit}`: {found:,}, where {allowed:,} are allowed. "
            f"Send less at once{other}."
        )
        self.limit, self.found, self.allowed = limit, found, allowed


class LinkOverflow(RolecallError):
    """Raised when the send buffer of a link is full, because its peer is too slow or unreachable."""

    def __init__(self, peer: str, limit: str, found: int, allowed: int) -> None:
        super().__init__(
            f"The link to {peer} holds {found:,} {limit} that have not been acknowledged, and {allowed:,} are "
            "allowed. Wait until it has sent some (back-pressure), send less at once, or raise "
            f"SessionLimits(outbox_{limit}=...)."
        )
        self.peer, self.limit, self.found, self.allowed = peer, limit, found, allowed


class WireLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on data from other nodes, checked before memory is allocated for it."""

    frame_bytes: int = 64 << 20
    """Bytes of one `Chunk`."""
    message_bytes: int = 4 << 30
    """Bytes of all segments of one message, put together from any number of chunks."""
    segments: int = 65_536
    """Segments of one `Chunk` or of one message."""
    tensors: int = 8_192
    """Arrays in one message, each array inside `Tensors` included."""
    packed_bytes: int = 4 << 20
    """Bytes of the compressed segments of one message after decompression, which runs on the receiving event loop."""
    depth: int = 64
    """Levels of lists, dicts and structs inside one another."""

    def check(self, limit: str, found: int) -> None:
        """Raise `LimitExceeded` if `found` is more than the limit of that name."""
        allowed: int = getattr(self, limit)
        if found > allowed:
            raise LimitExceeded(limit, found, allowed)

    def with_message_limits(self, message_bytes: int | None, tensors: int | None) -> WireLimits:
        """Return these limits with those that are given."""
        if message_bytes is None and tensors is None:
            return self
        given = {"message_bytes": message_bytes or self.message_bytes, "tensors": tensors or self.tensors}
        segments = max(self.segments, 2 * (tensors or 0))  # each array is a segment, and a message has others too
        return msgspec.structs.replace(self, segments=segments, **given)


DEFAULT_LIMITS = WireLimits()
ANY_SIZE = WireLimits(message_bytes=1 << 62, segments=1 << 30, tensors=1 << 40)
"""For states and files, which are in memory already and are not one message."""


# ------------------------------------------------------------------------------------------------------------- message


class DecodingContext:
    """The segments of a message, and what has been found in it so far."""

    __slots__ = ("bfloat16", "limits", "segments", "tensors")

    def __init__(self, segments: Sequence[bytes | memoryview], limits: WireLimits) -> None:
        self.segments, self.limits = segments, limits
        self.tensors = 0
        """How many arrays there were."""
        self.bfloat16: tuple[npt.NDArray[Any], ...] = ()
        """Those of them that numpy can only hold as float32."""


# ------------------------------------------------------------------------------------------------------------- nesting

_CONTAINERS = bytes([*range(0x80, 0xA0), 0xDC, 0xDD, 0xDE, 0xDF])

_LEAVES = frozenset(range(0x100)) - frozenset(_CONTAINERS)


def check_depth(packed: bytes | memoryview, limits: WireLimits) -> None:
    """Raise `LimitExceeded` if `packed` is nested more than `limits.depth` deep.

    Bytes that are not MessagePack pass: whoever decodes them finds that out.
    """
    if len(packed) <= limits.depth or packed[0] in _LEAVES:
        return  # each level costs a byte
    data = bytes(packed)
    # Each level costs a byte of this kind, so that few of them settle it.
    if len(data) - len(data.translate(None, _CONTAINERS)) > limits.depth:
        _walk(data, limits)


def _walk(data: bytes, limits: WireLimits) -> None:
    unfinished: list[int] = []  # how many items each open container still lacks
    position, end = 0, len(data)
    while position < end:
        items, position = _STEPS[data[position]](data, position)
        if unfinished:
            unfinished[-1] -= 1
        if items:
            unfinished.append(items)
            limits.check("depth", len(unfinished))
        while unfinished and not unfinished[-1]:
            unfinished.pop()


_Step = Callable[[bytes, int], tuple[int, int]]
"""From the position of a token to the number of items it announces, and the position after it."""


def _scalar(size: int) -> _Step:
    return lambda _, position: (0, position + size)


def _sized(width: int, extra: int) -> _Step:
    """A token whose length is in the `width` bytes after its first, such as a long string."""
    return lambda data, at: (0, at + 1 + width + extra + int.from_bytes(data[at + 1 : at + 1 + width]))


def _small_container(items: int) -> _Step:
    return lambda _, position: (items, position + 1)


def _container(width: int, items_each: int) -> _Step:
    return lambda data, at: (items_each * int.from_bytes(data[at + 1 : at + 1 + width]), at + 1 + width)


def _step(first: int) -> _Step:
    if 0x80 <= first <= 0x8F:
        return _small_container(2 * (first & 0x0F))
    if 0x90 <= first <= 0x9F:
        return _small_container(first & 0x0F)
    if 0xA0 <= first <= 0xBF:
        return _scalar(1 + (first & 0x1F))
    return _LONG.get(first, _scalar(1))


_LONG: dict[int, _Step] = {
    **{0xC4 + i: _sized(1 << i, 0) for i in range(3)},  # bin 8, 16, 32
    **{0xC7 + i: _sized(1 << i, 1) for i in range(3)},  # ext 8, 16, 32
    0xCA: _scalar(5),  # float 32
    0xCB: _scalar(9),  # float 64
    **{0xCC + i: _scalar(1 + (1 << i)) for i in range(4)},  # uint 8 to 64
    **{0xD0 + i: _scalar(1 + (1 << i)) for i in range(4)},  # int 8 to 64
    **{0xD4 + i: _scalar(2 + (1 << i)) for i in range(5)},  # fixext 1 to 16
    **{0xD9 + i: _sized(1 << i, 0) for i in range(3)},  # str 8, 16, 32
    0xDC: _container(2, 1),
    0xDD: _container(4, 1),
    0xDE: _container(2, 2),
    0xDF: _container(4, 2),
}
_STEPS = [_step(first) for first in range(256)]
