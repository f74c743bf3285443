"""The first release's names in `rolecall.wire`, used as it documented them."""

from __future__ import annotations

import msgspec
import pytest

from rolecall import wire
from rolecall.wire.link import frames

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


def put(number):
    return frames.PutFrame(number, "b/it", "inbox", "a/it")


def connect(one, other):
    for session, peer in (one, other), (other, one):
        session.connected(msgspec.msgpack.decode(msgspec.msgpack.encode(peer.acks), type=wire.Acks))


def deliver(sender, receiver):
    received = []
    while (chunk := sender.next_chunk()) is not None:
        received += receiver.receive([memoryview(bytes(segment)) for segment in chunk])
    return [frame.id for frame, _ in received]


def test_sessions_reconnect_with_their_acks_and_report_statistics():
    one, other = wire.Session(landing=None), wire.Session()
    connect(one, other)
    one.send(put(1))
    assert deliver(one, other) == [1]
    one.send(put(2))
    assert one.next_chunk() is not None  # lost with the connection
    assert one.unacknowledged == 2
    one.disconnected(), other.disconnected()
    one.connected(peer_acks=other.acks), other.connected(one.acks)
    assert deliver(one, other) == [2]
    assert one.statistics == wire.SessionStatistics(
        connections=2,
        entries_sent=2,
        entries_resent=1,
        entries_received=0,
        duplicates=0,
        queued_bytes=0,
        unacknowledged=1,
    )
    assert other.statistics.entries_received == 2


def test_acks_of_entries_that_were_never_sent_are_malformed():
    with pytest.raises(wire.Malformed, match="acknowledges 6 entries"):
        wire.Session().connected(wire.Acks(1, 2, 3))


def test_a_large_message_is_withdrawn_by_the_id_of_its_call():
    one, other = wire.Session(), wire.Session()
    connect(one, other)
    for number in 1, 2, 3, 4:
        one.send(put(number), [bytes(one.limits.bulk_bytes + 1)])
    assert one.withdraw(1) and one.withdraw(call_id=2) and one.withdraw(("call", 3))
    assert not one.withdraw(5)
    assert deliver(one, other) == [4]


def test_let_go_drops_large_messages():
    session = wire.Session()
    session.send(put(1), [bytes(session.limits.bulk_bytes + 1)])
    session.let_go()
    assert session.queued_bytes == 0


def test_suspicion_follows_the_median_gap():
    """The numbers are those that the first release gives."""
    watch = wire.Suspicion(window=3)
    assert watch.deadline_s(0.0) == 3.0
    for now_s in 9.0, 10.0, 11.2, 12.1:
        watch.beat(now_s)
    assert watch.deadline_s(12.1) == pytest.approx(1.6)
    assert not watch.suspects(13.6) and watch.suspects(13.8)
    watch.excuse(1.0)
    assert not watch.suspects(13.8)
    with pytest.raises(ValueError, match="minimum_s"):
        wire.Suspicion(minimum_s=4.0)
