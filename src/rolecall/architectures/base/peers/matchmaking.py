"""Matchmaking: members that are ready for the same step agree on a group, without those that are lost or late.

The first member of the relationship that answers is the leader. The others ask it to join, and it forms the group when
all have asked, or at the deadline. A request waits a short time and is then repeated, so that the leader holds no call
for long and can migrate, and so that a leader that has stopped answering is noticed.

A link can break between two members that both still reach the others. Each request therefore names the members that
its sender cannot reach, and the leader excludes one end of each such link. A member with several broken links of its
own refuses to lead, since their other ends follow the next member and the group would split.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, Literal, TypeVar

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.host import is_lost, measure_silence
from rolecall.architectures.base.tolerance import Tolerant, without_waiting
from rolecall.core.channels import Unbound
from rolecall.core.errors import CallerError
from rolecall.core.ids import natural_key

T = TypeVar("T")
POLL_S: Final = 2.0
"""The longest time for which the leader holds one request."""
PATIENCE: Final = 10
"""For how many deadlines a group waits while fewer than half of its members are ready."""
NEAR_S: Final = 0.003
"""A shorter round trip is that of a local network, and gives the leader no advantage worth a timer."""


class JoinRequest(msgspec.Struct, frozen=True):
    """A member's request to join the group for one attempt at a step.

    Attributes:
        among: the members that it expects, or None for all.
        layout: a fingerprint of its tensors. Only members with the same fingerprint are grouped; see `join_layout`.
        round: the round for which absent members are reported.
        bandwidth: the member's bandwidth, for `divide_work`.
        unreachable: the roles that it has lost, or that do not answer it.
    """

    step: int
    attempt: int
    among: tuple[rc.RoleId, ...] | None
    weight: float
    layout: str
    round: int
    bandwidth: float = 1.0
    unreachable: tuple[rc.RoleId, ...] = ()


class MemberStatus(msgspec.Struct, frozen=True):
    """The last step that a member has completed, and whether it is exchanging tensors or waits for another group."""

    finished_step: int | None
    is_held_up: bool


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

    def is_repeated_by(self, request: JoinRequest) -> bool:
        return msgspec.structs.replace(self.request, unreachable=request.unreachable) == request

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
    _joining_step: float = math.inf
    _leader: rc.RoleId | None = None  # the last that it has called
    _is_leader_busy = False  # by its last verdict
    _is_exchanging = False  # also while it fetches the result of a failed attempt
    _round_trip_s = 0.0  # of the last report of progress

    async def ask_to_join(self, request: JoinRequest) -> Verdict:
        """Ask the leader once for a place in a group."""
        request = msgspec.structs.replace(request, unreachable=self._list_unreachable())
        self._joining_step = request.step
        try:
            verdict = await self._call_leader(request.step, request.among, Matchmaker._ask_group, request)
        finally:
            self._joining_step = math.inf
        if verdict == "late" and request.step <= self._desk.refused_step:  # the leader may not reach it, nor report it
            self.leave_out({self.id: rc.errors.RoleLost(self.id, self._desk.broken_links, "none")}, request.round)
        self._is_leader_busy = verdict == "busy"
        return "wait" if verdict == "busy" else verdict

    def _waiting_for_group(self, request: JoinRequest) -> AbstractContextManager[None]:
        """Record repeated requests as one wait. Only the leader knows who is absent, so the others name only it."""

        def list_missing() -> list[rc.RoleId]:
            if self._leader == self.id:
                return [who for who in self._list_absent(request) if who != self.id]
            return [self._leader] if self._leader and self._is_leader_busy else []

        return self.waiting_for(list_missing, request.round, "all-reduce")

    async def share_progress(self, step: int, amount: float) -> float:
        """Publish this member's progress towards a step, and return the total of all members.

        The total becomes infinite once a member has asked to join the step's group, so that all others join too.
        """
        began_s = anyio.current_time()
        total = await self._call_leader(step, None, Matchmaker._time_progress, step, amount, self._round_trip_s)
        self._round_trip_s = anyio.current_time() - began_s
        return total

    async def _call_leader(
        self, step: int, among: Sequence[rc.RoleId] | None, channel: Unbound[Any, ..., T], *args: object
    ) -> T:
        """Call the first member that answers. One that is lost, silent or refuses is skipped for the rest of the step.

        Raises:
            CallerError: every member that this one reaches has several broken links.
        """
        if self._silent is None or self._silent[0] != step:
            self._silent = (step, set())
        silent = self._silent[1]
        while leader := next((who for who in self._expect(among) if who not in silent), None):
            self._leader, returns = leader, self._desk.returns[leader]
            deadline_s = None if leader == self.id or self.deadline_s is None else POLL_S + self.deadline_s
            asked = self.members.only([leader]).within(quorum=0, deadline_s=deadline_s, wait_for_transfers=True)
            replies = await asked.call(channel, *args)
            if leader in replies:
                return replies[leader]
            error = replies.failures[leader]
            is_absent = leader != self.id and isinstance(error, rc.errors.RoleLost | rc.errors.DeadlineExceeded)
            if not is_absent and not isinstance(error, rc.Refused):
                raise error
            if returns == self._desk.returns[leader]:  # else the call has failed with its former life
                silent.add(leader)
        raise CallerError(
            f"{self.id}: no member that it reaches can lead step {step}, and {self._desk.broken_links}. "
            "Repair the links, or run without these nodes."
        )

    @cached_property
    def _suspects(self) -> dict[rc.RoleId, float]:
        """The roles that may be unreachable, each with the time since which it owes an answer."""
        return {}

    def _list_unreachable(self) -> tuple[rc.RoleId, ...]:
        now_s, suspects = anyio.current_time(), self._suspects
        for who, since_s in list(suspects.items()):
            if not is_lost(self, who) and measure_silence(self, who) <= now_s - since_s:
                del suspects[who]
        overdue_s = now_s - (self.deadline_s or math.inf) / 4
        return tuple(who for who, since_s in suspects.items() if since_s <= overdue_s or is_lost(self, who))

    async def _report_lost_role(self, error: rc.errors.RoleLost, round: int) -> None:
        """Report a role that this member has lost, unless only their link is broken and this member is excluded for it.

        Each end takes the other for lost. The later one is excluded, unless the earlier one has several broken links.
        """
        who = rc.RoleId(error.role)
        is_earlier = natural_key(who) < natural_key(self.id)
        lost = [who, *(other for other in self._list_unreachable() if other.home != who.home)]
        alive = await self.find_broken_links(lost) if is_earlier or len(lost) > 1 else []
        if who not in alive or (len(alive) == 1 and not is_earlier):
            self.leave_out({who: error}, round)

    async def find_broken_links(
        self, lost: Sequence[rc.RoleId], among: Sequence[rc.RoleId] | None = None
    ) -> list[rc.RoleId]:
        """Return those of the roles that this member has lost which another member still reaches."""
        # A witness may have to connect first, and a member that is taken for dead too early would split the group.
        deadline_s = self.deadline_s and max(POLL_S, self.deadline_s / 2)
        nodes = {self.id.home, *(who.home for who in lost)}
        witnesses = self.members.only(who for who in self._expect(among) if who.home not in nodes)
        witnesses = witnesses.within(quorum=0, deadline_s=deadline_s and 2 * deadline_s, wait_for_transfers=True)
        replies = await witnesses.call(Matchmaker.list_reachable, list(lost), deadline_s)
        return [who for who in lost if any(who in reached for reached in replies.values())]

    @rc.service(concurrent=True, allow="members")
    async def list_reachable(self, roles: list[rc.RoleId], deadline_s: float | None) -> list[rc.RoleId]:
        """Return the roles that are alive, and on whose node a member answers this one."""
        roles = [who for who in roles if not is_lost(self, who)]
        nodes = {who.home for who in roles}
        asked = self.members.only(member for member in self.members if member.home in nodes)
        asked = asked.within(quorum=0, deadline_s=deadline_s, wait_for_transfers=True)
        answered = {member.home for member in await asked.call(Matchmaker.tell_finished_step)}
        return [who for who in roles if who.home in answered]

    def _list_missing(self) -> list[rc.RoleId]:
        """Return the unreachable roles, including members for which `stop_waiting_for` has yet to run."""
        known, members = self._desk.known, self.members.ids
        known.update(members)
        return sorted(known.difference(members).union(self._list_unreachable()), key=natural_key)

    def _list_unchecked(self, step: int, among: Sequence[rc.RoleId] | None) -> list[rc.RoleId]:
        """Return the members that the leader cannot reach, if they are several and may be alive in this step."""
        lost = [who for who in self._list_missing() if among is None or who in among]
        return lost if len(lost) > 1 and any(self._desk.checked.get(who, -math.inf) < step for who in lost) else []

    async def _require_links(self, step: int, among: tuple[rc.RoleId, ...] | None) -> None:
        """Refuse to lead a step with several broken links. The check can take longer than the caller would wait."""
        desk = self._desk
        if step <= desk.refused_step:  # also once the links work again, since some members follow another by then
            desk.tickets.pop(rc.caller(), None)
            raise rc.Refused(desk.broken_links)
        if not desk.is_checking and self._list_unchecked(step, among):
            await without_waiting(self.members.only([self.id])).call(Matchmaker.check_links, step, among)

    @rc.service(concurrent=True, allow="members")
    async def check_links(self, step: int, among: tuple[rc.RoleId, ...] | None) -> None:
        """Find out whether this member can lead a step, although it cannot reach several others."""
        desk = self._desk
        if desk.is_checking or not (lost := self._list_unchecked(step, among)):
            return
        desk.is_checking = True
        try:
            alive = await self.find_broken_links(lost, among)
        finally:
            desk.is_checking = False
        desk.checked.update({who: max(step, desk.checked.get(who, step)) for who in lost})
        alive = [who for who in self._list_missing() if who in alive]  # a slow one may have answered meanwhile
        if len(alive) > 1:
            desk.refused_step = max(step, desk.refused_step)
            desk.broken_links = f"the links from {self.id.home} to {', '.join(who.home for who in alive)} are broken"
        for caller, ticket in desk.tickets.items():
            self._form_group(caller)
            if ticket.request.step <= desk.refused_step:
                ticket.decided.set()

    @rc.service(concurrent=True, allow="members")
    async def _time_progress(self, step: int, amount: float, round_trip_s: float) -> float:
        if rc.caller() != self.id:
            self._desk.round_trips_s[rc.caller()] = round_trip_s
        return await self.tally_progress(step, amount)

    @rc.service(concurrent=True, allow="members")
    async def tally_progress(self, step: int, amount: float) -> float:
        """Note the caller's progress towards a step, and return the total.

        The leader's own call takes as long as the others' do, or it would contribute more than they can.
        """
        await self._require_links(step, None)
        desk = self._desk
        desk.progress[rc.caller()] = (step, amount)
        if rc.caller() == self.id and (usual_s := statistics.median_low(desk.round_trips_s.values() or [0.0])) > NEAR_S:
            await anyio.sleep(min(POLL_S, usual_s))
        if self._is_late(rc.caller(), step) or any(ticket.request.step >= step for ticket in desk.tickets.values()):
            return math.inf
        return sum(done for its_step, done in desk.progress.values() if its_step == step)

    @rc.service(concurrent=True, allow="members")
    async def tell_finished_step(self) -> int | None:
        """Return the last step that this member has completed with a group."""
        return self.finished_step

    @rc.service(concurrent=True, allow="members")
    async def tell_status(self, step: int) -> MemberStatus:
        """Return why this member has not asked to join the group of a step."""
        # Only an earlier step or an earlier leader counts, so that two groups never wait for each other.
        # A member that leads itself may be alone, as after a restart.
        follows = self._joining_step == step and self._leader != self.id
        is_elsewhere = follows and natural_key(self._leader or self.id) < natural_key(rc.caller())
        return MemberStatus(self.finished_step, self._is_exchanging or self._joining_step < step or is_elsewhere)

    @rc.service(concurrent=True, allow="members")
    async def _ask_group(self, request: JoinRequest) -> Roster | Literal["wait", "late", "busy"]:
        """Return the verdict, with "busy" instead of "wait" while the leader itself is among the absent members."""
        verdict = await self.join_group(request)
        return "busy" if verdict == "wait" and not self._desk.is_waiting(self.id, request) else verdict

    @rc.service(concurrent=True, allow="members")
    async def join_group(self, request: JoinRequest) -> Verdict:
        """Return the caller's group, or a verdict that it is too late or must ask again."""
        tickets, caller = self._desk.tickets, rc.caller()
        if caller not in tickets or tickets[caller].verdict == "wait" or not tickets[caller].is_repeated_by(request):
            await self._require_links(request.step, request.among)
        if caller not in tickets or not tickets[caller].is_repeated_by(request):
            tickets[caller] = _Ticket(request, anyio.current_time())
        ticket = tickets[caller]
        ticket.request = request
        due_s = self._form_group(caller)
        if ticket.verdict == "wait":
            with anyio.move_on_after(min(self._poll_s, due_s - anyio.current_time())):
                await ticket.decided.wait()
        if tickets.get(caller) is ticket:
            self._form_group(caller)
            if ticket.verdict != "wait":
                del tickets[caller]
                return ticket.verdict
            await self._ask_absent(request, is_own=caller == self.id)
        return "wait"

    @property
    def _poll_s(self) -> float:
        """How long the leader holds a request, so that it hears from the absent members before the deadline."""
        return min(POLL_S, (self.deadline_s or math.inf) / 3)

    async def _ask_absent(self, request: JoinRequest, *, is_own: bool) -> None:
        """Ask the members that a group waits for how far they are; only a node with a link can be found lost.

        The answers are collected with the next question. But a leader that has restarted, or that stands in for one
        that it cannot reach, may be waiting for a step that is over. It waits for the answers on its own request.
        """
        desk, now_s = self._desk, anyio.current_time()
        may_be_behind = self.finished_step is None or (self._silent is not None and bool(self._silent[1]))
        waits = is_own and may_be_behind
        absent = [who for who in self._expect(request.among) if not desk.is_waiting(who, request)]
        absent = [who for who in absent if waits or desk.asked_s.get(who, -math.inf) <= now_s - self._poll_s / 2]
        asked_s = dict(desk.asked_s)
        desk.asked_s.update(dict.fromkeys(absent, now_s))
        group = self.members.only(absent).within(quorum=0, deadline_s=self._poll_s, late="keep")
        group = group if waits else without_waiting(group, "keep")
        replies = await group.call(Matchmaker.tell_status, request.step)
        for who, status in {**replies.late, **replies}.items():
            desk.finished[who] = -math.inf if status.finished_step is None else status.finished_step
            if status.is_held_up:
                desk.held_up_s[who] = now_s if who in replies else asked_s.get(who, -math.inf)

    def group_deadline_s(self) -> float | None:
        """Return how long a group waits for late members; the leader decides. By default it is `deadline_s`."""
        return self.deadline_s

    def divide_work(self, requests: Mapping[rc.RoleId, JoinRequest]) -> dict[rc.RoleId, float]:
        """Return each role's fraction of a group's work; the leader decides. By default it is divided equally."""
        return dict.fromkeys(requests, 1 / len(requests))

    @members.on_late_join
    async def accept_as_leader(self, who: rc.RoleId) -> None:
        """Stop skipping a member that has returned; it takes itself for the leader, and would wait alone."""
        self._desk.returns[who] += 1
        if self._silent is not None:
            self._silent[1].discard(who)

    @members.on_leave
    async def stop_waiting_for(self, who: rc.RoleId) -> None:
        """Form the groups that were waiting only for this member."""
        self._suspects[who] = anyio.current_time()
        desk = self._desk
        for known in (desk.tickets, desk.progress, desk.round_trips_s, desk.finished):
            known.pop(who, None)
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

    def _list_absent(self, request: JoinRequest) -> list[rc.RoleId]:
        desk, expected = self._desk, self._expect(request.among)
        return [who for who in expected if not desk.is_waiting(who, request) and not desk.has_missed(who, request.step)]

    def _form_group(self, caller: rc.RoleId) -> float:
        """Form the group that a member waits for, if it is complete or due. Return when it is due."""
        desk = self._desk
        if desk.tickets[caller].verdict != "wait":
            return math.inf
        request = desk.tickets[caller].request
        expected = self._expect(request.among)
        # A leader that has restarted remembers nothing, and learns from the others' requests that a step is over.
        is_over = any(desk.tickets[who].request.step > request.step for who in expected if who in desk.tickets)
        is_over |= any(desk.finished.get(who, -math.inf) >= request.step for who in expected)
        if is_over or self._is_late(caller, request.step):
            desk.tickets[caller].decide("late")
            return math.inf
        ready = {who: desk.tickets[who] for who in expected if desk.is_waiting(who, request)}
        absent = self._list_absent(request)
        if not ready or request.step <= desk.refused_step or self._list_unchecked(request.step, request.among):
            return math.inf
        due_s = self._find_due_time([ticket.since_s for ticket in ready.values()], len(ready) + len(absent))
        deadline_s = self.group_deadline_s() or 0
        # A member is not late while an earlier all-reduce holds it up, as it does on a slow line.
        due_s = max([due_s, *(desk.held_up_s[who] + deadline_s for who in absent if who in desk.held_up_s)])
        if absent and anyio.current_time() < due_s:
            return due_s
        cut_off = _choose_diverged({who: ticket.request for who, ticket in ready.items()})
        cut_off |= choose_cut_off({who: each.request.unreachable for who, each in ready.items() if who not in cut_off})
        desk.missed.update(dict.fromkeys([*absent, *cut_off], request.step))
        if len(ready) == 1 and len(self.members) > 2 and self._silent is not None:
            absent = [who for who in absent if who not in self._silent[1]]  # this member may be the one cut off
        self.leave_out({who: rc.errors.DeadlineExceeded(who, deadline_s) for who in absent}, request.round)
        self.leave_out(cut_off, request.round)
        for who in cut_off:
            ready.pop(who).decide("late")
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
            by_layout.setdefault(_split_layout(ticket.request.layout)[0], {})[who] = ticket.request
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


