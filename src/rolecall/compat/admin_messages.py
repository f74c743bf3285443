"""The messages of the first release's `admin.proto` that today's lacks, or has with other fields."""

# ruff: noqa: RUF009

from __future__ import annotations

from dataclasses import dataclass

import betterproto as pb
from betterproto import Message


@dataclass(eq=False, repr=False)
class HelloRequest(Message):
    """A request of either release: field 1 was the caller's name, and is now the nonce."""

    name_or_nonce: bytes = pb.bytes_field(1)
    nonce: bytes = pb.bytes_field(2)


@dataclass(eq=False, repr=False)
class HelloReply(Message):
    """The identity of a node; fields 2 to 6 have other meanings today."""

    node: str = pb.string_field(1)
    incarnation: int = pb.uint64_field(2)
    protocol_min: int = pb.uint32_field(3)
    protocol_max: int = pb.uint32_field(4)
    release: str = pb.string_field(5)
    nonce: bytes = pb.bytes_field(7)
    proof: bytes = pb.bytes_field(8)
    nodes: list[str] = pb.string_field(9)
    application: str = pb.string_field(10)


@dataclass(eq=False, repr=False)
class StatusRequest(Message):
    """A node, and a pattern for its roles."""

    roles: str = pb.string_field(1)
    node: str = pb.string_field(2)


@dataclass(eq=False, repr=False)
class RoleStatusMessage(Message):
    """The status of a role."""

    role: str = pb.string_field(1)
    class_path: str = pb.string_field(2)
    status: str = pb.string_field(3)
    detail: str = pb.string_field(4)
    since_s: float = pb.double_field(5)


@dataclass(eq=False, repr=False)
class LinkStatus(Message):
    """The status of a link."""

    peer: str = pb.string_field(1)
    peer_incarnation: int = pb.uint64_field(2)
    address: str = pb.string_field(3)
    connected: bool = pb.bool_field(4)
    sent_bytes: int = pb.uint64_field(5)
    received_bytes: int = pb.uint64_field(6)


@dataclass(eq=False, repr=False)
class Counter(Message):
    """A counter of a node."""

    name: str = pb.string_field(1)
    value: float = pb.double_field(2)


@dataclass(eq=False, repr=False)
class StatusReply(Message):
    """The status of a node."""

    node: str = pb.string_field(1)
    incarnation: int = pb.uint64_field(2)
    up_s: float = pb.double_field(3)
    roles: list[RoleStatusMessage] = pb.message_field(4)
    links: list[LinkStatus] = pb.message_field(5)
    counters: list[Counter] = pb.message_field(6)
    application: str = pb.string_field(7)
    ended: list[RoleStatusMessage] = pb.message_field(8)
    dead_letters: int = pb.uint64_field(9)


@dataclass(eq=False, repr=False)
class CallRequest(Message):
    """Today's request with a deadline."""

    role: str = pb.string_field(1)
    channel: str = pb.string_field(2)
    arguments: str = pb.string_field(3)
    deadline_s: float = pb.double_field(4)


@dataclass(eq=False, repr=False)
class RoleIds(Message):
    """Role ids or patterns; also the reply to Pause, Resume, Deploy and Stop."""

    roles: list[str] = pb.string_field(1)


@dataclass(eq=False, repr=False)
class AssignRequest(Message):
    """A new role, as YAML."""

    node: str = pb.string_field(1)
    name: str = pb.string_field(2)
    role: str = pb.string_field(3)
    relationships: dict[str, RoleIds] = pb.map_field(4, pb.TYPE_STRING, pb.TYPE_MESSAGE)


@dataclass(eq=False, repr=False)
class Text(Message):
    """`AssignReply`, `DeployRequest` and `RolesRequest`, which have one string each."""

    text: str = pb.string_field(1)


@dataclass(eq=False, repr=False)
class RelateRequest(Message):
    """A change of a relationship."""

    of: str = pb.string_field(1)
    relationship: str = pb.string_field(2)
    roles: list[str] = pb.string_field(3)
    how: str = pb.string_field(4)
    alias: str = pb.string_field(5)


@dataclass(eq=False, repr=False)
class StopRequest(Message):
    """A request of either release: field 1 was the roles to stop, and is now the reason."""

    roles_or_reason: str = pb.string_field(1)
    reason: str = pb.string_field(2)
