"""Frames: the messages of a link, and how they are encoded.

On the wire a frame is a MessagePack array that starts with the number of its kind. Ids are given by the side
that asks (`CallFrame`, `PutFrame`, `SubscribeFrame`), and what answers it bears the same id. What a frame may hold is
bounded by its type, so that decoding one never takes more memory than a small multiple of its bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, TypeAlias, get_args

import msgspec
from msgspec import Meta

from rolecall.core.endpoints import EventOverflow
from rolecall.wire.serialization.limits import LimitExceeded, Malformed

ITEMS_MAX = 1_000
NAME_CHARS = 1_000
MESSAGE_CHARS = 10_000
TRACEBACK_CHARS = 30_000
FACTS_BYTES = 30_000
FRAME_BYTES = 256 << 10  # without the payload
FREE_FORM_LEVELS = 16
FAR_S = 1e18

Id: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**31 - 1)]
Name: TypeAlias = Annotated[str, Meta(max_length=NAME_CHARS)]
Chain: TypeAlias = Annotated[list[Name], Meta(max_length=ITEMS_MAX)]
Seconds: TypeAlias = Annotated[float, Meta(ge=-FAR_S, le=FAR_S)]  # neither infinite nor "not a number"
CallKind: TypeAlias = Literal["call", "start", "stream"]


class _Frame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag_field="frame"):
    """Base of all frames; the tag of each is its number on the wire, and never changes its meaning."""


# ----------------------------------------------------------------------------------------- calls and answers


class CallFrame(_Frame, frozen=True, tag=1):
    """Call `channel` of role `to`; the payload holds the arguments.

    `remaining_s` is the rest of the deadline at the time of sending, or None; it may be past (negative). `chain` names
    the calls that wait for this one. `window` is the number of items of a stream that may come before credit is given,
    or of bytes of a task's reports, where 0 means no limit. With a `size`, the payload has so many bytes and follows in
    a `PayloadFrame`, after `ReadyFrame`. `confirm` asks for an `AdmittedFrame`.
    """

    id: Id
    to: Name
    channel: Name
    caller: Name
    remaining_s: Seconds | None = None
    chain: Chain = []
    kind: CallKind = "call"
    window: Count = 0
    size: Id = 0
    confirm: bool = False


class ReplyFrame(_Frame, frozen=True, tag=2):
    """The result of a call, in the payload."""

    id: Id


class WireError(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An error as it travels: `type` is "module:QualName", `where` names role, node and channel."""

    type: Name
    message: Annotated[str, Meta(max_length=MESSAGE_CHARS)]
    facts: Annotated[dict[Name, Any], Meta(max_length=ITEMS_MAX)] = {}
    traceback: Annotated[str, Meta(max_length=TRACEBACK_CHARS)] = ""
    where: Name = ""


class FailedFrame(_Frame, frozen=True, tag=3):
    """The call, or the message to an inbox, or the subscription of that id failed."""

    id: Id
    error: WireError


class CancelFrame(_Frame, frozen=True, tag=4):
    """Stop the handler of my call; `CancelledFrame`, or the answer that was already under way, follows."""

    id: Id


class CancelledFrame(_Frame, frozen=True, tag=5):
    """The handler of your call has stopped, its thread included."""

    id: Id


class PayloadFrame(_Frame, frozen=True, tag=6):
    """The payload of the announced call or message of that id."""

    id: Id
    to: Name
    channel: Name
    caller: Name


class ReadyFrame(_Frame, frozen=True, tag=7):
    """Room is reserved for the payload of the announced call or message of that id: send it."""

    id: Id


class AdmittedFrame(_Frame, frozen=True, tag=8):
    """The mailbox or inbox has admitted the message of that id, and all earlier ones of its line."""

    id: Id


class ProgressFrame(_Frame, frozen=True, tag=9):
    """A progress report of a task, in the payload."""

    id: Id


class ItemFrame(_Frame, frozen=True, tag=10):
    """The next item of a stream, in the payload."""

    id: Id


class CreditFrame(_Frame, frozen=True, tag=11):
    """Another `count` items of the stream may come."""

    id: Id
    count: Count


# --------------------------------------------------------------------------------------- inboxes and topics


class PutFrame(_Frame, frozen=True, tag=13):
    """A message for an inbox, in the payload; with a `size`, that follows as it does for a `CallFrame`."""

    id: Id
    to: Name
    inbox: Name
    caller: Name
    size: Id = 0


