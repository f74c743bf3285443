from __future__ import annotations

import heapq
import itertools
import tracemalloc
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from rolecall.wire import (
    LimitExceeded,
    LinkOverflow,
    Malformed,
    Segment,
    Session,
    SessionLimits,
    WireLimits,
    chunk_decode,
    chunk_encode,
    decode,
    encode,
)
from rolecall.wire.link.frames import (
    AdmittedFrame,
    CallFrame,
    CancelFrame,
    CancelledFrame,
    CreditFrame,
    EventFrame,
    FailedFrame,
    Frame,
    HeartbeatFrame,
    ItemFrame,
    PutFrame,
    ReadyFrame,
    ReplyFrame,
    SubscribedFrame,
    SubscribeFrame,
    fitting_error,
)
from tests.conftest import SOAK

SMALL = SessionLimits(
    bulk_bytes=100, piece_bytes=40, bulk_credit_bytes=100, ack_frames=4, ack_bytes=1_000, outbox_bytes=20_000
)
Got = list[tuple[Frame, list[bytes]]]


def call(order: int = 0, *, id: int | None = None, caller: str = "a/r") -> CallFrame:
    return CallFrame(order if id is None else id, "b/r", "f", caller)


def pair(limits: SessionLimits | None = None) -> tuple[Session, Session]:
    left, right = Session(limits, peer="right"), Session(limits, peer="left")
    left.connected(right.received)
    right.connected(left.received)
    return left, right


def write(session: Session) -> bytes | None:
    chunk = session.next_chunk()
    return None if chunk is None else chunk_encode(chunk)


def read(session: Session, buffer: bytes) -> Got:
    received = session.receive(chunk_decode(buffer))
    return [(frame, [bytes(segment) for segment in payload]) for frame, payload in received]


def flow(source: Session, target: Session) -> Got:
    """Carry everything across, and the acknowledgements back."""
    got: Got = []
    while True:
        forth, back = write(source), write(target)
        if forth is None and back is None:
            return got
        if forth is not None:
            got += read(target, forth)
        if back is not None:
            assert read(source, back) == []


def reconnect(left: Session, right: Session) -> None:
    left.disconnected()
    right.disconnected()
    left.connected(right.received)
    right.connected(left.received)


# ------------------------------------------------------------------------------------------- one connection


def test_a_frame_and_its_payload_arrive() -> None:
    left, right = pair()
    left.send(call(), [b"args", b"", memoryview(b"tensor")])
    assert flow(left, right) == [(call(), [b"args", b"", b"tensor"])]
    right.send(ReplyFrame(0))
    assert flow(right, left) == [(ReplyFrame(0), [])]
    assert left.next_chunk() is None


def test_what_is_ready_goes_into_one_chunk() -> None:
    left, right = pair()
    for i in range(100):
        left.send(call(i), [b"x" * i])
    buffer = write(left)
    assert buffer is not None and left.next_chunk() is None
    assert read(right, buffer) == [(call(i), [b"x" * i]) for i in range(100)]


def test_a_chunk_is_about_as_long_as_wanted() -> None:
    left, right = pair()
    for i in range(20):
        left.send(call(i), [b"x" * 1_000])
    sizes, got = [], []
    while (chunk := left.next_chunk(5_000)) is not None:
        sizes.append(sum(map(len, chunk)))
        got += read(right, chunk_encode(chunk))
    assert max(sizes) <= 5_000 and len(sizes) == 5
    assert [frame for frame, _ in got] == [call(i) for i in range(20)]


def test_one_frame_may_be_larger_than_a_chunk_should_be() -> None:
    left, right = pair()
    left.send(call(0), [b"x" * 1_000])
    left.send(call(1), [b"x" * 1_000])
    first, second = left.next_chunk(10), left.next_chunk(10)
    assert first is not None and second is not None and left.next_chunk(10) is None
    assert read(right, chunk_encode(first)) == [(call(0), [b"x" * 1_000])]


def test_control_goes_before_normal_and_normal_before_bulk() -> None:
    left, right = pair()
    big = [b"x" * (1 << 20)]
    sent: list[tuple[Frame, list[bytes]]] = [(PutFrame(1, "b/r", "i", "a/r"), big), (call(), []), (ReadyFrame(1), [])]
    for frame, payload in sent:
        left.send(frame, payload)
    left.send(CallFrame(9, "b/node", "stop", "a/node"), urgent=True)
    left.send(HeartbeatFrame(1.5))
    got = [frame for frame, _ in flow(left, right)]
    assert got == [HeartbeatFrame(1.5), sent[2][0], CallFrame(9, "b/node", "stop", "a/node"), sent[1][0], sent[0][0]]


def test_tensors_are_passed_through_uncopied() -> None:
    left, right = pair()
    for size in (1_000, 1_000_000):
        array = np.arange(size, dtype=np.float32)
        left.send(call(), encode(array))
        chunk: list[Segment] = []
        while (some := left.next_chunk()) is not None:
            chunk += some
            for acknowledging in (right.receive(chunk_decode(chunk_encode(some))), right.next_chunk()):
                if acknowledging and isinstance(acknowledging[0], bytes):
                    left.receive(chunk_decode(chunk_encode(acknowledging)))
        raw = [np.frombuffer(segment, np.uint8) for segment in chunk if len(segment) > 900]
        assert raw and all(np.shares_memory(array, part) for part in raw if len(part) > 1_500)


