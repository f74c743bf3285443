"""WAGMA-SGD, wait-avoiding group model averaging (Li, Ben-Nun, Nadiradze et al. 2020).

After each step, a worker averages its model within a group that changes at every step, without waiting for slow
members. The first member to be ready triggers the sum, and members that are not ready contribute their model from the
previous step. Every `tau` steps, all workers wait for a global average.

Let `w'` be the model after the step and S the group size. A worker whose `w'` is in the sum continues with `sum / S`,
and a late one with `(sum + w') / (S + 1)`.

A lost worker ends the run, unless there is a deadline or a failure policy. In that case the workers agree on the
participants before each global average, and form groups from these until the next one.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TypeVar, Unpack

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.allreduce import ButterflyAllReduce
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.useless_options import warn_of_long_period
from rolecall.architectures.base.collectives.all_reduce import AllReduceAggregator
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import GROUPS, NO_CODEC, NO_COMMON_MODEL, assemble_groups
from rolecall.architectures.base.families.peers import TrainingSettings
from rolecall.architectures.base.host import is_lost, is_newcomer, merging, tolerates_losses
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.changing_graphs import present_among
from rolecall.architectures.base.peers.matchmaking import JoinRequest, Matchmaker, Roster
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.tolerance import Tolerant, regroup
from rolecall.core.tensors import Tensors
from rolecall.learn import Update, validate_updates

__all__ = ("Contribution", "GroupAggregator", "GroupMean", "WAGMAWorker", "app", "group_of")

T = TypeVar("T")
_UNTRAINED = -2
"""The step of the model of a worker that has just joined or restarted, which would pull the others back."""


class Contribution(msgspec.Struct, frozen=True):
    """A worker's model after one of its steps (counted from 0); step -1 is the initial model."""

    params: Tensors
    step: int


class GroupMean(msgspec.Struct, frozen=True):
    """The mean of a group's models, and the step that each member's model comes from."""

    params: Tensors
    steps: dict[rc.RoleId, int]


class GroupAggregator(Tolerant):
    """Holds a worker's latest model. The first member of each group averages the group's latest models for all."""

    members: rc.Group[GroupAggregator] = rc.many()

    size: int = rc.option(
        4,
        "the group size; the paper uses about the square root of the number of nodes",
        valid=lambda size: size >= 2 and math.log2(size).is_integer(),
        hint="Give a power of two, at least 2",
    )
    deadline_s: float | None = options.DEADLINE_S
    _formed: list[rc.RoleId] | None = None  # the ids of `all`
    _kept_in_moves = ("_formed",)
    _common_options = ("size",)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.last: Contribution | None = None
        self.all: rc.Group[GroupAggregator] | None = None
        self.means = dict[int, GroupMean]()
        self.fetched = dict[int, int]()
        self.averaging = anyio.Lock()

    def snapshot(self) -> tuple[Contribution | None, dict[int, GroupMean], dict[int, int]]:
        return self.last, self.means, self.fetched

    def restore(self, snapshot: tuple[Contribution | None, dict[int, GroupMean], dict[int, int]]) -> None:
        self.last, self.means, self.fetched = snapshot
        if self.last is not None and is_newcomer(self):
            self.last = Contribution(self.last.params, _UNTRAINED)

    @rc.service
    async def offer(self, mine: Contribution) -> None:
        """Store the worker's latest model."""
        self.last = mine

    @rc.service
    async def regroup(self, nodes: list[str], step: int) -> None:
        """Form the groups after `step` from the members on these nodes; all members must get the same list."""
        members = self.members
        self.all = members.only(who for who in members if who.home in nodes or who == self.id)
        self._formed = list(self.all)
        for abandoned in [earlier for earlier in self.means if earlier < step]:
            del self.means[abandoned], self.fetched[abandoned]

    @rc.service
    async def average(self, step: int) -> GroupMean:
        """Return the mean of the worker's group in a step, without waiting for slow members."""
        self._formed = self._formed or list(self.members)
        members = self.all = self.all or regroup(self.members, self._formed)
        ranks = group_of(members.rank(self.id), step, self.size, len(members))
        return await members.at(ranks[0]).mean(step, [members.ids[rank] for rank in ranks])

    @rc.service(concurrent=True, allow="members")
    async def mean(self, step: int, group: list[rc.RoleId]) -> GroupMean:
        """Return the mean of a group in a step, computed when the first member requests it."""
        async with self.averaging:
            if step not in self.means:
                self.means[step] = await self.averaged(group)
                self.fetched[step] = 0
        self.fetched[step] += 1
        if self.fetched[step] < len(group):
            return self.means[step]
        del self.fetched[step]
        return self.means.pop(step)

    async def averaged(self, group: list[rc.RoleId]) -> GroupMean:
        if tolerates_losses(self):
            members = present_among(self.members, group).within(quorum=1, deadline_s=self.deadline_s)
        else:
            members = regroup(self.members, group)  # a call to one that has left says why it was lost
        given: Mapping[rc.RoleId, Contribution] = await members.call(GroupAggregator.contribute)
        mine = given[self.id].params
        given = {who: one for who, one in given.items() if one.step != _UNTRAINED} or given
        updates = {who: Update(one.params, 1, 0.0) for who, one in given.items()}
        models = await merging(self, mine, validate_updates, updates, mine)
        mean = await merging(self, mine, Tensors.mean, [model.params for model in models.values()])
        return GroupMean(mean, {who: one.step for who, one in given.items()})

    @rc.service(concurrent=True, allow="members")
    async def contribute(self) -> Contribution:
        """Return the worker's latest model, whichever step it comes from."""
        if self.last is None:
            raise rc.errors.LifecycleError(f"{self.id} has no model yet. Call `offer` with one first.")
        return self.last


