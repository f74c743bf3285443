"""What the conductor needs from an engine: a way to call the agents of the nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Protocol, TypeVar

from rolecall.core.channels import Unbound
from rolecall.core.ids import RoleId
from rolecall.engines.node.agent import Agent

T = TypeVar("T")


class AgentFailed(Exception):
    """Raised when the agent of a node could not do what it was asked; `error` says why."""

    def __init__(self, node: str, error: Exception) -> None:
        super().__init__(node, error)
        self.node, self.error = node, error


class EveryNode(dict[str, tuple[Any, ...]]):
    """A plan with the same arguments for all open nodes: also for those that a host has opened and not yet reported."""


class Connections(Protocol):
    """The way from the conductor to the agents of nodes, which an engine provides.

    The engine calls `Conductor.joined` when a node is there, and `Conductor.lose` when it has ended or is silent.
    """

    @property
    def timeout_s(self) -> float:
        """How long to wait for the next node to join."""

    def agent(self, node: str) -> Agent:
        """Return the agent of a node, to call its services."""

    def call(
        self,
        channel: Unbound[Agent, ..., T],
        plan: Mapping[str, tuple[Any, ...]],
        failures: dict[str, Exception] | None = None,
        deadline_s: float | None = None,
    ) -> AsyncIterator[tuple[str, T]]:
        """Call a service of some agents side by side; yield each answer as it comes.

        `plan` has the arguments for each node. Errors are added to `failures`; without that, the first is raised as
        `AgentFailed`, and the calls that have not ended are cancelled. `deadline_s` restarts whenever a transfer
        between the conductor and a node that has not answered makes progress.
        """

    async def find_transfer(self, nodes: Iterable[str]) -> float:
        """Return when a transfer between the conductor and any of these nodes last made progress."""

    async def find_delivery(self, node: str) -> float:
        """Return when the transfer of a state or an object to a node last made progress; no other traffic counts."""

    def disconnect(self, node: str, why: str) -> None:
        """Give up a node that is lost, and tell the others."""

    async def prepare(self, nodes: Iterable[str]) -> None:
        """Send nodes the objects that `Agent.deploy` needs there; raises `AgentFailed`."""

    async def bind(self, nodes: Iterable[str], roles: Mapping[str, Iterable[RoleId]]) -> None:
        """Tell nodes on which nodes roles are."""

    async def announce(self, node: str, roles: Iterable[RoleId]) -> None:
        """Tell all nodes of new roles on one; return when they have them."""

    def announce_end(self, role: RoleId, why: str) -> None:
        """Tell all nodes that a role has ended."""

    def close(self) -> None:
        """Tell nodes nothing more of each other: all roles end together."""