def test_payloads_are_read_only_and_aligned() -> None:
    left, right = pair()
    arrays = [np.arange(n, dtype=np.float64) for n in (100, 3, 200_000, 7, 100_000)]
    for value in (arrays[0], arrays):
        left.send(PutFrame(1, "b/r", "i", "a/r"), encode(value))
        received: list[Any] = []
        while (chunk := left.next_chunk()) is not None:
            received += right.receive(chunk_decode(chunk_encode(chunk)))
            if (back := right.next_chunk()) is not None:
                left.receive(chunk_decode(chunk_encode(back)))
        ((_, payload),) = received
        assert all(segment.readonly for segment in payload)
        for segment in payload[1:]:
            assert np.frombuffer(segment, np.uint8).ctypes.data % 16 == 0
        again = decode(payload)
        np.testing.assert_equal(again, value)


def test_nothing_is_sent_without_a_connection() -> None:
    left, right = Session(), Session()
    left.send(call())
    assert left.next_chunk() is None and left.queued_bytes > 0
    left.connected(right.received)
    right.connected(left.received)
    assert len(flow(left, right)) == 1
    left.disconnected()
    left.send(call(1))
    assert left.next_chunk() is None


# ------------------------------------------------------------------------------------------ acknowledgements


def test_acknowledgements_travel_with_what_goes_anyway() -> None:
    left, right = pair()
    left.send(call())
    read(right, write(left) or b"")
    assert not left.idle and right.next_chunk() is None
    right.send(HeartbeatFrame(1.0))
    assert read(left, write(right) or b"") == [(HeartbeatFrame(1.0), [])]
    assert left.idle and left.kept_bytes == 0


def test_many_frames_or_bytes_are_acknowledged_by_themselves() -> None:
    left, right = pair(SessionLimits(ack_frames=3, ack_bytes=1_000))
    for payload, needed in ([b"x"], 3), ([b"x" * 600], 2):
        for i in range(needed):
            assert right.next_chunk() is None
            left.send(call(i), payload)
            read(right, write(left) or b"")
        assert read(left, write(right) or b"") == [] and left.idle
        assert right.next_chunk() is None


def test_an_acknowledgement_can_be_asked_for() -> None:
    left, right = pair()
    right.ack_soon()
    assert right.next_chunk() is None  # there is nothing to acknowledge
    left.send(call())
    read(right, write(left) or b"")
    right.ack_soon()
    assert read(left, write(right) or b"") == [] and left.idle


def test_acknowledgements_are_not_acknowledged() -> None:
    left, right = pair(SMALL)
    for i in range(20):
        left.send(call(i), [b"x" * 500])
    flow(left, right)
    for _ in range(3):
        left.send(HeartbeatFrame(0.0))
        read(right, write(left) or b"")
        assert right.next_chunk() is None


# ---------------------------------------------------------------------------------------------- reconnecting


def test_what_was_lost_is_sent_again_and_what_was_not_comes_once() -> None:
    left, right = pair()
    for i in range(10):
        left.send(call(i))
        buffer = write(left) or b""
        if i < 6:
            assert read(right, buffer) == [(call(i), [])]
    reconnect(left, right)
    assert left.resent == 10 - 6  # what the other side has is not even sent
    assert [frame for frame, _ in flow(left, right)] == [call(i) for i in range(6, 10)]


def test_duplicates_are_dropped_with_their_payload() -> None:
    left, right = pair(SMALL)
    left.send(call(0), [b"0" * 50, b"1"])
    left.send(call(1), [b"2"])
    buffer = write(left) or b""
    assert len(read(right, buffer)) == 2
    assert read(right, buffer) == [] and right.duplicates == 2
    left.send(call(2), [b"3"])
    assert read(right, write(left) or b"") == [(call(2), [b"3"])]


def test_acknowledged_on_an_earlier_connection() -> None:
    """What arrives late, by a connection that is being replaced, counts."""
    left, right = pair(SMALL)
    left.send(call(0), [b"x" * 300])
    left.send(call(0, id=1, caller="a/other"))
    late = [write(left), write(left)]
    received = right.received
    left.connected(received)  # before the other side has read what was sent
    for buffer in late:
        read(right, buffer or b"")
    left.connected(right.received)  # and again, with nothing sent in between
    right.connected(left.received)
    assert [frame for frame, _ in flow(left, right)] == [call(0)]
    assert left.idle


def test_a_chunk_that_comes_again_whole_changes_nothing() -> None:
    left, right = pair()
    buffers = []
    for i in range(3):
        left.send(call(i), [b"x"])
        buffers.append(write(left) or b"")
    for buffer in (*buffers[:2], buffers[0]):
        got = read(right, buffer)
    assert got == [] and right.received == 2
    assert read(right, buffers[2]) == [(call(2), [b"x"])]


def test_heartbeats_are_not_kept() -> None:
    left, right = pair()
    left.send(HeartbeatFrame(1.0))
    reconnect(left, right)
    assert left.next_chunk() is None and left.idle


