from __future__ import annotations

from typing import Any, get_args

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rolecall.core.ids import RoleId
from rolecall.wire import LimitExceeded, Malformed
from rolecall.wire.link import frames
from rolecall.wire.link.frames import (
    CallFrame,
    CancelFrame,
    CreditFrame,
    FailedFrame,
    Frame,
    GoodbyeFrame,
    HeartbeatFrame,
    PutFrame,
    ReplyFrame,
    RevocationsFrame,
    SubscribeFrame,
    WireError,
    encode_frame,
    fitting_error,
)

decoder = msgspec.msgpack.Decoder(Frame)

ids = st.integers(0, 2**63 - 1)
counts = st.integers(0, 2**31 - 1)
names = st.text(max_size=40)
scalars = st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False) | st.text()
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3)
)
seconds = st.floats(-1e18, 1e18)
errors = st.builds(WireError, names, names, st.dictionaries(names, values, max_size=3), names, names)
members = st.lists(st.builds(frames.GroupMember, ids, names, ids, st.booleans()), min_size=1, max_size=3)
SPECIAL: dict[type[Any], st.SearchStrategy[Frame]] = {
    CallFrame: st.builds(
        CallFrame,
        ids,
        names,
        names,
        names,
        st.none() | seconds,
        st.lists(names, max_size=5),
        st.sampled_from(["call", "start", "stream"]),
        counts,
        ids,
        st.booleans(),
    ),
    FailedFrame: st.builds(FailedFrame, ids, errors),
    PutFrame: st.builds(PutFrame, ids, names, names, names, ids),
    SubscribeFrame: st.builds(
        SubscribeFrame,
        ids,
        names,
        names,
        names,
        st.lists(st.tuples(names, values), max_size=3),
        counts,
        st.sampled_from(["wait", "drop_oldest", "latest"]),
    ),
    frames.PayloadFrame: st.builds(frames.PayloadFrame, ids, names, names, names),
    CreditFrame: st.builds(CreditFrame, ids, counts),
    frames.EventCreditFrame: st.builds(frames.EventCreditFrame, ids, counts),
    HeartbeatFrame: st.builds(HeartbeatFrame, seconds),
    frames.HeartbeatReplyFrame: st.builds(frames.HeartbeatReplyFrame, seconds),
    GoodbyeFrame: st.builds(GoodbyeFrame, names),
    RevocationsFrame: st.builds(RevocationsFrame, st.binary(max_size=100)),
    frames.GroupCallFrame: st.builds(frames.GroupCallFrame, members, names, names, seconds),
    frames.GroupReadyFrame: st.builds(frames.GroupReadyFrame, st.lists(ids, max_size=3)),
    frames.GroupPayloadFrame: st.builds(frames.GroupPayloadFrame, members, names, names),
}
any_frame = st.one_of([SPECIAL[kind] if kind in SPECIAL else st.builds(kind, ids) for kind in get_args(Frame)])


@given(any_frame)
def test_round_trip(frame: Frame) -> None:
    assert decoder.decode(encode_frame(frame)) == frame


def test_the_number_of_a_kind_never_changes() -> None:
    tags = {kind.__name__: kind.__struct_config__.tag for kind in get_args(Frame)}
    assert tags == {
        "CallFrame": 1,
        "ReplyFrame": 2,
        "FailedFrame": 3,
        "CancelFrame": 4,
        "CancelledFrame": 5,
        "PayloadFrame": 6,
        "ReadyFrame": 7,
        "AdmittedFrame": 8,
        "ProgressFrame": 9,
        "ItemFrame": 10,
        "CreditFrame": 11,
        "PutFrame": 13,
        "SubscribeFrame": 14,
        "SubscribedFrame": 15,
        "UnsubscribeFrame": 16,
        "EventFrame": 17,
        "EventCreditFrame": 18,
        "GroupCallFrame": 19,
        "GroupReadyFrame": 20,
        "GroupPayloadFrame": 21,
        "HeartbeatFrame": 30,
        "HeartbeatReplyFrame": 31,
        "GoodbyeFrame": 32,
        "RevocationsFrame": 33,
    }


def test_the_bytes_of_a_call() -> None:
    frame = CallFrame(7, "a/b", "f", "c/d", 1.5, ["x"], "call", 0)
    assert encode_frame(frame) == bytes.fromhex(
        "9b0107a3612f62a166a3632f64 cb3ff8000000000000 91a178 a463616c6c 00 00 c2"
    )


def test_role_ids_are_text() -> None:
    plain = CallFrame(1, "a/b", "f", "c/d", None, ["a/b"])
    assert encode_frame(CallFrame(1, RoleId("a/b"), "f", RoleId("c/d"), None, [RoleId("a/b")])) == encode_frame(plain)