class SubscribeFrame(_Frame, frozen=True, tag=14):
    """Send the events of `topic` of role `to` to `subscriber`, those that fit `where` (name, value) only."""

    id: Id
    to: Name
    topic: Name
    subscriber: Name
    where: Annotated[list[tuple[Name, Any]], Meta(max_length=ITEMS_MAX)]
    capacity: Count
    overflow: EventOverflow


class SubscribedFrame(_Frame, frozen=True, tag=15):
    """Every event emitted from now on will come."""

    id: Id


class UnsubscribeFrame(_Frame, frozen=True, tag=16):
    """End my subscription."""

    id: Id


class EventFrame(_Frame, frozen=True, tag=17):
    """An event of your subscription, in the payload."""

    id: Id


class EventCreditFrame(_Frame, frozen=True, tag=18):
    """Another `count` events of my subscription may come."""

    id: Id
    count: Count


# ----------------------------------------------------------------------- group calls, to hosts of many nodes


class GroupMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One call of a group frame; the fields are those of `CallFrame`."""

    id: Id
    to: Name
    size: Id = 0
    confirm: bool = False


Members: TypeAlias = Annotated[list[GroupMember], Meta(min_length=1, max_length=ITEMS_MAX)]


class GroupCallFrame(_Frame, frozen=True, tag=19):
    """A `CallFrame` for each member; the payload is a bundle of their arguments, unless they are announced.

    Their kind is "call" also for a task, since a group call awaits neither its admission nor its progress.
    """

    members: Members
    channel: Name
    caller: Name
    remaining_s: Seconds | None = None
    chain: Chain = []


class GroupReadyFrame(_Frame, frozen=True, tag=20):
    """A `ReadyFrame` for each id."""

    ids: Annotated[list[Id], Meta(max_length=ITEMS_MAX)]


class GroupPayloadFrame(_Frame, frozen=True, tag=21):
    """A `PayloadFrame` for each member; the payload is a bundle of theirs."""

    members: Members
    channel: Name
    caller: Name


GROUP_FRAMES: Final = frozenset({GroupCallFrame, GroupReadyFrame, GroupPayloadFrame})
"""An extension of the protocol. Only a host on which several nodes were placed is sent a group call."""


# --------------------------------------------------------------------------- about the connection, unnumbered


class HeartbeatFrame(_Frame, frozen=True, tag=30):
    """I am alive; `sent_s` is a time of the sender's own clock."""

    sent_s: Seconds


class HeartbeatReplyFrame(_Frame, frozen=True, tag=31):
    """Your heartbeat of that time has come."""

    sent_s: Seconds


class GoodbyeFrame(_Frame, frozen=True, tag=32):
    """This connection ends on purpose."""

    reason: Name = ""


class RevocationsFrame(_Frame, frozen=True, tag=33):
    """The authority's revocation list in DER; only for a peer with the capability "revocations"."""

    content: bytes


Frame: TypeAlias = (
    CallFrame
    | ReplyFrame
    | FailedFrame
    | CancelFrame
    | CancelledFrame
    | PayloadFrame
    | ReadyFrame
    | AdmittedFrame
    | ProgressFrame
    | ItemFrame
    | CreditFrame
    | PutFrame
    | SubscribeFrame
    | SubscribedFrame
    | UnsubscribeFrame
    | EventFrame
    | EventCreditFrame
    | GroupCallFrame
    | GroupReadyFrame
    | GroupPayloadFrame
    | HeartbeatFrame
    | HeartbeatReplyFrame
    | GoodbyeFrame
    | RevocationsFrame
)


ConnectionFrame: TypeAlias = HeartbeatFrame | HeartbeatReplyFrame | GoodbyeFrame | RevocationsFrame
CONNECTION_FRAMES: Final = frozenset(get_args(ConnectionFrame))
"""Frames about the connection: they are neither numbered nor sent again."""
URGENT_FRAMES: Final = frozenset({ReadyFrame, GroupReadyFrame, AdmittedFrame, CreditFrame, EventCreditFrame})
"""Frames that others wait for; they go before all others."""


# --------------------------------------------------------------------------------------------------------- frame codec


def _plain(value: Any) -> Any:
    if isinstance(value, str):  # a role id
        return str(value)
    if isinstance(value, float):  # numpy's
        return float(value)
    raise NotImplementedError(type(value).__qualname__)