@pytest.mark.parametrize("received", [3, 2**62])
def test_a_peer_cannot_have_received_what_was_never_sent(received: int) -> None:
    left, right = pair()
    for i in range(2):
        left.send(call(i))
    flow(left, right)
    left.send(call(2))
    left.disconnected()
    with pytest.raises(Malformed, match=r"acknowledges .* has been sent"):
        left.connected(received)


def test_a_peer_cannot_forget() -> None:
    left, right = pair(SMALL)
    for i in range(4):
        left.send(call(i))
    flow(left, right)
    with pytest.raises(Malformed, match="acknowledges 3 entries, where it had acknowledged 4"):
        left.connected(3)


def test_a_session_that_met_nonsense_is_over() -> None:
    left, right = pair()
    with pytest.raises(Malformed, match="without segments"):
        right.receive([])
    left.send(call())
    with pytest.raises(Malformed, match="without segments"):
        read(right, write(left) or b"")
    with pytest.raises(Malformed, match="without segments"):
        right.connected(left.received)


# ------------------------------------------------------------------------------------------------------ bulk


def test_a_large_payload_goes_in_pieces_under_credit() -> None:
    left, right = pair(SMALL)
    payload = [bytes(range(256)), b"", b"y" * 77, b"z"]
    left.send(call(), payload)
    first = [left.next_chunk() for _ in range(6)]
    assert [sum(map(len, chunk[1:])) for chunk in first if chunk] == [40, 40]  # and no third within 100
    got: Got = []
    for chunk in first:
        if chunk:
            got += read(right, chunk_encode(chunk))
    assert got == []
    read(left, write(right) or b"")
    assert flow(left, right) == [(call(), payload)]
    assert left.idle and left.kept_bytes == 0 and left.queued_bytes == 0


def test_small_frames_overtake_large_ones_of_others() -> None:
    left, right = pair(SMALL)
    left.send(call(0, caller="a/slow"), [b"x" * 1_000])
    for i in range(5):
        left.send(call(i, id=i + 1, caller="a/quick"), [b"y"])
    got = [frame.caller for frame, _ in flow(left, right) if isinstance(frame, CallFrame)]
    assert got == ["a/quick"] * 5 + ["a/slow"]


BIG, LITTLE = [b"x" * 1_000], [b"y"]
FLOWS: list[list[tuple[Frame, list[bytes]]]] = [
    [(call(0), BIG), (call(1), LITTLE), (call(2), BIG), (call(3), [])],
    [(call(7), BIG), (CancelFrame(7), [])],
    [(ItemFrame(1), LITTLE), (ItemFrame(1), BIG), (ItemFrame(1), LITTLE), (CancelledFrame(1), [])],
    [(SubscribedFrame(1), []), (EventFrame(1), BIG), (EventFrame(1), LITTLE)],
    [(ReplyFrame(3), BIG), (CancelledFrame(3), [])],
    [(PutFrame(i, "b/r", "i", "a/r"), BIG if i % 2 else LITTLE) for i in range(5)],
]


@pytest.mark.parametrize("frames", FLOWS)
def test_what_belongs_together_keeps_its_order(frames: list[tuple[Frame, list[bytes]]]) -> None:
    left, right = pair(SMALL)
    for frame, payload in frames:
        left.send(frame, payload)
    assert flow(left, right) == frames


def test_a_large_frame_never_arrives_before_small_ones_of_its_own() -> None:
    left, right = pair(msgspec.structs.replace(SMALL, outbox_bytes=100_000))
    for i in range(150):
        left.send(call(i), [b"y"])
    left.send(call(150), [b"x" * 500])
    got: Got = []
    pieces = 0
    while len(got) < 151:  # the large one gets its turns, and has but its last piece left to send
        chunk = left.next_chunk(10)
        assert chunk is not None
        got += read(right, chunk_encode(chunk))
        if (back := write(right)) is not None:
            pieces += len(got) < 150
            read(left, back)
    assert [frame for frame, _ in got] == [call(i) for i in range(151)] and pieces > 12


def arrive(left: Session, right: Session) -> None:
    flow(left, right)


def arrive_late(left: Session, right: Session) -> None:
    late = []
    while (buffer := write(left)) is not None:
        late.append(buffer)
    left.connected(right.received)
    for buffer in late:
        read(right, buffer)
    left.connected(right.received)
    flow(left, right)


def is_withdrawn(left: Session, right: Session) -> None:
    read(right, write(left) or b"")
    assert left.withdraw(("call", 0))
    flow(left, right)


@pytest.mark.parametrize("end", [arrive, arrive_late, is_withdrawn])
def test_what_has_ended_on_the_bulk_lane_holds_nothing_up(end: Callable[[Session, Session], None]) -> None:
    left, right = pair(msgspec.structs.replace(SMALL, bulk_credit_bytes=200))
    left.send(call(0), [b"x" * 190])
    end(left, right)
    assert left.idle
    left.send(call(0, id=1, caller="a/slow"), BIG)
    left.send(call(1, id=2))
    assert [frame.id for frame, _ in flow(left, right) if isinstance(frame, CallFrame)] == [2, 1]


def test_resuming_a_large_payload_does_not_start_over() -> None:
    left, right = pair(SMALL)
    payload = [bytes(i % 251 for i in range(2_000))]
    left.send(call(), payload)
    got: Got = []
    written = 0
    while not got:
        for _ in range(3):
            if (buffer := write(left)) is not None:
                written += 1
                got += read(right, buffer)
            if (back := write(right)) is not None:
                read(left, back)
        if (lost := write(left)) is not None:
            written += 1
            assert lost
        reconnect(left, right)
    assert got == [(call(), payload)] and written < 90


