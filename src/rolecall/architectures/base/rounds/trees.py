"""Trees of aggregators that repair themselves: the children of a head that is lost are adopted by other heads."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

import rolecall as rc
from rolecall.architectures.base.host import is_lost
from rolecall.architectures.base.rounds.selectors import draw_members
from rolecall.architectures.base.tolerance import Tolerant, answered, regroup
from rolecall.core.groups import count_share

Member = TypeVar("Member")

GRACE_S: Final = 60.0
"""Added to a derived deadline, for transfers and aggregation, which the deadline of the clients says nothing about."""
WITHOUT_PRIVACY: Mapping[str, str] = dict.fromkeys(("secure", "privacy"), "a tree has no privacy analysis. Use fedavg")


def derive_deadline(deadline_s: float | None = None, steps: Sequence[int] = ()) -> float | None:
    """Return the deadline for a head, given the clients' deadline and the `steps` of each layer up to the head's."""
    if deadline_s is None:
        return None
    for count in steps:
        deadline_s = 2 * count * deadline_s + GRACE_S
    return deadline_s


def wait_for_heads(deadline_s: Any, steps: Sequence[Any], heads: int | None = None) -> dict[str, rc.ElementSpec]:
    """Return the elements of a role whose children are heads; a `TreeKeeper` also gets the number of all `heads`."""
    deadline = rc.ElementSpec(factory=derive_deadline, options={"deadline_s": deadline_s, "steps": list(steps)})
    return {"head_deadline_s": deadline} | ({} if heads is None else {"head_count": rc.ElementSpec(value=int(heads))})


class _TreeParent(Tolerant):
    head_deadline_s: float | None = rc.element(optional=True)
    """How long a round waits for children that are heads themselves, unless the role has a `deadline_s`."""

    def patient(self, members: rc.Group[Member]) -> rc.Group[Member]:
        if self.deadline_s is None and self.head_deadline_s is not None:
            return members.within(quorum=self.quorum, deadline_s=self.head_deadline_s)
        return super().patient(members)


class HeadReport(msgspec.Struct, frozen=True):
    """The layer of a head (counted from 1), and its own live children."""

    layer: int
    children: list[rc.RoleId]


class TreeHead(_TreeParent):
    """Base class of the inner nodes (heads) of a tree, which can adopt the children of a lost head."""

    smallest_group: int | None = rc.element(optional=True)
    """The fewest children that a head of its layer has in the complete tree; its rule counts the others as failed."""
    _assigned: list[rc.RoleId] | None = None  # no state: it is sent again in each round
    _kept_in_moves = ("_assigned",)
    _given_fraction = 1.0

    @abstractmethod
    def describe_head(self) -> HeadReport:
        """Return the head's layer and its own children, without adopted ones."""

    @rc.service(concurrent=True)
    async def report_children(self) -> HeadReport:
        """Return `describe_head()` immediately, even while the head is training."""
        return self.describe_head()

    @rc.service(concurrent=True)
    async def assign_children(self, children: list[rc.RoleId] | None) -> list[rc.RoleId]:
        """Set the children for the next steps (None restores the head's own), and return those that are alive."""
        self._assigned = children
        return self._list_assigned()

    def with_assigned(self, own: rc.Group[Member]) -> rc.Group[Member]:
        """Return the children to train with."""
        return own if self._assigned is None else regroup(own, self._list_assigned())

    def _sample(self, children: rc.Group[Member], step: int) -> rc.Group[Member]:
        """Return the children that train in a step: a random `fraction` of them, if the head has that option."""
        if (count := count_share(self._given_fraction, len(children))) == len(children):
            return children
        return children.only(draw_members(self.rng("select", step), children.ids, count))

    def _expect_children(self, state: Any, needed: int) -> int:
        """Return the updates of a step without failures; `state.expected` keeps that of the head's own children.

        Children that the head has never had count only as far as its rule needs them, since they may join much later.
        """
        expected: int = max(state.expected, self._last_called)
        if self._assigned is None:
            state.expected = expected
        planned = count_share(self._given_fraction, self.smallest_group) if self.smallest_group else 0
        return max(expected, min(planned, needed))

    def _list_assigned(self) -> list[rc.RoleId]:
        return [child for child in self._assigned or () if not is_lost(self, child)]