class WAGMAWorker(Matchmaker, Peer, takes="rounds local_steps batch_size lr test_every tau deadline_s"):
    """Takes a step, then averages with its group's latest models or, every `tau` steps, with all workers.

    Without a deadline or a failure policy, a lost worker fails the application. With one, a worker keeps its own model
    in a round whose average fails.
    """

    on_failure = "fail"
    members: rc.Group[Matchmaker] = rc.many("peer_replicas", optional=True)
    group: GroupAggregator = rc.one()
    aggregator: AllReduceAggregator = rc.one()
    _common_options = ("tau",)

    tau: int = rc.option(10, "the number of rounds between two global averages", minimum=1)

    async def setup(self) -> None:
        await super().setup()
        if self.state.round == 0:
            await self.group.offer(Contribution(self.params, _UNTRAINED if is_newcomer(self) else -1))

    async def main(self) -> None:
        if tolerates_losses(self) and not self.members:
            hint = "Add `peer_replicas: node*/worker` to the relationships of the workers"
            self.logger.warning("it cannot catch up, so the run may hang after a worker restarts. %s", hint)
        await super().main()

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        trained = await self.run_local_steps(params, round)
        await self.group.offer(Contribution(trained, round))
        may_change = bool(self.members) and tolerates_losses(self)
        if (round + 1) % self.tau:
            average = partial(self.group.average, round)
            mean = await (self._tolerate_failure(average, round) if may_change else average())
            return trained if mean is None else await self.merge(trained, mean, round)
        if not may_change:
            return await self.aggregator.reduce(trained, round)
        with self._waiting_for_group(request := JoinRequest(round, 0, None, 1.0, "", round + 1)):
            while (roster := await self.ask_to_join(request)) == "wait":
                pass
        if not isinstance(roster, Roster):  # too late for the global average
            return await self.catch_up(trained, round)
        self.finished_step = round
        nodes = [who.home for who in roster.weights]
        await self.group.regroup(nodes, round)
        among = [rc.RoleId.of(node, self.aggregator.id.name) for node in nodes]
        return await self._tolerate_failure(partial(self.aggregator.reduce, trained, round, among), round) or trained

    async def _tolerate_failure(self, average: Callable[[], Awaitable[T]], round: int) -> T | None:
        deadline_s = None if self.deadline_s is None else 2 * self.deadline_s  # a group's first member waits for one
        try:
            with anyio.fail_after(deadline_s):
                return await average()
        except rc.errors.RoleLost as lost:
            if is_lost(self, rc.RoleId(lost.role)):  # else another worker has lost it, and reports that
                await self._report_lost_role(lost, round + 1)
        except TimeoutError, rc.errors.DeadlineExceeded:
            self.logger.info("keeps its own model in round %d: the average missed the deadline", round + 1)
        return None

    def group_deadline_s(self) -> float | None:
        # Workers do not wait for each other between two global averages, so they drift apart by more than a round.
        return None if self.deadline_s is None else self.tau * self.deadline_s

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(found)
        await self.group.offer(Contribution(self.params, found.round - 1))

    async def merge(self, trained: Tensors, mean: GroupMean, round: int) -> Tensors:
        """Return the mean of the group, adding the worker's model if it was too late to be included."""
        if mean.steps.get(self.group.id) == round:
            return mean.params
        return await merging(self, trained, Tensors.mean, [mean.params, trained], [len(mean.steps), 1])


def group_of(rank: int, step: int, size: int, count: int) -> list[int]:
    """Return the ranks of a member's group in a step: those that differ from `rank` only in certain bits.

    The bits rotate with the step: `log2(size)` of them, starting at `step * log2(size)`. If `count` is not a power of
    two, some groups are smaller.
    """
    bits, width = max(1, (count - 1).bit_length()), size.bit_length() - 1
    free = sum({1 << (step * width + bit) % bits for bit in range(width)})
    return [other for other in range(count) if other & ~free == rank & ~free]


def _assemble(build: Build) -> rc.App:
    if build.is_changed("tau"):
        warn_of_long_period("wagma", build["rounds"], "global average", tau=build["tau"])
    beside = {kind: build.role(kind) for kind in ("group", "aggregator")}
    built = assemble_groups(build, related={kind: {"members": f"node*/{kind}"} for kind in beside}, beside=beside)
    return built if build["deadline_s"] is None else rc.with_policy(built, "continue")


WAGMA = GROUPS.variant(
    "wagma",
    _assemble,
    trainer=WAGMAWorker,
    group=GroupAggregator,
    aggregator=ButterflyAllReduce,
    settings=[TrainingSettings],
    defaults={"rounds": 150, "lr": 0.3},
    refuses=NO_CODEC | NO_COMMON_MODEL,
    on_request=["deadline_s"],
)


@WAGMA.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.WAGMA]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does.

    With `deadline_s`, the run also continues without lost workers; a global average waits `tau` times as long.
    """
    return WAGMA.build(model, data, given)