def test_bulk_is_not_starved_by_small_frames() -> None:
    left, right = pair(SMALL)
    left.send(call(0, caller="a/slow"), [b"x" * 1_000])
    for order in range(500):
        left.send(call(order, id=order + 1, caller="a/quick"))
        for frame, _payload in read(right, write(left) or b""):
            if isinstance(frame, CallFrame) and frame.caller == "a/slow":
                return
        if (back := write(right)) is not None:
            read(left, back)
    pytest.fail("the large frame never arrived")


def test_control_waits_for_no_more_than_the_credit() -> None:
    left, _ = pair()
    left.send(call(), [bytes(8 << 20)])
    ahead = 0
    while (chunk := left.next_chunk()) is not None:  # until the credit is used up
        ahead += sum(map(len, chunk))
    left.send(CreditFrame(5, 1))
    left.send(call(1, id=2, caller="a/other"))
    chunk = left.next_chunk()
    assert chunk is not None and sum(map(len, chunk)) < 200
    assert ahead < left.limits.bulk_credit_bytes + 200


class Line:
    """Carries chunks between two sessions in virtual time: `delay_s` one way, and `rate` bytes a second."""

    def __init__(self, delay_s: float, rate: float = float("inf")) -> None:
        self.now_s, self.delay_s, self.rate = 0.0, delay_s, rate
        self.ends = [Session(clock=lambda: self.now_s), Session(clock=lambda: self.now_s)]
        for session in self.ends:
            session.connected(0)
        self.free_s, self.numbers = [0.0, 0.0], itertools.count()
        self.arriving: list[tuple[float, int, int, bytes]] = []
        self.got: list[Any] = []

    def write(self) -> None:
        for side, session in enumerate(self.ends):
            while (chunk := write(session)) is not None:
                self.free_s[side] = max(self.free_s[side], self.now_s) + len(chunk) / self.rate
                heapq.heappush(self.arriving, (self.free_s[side] + self.delay_s, next(self.numbers), 1 - side, chunk))

    def until(self, frames: int) -> float:
        """Go on until so many frames have come; return the time."""
        self.write()
        while len(self.got) < frames:
            self.now_s, _, side, chunk = heapq.heappop(self.arriving)
            self.got += self.ends[side].receive(chunk_decode(chunk))
            self.write()
        return self.now_s


def test_credit_follows_bandwidth_times_round_trip() -> None:
    line = Line(delay_s=0.025)
    line.ends[0].send(call(), [bytes(8 << 20)])
    assert line.until(1) < 0.35
    line.ends[0].send(call(1), [bytes(64 << 20)])
    assert line.until(2) < 0.7


@pytest.mark.parametrize("delay_s", [0.0001, 0.01, 0.05])
def test_credit_does_not_fill_a_queue_on_the_way(delay_s: float) -> None:
    line = Line(delay_s, rate=20e6)
    line.ends[0].send(call(), [bytes(40 << 20)])
    for number in range(1, 15):
        line.until(number - 1)
        for _ in range(3):
            line.now_s, _, side, chunk = heapq.heappop(line.arriving)
            line.got += line.ends[side].receive(chunk_decode(chunk))
            line.write()
        before_s = line.now_s
        line.ends[0].send(call(number, caller=f"a/{number}"))
        assert line.until(number) - before_s < 0.05 + 3 * delay_s
    assert line.until(15) < 1.2 * (40 << 20) / 20e6 + 10 * delay_s


def test_many_small_segments() -> None:
    left, right = pair()
    payload = [b"x"] * 5_000 + [b""] * 5_000
    left.send(call(), payload)
    left.send(call(1), [b""] * 2_000)
    assert flow(left, right) == [(call(), payload), (call(1), [b""] * 2_000)]


