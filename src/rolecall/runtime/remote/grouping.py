"""The calls of one group call as one frame for each host, with the arrays that they share in it once.

Each call keeps its own id, line and answer. One that cannot go now, because its line or the link is full or its role is
moving, takes the way of a single call, and so does the payload of one whose mailbox has room only later.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeAlias

from rolecall.core.errors import RolecallError
from rolecall.runtime.messaging.invocation import Invocation
from rolecall.runtime.remote.client import RemoteChannel
from rolecall.runtime.remote.inboxes import RemoteInbox
from rolecall.runtime.remote.sending import ANNOUNCED_BYTES, PeerLinks
from rolecall.wire.link import frames as f
from rolecall.wire.serialization.bundles import PAYLOADS_MAX, bundle
from rolecall.wire.serialization.extensions import sharing_arrays

BATCH_BYTES: Final = 16 << 20
BATCH_CALLS: Final = 8
"""A frame may hold `BATCH_BYTES`, or as much as so many of its calls: each waits until all of it has arrived."""

_Call: TypeAlias = tuple[RemoteChannel, Invocation]


@contextmanager
def sending_together(network: PeerLinks) -> Iterator[None]:
    """Send the calls that are submitted in this block when it ends; they must be those of one group call."""
    calls: list[_Call] = []
    network.gathered = calls
    try:
        with sharing_arrays():
            yield
    finally:
        network.gathered = None
        for batch in _batches(network, calls):
            if len(batch) == 1 or not _send_calls(network, batch):
                for channel, invocation in batch:
                    channel.submit_or_fail(invocation)


def send_payloads(network: PeerLinks, peer: str, numbers: Iterable[int]) -> None:
    """Send the payloads of announced calls, for which a host has room."""
    calls: list[_Call] = []
    for number in dict.fromkeys(numbers):
        asker = network.asker(peer, number)
        invocation = asker.under_way.get(number) if isinstance(asker, RemoteChannel) else None
        if invocation is not None and asker.line(invocation.caller).may_send_payload(invocation):
            calls.append((asker, invocation))
        elif isinstance(asker, RemoteChannel | RemoteInbox):
            asker.ready(number)
    for batch in _batches(network, calls):
        if len(batch) == 1 or not _send_payload(network, batch):
            for channel, invocation in batch:
                channel.ready(invocation.call_id)


def _size(invocation: Invocation) -> int:
    return sum(map(len, invocation.segments))


def _batches(network: PeerLinks, calls: Sequence[_Call]) -> Iterator[list[_Call]]:
    """Yield the calls that go in one frame: small ones, or large ones that share their largest common segment."""
    uses = Counter(id(segment) for _, invocation in calls for segment in invocation.segments)
    alike: dict[tuple[object, ...], list[_Call]] = {}
    for channel, invocation in calls:
        common: object = None
        if _size(invocation) > ANNOUNCED_BYTES:
            largest = max((segment for segment in invocation.segments if uses[id(segment)] > 1), key=len, default=b"")
            common = id(largest) if BATCH_CALLS * len(largest) > _size(invocation) else invocation
        alike.setdefault((channel.host, channel.name, invocation.caller, common), []).append((channel, invocation))
    for members in alike.values():
        yield from _cut(members, network.node.wire_limits.message_bytes)


def _cut(calls: Sequence[_Call], message_bytes: int) -> Iterator[list[_Call]]:
    """Yield runs of calls that fit into one frame."""
    room = min(message_bytes, max(BATCH_BYTES, BATCH_CALLS * _size(calls[0][1])))
    batch: list[_Call] = []
    held: set[int] = set()
    size = heads = 0
    for call in calls:
        segments = call[1].segments
        more = sum(len(segment) for segment in segments if id(segment) not in held)
        if batch and (size + more > room or heads + len(segments[0]) > message_bytes or len(batch) == PAYLOADS_MAX):
            yield batch
            batch, held, size, heads, more = [], set(), 0, 0, _size(call[1])
        batch.append(call)
        held.update(map(id, segments))
        size, heads = size + more, heads + len(segments[0])
    yield batch


def _send_calls(network: PeerLinks, batch: Sequence[_Call]) -> bool:
    """Send or announce calls; return False if the link does not take their frame."""
    channel, first = batch[0]
    is_announced = _size(first) > ANNOUNCED_BYTES
    members = [
        f.GroupMember(
            each.expect(call), each.to, _size(call) if is_announced else 0, each.line(call.caller).wants_confirmation
        )
        for each, call in batch
    ]
    frame = channel.group_frame(first, members)
    try:
        segments = () if is_announced else bundle([call.segments for _, call in batch])
        network.send(channel.host, frame, segments, compress=channel.options.compress)
    except RolecallError:
        for each, call in batch:
            each.unexpect(call.call_id)
        return False
    for each, call in batch:
        if is_announced:
            each.line(call.caller).note_announced(call)
            each.park(call)
        else:
            _note_sent(network, each, call)
    return True


def _send_payload(network: PeerLinks, batch: Sequence[_Call]) -> bool:
    """Send the payload of announced calls; return False if the link does not take it."""
    channel, first = batch[0]
    members = [f.GroupMember(call.call_id, each.to) for each, call in batch]
    frame = f.GroupPayloadFrame(members, channel.name, str(first.caller))
    try:
        segments = bundle([call.segments for _, call in batch])
        network.send(channel.host, frame, segments, compress=channel.options.compress)
    except RolecallError:
        return False
    for each, call in batch:
        _note_sent(network, each, call)
    return True


def _note_sent(network: PeerLinks, channel: RemoteChannel, invocation: Invocation) -> None:
    network.trace(channel.host, invocation.caller, channel.role, _size(invocation))
    channel.note_sent(invocation)
    channel.line(invocation.caller).note_sent(invocation)