# ----------------------------------------------------------------------------------------- what is refused

DEEP: list[Any] = []
for _ in range(20):
    DEEP = [DEEP]


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (CallFrame(1, "r" * 1001, "f", "c"), r"Call.*length <= 1000.*`\$\[2\]`"),
        (CallFrame(1, "r", "f", "c", None, ["x"] * 1001), "Call.*length <= 1000"),
        (CallFrame(1, "r", "f", "c", float("-inf")), "remaining_s=-inf is not a finite number"),
        (CallFrame(1, "r", "f", "c", float("nan")), "remaining_s=nan is not a finite number"),
        (GoodbyeFrame("x" * 1001), "GoodbyeFrame"),
        (HeartbeatFrame(float("nan")), "HeartbeatFrame"),
        (FailedFrame(1, WireError("a:b", "x" * 10_001)), "Failed.*length <= 10000"),
        (FailedFrame(1, WireError("a:b", "x", {"deep": DEEP})), "levels of values in a frame"),
        (SubscribeFrame(1, "r", "t", "s", [("x", DEEP)], 1, "wait"), "levels of values in a frame"),
        (SubscribeFrame(1, "r", "t", "s", [("x", "y" * 300_000)], 1, "wait"), "SubscribeFrame without its payload"),
    ],
)
def test_a_frame_the_other_side_would_refuse_is_refused_here(frame: Frame, message: str) -> None:
    with pytest.raises(Malformed, match=message):
        encode_frame(frame)


@pytest.mark.parametrize(
    "packed",
    [
        [99, 1],  # no such kind
        ["CallFrame", 1],
        [2],  # an id is missing
        [2, 1, 2],  # one field too many
        [2, -1],
        [2, 2**63],
        [2, 1.0],
        [2, True],
        [11, 1, 2**31],
        [30, float("nan")],
        [30, float("inf")],
        [1, 1, "r", "f", "c", 0, None, [], "shout", 0],
        {"frame": 2, "id": 1},
    ],
)
def test_what_is_no_frame(packed: object) -> None:
    with pytest.raises(msgspec.ValidationError):
        decoder.decode(msgspec.msgpack.encode(packed))


def test_fields_at_the_end_may_be_left_out_of_a_call() -> None:
    assert decoder.decode(msgspec.msgpack.encode([1, 1, "r", "f", "c"])) == CallFrame(1, "r", "f", "c")


# ------------------------------------------------------------------------------------------------- errors


def test_an_error_is_made_to_fit() -> None:
    error = fitting_error(
        "m:E" * 1000,
        "start" + "." * 20_000 + "end",
        {
            "kept": [1, {"a": 2}],
            "number": np.float64(1.5),
            "role": RoleId("a/b"),
            "lost": object(),
            "deep": DEEP,
            "large": "x" * 50_000,
            "huge": 10**30,
            "key": {(1, 2): 3},
            "half": "\ud800",
            "half\ud800": 1,
            "long" * 300: 1,
        },
        "Traceback" + "\n" * 50_000 + "KeyError",
        "file\udc80",
    )
    assert error.message.startswith("start...") and error.message.endswith("...end") and " ... " in error.message
    assert error.traceback.startswith("Traceback") and error.traceback.endswith("KeyError")
    assert error.where == "file\\udc80"
    decoded = decoder.decode(encode_frame(FailedFrame(1, error)))
    assert isinstance(decoded, FailedFrame)
    assert decoded.error.facts == {"kept": [1, {"a": 2}], "number": 1.5, "role": "a/b", "key": {(1, 2): 3}}


def test_many_facts_are_made_to_fit() -> None:
    facts = {f"fact{i}": "x" * 100 for i in range(2_000)}
    error = fitting_error("m:E", "message", facts)
    assert 100 < len(error.facts) < 1_000
    encode_frame(FailedFrame(1, error))


@given(names, st.text(max_size=200), st.dictionaries(names, values, max_size=5), st.text(max_size=200))
def test_an_error_that_fits_is_left_alone(kind: str, message: str, facts: dict[str, Any], traceback: str) -> None:
    error = fitting_error(kind, message, facts, traceback)
    assert error == WireError(kind, message, facts, traceback)
    encode_frame(FailedFrame(1, error))


def test_frames_cannot_be_changed() -> None:
    with pytest.raises(AttributeError):
        ReplyFrame(1).id = 2  # type: ignore[misc]
    assert CancelFrame(1) == CancelFrame(1) != CancelFrame(2)


def test_limits_name_what_exceeds_them() -> None:
    with pytest.raises(LimitExceeded, match=r"^A message exceeds the limit.*Send less at once\.$"):
        encode_frame(FailedFrame(1, WireError("a:b", "x", {"deep": DEEP})))
