"""Matchmaking: members that are ready for the same step agree on a group, without those that are lost or late.

The first member of the relationship that answers is the leader. The others ask it to join, and it forms the group when
all have asked, or at the deadline. A request waits a short time and is then repeated, so that the leader holds no call
for long and can migrate, and so that a leader that has stopped answering is noticed.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, Literal, TypeVar

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.tolerance import Tolerant

__all__ = ("JoinRequest", "Matchmaker", "Roster")

T = TypeVar("T")
POLL_S: Final = 2.0
"""The longest time for which the leader holds one request."""
PATIENCE: Final = 10
"""For how many deadlines a group waits while fewer than half of its members are ready."""


class JoinRequest(msgspec.Struct, frozen=True):
    """A member's request to join the group for one attempt at a step.

    Attributes:
        among: the members that it expects, or None for all.
        layout: a fingerprint of its tensors. Only members with the same fingerprint are grouped.
        round: the round for which absent members are reported.
        bandwidth: the member's bandwidth, for `divide_work`.
    """

    step: int
    attempt: int
    among: tuple[rc.RoleId, ...] | None
    weight: float
    layout: str
    round: int
    bandwidth: float = 1.0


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
    """Forms a group for each step from the members that are ready in time.

    `deadline_s` starts when half of the expected members are ready, so that one fast member cannot cause the rest to be
    excluded. With None, a group waits for every member that is not lost.
    """

    members: rc.Group[Matchmaker] = rc.many()
    finished_step: int | None = None
    """The last step that this member has completed with a group."""
    bandwidth: float = 1.0
    _silent: tuple[int, set[rc.RoleId]] | None = None  # the leaders that have not answered in a step

    async def ask_to_join(self, request: JoinRequest) -> Verdict:
        """Ask the leader once for a place in a group."""
        return await self._call_leader(request.step, request.among, lambda leader: leader.join_group(request))

    async def share_progress(self, step: int, amount: float) -> float:
        """Publish this member's progress towards a step, and return the total of all members.

        The total becomes infinite once a member has asked to join the step's group, so that all others join too.
        """
        return await self._call_leader(step, None, lambda leader: leader.tally_progress(step, amount))

    async def _call_leader(
        self, step: int, among: Sequence[rc.RoleId] | None, call: Callable[[Matchmaker], Awaitable[T]]
    ) -> T:
        """Call the first member that answers. One that is lost or silent is skipped for the rest of the step."""
        if self._silent is None or self._silent[0] != step:
            self._silent = (step, set())
        silent = self._silent[1]
        while (leader := next(who for who in self._expect(among) if who not in silent)) != self.id:
            try:
                with anyio.fail_after(POLL_S + (self.deadline_s or math.inf)):
                    return await call(self.members[leader])
            except (rc.errors.RoleLost, TimeoutError):
                silent.add(leader)
        return await call(self.members[leader])

    @rc.service(concurrent=True, allow="members")
    async def tally_progress(self, step: int, amount: float) -> float:
        """Note the caller's progress towards a step, and return the total."""
        desk = self._desk
        desk.progress[rc.caller()] = (step, amount)
        if self._is_late(rc.caller(), step) or any(ticket.request.step >= step for ticket in desk.tickets.values()):
            return math.inf
        return sum(done for its_step, done in desk.progress.values() if its_step == step)

    @rc.service(concurrent=True, allow="members")
    async def tell_finished_step(self) -> int | None:
        """Return the last step that this member has completed with a group."""
        return self.finished_step

    @rc.service(concurrent=True, allow="members")
    async def join_group(self, request: JoinRequest) -> Verdict:
        """Return the caller's group, or a verdict that it is too late or must ask again."""
        tickets, caller = self._desk.tickets, rc.caller()
        if caller not in tickets or tickets[caller].request != request:
            tickets[caller] = _Ticket(request, anyio.current_time())
        self._desk.contacted.add(caller)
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
            await self._contact_strangers(request, is_own=caller == self.id)
        return "wait"

    async def _contact_strangers(self, request: JoinRequest, *, is_own: bool) -> None:
        """Call the members that were never heard from: only a node with a link can be found lost.

        A leader that has restarted also learns how far they are. It waits for that only on its own request.
        """
        desk, is_new = self._desk, is_own and self.finished_step is None
        known = {self.id, *desk.finished} if is_new else desk.contacted
        strangers = [who for who in self._expect(request.among) if who not in known]
        desk.contacted.update(strangers)
        if strangers:
            deadline_s = min(POLL_S, (self.deadline_s or math.inf) / 2) if is_new else 0.001
            group = self.members.only(strangers).within(quorum=0, deadline_s=deadline_s, late="ignore")
            steps = await group.call(Matchmaker.tell_finished_step)
            desk.finished.update({who: steps.get(who) for who in strangers if is_new})

    def group_deadline_s(self) -> float | None:
        """Return how long a group waits for late members; the leader decides. By default it is `deadline_s`."""
        return self.deadline_s

    def divide_work(self, requests: Mapping[rc.RoleId, JoinRequest]) -> dict[rc.RoleId, float]:
        """Return each role's fraction of a group's work; the leader decides. By default it is divided equally."""
        return dict.fromkeys(requests, 1 / len(requests))

    @members.on_leave
    async def stop_waiting_for(self, who: rc.RoleId) -> None:
        """Form the groups that were waiting only for this member."""
        self._desk.tickets.pop(who, None)
        self._desk.progress.pop(who, None)
        for caller in self._desk.tickets:
            self._form_group(caller)

    @cached_property
    def _desk(self) -> _Desk:
        return _Desk()

    def _expect(self, among: Sequence[rc.RoleId] | None) -> Sequence[rc.RoleId]:
        members = self.members
        return members.ids if among is None else [who for who in among if who in members]

    def _is_late(self, who: rc.RoleId, step: int) -> bool:
        return self._desk.has_missed(who, step) or (self.finished_step is not None and self.finished_step >= step)

    def _form_group(self, caller: rc.RoleId) -> float:
        """Form the group that a member waits for, if it is complete or due. Return when it is due."""
        desk = self._desk
        if desk.tickets[caller].verdict != "wait":
            return math.inf
        request = desk.tickets[caller].request
        expected = self._expect(request.among)
        # A leader that has restarted remembers nothing, and learns from the others' requests that a step is over.
        is_over = any(desk.tickets[who].request.step > request.step for who in expected if who in desk.tickets)
        is_over |= any(desk.has_finished(who, request.step) for who in expected)
        if is_over or self._is_late(caller, request.step):
            desk.tickets[caller].decide("late")
            return math.inf
        ready = {who: desk.tickets[who] for who in expected if desk.is_waiting(who, request)}
        absent = [who for who in expected if who not in ready and not desk.has_missed(who, request.step)]
        if not ready:
            return math.inf
        due_s = self._find_due_time([ticket.since_s for ticket in ready.values()], len(ready) + len(absent))
        if absent and anyio.current_time() < due_s:
            return due_s
        desk.missed.update(dict.fromkeys(absent, request.step))
        deadline_s = self.group_deadline_s() or 0
        self.leave_out({who: rc.errors.DeadlineExceeded(who, deadline_s) for who in absent}, request.round)
        self._admit(ready, request.round)
        return math.inf

    def _find_due_time(self, arrivals_s: list[float], expected: int) -> float:
        if (deadline_s := self.group_deadline_s()) is None:
            return math.inf
        arrivals_s, half = sorted(arrivals_s), math.ceil(expected / 2)
        latest_s = arrivals_s[0] + PATIENCE * deadline_s
        return latest_s if len(arrivals_s) < half else min(latest_s, arrivals_s[half - 1] + deadline_s)

    def _admit(self, ready: Mapping[rc.RoleId, _Ticket], round: int) -> None:
        """Tell the members their group. Those whose tensors differ from the majority's get a group of their own."""
        by_layout: dict[str, dict[rc.RoleId, JoinRequest]] = {}
        for who, ticket in ready.items():
            by_layout.setdefault(ticket.request.layout, {})[who] = ticket.request
        majority = max(by_layout.values(), key=len)
        for requests in by_layout.values():
            first, request = next(iter(requests.items()))
            weights = {who: each.weight for who, each in requests.items()}
            roster = Roster(f"{first} {request.step} {request.attempt}", weights, self.divide_work(requests))
            for who in requests:
                ready[who].decide(roster)
        expected = f"the names, dtypes and shapes that {next(iter(majority))} has"
        odd = [who for who in ready if who not in majority]
        self.leave_out({who: rc.errors.WrongType(f"the tensors of {who}", expected, "others") for who in odd}, round)


@dataclass
class _Desk:
    """What a leader remembers: for each member at most one request, its last steps, and its progress."""

    tickets: dict[rc.RoleId, _Ticket] = field(default_factory=dict[rc.RoleId, _Ticket])
    missed: dict[rc.RoleId, int] = field(default_factory=dict[rc.RoleId, int])
    progress: dict[rc.RoleId, tuple[int, float]] = field(default_factory=dict[rc.RoleId, tuple[int, float]])
    finished: dict[rc.RoleId, int | None] = field(default_factory=dict[rc.RoleId, int | None])
    contacted: set[rc.RoleId] = field(default_factory=set[rc.RoleId])

    def is_waiting(self, who: rc.RoleId, like: JoinRequest) -> bool:
        ticket = self.tickets.get(who)
        if ticket is None or ticket.verdict != "wait":
            return False
        return ticket.request.step == like.step and ticket.request.among == like.among

    def has_finished(self, who: rc.RoleId, step: int) -> bool:
        finished = self.finished.get(who)
        return finished is not None and finished >= step

    def has_missed(self, who: rc.RoleId, step: int) -> bool:
        return who in self.missed and self.missed[who] >= step
