"""Roles on other hosts that are known by name only, so that a population costs no object for each of its roles."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain

from rolecall.core.errors import NodeLost
from rolecall.core.ids import RoleId
from rolecall.runtime.messaging.directory import NATIVE


class RoleNames:
    """The names of the roles of nodes. `table` may be shared with other hosts of the process, and is never written.

    `bind` makes the binding of a role at its first use. Nodes for which `is_here` holds are skipped.
    """

    __slots__ = ("_is_here", "_later", "_lost", "_table", "awaited", "bind")

    def __init__(
        self, table: Mapping[str, tuple[str, ...]], is_here: Callable[[str], bool], bind: Callable[[RoleId], object]
    ) -> None:
        self._table, self._is_here, self.bind = table, is_here, bind
        self._later: dict[str, tuple[str, ...]] = {}
        """The entries that differ from the table."""
        self._lost: dict[str, str] = {}
        """Why each lost node is lost."""
        self.awaited: set[str] = set()
        """The lost nodes that may return; see `Relinker`."""

    def __contains__(self, role: RoleId) -> bool:
        return self.is_named(role) and role.home not in self._lost

    def is_named(self, role: RoleId) -> bool:
        """Return whether a role is one of these, even if its node is lost."""
        node, _, name = role.partition("/")
        names = self._names(node)
        return names is not None and (name in names or name == NATIVE) and not self._is_here(node)

    def _names(self, node: str) -> tuple[str, ...] | None:
        return self._later[node] if node in self._later else self._table.get(node)

    def ids(self, *, native: bool) -> Iterator[RoleId]:
        """Yield the roles of the nodes that are not lost; native roles only if `native` is set."""
        nodes = chain(self._table, (node for node in self._later if node not in self._table))
        return self.ids_of(
            (node for node in nodes if node not in self._lost and not self._is_here(node)), native=native
        )

    def ids_of(self, nodes: Iterable[str], *, native: bool = True) -> Iterator[RoleId]:
        """Yield the roles of some nodes."""
        for node in nodes:
            if (names := self._names(node)) is not None:
                for name in (NATIVE, *names) if native else names:
                    yield RoleId(f"{node}/{name}")

    def loss(self, role: RoleId) -> NodeLost | None:
        """Return the error for a role whose node is lost, None for any other."""
        why = self._lost.get(role.home)
        return NodeLost(role, why, "none") if why is not None and self.is_named(role) else None

    def lost_ids(self) -> Iterator[RoleId]:
        """Yield the roles of lost nodes, the last to be lost first."""
        return self.ids_of(reversed(self._lost), native=False)

    def add(self, table: Mapping[str, tuple[str, ...]]) -> None:
        """Add or replace the names of some nodes, which are no longer lost."""
        if table is not self._table:
            self._later.update({node: names for node, names in table.items() if names != self._names(node)})
        self.revive([node for node in self._lost if node in table])

    def lose(self, nodes: Iterable[str], why: str) -> list[str]:
        """Mark nodes as lost; return those that are named here and were not lost before."""
        lost = [node for node in nodes if node not in self._lost and self._names(node) is not None]
        self._lost.update(dict.fromkeys(lost, why))
        return lost

    def revive(self, nodes: Iterable[str]) -> None:
        """Undo `lose`."""
        for node in nodes:
            self._lost.pop(node, None)
            self.awaited.discard(node)
