"""Matchmaking: members that are ready for the same step agree on a group, without those that are lost or late.

The first member of the relationship that answers is the leader. The others ask it to join, and it forms the group when
all have asked, or at the deadline. A request waits a short time and is then repeated, so that the leader holds no call
for long and can migrate, and so that a leader that has stopped answering is noticed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.tolerance import Tolerant

__all__ = ("JoinRequest", "Matchmaker", "Roster")

POLL_S: Final = 2.0
"""The longest time for which the leader holds one request."""
PATIENCE: Final = 10
"""For how many deadlines a group waits while fewer than half of its members are ready."""


class JoinRequest(msgspec.Struct, frozen=True):
    """A member is ready for an attempt at a step.

    Attributes:
        among: the members that it expects, or None for all.
        layout: a fingerprint of what it brings. Only members with the same one are grouped.
        round: the round under which absent members are reported.
    """

    step: int
    attempt: int
    among: tuple[rc.RoleId, ...] | None
    weight: float
    layout: str
    round: int


class Roster(msgspec.Struct, frozen=True):
    """A group that has formed: its name, each member's weight, and the fraction of the work that each role does."""

    name: str
    weights: dict[rc.RoleId, float]
    fractions: dict[rc.RoleId, float]


Verdict = Roster | Literal["wait", "late"]


@dataclass
class _Ticket:
    """A request at the leader, from its first arrival until the member has collected the verdict."""

    request: JoinRequest
    since_s: float
    verdict: Verdict = "wait"
    decided: anyio.Event = field(default_factory=anyio.Event)

    def decide(self, verdict: Verdict) -> None:
        self.verdict = verdict
        self.decided.set()


class Matchmaker(Tolerant):
    """Forms a group for each step, of the members that are ready in time.

    `deadline_s` counts from when half of the expected members are ready, so that one fast member does not leave the
    rest behind. With None, a group waits for every member that is not lost.
    """

    members: rc.Group[Matchmaker] = rc.many()
    finished_step: int | None = None
    """The last step that this member has completed with a group."""
    _leading: _Desk | None = None

    async def ask_leader(self, request: JoinRequest, silent: set[rc.RoleId]) -> Verdict:
        """Ask once to join a group. A leader that is lost or does not answer is added to `silent`, and skipped."""
        leader = next(who for who in self._expect(request) if who not in silent)
        try:
            with anyio.fail_after(None if leader == self.id else POLL_S + (self.deadline_s or math.inf)):
                return await self.members[leader].join_group(request)
        except (rc.errors.RoleLost, TimeoutError):
            if leader == self.id:
                raise
            silent.add(leader)
            return "wait"

    @rc.service(concurrent=True, allow="members")
    async def join_group(self, request: JoinRequest) -> Verdict:
        """Return the caller's group, or say that it is too late or has to ask again."""
        tickets, caller = self._desk.tickets, rc.caller()
        if caller not in tickets or tickets[caller].request != request:
            tickets[caller] = _Ticket(request, anyio.current_time())
        ticket = tickets[caller]
        due_s = self._form_group(caller)
        if ticket.verdict == "wait":
            with anyio.move_on_after(min(POLL_S, due_s - anyio.current_time())):
                await ticket.decided.wait()
        if tickets.get(caller) is ticket:
            self._form_group(caller)
            if ticket.verdict != "wait":
                del tickets[caller]
        return ticket.verdict

    def divide_work(self, weights: Mapping[rc.RoleId, float]) -> dict[rc.RoleId, float]:
        """Return the fraction of a group's work that each role does; the leader decides. By default all do the same."""
        return dict.fromkeys(weights, 1 / len(weights))

    @members.on_leave
    async def stop_waiting_for(self, who: rc.RoleId) -> None:
        """Form the groups that lacked only this member."""
        self._desk.tickets.pop(who, None)
        for caller in self._desk.tickets:
            self._form_group(caller)

    @property
    def _desk(self) -> _Desk:
        if self._leading is None:
            self._leading = _Desk()
        return self._leading

    def _expect(self, request: JoinRequest) -> Sequence[rc.RoleId]:
        members = self.members
        return members.ids if request.among is None else [who for who in request.among if who in members]

    def _form_group(self, caller: rc.RoleId) -> float:
        """Form the group that a member waits for, if it is complete or due. Return when it is due."""
        desk = self._desk
        if desk.tickets[caller].verdict != "wait":
            return math.inf
        request = desk.tickets[caller].request
        if any(step is not None and step >= request.step for step in (desk.missed.get(caller), self.finished_step)):
            desk.tickets[caller].decide("late")
            return math.inf
        expected = self._expect(request)
        ready = {who: desk.tickets[who] for who in expected if desk.is_waiting(who, request)}
        absent = [who for who in expected if who not in ready and not desk.has_missed(who, request.step)]
        if not ready:
            return math.inf
        due_s = self._find_due_time([ticket.since_s for ticket in ready.values()], len(ready) + len(absent))
        if absent and anyio.current_time() < due_s:
            return due_s
        desk.missed.update(dict.fromkeys(absent, request.step))
        self.leave_out({who: rc.errors.DeadlineExceeded(who, self.deadline_s or 0) for who in absent}, request.round)
        self._admit(ready, request.round)
        return math.inf

    def _find_due_time(self, arrivals_s: list[float], expected: int) -> float:
        if self.deadline_s is None:
            return math.inf
        arrivals_s, half = sorted(arrivals_s), math.ceil(expected / 2)
        latest_s = arrivals_s[0] + PATIENCE * self.deadline_s
        return latest_s if len(arrivals_s) < half else min(latest_s, arrivals_s[half - 1] + self.deadline_s)

    def _admit(self, ready: Mapping[rc.RoleId, _Ticket], round: int) -> None:
        """Tell the members their group. Those whose tensors differ from the majority's get a group of their own."""
        by_layout: dict[str, dict[rc.RoleId, float]] = {}
        for who, ticket in ready.items():
            by_layout.setdefault(ticket.request.layout, {})[who] = ticket.request.weight
        majority = max(by_layout.values(), key=len)
        for weights in by_layout.values():
            first = next(iter(weights))
            request = ready[first].request
            roster = Roster(f"{first} {request.step} {request.attempt}", weights, self.divide_work(weights))
            for who in weights:
                ready[who].decide(roster)
        expected = f"the names, dtypes and shapes that {next(iter(majority))} has"
        odd = [who for who in ready if who not in majority]
        self.leave_out({who: rc.errors.WrongType(f"the tensors of {who}", expected, "others") for who in odd}, round)


@dataclass
class _Desk:
    """What a leader remembers: for each member at most one request, and the last step that it has missed."""

    tickets: dict[rc.RoleId, _Ticket] = field(default_factory=dict[rc.RoleId, _Ticket])
    missed: dict[rc.RoleId, int] = field(default_factory=dict[rc.RoleId, int])

    def is_waiting(self, who: rc.RoleId, like: JoinRequest) -> bool:
        ticket = self.tickets.get(who)
        if ticket is None or ticket.verdict != "wait":
            return False
        return ticket.request.step == like.step and ticket.request.among == like.among

    def has_missed(self, who: rc.RoleId, step: int) -> bool:
        return who in self.missed and self.missed[who] >= step