class TreeKeeper(_TreeParent):
    """Base class of coordinators that keep every live member of their tree under exactly one head.

    The relationship `heads` names all inner nodes and `leaves` all clients; without them nothing is adopted. No message
    is sent while the tree is complete. Each adoption is logged with the metrics `adopted` and `by`.
    """

    tree_heads: rc.Group[rc.Role] = rc.many("heads", optional=True)
    callable_heads: rc.Group[TreeHead] = rc.many(optional=True)
    """Never configured: it only types the calls, so that a user's head need not be a `TreeHead`."""
    tree_leaves: rc.Group[rc.Role] = rc.many("leaves", optional=True)
    head_count: int | None = rc.element(optional=True)
    """The number of heads in the complete tree. Without it, the heads are asked for their children in round 1."""
    _whole_tree: tuple[Any, ...] | None = None
    """The members when every head last had just its own children."""
    _adopters: Mapping[rc.RoleId, rc.RoleId] = {}

    async def repair_tree(self, round: int) -> None:
        """Before a round, give orphans to living heads, and give them back to a head that has returned."""
        members = (self.tree_heads.ids, self.tree_leaves.ids)
        if round == 1 and self.head_count is not None and len(self.tree_heads) >= self.head_count:
            self._whole_tree = members
        if members == self._whole_tree or not self.tree_heads:
            return
        self._whole_tree = None
        reports = await answered(self, self._reach_heads(self.tree_heads).call(TreeHead.report_children))
        if any(head in self.tree_heads for head in reports.failures):
            return  # that head may still train with its children, which would then count twice
        plan = plan_children(reports, self.tree_leaves)
        changed = {head: children for head, children in plan.items() if children != reports[head].children}
        told = self._reach_heads(plan).call_each(lambda head: TreeHead.assign_children.bind(changed.get(head)))
        accepted = await answered(self, told)
        if not accepted.failures and not changed:
            self._whole_tree = members
        self._log_adoptions(accepted, reports, round)

    def _reach_heads(self, heads: Iterable[rc.RoleId]) -> rc.Group[TreeHead]:
        return regroup(self.callable_heads, heads).within(quorum=0, deadline_s=self.head_deadline_s)

    def _log_adoptions(
        self, assigned: Mapping[rc.RoleId, list[rc.RoleId]], reports: Mapping[rc.RoleId, HeadReport], round: int
    ) -> None:
        adopters: dict[rc.RoleId, rc.RoleId] = {}
        for head, children in assigned.items():
            own = set(reports[head].children)
            adopters |= {child: head for child in children if child not in own}
        for child, head in adopters.items():
            if self._adopters.get(child) != head:
                self.log(round=round, adopted=child, by=head)
                self.logger.info("%s lost its parent, and is adopted by %s from round %d on", child, head, round)
        self._adopters = adopters


def plan_children(
    heads: Mapping[rc.RoleId, HeadReport], leaves: Iterable[rc.RoleId]
) -> dict[rc.RoleId, list[rc.RoleId]]:
    """Return the children of each head: its own, and orphans, each of which goes to the head that has the fewest.

    A child that two heads claim stays with the smaller one. A head without children is taken from its parent.
    """
    plan: dict[rc.RoleId, list[rc.RoleId]] = {}
    unplaced = dict.fromkeys(leaves)
    for layer in sorted({report.layer for report in heads.values()}):
        peers = [head for head, report in heads.items() if report.layer == layer]
        for head in sorted(peers, key=lambda head: len(heads[head].children)):
            plan[head] = [child for child in heads[head].children if child in unplaced]
            for child in plan[head]:
                del unplaced[child]
        for orphan in unplaced:
            plan[min(peers, key=lambda head: len(plan[head]))].append(orphan)
        unplaced = dict.fromkeys(head for head in peers if plan[head])
    return plan