def test_a_large_payload_takes_its_memory_once() -> None:
    left, right = pair()
    size = 16 << 20
    left.send(call(), [memoryview(np.ones(size, np.uint8))])
    tracemalloc.start()
    try:
        received: list[Any] = []
        while not received:
            received += right.receive(chunk_decode(chunk_encode(left.next_chunk() or [])))
            if (back := right.next_chunk()) is not None:
                left.receive(chunk_decode(chunk_encode(back)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size <= peak < 1.1 * size


def test_a_withdrawn_call_never_arrives() -> None:
    left, right = pair(SMALL)
    left.send(call(0), [b"x" * 1_000])
    left.send(call(1), [b"y" * 1_000])
    left.send(call(2), [b"z"])
    read(right, write(left) or b"")
    assert left.withdraw(("call", 0)) and not left.withdraw(("call", 0))  # it is under way
    assert left.withdraw(("call", 1)) and not left.withdraw(("call", 17))  # it waits
    assert flow(left, right) == [(call(2), [b"z"])]
    right.ack_soon()
    flow(left, right)
    assert left.idle and left.kept_bytes == 0
    left.send(call(3), [b"w" * 1_000])
    assert flow(left, right) == [(call(3), [b"w" * 1_000])]
    assert not left.withdraw(("call", 3))


# ---------------------------------------------------------------------------------------------------- limits


def test_too_much_waiting_is_an_error_that_says_so() -> None:
    left, right = pair(SessionLimits(outbox_frames=10))
    for i in range(10):
        left.send(call(i))
    with pytest.raises(LinkOverflow, match=r"link to right holds 10 frames.*outbox_frames"):
        left.send(call(10))
    left.send(AdmittedFrame(1))  # another lane
    assert len(flow(left, right)) == 11
    right.ack_soon()
    flow(left, right)
    left.send(call(10))


def test_too_many_bytes_waiting() -> None:
    left, right = pair(SMALL)
    left.send(call(0), [b"x" * 100_000])  # one may be larger
    for frame, allowed in ((call(1), "20,000"), (call(0, caller="a/other"), "20,000"), (ReplyFrame(1), "40,000")):
        assert not left.has_room
        with pytest.raises(LinkOverflow, match=rf"100,\d\d\d bytes.* {allowed} .*outbox_bytes"):
            left.send(frame, [b"y" * 200])
    left.send(call(2))  # small ones pass
    left.send(ReadyFrame(1))
    assert len(flow(left, right)) == 3
    assert left.has_room
    left.send(call(1))


def test_results_find_more_room_than_calls_and_all_else_still_more() -> None:
    left, right = pair(SMALL)
    left.send(call(0), [b"x" * 30_000])
    left.send(ReplyFrame(1), [b"y" * 20_000])
    for frame in (ReplyFrame(2), ItemFrame(2), call(1)):
        with pytest.raises(LinkOverflow):
            left.send(frame, [b"w" * 200])
    left.send(CancelledFrame(3))
    left.send(CancelFrame(4), [b"z" * 10_000])
    with pytest.raises(LinkOverflow, match=r"60,000"):
        left.send(CancelledFrame(5), [b"w" * 200])
    assert len(flow(left, right)) == 4


def test_queued_bytes_fall_as_they_are_sent() -> None:
    left, right = pair(SMALL)
    assert left.queued_bytes == 0
    left.send(call(0), [b"x" * 90])
    left.send(call(0, id=1, caller="a/o"), [b"x" * 500])
    before = left.queued_bytes
    assert 590 < before < 1_500
    left.next_chunk()
    left.next_chunk()
    assert left.queued_bytes == 460 and left.kept_bytes == before
    reconnect(left, right)
    assert left.queued_bytes == before


def test_messages_the_other_side_would_refuse() -> None:
    left, right = pair(SessionLimits(wire=WireLimits(message_bytes=1 << 20, segments=2_000)))
    for compress in (False, True):
        with pytest.raises(LimitExceeded, match="message_bytes"):
            left.send(call(), [bytes(1 << 20), b"x"], compress=compress)
    with pytest.raises(LimitExceeded, match="segments"):
        left.send(call(), [b""] * 2_001)
    with pytest.raises(Malformed, match="remaining_s"):
        left.send(CallFrame(1, "r", "f", "c", float("inf")))
    assert left.idle and left.next_chunk() is None
    left.send(call())
    assert flow(left, right) == [(call(), [])]


def test_entries_are_counted_over_all_connections() -> None:
    left, right = pair(SMALL)
    left.send(call(), [b"x" * 101])
    flow(left, right)
    reconnect(left, right)
    assert (left.connections, left.resent, right.received, right.duplicates) == (2, 0, 4, 0)


# ----------------------------------------------------------------------------------------------- compression


@pytest.mark.parametrize("size", [10, 1_000, 300_000])
def test_compression_by_choice(size: int) -> None:
    left, right = pair()
    payload = [b"compress me " * size, b"tiny", np.random.default_rng(1).bytes(size), b""]
    left.send(call(0), payload, compress=True)
    assert left.kept_bytes < 0.2 * sum(map(len, payload[:1])) + size + 1_000
    assert flow(left, right) == [(call(0), payload)]


def test_never_by_default() -> None:
    left, _ = pair()
    left.send(call(), [b"a" * 10_000])
    assert left.kept_bytes > 10_000


def test_compressed_payloads_in_many_pieces() -> None:
    left, right = pair(SMALL)
    payload = [np.arange(500, dtype=np.int32).tobytes(), b"x" * 10_000, b"y" * 50]
    left.send(call(), payload, compress=True)
    assert flow(left, right) == [(call(), payload)]


def zstd(data: bytes) -> bytes:
    import zstandard

    return zstandard.ZstdCompressor().compress(data)


def without_size(data: bytes) -> bytes:
    import zstandard

    return zstandard.ZstdCompressor(write_content_size=False).compress(data)


def test_what_is_too_large_to_be_unpacked_goes_as_it_is() -> None:
    left, right = pair(SessionLimits(wire=WireLimits(packed_bytes=10_000)))
    left.send(call(), [bytes(9_990), b"x"], compress=True)
    assert left.kept_bytes < 1_000
    left.send(call(1), [bytes(10_000), b"x"], compress=True)
    assert left.kept_bytes > 10_000
    assert flow(left, right) == [(call(), [bytes(9_990), b"x"]), (call(1), [bytes(10_000), b"x"])]
    with pytest.raises(LimitExceeded, match="packed_bytes"):
        right.receive(chunk_of([1, [2, 1], [10_001]], first=2, payload=[zstd(bytes(10_001))]))


def chunk_of(*entries: Any, first: Any = 0, received: Any = 0, payload: Iterable[bytes] = ()) -> list[memoryview]:
    return [memoryview(msgspec.msgpack.encode([received, first, entries])), *map(memoryview, payload)]


BOMB = zstd(bytes(1 << 20))


@pytest.mark.parametrize(
    ("unpacked", "payload", "message"),
    [
        ([1 << 20], [BOMB], "message_bytes"),
        ([2**62], [BOMB], "message_bytes"),
        ([1_000], [BOMB], "should unpack to 1,000 bytes, and says 1,048,576"),
        ([1_000], [without_size(bytes(1_000))], "should unpack to 1,000 bytes, and says"),
        ([1_000], [zstd(bytes(1_000))[:-1]], "damaged"),
        ([1_000], [zstd(bytes(1_000)) + b"x"], "damaged"),
        ([1_000], [b"nonsense"], "damaged"),
        ([1_000], [b""], "damaged"),
        ([1_000, 0], [zstd(bytes(1_000))], "1 segments, and the unpacked sizes of 2"),
    ],
)
def test_what_is_badly_compressed(unpacked: list[int], payload: list[bytes], message: str) -> None:
    _, right = pair(SessionLimits(wire=WireLimits(message_bytes=100_000)))
    tracemalloc.start()
    try:
        with pytest.raises(Malformed, match=message):
            right.receive(chunk_of([len(payload), [2, 1], unpacked], payload=payload))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 100_000


# ------------------------------------------------------------------------------- what keeps to no protocol

REPLY = [2, 1]


@pytest.mark.parametrize(
    ("chunk", "message"),
    [
        ([memoryview(b"")], "header.*truncated"),
        ([memoryview(b"\x92")], "header"),
        ([memoryview(b"\xc1")], "header"),
        ([memoryview(b"\x93\x00\x00\xdd\xff\xff\xff\xff")], "header"),
        ([memoryview(b"\x91" * 100_000)], "header"),
        ([memoryview(bytes(2 << 20))], "bytes of a chunk's header"),
        ([memoryview(msgspec.msgpack.encode([0, 0, [], [[30, 0.0]] * 16]))], "header"),
        ([memoryview(msgspec.msgpack.encode([0, 0, [], [REPLY]]))], "header"),
        (chunk_of([0, [99, 1]]), "Invalid value 99"),
        (chunk_of([0, [2, "x"]]), "Expected `int`"),
        (chunk_of(first=-1), "header"),
        (chunk_of(first=2**64 - 1), "header"),
        (chunk_of([-1, REPLY]), "header"),
        (chunk_of(received=1), "acknowledges 1 entries"),
        (chunk_of(received=2**63 - 1), "acknowledges"),
        (chunk_of([0, REPLY], first=1), "Received entry 1, expected 0"),
        (chunk_of([1, REPLY]), "0 segments of payload, where its header says 1"),
        (chunk_of([0, REPLY], payload=[b"x"]), "1 segments of payload, where its header says 0"),
        (chunk_of(payload=[b"x"]), "1 segments of payload"),
        (chunk_of([1, None], payload=[b"x"]), "belongs to no frame"),
        (chunk_of([0, None]), "belongs to no frame"),
        (chunk_of([0, REPLY, [], [5]], [0, REPLY, [], [5]]), "before the one before it was complete"),
        (chunk_of([1, REPLY, [], [5]], payload=[b"x"]), "segments of its own"),
        (chunk_of([0, REPLY, [], [5]], [1, None], payload=[b"x" * 6]), "piece of 6 bytes, but only 5"),
        (chunk_of([0, REPLY, [], [5]], [1, None], payload=[b""]), "piece of 0 bytes"),
        (chunk_of([0, REPLY, [], [2**62]]), "message_bytes"),
        (chunk_of([0, REPLY, [], [2**31, 2**31, 2**31]]), "message_bytes"),
        (chunk_of([0, REPLY, [2**62], [5]]), "message_bytes"),
        (chunk_of([0, REPLY, [5, 5], [5]]), "1 segments, and the unpacked sizes of 2"),
        (chunk_of([0, REPLY, [], [1] * 70_000]), "segments"),
        (chunk_of([0, [3, 1, ["a:b", "m", {"x": [[[[[[[[[[[[[[[[[[]]]]]]]]]]]]]]]]]]}, "", ""]]]), "levels"),
        (
            chunk_of([0, [14, 1, "r", "t", "s", [["x", {"a": [[[[[[[[[[[[[[[[[]]]]]]]]]]]]]]]]]}]], 1, "wait"]]),
            "levels",
        ),
    ],
)
def test_nonsense_is_refused_by_name(chunk: list[memoryview], message: str) -> None:
    _, right = pair()
    with pytest.raises(Malformed, match=message):
        right.receive(chunk)


def test_announced_memory_is_not_touched_before_it_comes() -> None:
    """A peer that announces much and sends nothing costs address space only, until `message_bytes`."""
    _, right = pair(SessionLimits(wire=WireLimits(message_bytes=1 << 30)))
    received = right.receive(chunk_of([0, REPLY, [], [1 << 30]]))
    assert received == []


VALID: list[list[bytes]] = []


def record() -> None:
    left, right = pair(SMALL)
    left.send(call(0), [b"x" * 300, b"y"], compress=True)
    left.send(call(1), [np.random.default_rng(1).bytes(250), b"y"], compress=True)
    left.send(call(0, id=9, caller="a/other"), [b"abc", b"defg"])
    left.send(FailedFrame(3, fitting_error("m:E", "message", {"a": [1, {"b": 2}]}, "trace", "where")))
    left.send(SubscribeFrame(4, "b/r", "t", "a/r", [("loss__lt", 0.1)], 10, "latest"))
    left.send(CreditFrame(1, 2))
    left.send(HeartbeatFrame(2.5))
    while (chunk := left.next_chunk()) is not None:
        VALID.append([bytes(segment) for segment in chunk])
        right.receive([memoryview(segment) for segment in VALID[-1]])
        if (back := right.next_chunk()) is not None:
            left.receive([memoryview(segment) for segment in back])


record()
odd = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=5)
    | st.binary(max_size=5)
)