def choose_cut_off(unreachable: Mapping[rc.RoleId, Collection[rc.RoleId]]) -> dict[rc.RoleId, rc.errors.RoleLost]:
    """Return the members to exclude so that the rest reach each other, given those that each cannot reach.

    The member with the most broken links goes first, and of equal ones the last. Each error names a link.
    """
    ranks = {who: rank for rank, who in enumerate(unreachable)}
    links = {frozenset((who, other)) for who in ranks for other in unreachable[who] if other in ranks and other != who}
    excluded: dict[rc.RoleId, rc.errors.RoleLost] = {}
    while links:
        counts = Counter(who for link in links for who in link)
        worst = max(counts, key=lambda who: (counts[who], ranks[who]))
        other = next(who for who in ranks if frozenset((who, worst)) in links)
        excluded[worst] = rc.errors.RoleLost(worst, f"the link between {other.home} and {worst.home} is broken", "none")
        links -= {frozenset((who, worst)) for who in ranks}
    return excluded


def join_layout(tensors: str, origin: str) -> str:
    """Return a request's `layout` for the fingerprints of the tensors and of the group that has made their model.

    An empty `origin` fits every group. Both share 16 characters, since a longer request would change simulated times.
    """
    return f"{tensors:8.8}/{origin:7.7}"


