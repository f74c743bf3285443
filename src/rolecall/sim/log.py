"""The event log of a simulation and its digest: the same seed gives the same digest."""

from __future__ import annotations

import hashlib
import re
import struct
from collections import deque
from typing import Any, Final

import msgspec

from rolecall.core.records import Audited, DeadLetter, Metric, Record, StatusChange, sound_text


class LoggedEvent(msgspec.Struct, frozen=True):
    """An event at a time of the world, on a node or (if `node` is empty) on none."""

    time_s: float
    node: str
    kind: str
    facts: dict[str, Any]

    def __str__(self) -> str:
        facts = " ".join(f"{name}={value}" for name, value in self.facts.items())
        return f"{self.time_s:12.6f}  {self.node or '-':<12} {self.kind:<12} {facts}"


class Packet(msgspec.Struct, frozen=True):
    """One write from a node to another, headers included."""

    time_s: float
    src: str
    dst: str
    size_bytes: int


EVENTS_KEPT: Final = 100_000
PACKETS_KEPT: Final = 100_000
_ADDRESS: Final = re.compile(r"0x[0-9a-f]{6,}")
_TRACEBACK: Final = "Traceback (most recent call last):"
_ENDS: Final = struct.Struct("<II")
_PACKET: Final = struct.Struct("<d8sQ")


class EventLog:
    """Keeps the last events, and with `trace` the last packets; the digest covers all of them."""

    began_s = 0.0
    """Time of the world at the beginning of the run; times in the log count from there."""

    def __init__(self, *, trace: bool = False) -> None:
        self._events: deque[bytes] = deque(maxlen=EVENTS_KEPT)  # packed, which takes a third of the memory
        self.packets: deque[Packet] = deque(maxlen=PACKETS_KEPT)
        self._trace = trace
        self._hash = hashlib.blake2b(digest_size=16)
        self._numbers: dict[str, int] = {}
        self._names: list[str] = []

    @property
    def digest(self) -> str:
        """A hash of all events and packets so far."""
        return self._hash.hexdigest()

    @property
    def events(self) -> list[LoggedEvent]:
        """The last 100,000 events."""
        return [msgspec.msgpack.decode(packed, type=LoggedEvent) for packed in self._events]

    def add(self, now_s: float, node: str, kind: str, **facts: Any) -> None:
        """Add an event; its facts are plain values."""
        event = LoggedEvent(now_s - self.began_s, node, kind, {name: _plain(facts[name]) for name in facts})
        packed = msgspec.msgpack.encode(event)
        self._events.append(packed)
        if isinstance(text := event.facts.get("text"), str) and _TRACEBACK in text:  # its paths differ by machine
            packed = msgspec.msgpack.encode((event.time_s, node, text.partition(_TRACEBACK)[0]))
        self._hash.update(packed)

    def ends(self, src: str, dst: str) -> bytes:
        """Return a short key for a sender and a receiver, for `packet`."""
        return _ENDS.pack(self._number(src), self._number(dst))

    def packet(self, now_s: float, ends: bytes, size_bytes: int) -> None:
        """Add a packet."""
        time_s = now_s - self.began_s
        self._hash.update(_PACKET.pack(time_s, ends, size_bytes))
        if self._trace:
            src, dst = _ENDS.unpack(ends)
            self.packets.append(Packet(time_s, self._names[src], self._names[dst], size_bytes))

    def record(self, now_s: float, node: str, record: Record) -> None:
        """Add a record of a node."""
        if isinstance(record, StatusChange):
            self.add(now_s, node, "status", role=record.role, status=record.status)
        elif isinstance(record, Metric):
            self.add(now_s, node, "metric", role=record.role, **{f".{k}": v for k, v in record.values.items()})
        elif isinstance(record, DeadLetter):
            where = f"{record.role}.{record.channel}"
            self.add(now_s, node, "dead-letter", what=record.kind, to=where, reason=record.reason)
        elif isinstance(record, Audited):
            self.add(now_s, node, "audit", what=record.what, **{f".{k}": v for k, v in record.facts.items()})
        else:
            self.add(now_s, node, "log", level=record.level, source=record.source, text=record.text)

    def _number(self, node: str) -> int:
        number = self._numbers.setdefault(node, len(self._numbers))
        if number == len(self._names):
            self._names.append(node)
        return number


def _plain(value: Any) -> Any:
    """Return a value that hashes the same in every process, without addresses of objects or types of numpy."""
    if isinstance(value, str):
        return _ADDRESS.sub("0x", sound_text(value))
    if type(value) in (bool, int, float, type(None)):
        return value
    item = getattr(value, "item", None)
    return item() if callable(item) else _ADDRESS.sub("0x", str(value))