def mutated_structure(data: st.DataObject, value: Any) -> Any:
    """Return the value with something in it replaced, dropped, doubled, or off by a little."""
    if isinstance(value, list) and value and data.draw(st.integers(0, 5)):
        at = data.draw(st.integers(0, len(value) - 1))
        return [*value[:at], mutated_structure(data, value[at]), *value[at + 1 :]]
    changes: list[Callable[[], Any]] = [lambda: data.draw(odd), list, lambda: [value, value]]
    if isinstance(value, int):
        changes += [lambda: value + data.draw(st.sampled_from([1, -1, 1 << 20, 1 << 40]))] * 4
    if isinstance(value, list):
        changes += [lambda: value[:-1], lambda: value + value, lambda: value[1:], lambda: value[::-1]]
    return data.draw(st.sampled_from(changes))()


def mutated_bytes(data: st.DataObject, raw: bytes) -> bytes:
    at = data.draw(st.integers(0, len(raw)))
    cut = data.draw(st.integers(0, 4))
    return raw[:at] + data.draw(st.binary(max_size=4)) + raw[at + cut :]


def mutate(data: st.DataObject, chunk: list[bytes]) -> list[bytes]:
    head, payload = chunk[0], list(chunk[1:])
    what = data.draw(st.integers(0, 5))
    if what <= 2:
        try:
            head = msgspec.msgpack.encode(mutated_structure(data, msgspec.msgpack.decode(head)))
        except OverflowError:
            return chunk
    elif what == 3:
        head = mutated_bytes(data, head)
    elif payload:
        at = data.draw(st.integers(0, len(payload) - 1))
        payload[at : at + 1] = [mutated_bytes(data, payload[at])] * data.draw(st.integers(0, 2))
    return [head, *payload]