_encoder = msgspec.msgpack.Encoder(enc_hook=_plain)
_encode: Final = _encoder.encode
_decoder: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)
_facts_decoder = msgspec.msgpack.Decoder(dict[Name, Any])
_SURELY_FINE: Final = (
    frozenset(get_args(Frame)) - {FailedFrame, SubscribeFrame, HeartbeatFrame, HeartbeatReplyFrame} - GROUP_FRAMES
)


def encode_frame(frame: Frame) -> bytes:
    """Return the frame, without its payload, as MessagePack.

    Raises `LimitExceeded` or `Malformed` for a frame that the other side would refuse.
    """
    kind = type(frame)
    if isinstance(frame, CallFrame) and (left_s := frame.remaining_s) is not None and not -FAR_S <= left_s <= FAR_S:
        raise Malformed(f"Call: remaining_s={left_s} is not a finite number of seconds; None means no limit.")
    encoded = _encode(frame)
    # No list and no text can be too long in less than this; most frames take about 60 bytes.
    if len(encoded) > ITEMS_MAX or kind not in _SURELY_FINE:
        _check(frame, encoded)
    return encoded


def decode_frame(encoded: bytes) -> Frame:
    """Return the frame that `encode_frame` made the bytes of, one that is not about the connection.

    Raises `Malformed` or `LimitExceeded` for bytes that are none.
    """
    if len(encoded) > FRAME_BYTES:
        raise LimitExceeded("frame without its payload", len(encoded), FRAME_BYTES)
    try:
        frame = _decoder.decode(encoded)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(f"Invalid frame: {error}.") from None
    if type(frame) in CONNECTION_FRAMES:
        raise Malformed(f"{type(frame).__name__} belongs to a connection, and cannot be relayed.")
    check_free_form(frame)
    return frame


def _check(frame: Frame, encoded: bytes) -> None:
    if len(encoded) > FRAME_BYTES:
        raise LimitExceeded(f"{type(frame).__name__} without its payload", len(encoded), FRAME_BYTES)
    try:
        check_free_form(_decoder.decode(encoded))
    except msgspec.ValidationError as error:
        raise Malformed(f"{type(frame).__name__}: the other side would refuse it: {error}.") from None


def check_free_form(frame: Frame) -> None:
    """Raise `LimitExceeded` where the facts of an error or the values of a filter are nested too deeply."""
    if isinstance(frame, FailedFrame):
        _check_levels(frame.error.facts, FREE_FORM_LEVELS)
    elif isinstance(frame, SubscribeFrame):
        _check_levels(frame.where, FREE_FORM_LEVELS)


def _check_levels(value: Any, levels: int) -> None:
    if not isinstance(value, (dict, list, tuple)):
        return
    if not levels:
        raise LimitExceeded("levels of values in a frame", FREE_FORM_LEVELS + 1, FREE_FORM_LEVELS)
    for inner in value.values() if isinstance(value, dict) else value:
        _check_levels(inner, levels - 1)


# ------------------------------------------------------------------------------------------------------ errors


def fitting_error(type: str, message: str, facts: Mapping[str, Any], traceback: str = "", where: str = "") -> WireError:
    """Return an error that can travel: long texts lose their middle, and facts that cannot travel go."""
    return WireError(
        type=_clipped(type, NAME_CHARS),
        message=_clipped(message, MESSAGE_CHARS),
        facts=_portable(facts),
        traceback=_clipped(traceback, TRACEBACK_CHARS),
        where=_clipped(where, NAME_CHARS),
    )


def _clipped(text: str, limit: int) -> str:
    if not text.isascii():  # half characters, as in odd file names, do not travel
        text = text.encode(errors="backslashreplace").decode()
    if len(text) <= limit:
        return text
    half = (limit - 5) // 2
    return f"{text[:half]} ... {text[-half:]}"


def _portable(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the facts that can travel, as long as there is room for them."""
    kept: dict[str, Any] = {}
    room = FACTS_BYTES
    for name, value in list(facts.items())[:ITEMS_MAX]:
        size = _size_or_none(name, value)
        if size is not None and size <= room:
            kept[name] = value
            room -= size
    return kept


def _size_or_none(name: str, value: Any) -> int | None:
    try:
        encoded = _encoder.encode({name: value})
        _facts_decoder.decode(encoded)
        _check_levels(value, FREE_FORM_LEVELS - 1)
    except TypeError, ValueError, OverflowError, NotImplementedError, RecursionError, Malformed:
        return None
    except msgspec.DecodeError:
        return None
    return len(encoded)
