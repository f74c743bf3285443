"""Messages between two nodes that cannot reach each other: by way of their conductor, who has a link to both."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeAlias

import msgspec
import numpy as np

from rolecall.core.errors import RolecallError
from rolecall.engines.node.shipments import SegmentCollector, split_segments
from rolecall.runtime.remote.network import RemoteNodes
from rolecall.wire import Segment
from rolecall.wire.link.chunk_header import Flow
from rolecall.wire.link.frames import Frame, decode_frame, encode_frame
from rolecall.wire.serialization.limits import DEFAULT_LIMITS, LinkOverflow, WireLimits

WAITING_PARCELS = 65_536
WAITING_BYTES = 256 << 20
BATCH_BYTES = 4 << 20

Carry: TypeAlias = "Callable[[str, list[RelayedFrames]], Coroutine[Any, Any, None]]"


class RelayedFrames(msgspec.Struct, frozen=True, array_like=True):
    """A frame between two nodes on its way through a third, with its payload.

    A large payload `is_split`: each part is sent by itself, and only the last has the frame.
    """

    frame: bytes
    payload: list[bytes]
    is_split: bool = False


class Relays:
    """What one node sends to others through its conductor, and gets from them.

    `carry` has the conductor carry batches to a node, and returns when that has taken them; `spawn` starts a task.
    `lose` is called with a node, and why, when that fails. `limits` returns the present limits of a message.
    """

    def __init__(
        self,
        network: RemoteNodes,
        carry: Carry,
        spawn: Callable[[Callable[[], Coroutine[Any, Any, None]], str], None],
        lose: Callable[[str, str], None],
        limits: Callable[[], WireLimits] = lambda: DEFAULT_LIMITS,
    ) -> None:
        self._limits = limits
        self._network, self._carry, self._spawn, self._mark_lost = network, carry, spawn, lose
        self._relays: dict[str, _Relay] = {}

    def __contains__(self, peer: str) -> bool:
        return peer in self._relays

    def open(self, peer: str) -> None:
        """Use this way to a node from now on."""
        if peer not in self._relays:
            relay = self._relays[peer] = _Relay(peer, self._give_up, self._limits)
            self._spawn(lambda: self._flow(relay), f"relay to {peer}")
            self._network.join(peer, relay)

    def close(self, peer: str) -> None:
        """Send nothing more to a node that is lost."""
        relay = self._relays.pop(peer, None)
        if relay is not None:
            relay.close()

    def taken(self, peer: str, batches: Sequence[RelayedFrames]) -> None:
        """Take what has come from a node.

        Raises:
            Malformed: what has come is no frame.
        """
        self.open(peer)
        for batch in batches:
            self._relays[peer].take(batch)

    async def _flow(self, relay: _Relay) -> None:
        """Have what waits carried, all that is there at a time, until the relay is closed."""
        try:
            while batches := await relay.waiting():
                await self._carry(relay.peer, batches)
        except RolecallError as error:
            if self._relays.get(relay.peer) is relay:
                self._give_up(relay.peer, f"the conductor could not relay a message to it: {error}")

    def _give_up(self, peer: str, why: str) -> None:
        self.close(peer)
        self._mark_lost(peer, why)


class _Relay:
    """The way to one node; to the network it is what a link is."""

    def __init__(self, peer: str, give_up: Callable[[str, str], None], limits: Callable[[], WireLimits]) -> None:
        self.peer, self._give_up, self._limits = peer, give_up, limits
        self._arriving: SegmentCollector | None = None
        self.on_frame: Callable[[Any, Sequence[memoryview]], None] | None = None
        self._parcels: list[RelayedFrames] = []
        self._bytes = 0
        self._wanting: list[Callable[[], None]] = []
        self._closed = False
        self._news, self._progress = asyncio.Event(), asyncio.Event()
        self._queued = self._carried = 0

    def send(self, frame: Frame, segments: Sequence[Segment] = (), *, compress: bool = False) -> None:
        """Queue a frame; what is relayed is not compressed.

        Raises:
            LinkOverflow: too much waits already.
            LimitExceeded: the other side would refuse the frame.
        """
        if self._closed:
            return
        size = sum(map(len, segments))
        if len(self._parcels) >= WAITING_PARCELS:
            raise LinkOverflow(self.peer, "frames", len(self._parcels) + 1, WAITING_PARCELS)
        if self._parcels and self._bytes + size > WAITING_BYTES:
            raise LinkOverflow(self.peer, "bytes", self._bytes + size, WAITING_BYTES)
        self._limits().check("message_bytes", size)
        self._limits().check("segments", len(segments))
        if size <= self._batch_bytes:
            parcels = [RelayedFrames(encode_frame(frame), [bytes(segment) for segment in segments])]
        else:
            parts = split_segments(segments, self._limits(), self._batch_bytes)
            parcels = [RelayedFrames(b"", [piece.tobytes() for piece in part], is_split=True) for part in parts]
            parcels[-1] = RelayedFrames(encode_frame(frame), parcels[-1].payload, is_split=True)
        self._parcels += parcels
        self._bytes += sum(len(piece) for parcel in parcels for piece in parcel.payload)
        self._queued += len(parcels)
        self._news.set()

    @property
    def _batch_bytes(self) -> int:
        return min(BATCH_BYTES, self._limits().message_bytes // 4)

    def withdraw(self, flow: Flow) -> bool:
        """Return False: what is relayed is always sent to its end."""
        return False

    def when_room(self, go_on: Callable[[], None]) -> None:
        """Call a function once, when there is room again after a `LinkOverflow`."""
        self._wanting.append(go_on)

    async def delivered(self, like: Frame) -> None:
        """Wait until the frames so far have been carried, or the relay is closed; all flows are in one order."""
        queued = self._queued
        while self._carried < queued and not self._closed:
            self._progress.clear()
            await self._progress.wait()

    def mark_lost(self, reason: str) -> None:
        """End the relay, and take the node for lost."""
        self._give_up(self.peer, reason)

    async def waiting(self) -> list[RelayedFrames]:
        """Wait for batches; return some in order, or none when the relay is closed."""
        self._carried = self._queued - len(self._parcels)  # it is called again when the last batches have arrived
        self._progress.set()
        while not self._parcels and not self._closed:
            self._news.clear()
            await self._news.wait()
        count = size = 0
        while count < len(self._parcels) and (count == 0 or size < self._batch_bytes):
            size += len(self._parcels[count].frame) + sum(map(len, self._parcels[count].payload))
            count += 1
        batch, self._parcels = self._parcels[:count], self._parcels[count:]
        self._bytes -= sum(sum(map(len, batch.payload)) for batch in batch)
        wanting, self._wanting = self._wanting, []
        for go_on in wanting:
            go_on()
        return batch

    def take(self, batch: RelayedFrames) -> None:
        """Hand over a frame that has come."""
        payload: Sequence[Segment] = batch.payload
        if batch.is_split:
            self._arriving = self._arriving or SegmentCollector(self._limits())
            self._arriving.add([np.frombuffer(piece, np.uint8) for piece in batch.payload])
            if not batch.frame:
                return
            payload, self._arriving = self._arriving.take(), None
        frame = decode_frame(batch.frame)
        if self.on_frame is not None:
            self.on_frame(frame, [memoryview(part) for part in payload])

    def close(self) -> None:
        """End what waits."""
        self._closed = True
        self._parcels.clear()
        self._progress.set()
        self._news.set()
