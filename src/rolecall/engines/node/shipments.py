"""Values of any size that move to another node with a role, in parts that messages can hold."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.app.importing import names_in
from rolecall.app.portable import NotPortable, packed, unpacked
from rolecall.core.errors import ConfigError
from rolecall.runtime.hosting.contents import (
    Content,
    ContentKind,
    annotated_type,
    content_of,
    kind_of,
    load_content,
    require_same_class,
)
from rolecall.wire import Segment, decode, encode
from rolecall.wire.serialization.extensions import keeping_torch
from rolecall.wire.serialization.limits import Malformed, WireLimits

PART_BYTES: Final = 64 << 20
"""Bytes of one part, and ..."""
PART_PIECES: Final = 1_024
"""... the pieces in it."""
_ANY_SIZE: Final = WireLimits(message_bytes=1 << 62, segments=1 << 30, tensors=1 << 30)


Pieces: TypeAlias = list[npt.NDArray[np.uint8]]
"""Pieces of a shipment, none of which is of two segments."""


class ShippedValue(msgspec.Struct, frozen=True):
    """A value of a shipment: the numbers of its segments, or within a process the value itself."""

    first: int = 0
    end: int = 0
    local: Any = None

    def opened(self, segments: Sequence[Segment], hint: Any, where: str) -> Any:
        """Return the value as one of its declared type."""
        if self.end == 0:
            return self.local
        return decode(segments[self.first : self.end], hint, where=where, limits=_ANY_SIZE)


class ShippedContent(msgspec.Struct, frozen=True):
    """The `Content` of an element: as the type that its method is annotated with, else as the table of an object."""

    shipped: ShippedValue
    kind: ContentKind
    of: str
    is_table: bool = False

    def load(self, segments: Sequence[Segment], classes: Sequence[str], where: str, value: Any) -> Any:
        """Return an element of another node with this content, or the content in its place.

        Raises:
            ConfigError: it holds objects of other than the `classes` that the node has admitted.
            DataError: the element does not take it.
        """
        if self.kind != "whole":
            require_same_class(value, self.of, where)
        if not self.shipped.end:
            found = self.shipped.local
        elif not self.is_table:  # a copy, since arrays arrive read-only
            found = copy.deepcopy(self.shipped.opened(segments, annotated_type(value), where))
        else:
            table = self.shipped.opened(segments, Any, where)
            if others := set(names_in(table)).difference(classes):
                raise ConfigError(where, f"its content has objects of {min(others)}, which was not announced")
            found = unpacked(table)
        return load_content(value, Content(self.kind, found, self.of), where)


def require_portable(value: Any, where: str) -> None:
    """Raise `ConfigError` for an element that is plain data and cannot travel, before its role is paused for it."""
    if kind_of(value) == "whole":
        with suppress(RuntimeError):  # the role is changing it; the shipment itself will tell
            _table_of(value, where)


def _table_of(content: Any, where: str) -> list[Any]:
    """Return a content as `rolecall.app.portable` sends objects; raise `ConfigError` if it cannot travel."""
    try:
        return packed(content, _ANY_SIZE.tensors)
    except NotPortable as error:
        hint = error.hint or "Give the element `snapshot()` and `restore()`"
        raise ConfigError(where, f"what the element contains cannot go to another node: {error}", hint=hint) from None


class Shipment:
    """Values for another node; one in this process gets them as they are."""

    def __init__(self, *, local: bool) -> None:
        self._local = local
        self.segments: list[Segment] = []
        self.classes: set[str] = set()
        """The names that the contents import on the other node."""

    @property
    def sizes(self) -> list[int]:
        """The sizes of all segments."""
        return [len(segment) for segment in self.segments]

    def add(self, value: Any, hint: Any, where: str) -> ShippedValue:
        """Add a value of a declared type; raise `NotEncodable` if it cannot travel."""
        if self._local:
            return ShippedValue(local=value)
        first = len(self.segments)
        self.segments += encode(value, hint, where=where)
        return ShippedValue(first, len(self.segments))

    def add_content(self, value: Any, where: str) -> ShippedContent | None:
        """Add the content of an element, if it has any; raise `ConfigError` or `NotEncodable` if it cannot travel."""
        if (content := content_of(value)) is None:
            return None
        if self._local or (content.kind == "methods" and annotated_type(value) is not Any):
            with keeping_torch():
                return ShippedContent(self.add(content.value, Any, where), content.kind, content.of)
        table = _table_of(content.value, where)
        self.classes.update(names_in(table))
        return ShippedContent(self.add(table, Any, where), content.kind, content.of, is_table=True)

    def parts(self) -> Iterator[Pieces]:
        """Yield the bytes of all segments in order, as they lie in memory."""
        part: Pieces = []
        room = PART_BYTES
        for segment in self.segments:
            rest = memoryview(segment)
            while rest:
                part.append(np.frombuffer(rest[:room], np.uint8))
                room, rest = room - len(part[-1]), rest[room:]
                if room == 0 or len(part) == PART_PIECES:
                    yield part
                    part, room = [], PART_BYTES
        if part:
            yield part


def segments_of(pieces: Pieces, sizes: Sequence[int]) -> list[Segment]:
    """Return the segments of a shipment from its parts, one after another; a segment in one piece is not copied."""
    if sum(map(len, pieces)) != sum(sizes):
        raise Malformed(f"{sum(map(len, pieces)):,} bytes have come of a shipment of {sum(sizes):,}.")
    found: list[Segment] = []
    rest = pieces[::-1]
    pieces.clear()  # each is dropped once it has been copied: they may be most of the memory that there is
    for size in sizes:
        if not size or len(rest[-1]) == size:
            found.append(rest.pop().data if size else b"")
            continue
        whole, filled = np.empty(size, np.uint8), 0
        while filled < size:
            piece = rest.pop()
            whole[filled : filled + len(piece)] = piece
            filled += len(piece)
        found.append(whole.data)
    return found