def _split_layout(layout: str) -> tuple[str, str]:
    tensors, _, origin = layout.partition("/")
    return tensors, origin.strip()


def _choose_diverged(requests: Mapping[rc.RoleId, JoinRequest]) -> dict[rc.RoleId, rc.errors.RoleLost]:
    """Return the members whose model has another origin than most; of equally many, the first member's stays."""
    origins = {who: origin for who, each in requests.items() if (origin := _split_layout(each.layout)[1])}
    kept = statistics.mode(origins.values()) if origins else ""
    why = "its model is from a step of another group"
    return {who: rc.errors.RoleLost(who, why, "none") for who, origin in origins.items() if origin != kept}


@dataclass
class _Desk:
    """What a leader remembers: for each member at most one request, its last steps, and its progress.

    Attributes:
        known: all that have been members.
        checked: for each unreachable member, the last step in which the others were asked whether they reach it.
        refused_step: the last step that it refuses to lead, because of `broken_links`.
    """

    tickets: dict[rc.RoleId, _Ticket] = field(default_factory=dict[rc.RoleId, _Ticket])
    missed: dict[rc.RoleId, int] = field(default_factory=dict[rc.RoleId, int])
    progress: dict[rc.RoleId, tuple[int, float]] = field(default_factory=dict[rc.RoleId, tuple[int, float]])
    finished: dict[rc.RoleId, float] = field(default_factory=dict[rc.RoleId, float])
    round_trips_s: dict[rc.RoleId, float] = field(default_factory=dict[rc.RoleId, float])
    held_up_s: dict[rc.RoleId, float] = field(default_factory=dict[rc.RoleId, float])
    asked_s: dict[rc.RoleId, float] = field(default_factory=dict[rc.RoleId, float])
    known: set[rc.RoleId] = field(default_factory=set[rc.RoleId])
    checked: dict[rc.RoleId, int] = field(default_factory=dict[rc.RoleId, int])
    returns: Counter[rc.RoleId] = field(default_factory=Counter[rc.RoleId])
    is_checking: bool = False
    refused_step: float = -math.inf
    broken_links: str = ""

    def is_waiting(self, who: rc.RoleId, like: JoinRequest) -> bool:
        ticket = self.tickets.get(who)
        if ticket is None or ticket.verdict != "wait":
            return False
        return ticket.request.step == like.step and ticket.request.among == like.among

    def has_missed(self, who: rc.RoleId, step: int) -> bool:
        return who in self.missed and self.missed[who] >= step
