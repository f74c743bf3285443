"""Reconnects to nodes that became unreachable without having ended, as in a network partition or a long pause.

The old session stays lost, with its calls. A new link is made to the same life of the node, and its roles join their
relationships again. A node that the conductor has declared lost, or where nobody listens any more, is not dialled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import anyio

from rolecall.core.errors import RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.role import RESTARTING
from rolecall.runtime.messaging.directory import LocalNode
from rolecall.wire.link.manager import LinkManager
from rolecall.wire.transport.identity import LinkRefused, NodeIdentity, Unreachable

WINDOW_TIMEOUTS: Final = 10
"""For how many heartbeat timeouts a lost node may return, but at least for `LEAST_WINDOW_S`."""
LEAST_WINDOW_S: Final = 60.0
FIRST_PAUSE_S: Final = 0.05
LONGEST_PAUSE_S: Final = 2.0


class _Bindings(Protocol):
    """The roles that a node knows on other nodes."""

    node: LocalNode
    awaited: set[RoleId]

    def bind(self, role: RoleId, home: str, *, listed: bool = True) -> None: ...

    def await_nodes(self, nodes: Sequence[str]) -> None: ...

    def end_awaiting(self, nodes: Sequence[str], *, are_back: bool) -> None: ...


@dataclass
class _LostNode:
    """A host that may return, with its identity if there was a link.

    `roles` has the node of each bound role, and whether patterns matched it. `named` are the nodes known by name.
    """

    identity: NodeIdentity | None
    roles: Mapping[RoleId, tuple[str, bool]]
    named: Sequence[str]
    dialling: anyio.CancelScope


class Relinker:
    """Dials the lost peers of one node until they answer or the time is over.

    It does so if a role of the node has the policy `rerun` or `reassign`, or a true class attribute `reconnects`.
    """

    __slots__ = ("_lost", "_manager", "_network", "_spawn")

    def __init__(
        self,
        network: _Bindings,
        manager: LinkManager,
        spawn: Callable[[Callable[[], Coroutine[Any, Any, None]], str], None],
    ) -> None:
        self._network = network
        self._manager = manager
        self._spawn = spawn
        self._lost: dict[str, _LostNode] = {}

    @staticmethod
    def is_wanted(node: LocalNode) -> bool:
        """Return whether a role of a node can make use of peers that return."""
        instances: list[Any] = list(node.directory)
        return not node.directory.closing and any(
            instance.hosting.on_failure in RESTARTING or getattr(instance.role, "reconnects", False) is True
            for instance in instances
        )

    def begin(
        self, peer: str, identity: NodeIdentity | None, address: str | None,
        roles: Mapping[RoleId, tuple[str, bool]], named: Sequence[str],
    ) -> None:  # fmt: skip
        """Expect a node back whose roles have just been unbound; without an address, it must dial this one."""
        self.cancel(peer)
        lost = self._lost[peer] = _LostNode(identity, roles, named, anyio.CancelScope())
        self._network.awaited.update(roles)
        self._network.await_nodes(named)
        if identity is not None:
            self._manager.unfence(identity)

        async def wait_for_return() -> None:
            window_s = max(LEAST_WINDOW_S, WINDOW_TIMEOUTS * self._manager.heartbeat_timeout_s)
            with lost.dialling, anyio.move_on_after(window_s):
                await (anyio.sleep_forever() if address is None else self._dial(peer, address))
            if self._lost.get(peer) is lost:
                self.cancel(peer)

        self._spawn(wait_for_return, f"reconnect to {peer}")

    async def _dial(self, peer: str, address: str) -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            try:
                await self._manager.dial(address, peer, attempts=1)
            except Unreachable as error:
                if error.is_refused:
                    return
            except LinkRefused as error:
                if error.code != "linked":  # else it has yet to notice that the old session is over
                    return
            except RolecallError:
                return

    def note_link(self, identity: NodeIdentity) -> None:
        """Bind the roles of a node again if this is the life that was lost; those of a new life are announced."""
        lost = self._lost.pop(identity.name, None)
        if lost is None:
            return
        network = self._network
        roles = {role: binding for role, binding in lost.roles.items() if role in network.awaited}
        network.awaited.difference_update(roles)
        lost.dialling.cancel()
        if lost.identity is None or lost.identity.life == identity.life:
            with network.node.directory.bulk():
                network.end_awaiting(lost.named, are_back=True)
                for role, (home, listed) in roles.items():
                    network.bind(role, home, listed=listed)
        else:
            network.end_awaiting(lost.named, are_back=False)

    def cancel(self, peer: str) -> None:
        """Give up on a node; that life of it is refused from now on."""
        if (lost := self._lost.pop(peer, None)) is not None:
            lost.dialling.cancel()
            self._network.awaited.difference_update(lost.roles)
            self._network.end_awaiting(lost.named, are_back=False)
            if lost.identity is not None:
                self._manager.fence(*lost.identity.life, "it was unreachable for too long")