@settings(max_examples=200 if SOAK else 70, deadline=None)
@given(st.data())
def test_fuzz(data: st.DataObject) -> None:
    """Whatever comes, a session answers with a named error, and takes no more memory than its limits allow."""
    session = Session(SessionLimits(wire=WireLimits(message_bytes=50_000)))
    session.connected(0)
    hit = data.draw(st.integers(0, len(VALID) - 1))
    chunks = [
        mutate(data, chunk) if at == hit or not data.draw(st.integers(0, 6)) else chunk
        for at, chunk in enumerate(VALID)
    ]
    tracemalloc.start()
    try:
        for sent in chunks:
            try:
                session.receive([memoryview(segment) for segment in sent])
            except Malformed:
                break
        current, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert current < 2_000_000


# ------------------------------------------------------------------- connections that are cut anywhere

KINDS: dict[str, Callable[[int, int], Frame]] = {
    "call": lambda n, which: CallFrame(n, "b/r", f"f{which}", "a/r"),
    "put": lambda n, which: PutFrame(n, "b/r", f"i{which}", "a/r"),
    "item": lambda n, which: ItemFrame(which),
    "event": lambda n, which: EventFrame(which),
    "credit": lambda n, which: CreditFrame(which, n % 1_000),
}


class Cuts(RuleBasedStateMachine):
    """Two sessions, joined by a pipe that loses what is in it whenever it is cut."""

    @initialize()
    def start(self) -> None:
        self.sessions = [Session(SMALL), Session(SMALL)]
        self.pipes: list[deque[bytes]] = [deque(), deque()]  # towards 0 and 1
        self.sent: list[dict[tuple[str, int], list[bytes]]] = [defaultdict(list), defaultdict(list)]
        self.got: list[dict[tuple[str, int], list[bytes]]] = [defaultdict(list), defaultdict(list)]
        self.made = 0
        self.up = False
        self.connect()

    # ------------------------------------------------------------------------------------------------- sending

    @rule(
        side=st.integers(0, 1),
        kind=st.sampled_from(sorted(KINDS)),
        which=st.integers(0, 2),
        sizes=st.lists(st.sampled_from([0, 1, 30, 90, 101, 400]), max_size=3),
        compress=st.booleans(),
    )
    def send(self, side: int, kind: str, which: int, sizes: list[int], compress: bool) -> None:
        if kind == "credit":
            sizes = []
        mark = self.made.to_bytes(4, "big")
        payload = [mark, *[(mark * size)[:size] for size in sizes]]
        try:
            self.sessions[side].send(KINDS[kind](self.made, which), payload, compress=compress)
        except LinkOverflow:
            return
        self.sent[side][kind, which].append(b"|".join(payload))
        self.made += 1

    @rule(side=st.integers(0, 1), which=st.integers(0, 2), back=st.integers(1, 3))
    def withdraw(self, side: int, which: int, back: int) -> None:
        sent = self.sent[side]["call", which]
        if len(sent) >= back:
            number = int.from_bytes(sent[-back][:4], "big")
            if self.sessions[side].withdraw(("call", number)):
                del sent[-back]

    @rule(side=st.integers(0, 1))
    def beat(self, side: int) -> None:
        self.sessions[side].send(HeartbeatFrame(0.0))

    # ---------------------------------------------------------------------------------------------- connections

    @precondition(lambda self: self.up)
    @rule(side=st.integers(0, 1), max_bytes=st.sampled_from([10, 300, 1 << 20]))
    def write(self, side: int, max_bytes: int) -> None:
        chunk = self.sessions[side].next_chunk(max_bytes)
        if chunk is not None:
            self.pipes[1 - side].append(chunk_encode(chunk))

    @precondition(lambda self: self.up)
    @rule(side=st.integers(0, 1), count=st.integers(1, 3))
    def read(self, side: int, count: int) -> None:
        for _ in range(min(count, len(self.pipes[side]))):
            self.take(side, self.pipes[side].popleft())

    @precondition(lambda self: self.up)
    @rule(late=st.integers(0, 3), side=st.integers(0, 1))
    def cut(self, late: int, side: int) -> None:
        """Cut the connection; one side may still read some of what is in the pipe."""
        self.up = False
        self.sessions[1 - side].disconnected()
        self.read(side, late)
        self.sessions[side].disconnected()
        for pipe in self.pipes:
            pipe.clear()

    @precondition(lambda self: not self.up)
    @rule()
    def connect(self) -> None:
        left, right = self.sessions
        hellos = left.received, right.received
        left.connected(hellos[1])
        right.connected(hellos[0])
        self.up = True

    @precondition(lambda self: self.up)
    @rule(side=st.integers(0, 1), late=st.integers(0, 3))
    def reconnect_with_late_data(self, side: int, late: int) -> None:
        """A new connection replaces one from which one side is still reading."""
        other = self.sessions[1 - side]
        received = self.sessions[side].received
        self.read(side, late)
        other.connected(received)
        self.sessions[side].connected(other.received)
        for pipe in self.pipes:
            pipe.clear()

    # -------------------------------------------------------------------------------------------------- checking

    def take(self, side: int, buffer: bytes) -> None:
        for frame, payload in self.sessions[side].receive(chunk_decode(buffer)):
            if isinstance(frame, HeartbeatFrame):
                continue
            kind = type(frame).__name__.removesuffix("Frame").lower()
            text = getattr(frame, "channel", None) or getattr(frame, "inbox", None)
            which = int(text[1:]) if text else getattr(frame, "id", -1)
            got = self.got[side][kind, which]
            got.append(b"|".join(map(bytes, payload)))
            expected = self.sent[1 - side][kind, which]
            assert got[-1] == expected[len(got) - 1], "out of order, twice, or damaged"

    @invariant()
    def bounded(self) -> None:
        for session in getattr(self, "sessions", ()):
            assert 0 <= session.queued_bytes <= session.kept_bytes < SMALL.outbox_bytes + 2_000
            assert session.kept_bytes == 0 or not session.idle

    def teardown(self) -> None:
        if not hasattr(self, "sessions"):
            return
        if not self.up:
            self.connect()
        for _ in range(10_000):
            if not any(self.pipes) and all(session.idle for session in self.sessions):
                break
            for side in (0, 1):
                self.sessions[side].ack_soon()
                self.write(side, 1 << 20)
                self.read(side, 3)
        assert self.got == [self.sent[1], self.sent[0]] or self.compared() == []
        assert all(session.kept_bytes == 0 for session in self.sessions)

    def compared(self) -> list[Any]:
        """Return the flows that differ, those that were never used aside."""
        return [
            (side, key)
            for side in (0, 1)
            for key in {*self.got[side], *self.sent[1 - side]}
            if self.got[side][key] != self.sent[1 - side][key]
        ]


TestCuts = Cuts.TestCase
TestCuts.settings = settings(max_examples=150 if SOAK else 50, stateful_step_count=60, deadline=None)


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 40))
def test_exactly_once_in_order_however_often_it_is_cut(seed: int, every: int) -> None:
    """The long run: 300 calls of mixed size, and the connection lost every few chunks."""
    random = Random(seed)
    left, right = pair(SMALL)
    sent, got = deque(range(300)), []
    chunks = 0
    while len(got) < 300:
        while sent and left.kept_bytes < 5_000:
            n = sent.popleft()
            left.send(call(n), [n.to_bytes(2, "big") * random.choice([1, 10, 60, 300])])
        for source, target in ((left, right), (right, left)):
            if (buffer := write(source)) is not None:
                chunks += 1
                if random.randrange(every + 1) == 0:
                    reconnect(left, right)  # which loses the chunk
                    break
                got += [frame.id for frame, _ in read(target, buffer) if isinstance(frame, CallFrame)]
        right.ack_soon()
    assert got == list(range(300))
