"""The management services that a private node answers, and the records that it sends. All others are refused.

Whatever is added here needs a row in `docs/deployment/sites.md`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from rolecall.core.disclosure import disclose, withhold_text
from rolecall.core.errors import NotAllowed
from rolecall.core.ids import RoleId
from rolecall.core.records import DeadLetter, Metric, StatusChange
from rolecall.core.trace import TraceBatch
from rolecall.engines.node.reports import ClassesFound, Reported, RoleEnded, RoutineEnded, RoutineWaits
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.invocation import WHY_STOPPED

COMMANDS: Final = frozenset({
    "add_contacts", "alias", "assign", "contacts", "counters", "meet", "open_nodes", "pause", "relate", "resume",
    "roles", "start", "status", "stop", "usage", "waits",
})  # fmt: skip
"""For remote managers. None of these calls another service."""

SERVICES: Final = COMMANDS | {
    # These call another service, which is checked too.
    "answer_in_parts", "call", "call_started", "read",
    # deployment
    "compare_code", "deploy", "describe_code", "expect_data", "hold", "legend", "load_code", "offer_code", "set_up",
    "summarize_tables", "take_arguments",
    # other nodes
    "bind", "dial", "end_holding", "lose_node", "lose_role", "ping", "place", "rebind", "relayed",
    # routines
    "activity", "best_rounds", "continue_counting", "deliver_events", "drain", "end_pauses", "finish", "go_on",
    "hold_at", "routine_times", "start_mains", "summarize_states", "take_result", "verify",
    # recovery; snapshots leave as references
    "end_role", "host_again", "pinned_roles", "restore_roles", "roll_back", "snapshots", "start_again",
}  # fmt: skip
"""For the conductor and other nodes."""

_MOVES: Final = ("move", "prepare_move", "expect_role")


def refuse(node: str, what: str) -> NotAllowed:
    """Return the error for a request that a private node does not serve."""
    text = f"Node {node!r} runs with --private, so it refuses {what}. Ask its operator."
    return disclose(NotAllowed.rebuilt(text, {}))


def require_command(node: str, role: str, channel: str) -> None:
    """Raise `NotAllowed` unless a remote manager may call a channel in the node's name."""
    if role != RoleId.of(node, NATIVE) or channel not in COMMANDS:
        raise _refuse_call(node, role, channel)


def require_service(node: str, channel: str, arguments: Mapping[str, Any]) -> None:
    """Raise `NotAllowed` unless another role may make this call of the node's management role."""
    if channel in ("call", "read"):
        require_command(node, arguments["role"], arguments["channel"])
    elif (called := arguments["name"] if channel == "answer_in_parts" else channel) not in SERVICES:
        raise _refuse_call(node, RoleId.of(node, NATIVE), called)


def _refuse_call(node: str, role: str, channel: str) -> NotAllowed:
    return refuse(node, "to move roles from or to it" if channel in _MOVES else f"remote calls of {role}.{channel}")


def filter_record(record: Reported) -> Reported | None:
    """Return what the conductor may get of a record."""
    match record:
        case Metric() | StatusChange() | RoutineWaits() | ClassesFound() | RoutineEnded():  # errors pass `to_wire`
            return record
        case RoleEnded():
            return replace(record, why=withhold_reason(record.why))
        case DeadLetter(kind="element"):  # an element was not saved, which fails the run
            return replace(record, reason=withhold_reason(record.reason))
        case TraceBatch():
            incidents = [replace(incident, why=withhold_reason(incident.why)) for incident in record.incidents]
            return TraceBatch(spans=record.spans, traffic=record.traffic, sent=record.sent, incidents=incidents)
    return None


def withhold_reason(why: str) -> str:
    """Return what others may read of why a role has ended."""
    return why if why in ("", WHY_STOPPED) else withhold_text(why, is_routine=True)
