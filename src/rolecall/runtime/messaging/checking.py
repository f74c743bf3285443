"""The checked mode: every message is encoded and decoded, and no value may change after it was handed over.

What works in one process then works between nodes: arguments that cannot travel, results of the wrong type
and values changed by their sender are found here rather than there.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import Any, TypeAlias

import msgspec

from rolecall.core.errors import NotEncodable, ValueChanged
from rolecall.core.ids import RoleId
from rolecall.core.signatures import Signature
from rolecall.core.tensors import Tensors
from rolecall.runtime.messaging.failures import from_wire, to_wire
from rolecall.wire import ArgsCodec, Segment, WireLimits, decode, encode, fingerprint
from rolecall.wire.link.frames import FailedFrame, encode_frame
from rolecall.wire.serialization.limits import DEFAULT_LIMITS

WATCHED = 64


class Frozen(msgspec.Struct, frozen=True, eq=False):
    """A value that was handed over, with its fingerprint at that time."""

    value: Any
    print: bytes
    channel: str
    what: str
    owner: str

    @classmethod
    def of(cls, value: Any, channel: str, what: str, owner: str) -> Frozen:
        """Take the fingerprint of a value that `owner` hands over."""
        return cls(value, fingerprint(value, where=f"{channel}: {what}"), channel, what, owner)

    @property
    def changed(self) -> ValueChanged | None:
        """The error, if the value is not what it was."""
        try:
            same = fingerprint(self.value) == self.print
        except NotEncodable:
            same = False
        return None if same else ValueChanged(self.channel, self.what, self.owner)


def _immutable(value: Any, *others: type) -> bool:
    """Whether nothing in a value can change; `others` are types that count as if they could not."""
    if isinstance(value, tuple | frozenset):
        return all(_immutable(item, *others) for item in value)
    if isinstance(value, msgspec.Struct) and value.__struct_config__.frozen:
        return all(_immutable(getattr(value, name), *others) for name in value.__struct_fields__)
    return value is None or isinstance(value, (bool, int, float, str, bytes, Enum, *others))


Handed: TypeAlias = tuple[Frozen | None, Frozen | None]
"""The arguments of a call as they were sent, and as its handler got them."""


def _copy_segments(segments: list[Segment]) -> list[Segment]:
    """Return segments in memory of their own, as they arrive at another node."""
    return [memoryview(bytes(segment)) for segment in segments]


class Checker:
    """Checks the values that the roles of one node receive, return and emit.

    Attributes:
        violations: changes that no caller could be told of; a checked run fails with the first.
    """

    def __init__(
        self, dead_letter: Callable[[str, RoleId, str, BaseException], None], limits: WireLimits = DEFAULT_LIMITS
    ) -> None:
        self._dead_letter, self._limits = dead_letter, limits
        self._watched: deque[Frozen] = deque()
        self.violations: list[ValueChanged] = []

    def arguments(
        self, signature: Signature, args: tuple[Any, ...], kwargs: dict[str, Any], label: str, caller: RoleId,
        shared: tuple[dict[int, Any], int] | None,
    ) -> tuple[tuple[Any, ...], dict[str, Any], Handed]:  # fmt: skip
        """Return the arguments of a call as its handler receives them, and what `returned` needs to know of them."""
        codec = ArgsCodec.of(signature)
        store, key = shared if shared is not None else ({}, 0)
        if key not in store:
            packed = _copy_segments(codec.encode(args, kwargs))
            store[key] = packed, self._watch((*args, *kwargs.values()), label, "an argument", caller)
        packed, sent = store[key]
        args, kwargs = codec.decode(packed, label, self._limits)
        received = self._watch((*args, *kwargs.values()), label, "an argument, as its handler received it,", caller)
        self.look()
        return args, kwargs, (sent, received)

    def returned(self, handed: Handed | None, result: Any, hint: Any, label: str, role: RoleId) -> Any:
        """Return a result as its caller receives it.

        Raises:
            ValueChanged: the arguments have changed while the call was handled.
            RolecallError: the result cannot travel.
        """
        try:
            for frozen in handed or ():
                if frozen is not None and (error := frozen.changed) is not None:
                    if frozen in self._watched:
                        self._watched.remove(frozen)
                    raise error
            return self.handed_over(result, hint, label, "result", role)
        finally:
            self.look()

    def raised(self, error: Exception, label: str) -> Exception:
        """Return the error of a handler as its caller would receive it from another node."""
        frame = encode_frame(FailedFrame(0, to_wire(error, label)))
        return from_wire(msgspec.msgpack.decode(frame, type=FailedFrame).error)

    def look(self) -> None:
        """Report the values that have changed since they were handed over."""
        for frozen in list(self._watched):
            if (error := frozen.changed) is not None:
                self._watched.remove(frozen)
                self.violations.append(error)
                self._dead_letter("value", RoleId(frozen.owner), frozen.channel, error)

    def handed_over(self, value: Any, hint: Any, channel: str, what: str, owner: str) -> Any:
        """Return a value as its receiver gets it; from now on neither side may change it."""
        where = f"{channel}: {what}"
        arrived = decode(_copy_segments(encode(value, hint, where=where)), hint, limits=self._limits, where=where)
        self.look()
        article = "an" if what[0] in "aeiou" else "a"
        self._watch(value, channel, f"{article} {what}", owner)
        self._watch(arrived, channel, f"{article} {what}, as its receiver got it,", owner)
        return arrived

    def _watch(self, value: Any, channel: str, what: str, owner: str) -> Frozen | None:
        """Watch a value, if it can change; the oldest of too many is checked a last time."""
        if _immutable(value):
            return None
        frozen = Frozen.of(value, channel, what, owner)
        if _immutable(value, Tensors):  # what goes past numpy changes them: one look, when the handler ends
            return frozen
        self._watched.append(frozen)
        if len(self._watched) > WATCHED:
            self.look()
        while len(self._watched) > WATCHED:
            self._watched.popleft()
        return frozen
