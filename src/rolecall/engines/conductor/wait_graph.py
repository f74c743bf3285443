"""Who waits for whom in a run, and which of those waits lead to no progress."""

from __future__ import annotations

from collections.abc import Collection
from math import inf

from msgspec.structs import replace

from rolecall.core.ids import RoleId
from rolecall.engines.node.activity import NodeActivity
from rolecall.runtime.hosting.waits import RoleWait, name_call


class WaitGraph:
    """The waits of all nodes at one moment, between pieces of work: routines, and calls named by `name_call`.

    Attributes:
        waiting: what each piece of work is waiting for.
        advancing: those that have passed a safe point within `limit_s`.
        served: those whose waits all lead to one that advances.
        calling: those that wait for other roles, except for the result of another routine.
        handling: the roles that handle a call, and whether each is occupied with more than waiting for messages.
    """

    def __init__(self, found: Collection[NodeActivity], limit_s: float) -> None:
        self.waiting = {work: kind for each in found for work, kind in each.waiting.items()}
        self.handling = {role: does for each in found for role, does in each.handling.items()}
        self._idle_s = {work: seconds for each in found for work, seconds in each.idle_s.items()}
        self._calls = {role: calls for each in found for role, calls in each.calls.items()}
        self.advancing = {work for work, seconds in self._idle_s.items() if seconds < limit_s}
        self.served: set[str] = set()
        waits = [wait for each in found for wait in each.waits]
        adopted = [replace(wait, work=call) for wait in waits for call in self._list_adopting(wait)]
        self.waiting |= {wait.work: wait.kind for wait in adopted}
        members = [(wait, who) for wait in (*waits, *adopted) for who in wait.members]
        busy = set(map(find_role, self.advancing))
        while True:
            fine = self.advancing | self.served
            serving = {role for role, calls in self._calls.items() if not fine.isdisjoint(calls)}
            relaying = set(map(find_role, self.served))
            stalled = [(wait, who) for wait, who in members if not self._goes_on(wait, who, fine, serving, relaying)]
            served = {wait.work for wait, _ in members} & self.waiting.keys() - {wait.work for wait, _ in stalled}
            if served == self.served:
                break
            self.served = served
        # A single call may be waiting for the result of a routine that advances, or be a long poll in the background.
        self._stalled = [
            (wait, who)
            for wait, who in stalled
            if wait.kind != "call" or (who not in busy and wait.work in self.waiting) or self._has_begun(wait, who)
        ]
        self.calling = self.served | {wait.work for wait, _ in self._stalled}

    def _list_adopting(self, wait: RoleWait) -> list[str]:
        """Return the calls that may await a background task of their role, for which its creator does not wait."""
        calls = self._calls.get(wait.role, {})
        if wait.work in self.waiting or wait.work in calls:
            return []
        return [call for call in calls if " " in call and call not in self.waiting]  # a start call names no caller

    def _has_begun(self, wait: RoleWait, who: RoleId) -> bool:
        """Return whether the awaited call has passed a safe point, and so is expected to pass more."""
        return any(self._idle_s.get(call, inf) <= wait.waited_s for call in _list_calls(wait, who))

    def _goes_on(
        self, wait: RoleWait, who: RoleId, fine: set[str], serving: set[RoleId], relaying: set[RoleId]
    ) -> bool:
        if not (calls := _list_calls(wait, who)):  # an exchange between routines
            return who in relaying
        if not fine.isdisjoint(calls):
            return True
        awaits_turn = all(self._calls.get(who, {}).get(call, True) for call in calls) and not self._has_begun(wait, who)
        return awaits_turn and who in serving and self.waiting.keys().isdisjoint(calls)

    def follow(self, first: RoleId, least_s: float) -> list[RoleId]:
        """Return the roles on living nodes at the ends of a role's stalled waits, of those that last `least_s`."""
        awaited: dict[RoleId, list[RoleId]] = {}
        for wait, who in self._stalled:
            if wait.waited_s >= least_s:
                awaited.setdefault(wait.role, []).extend([who] if wait.members[who] == "alive" else [])
        reached, todo = {first}, [first]
        while todo:
            new = set(awaited.get(todo.pop(), ())) - reached
            reached |= new
            todo += new
        return sorted(reached - awaited.keys() - {first})


def find_role(work: str) -> RoleId:
    """Return the role of a routine or of a call."""
    return RoleId(work.partition(" ")[0].rpartition(".")[0])


def _list_calls(wait: RoleWait, who: RoleId) -> list[str]:
    return [name_call(f"{who}.{channel}", wait.role) for channel in wait.channels]
