"""Peers that exchange with their neighbours in a graph."""

from __future__ import annotations

from contextlib import suppress

import rolecall as rc
from rolecall.architectures.base.replicas import Peer


class GraphPeer(Peer):
    """A peer with `neighbours`, which may be lost and return.

    A neighbour that returns is at another round than this peer. The two agree on the first round that neither has
    begun, and exchange again from then on; until then, the one that is behind trains without the other.
    """

    neighbours: rc.Group[GraphPeer] = rc.many()
    _known: set[rc.RoleId] | None = None  # the neighbours that have been there since the first round of this run

    async def neighbours_in(self, round: int) -> rc.Group[GraphPeer]:
        """Return the neighbours to exchange with in a round, from 0, without those that are lost."""
        group = self.neighbours.others
        if self._known is None:
            self._known = set(group)
        return self._in_step(group, round)

    def is_in_step(self, who: rc.RoleId, round: int) -> bool:
        return round >= self.state.rejoined.get(who, 0)

    def may_have_late_messages(self) -> bool:
        return super().may_have_late_messages() or bool(self.state.rejoined)

    @neighbours.on_leave
    async def forget_neighbour(self, who: rc.RoleId) -> None:
        if self._known is not None:
            self._known.discard(who)

    @neighbours.on_join
    async def greet_neighbour(self, who: rc.RoleId) -> None:
        if self._known is None or who in self._known or who == self.id:
            return
        self._known.add(who)
        with suppress(rc.errors.RolecallError):  # it is lost again
            self._rejoin(who, await self.neighbours[who].agree_on_round(self._next_round))

    @rc.service(concurrent=True)
    async def agree_on_round(self, earliest: int) -> int:
        """Return the round from which this peer exchanges with the caller again."""
        first = max(earliest, self._next_round)
        self._rejoin(rc.caller(), first)
        return first

    @property
    def _next_round(self) -> int:
        return max(self.state.round, self._sent_round + 1)

    def _rejoin(self, who: rc.RoleId, round: int) -> None:
        self.state.rejoined[who] = max(round, self.state.rejoined.get(who, 0))
        if self._wait is not None:
            self._wait.cancel()  # it may be for a message that will not come
