"""Synchronous SGD without a server: all-reduce sums the gradients, so that every worker takes the same step.

The step is `x <- x - lr * (1/n) sum_i g_i(x)`, or that of the model's optimizer on the mean gradient. The three kinds
of all-reduce differ in their communication pattern.

A lost worker ends the run, unless there is a deadline or a failure policy. In that case the coordinator re-forms the
group: it aborts the step, workers that are behind or were excluded download the newest model, and the remaining workers
repeat the step. Workers that return or join late are added in the same way.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar, Literal, Unpack

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures import keywords
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.collectives.all_reduce import AllReduceAggregator, Vector
from rolecall.architectures.base.collectives.elastic import ATTEMPTS
from rolecall.architectures.base.collectives.gradients import join_buffers, step_along
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import GROUPS, NO_CODEC, NO_LOCAL_STEPS, OuterOptimizer, connect_groups
from rolecall.architectures.base.families.peers import finish_peers
from rolecall.architectures.base.host import may_return, merging, tolerates_losses
from rolecall.architectures.base.peers.catching_up import RejoiningReplica, wait_for_majority, wait_for_restarts
from rolecall.architectures.base.peers.matchmaking import PATIENCE, choose_cut_off
from rolecall.architectures.base.tolerance import Tolerant, has_own_hook, overrides, without_waiting
from rolecall.architectures.base.training.local import copy_states, restore_states
from rolecall.architectures.base.training.model_needs import GRADIENTS, ModelNeed
from rolecall.core.errors import summary_of
from rolecall.core.groups import Late
from rolecall.core.notices import warn_once
from rolecall.core.options import Configurable, with_default
from rolecall.learn import lr_at

__all__ = (
    "AllReduceWorker",
    "ButterflyAllReduce",
    "CoordinatorState",
    "RingAllReduce",
    "StepCoordinator",
    "StepProgress",
    "StopsWithWorkers",
    "TreeAllReduce",
    "app",
)


class RingAllReduce(AllReduceAggregator):
    """Sums chunks by passing them around a ring (Patarasuk and Yuan 2009; Horovod, Sergeev and Del Balso 2018).

    The vector is split into one chunk per member. The chunks are summed in n - 1 hops (reduce-scatter), and the sums
    are distributed in n - 1 more (all-gather). Each member sends `2 (n - 1) / n` times the vector.
    """

    async def total(self, vector: Vector, step: int) -> Vector:
        return await merging(self, vector, np.concatenate, await self._pass_round(vector, step))

    async def _total_in_chunks(self, vector: Vector, step: int) -> list[Vector]:
        if overrides(self, RingAllReduce, ["total"]):
            return await super()._total_in_chunks(vector, step)
        return await self._pass_round(vector, step)

    async def _pass_round(self, vector: Vector, step: int) -> list[Vector]:
        n, rank = len(self.ring), self.rank
        chunks = np.array_split(vector, n)
        for hop in range(2 * (n - 1)):
            await self.send(rank + 1, step, hop, chunks[(rank - hop) % n], vector)
            got = await self.receive(rank - 1, step, hop, vector)
            at = (rank - hop - 1) % n
            chunks[at] = await self.added(chunks[at], got) if hop < n - 1 else got
        return chunks


_FOLD, _UNFOLD = -1, -2  # hops before and after those of the butterfly


class ButterflyAllReduce(AllReduceAggregator):
    """Sums by recursive halving, then recursive doubling (Thakur, Rabenseifner and Gropp 2005).

    In log2(n) hops, pairs of members exchange and add halves of their parts; in log2(n) more, they exchange the sums.
    Each member sends `2 (n - 1) / n` times the vector. If n is not a power of two, the extra members first send their
    vectors to other members, and receive the sum at the end.
    """

    async def total(self, vector: Vector, step: int) -> Vector:
        full, rank = 1 << (len(self.ring).bit_length() - 1), self.rank
        if rank >= full:
            await self.send(rank - full, step, _FOLD, vector, vector)
            return await self.receive(rank - full, step, _UNFOLD, vector)
        folded = rank + full < len(self.ring)
        if folded:
            vector = await self.added(vector, await self.receive(rank + full, step, _FOLD, vector))
        result = await self.butterfly(vector, step, full)
        if folded:
            await self.send(rank + full, step, _UNFOLD, result, vector)
        return result

    async def butterfly(self, vector: Vector, step: int, full: int) -> Vector:
        """Return the sum over the first `full` members, a power of two."""
        result, mine, trail = vector.copy(), slice(0, vector.size), list[tuple[int, slice, slice]]()
        for hop in range(full.bit_length() - 1):
            partner, middle = self.rank ^ (full >> (hop + 1)), (mine.start + mine.stop) // 2
            mine, other = slice(mine.start, middle), slice(middle, mine.stop)
            if partner < self.rank:
                mine, other = other, mine
            await self.send(partner, step, hop, result[other].copy(), vector)
            result[mine] = await self.added(result[mine], await self.receive(partner, step, hop, vector))
            trail.append((partner, mine, other))
        for hop, (partner, mine, other) in enumerate(reversed(trail), len(trail)):
            await self.send(partner, step, hop, result[mine].copy(), vector)
            result[other] = await self.receive(partner, step, hop, vector)
        return result


_UP, _DOWN = 0, 1


class TreeAllReduce(AllReduceAggregator):
    """Reduces up a binary tree, and broadcasts the total back down.

    This takes 2 log2(n) hops of the whole vector, which suits small vectors, where latency matters more than bandwidth.
    """

    async def total(self, vector: Vector, step: int) -> Vector:
        rank, result = self.rank, vector
        below = [child for child in (2 * rank + 1, 2 * rank + 2) if child < len(self.ring)]
        for child in below:
            result = await self.added(result, await self.receive(child, step, _UP, vector))
        if rank > 0:
            await self.send((rank - 1) // 2, step, _UP, result, vector)
            result = await self.receive((rank - 1) // 2, step, _DOWN, vector)
        for child in below:
            await self.send(child, step, _DOWN, result, vector)
        return result


class StepProgress(msgspec.Struct, frozen=True):
    """A worker's progress, as it reports it to the coordinator.

    Attributes:
        has_gradient: whether it has computed the gradient of the current step.
        tolerates_losses: whether its deadline or failure policy lets the run continue without lost workers.
    """

    round: int
    has_gradient: bool
    formation: int
    aggregator: rc.RoleId
    tolerates_losses: bool


class AllReduceWorker(RejoiningReplica):
    """Holds a model replica that is bitwise identical on all workers, and takes one synchronous step per call."""

    on_failure = "fail"
    shares_optimizer = True
    _mirrored_options = ("rounds",)
    _common_options = ("lr",)
    transform_stages: ClassVar = ("on_client", "on_result")
    aggregator: AllReduceAggregator = rc.one()
    _formation = 0
    """The last formation that the worker has joined with the group's model."""
    _kept_in_snapshots = ("_formation",)
    _partners: Collection[rc.RoleId] | None = None  # empty between `abort_step` and `join_formation`
    _attempt: anyio.CancelScope | None = None
    _gradient_round: int | None = None
    _before_step: tuple[int, dict[str, Any]] = (-1, {})  # the last step that it has begun, and the user's state then

    def _list_model_needs(self) -> list[ModelNeed]:
        return [GRADIENTS]

    async def setup(self) -> None:
        await super().setup()
        if self.local_steps != 1 and not has_own_hook(type(self), "step", "gradient"):
            warn_once(f"allreduce: local_steps={self.local_steps} has no effect, since a round is one step. Use prsgd.")

    @rc.task
    async def step(self, round: int) -> None:
        if self._partners is not None and round < self.state.round:
            return  # an earlier call, which had to wait, has made this step
        if self._partners is not None and (round > self.state.round or not self._partners):
            raise rc.Refused(f"it is not ready for step {round}")
        is_behind = round > self.state.round and self._before_step[0] < 0  # added at a resume, or saved while absent
        for source in self.peer_replicas.others if is_behind else ():
            await self.download_model(source)
            self.state.round = self.model_round
            if self.state.round >= round:  # else the source is behind too
                break
        if self._before_step[0] == round:  # only now is it certain that the aborted attempt has not counted
            restore_states(self, self._before_step[1])
        self._before_step, stepped = (round, copy_states(self, "transform_state", "objective_state")), None
        with anyio.CancelScope() as attempt:
            self._attempt = attempt
            mine = await self.gradient(self.params, round)
            self._gradient_round = round
            has_buffers = mine.buffers or any(entry.part != "trained" for entry in self.params.spec)
            values = await merging(self, mine.values, join_buffers, self.params, mine) if has_buffers else mine.values
            mean = await self.aggregator.reduce(values, round)
            found = await step_along(self, self.params, mean, lr_at(self.lr, round + 1))
            if not attempt.cancel_called:  # else the coordinator has been told that this step was not made
                stepped, self.state.memory = found
        if stepped is None:
            raise rc.Refused(f"step {round} was aborted")
        await self.finish_round(stepped)

    @rc.service(concurrent=True)
    async def tell_progress(self) -> StepProgress:
        """Return the worker's progress."""
        round = self.state.round
        has_gradient = self._gradient_round == round
        return StepProgress(round, has_gradient, self._formation, self.aggregator.id, tolerates_losses(self))

    @rc.service(concurrent=True)
    async def abort_step(self) -> StepProgress:
        """Abort the current step, refuse further steps until `join_formation`, and return the worker's progress."""
        self._partners = ()
        if self._attempt is not None:
            self._attempt.cancel()
        return await self.tell_progress()

    @rc.service(concurrent=True)
    async def tell_unreachable(self, deadline_s: float | None) -> list[str]:
        """Return the nodes of the members that the worker's aggregator cannot reach."""
        return [who.home for who in await self.aggregator.find_unreachable(deadline_s)]

    @rc.service(concurrent=True)
    async def join_formation(
        self, formation: int, aggregators: dict[rc.RoleId, rc.RoleId], round: int, source: rc.RoleId
    ) -> None:
        """Join a re-formed group at step `round`, downloading the model from `source` if it is behind or was away.

        `aggregators` maps each worker of the group to its aggregator.
        """
        self._gradient_round = None
        # While it was excluded, it may have finished a step with the old group's sum, which the others then repeated.
        may_differ = round > 0 and self._formation < formation - 1 and source != self.id
        if (self.state.round < round or may_differ) and await self.download_model(source) is None:
            raise rc.Refused(f"it could not download the model of {source}")
        self._formation = max(formation, self._formation)
        if self.state.round < round:
            self.state.round = round
            if round >= self.rounds:  # no earlier test, for which all others would wait
                await self.report_round(round, self.params)
        await self.aggregator.reform(list(aggregators.values()), formation)
        self._partners = aggregators.keys()

    def trains_with(self, who: rc.RoleId) -> bool:
        return not self._partners or who in self._partners

    @rc.service
    async def last_round(self) -> int:
        """Return the round after which the worker ends; early stopping lowers it."""
        return self.rounds


class CoordinatorState(msgspec.Struct):
    """The number of completed steps."""

    round: int = 0


class StepCoordinator(Tolerant):
    """Calls all workers for each step; their gradients do not pass through it.

    A worker that fails or misses the deadline is excluded for one round; the exclusion doubles each time.
    """

    workers: rc.Group[AllReduceWorker] = rc.many()
    state = rc.State(CoordinatorState)

    rounds: int = with_default(options.ROUNDS, 100)
    deadline_s: float | None = options.DEADLINE_S

    _members_before_move: list[rc.RoleId] | None = None
    _kept_in_moves = ("_members_before_move",)

    @classmethod
    def _counts_rounds(cls, task: str) -> bool:
        return task == "run" and not has_own_hook(cls, "run")

    @cached_property
    def _formation(self) -> _Formation:
        if not tolerates_losses(self) and (before := self._members_before_move):
            return _Formation(self.workers.only(who for who in self.workers if who in before), False, is_settled=True)
        return _Formation(self.workers, may_change=tolerates_losses(self))

    def _pack_for_move(self) -> dict[str, Any]:
        formation = self._formation
        is_fixed = formation.is_settled and not formation.may_change
        return vars(self) | {"_members_before_move": list(formation.members) if is_fixed else None}

    @rc.task(resumable=True)
    async def run(self) -> None:
        formation = self._formation
        if formation.may_change or not formation.is_settled:
            formation.members = self.workers
        if formation.may_change:  # after a restart, the workers may be in other rounds than this role
            await self._reform()
        while self.state.round < await self.count_rounds():
            await self.safe_point()
            round = self.state.round
            while self.state.round <= round:  # checkpoints count each safe point as a round
                if not formation.is_outdated(self.state.round):
                    await self._try_step()
                if formation.is_outdated(self.state.round):
                    await self._reform()
        if formation.excluded_until:  # so that they end with the model too
            formation.excluded_until.clear()
            await self._reform()

    async def count_rounds(self) -> int:
        """Return the number of rounds in the run; called before each round."""
        return self.rounds

    @workers.on_leave
    async def note_lost_worker(self, who: rc.RoleId) -> None:
        self._formation.lost.add(who)
        self._formation.has_changed = True

    @workers.on_late_join
    async def note_new_worker(self, who: rc.RoleId) -> None:
        formation = self._formation
        formation.lost.discard(who)
        formation.excluded_until.pop(who, None)
        formation.has_changed = True
        if not (formation.may_change or formation.is_settled):  # a first sum may be waiting for the newcomer
            formation.is_aborted = True
            await without_waiting(formation.members).call(AllReduceWorker.abort_step)

    async def _try_step(self) -> None:
        formation = self._formation
        # Where the run continues, a worker that has made the step must not be cancelled in its test.
        late: Late = "ignore" if formation.may_change or not formation.is_settled else "cancel"
        members = formation.members.within(quorum=1.0, deadline_s=self.deadline_s, late=late)
        try:
            await members.call(AllReduceWorker.step, self.state.round)
        except rc.errors.QuorumMissed as missed:
            if formation.is_aborted:
                return
            if not formation.may_change:
                progress = await self._ask_progress()
                formation.may_change = bool(progress) and all(one.tolerates_losses for one in progress.values())
                if not formation.may_change:
                    hint = "If only some workers fail, give deadline_s= or on_failure= to continue without them"
                    where, counts = f"{self.id}: step {self.state.round + 1}", (missed.needed, missed.answered)
                    raise rc.errors.QuorumMissed(where, *counts, missed.failures, hint=hint) from missed.__cause__
            await self._recover(missed)
        else:
            self.state.round += 1
            formation.failed_attempts, formation.is_settled = 0, True

    async def _ask_progress(self) -> rc.Replies[StepProgress]:
        members = self._formation.members.within(quorum=0, deadline_s=self.deadline_s)
        return await members.call(AllReduceWorker.tell_progress)

    async def _recover(self, missed: rc.errors.QuorumMissed) -> None:
        """Exclude the workers because of which a step has failed, and re-form."""
        formation, round = self._formation, self.state.round
        culprits = _find_culprits(missed.failures, formation.members)
        if not culprits and any(isinstance(error, rc.errors.DeadlineExceeded) for error in missed.failures.values()):
            culprits = await self._find_late_workers()
        if all(isinstance(error, rc.errors.RoleLost) and who in self.workers for who, error in culprits.items()):
            culprits = await self._find_cut_off_workers() or culprits
        if len(culprits) == len(formation.members):
            raise missed
        self._exclude(culprits)
        await self._reform()
        formation.failed_attempts = 0 if culprits or self.state.round > round else formation.failed_attempts + 1
        if formation.failed_attempts == ATTEMPTS:
            problem = f"{self.id}: step {round} failed {ATTEMPTS} times with the same workers: {summary_of(missed)}"
            raise rc.errors.CallerError(f"{problem}. Raise deadline_s if the all-reduce takes longer.") from missed

    async def _find_late_workers(self) -> dict[rc.RoleId, BaseException]:
        """Return the workers without a gradient. While they are more than half, wait for some more deadlines."""
        members, round = self._formation.members, self.state.round
        deadline_s = self.deadline_s or 0.0
        late: list[rc.RoleId] = []
        for waited in range(PATIENCE):
            if waited:
                await anyio.sleep(deadline_s)
            progress = await self._ask_progress()
            ready = {who for who, one in progress.items() if one.has_gradient or one.round > round}
            late = [who for who in members if who not in ready]
            if len(late) <= len(ready):
                break
        return {who: rc.errors.DeadlineExceeded(who, deadline_s) for who in late}

    async def _find_cut_off_workers(self) -> dict[rc.RoleId, BaseException]:
        """Return one end of each broken link between workers that both answer; each end blames the other."""
        members = self._formation.members.within(quorum=0, deadline_s=self.deadline_s)
        nodes = await members.call(AllReduceWorker.tell_unreachable, self.deadline_s and self.deadline_s / 2)
        return dict(choose_cut_off({who: [other for other in nodes if other.home in nodes[who]] for who in nodes}))

    def _exclude(self, failures: Mapping[rc.RoleId, BaseException]) -> None:
        self.leave_out(failures, self.state.round + 1)
        formation = self._formation
        for who, error in failures.items():
            if not isinstance(error, rc.errors.NodeLost):  # that one is back when it joins again
                formation.excluded_until[who] = self.state.round + 2 ** formation.exclusions[who]
                formation.exclusions[who] += 1

    async def _reform(self) -> None:
        """Bring the workers that answer to the same round, and make them the members.

        Raises:
            QuorumMissed: no worker is left.
        """
        formation = self._formation
        await wait_for_restarts(self, lambda: len(self.workers) == 1 < len(formation.lost))
        for _ in range(len(self.workers) + ATTEMPTS):
            await wait_for_majority(
                self, lambda: [who for who in formation.lost if may_return(self, who)], lambda: len(self.workers)
            )
            formation.has_changed, formation.is_aborted, formation.is_settled = False, False, True
            formation.readmit(self.state.round)
            progress = await self._abort_steps()
            formation.number = 1 + max(formation.number, *(one.formation for one in progress.values()))
            source = max(progress, key=lambda who: (progress[who].round, progress[who].formation))
            self.state.round = progress[source].round
            aggregators = {who: one.aggregator for who, one in progress.items() if who in self.workers}
            formation.members = self.workers.only(aggregators)
            deadline_s = None if self.deadline_s is None else PATIENCE * self.deadline_s  # for the download
            joining = formation.members.within(quorum=0, deadline_s=deadline_s)
            joined = await joining.call(
                AllReduceWorker.join_formation, formation.number, aggregators, self.state.round, source
            )
            if aggregators and not joined.failures:
                return
            if source in self.workers:
                self._exclude(joined.failures)
        raise rc.errors.CallerError(
            f"{self.id}: the workers keep failing while they re-form. See the log for the cause."
        )

    async def _abort_steps(self) -> rc.Replies[StepProgress]:
        workers = self.workers if self._formation.may_change else self._formation.members
        admitted = workers.only(who for who in workers if who not in self._formation.excluded_until) or workers
        progress = await admitted.within(quorum=1, deadline_s=self.deadline_s).call(AllReduceWorker.abort_step)
        if self.deadline_s is not None and len(progress.failures) > len(progress):  # this node may be the one cut off
            patient = admitted.within(quorum=1, deadline_s=PATIENCE * self.deadline_s)
            progress = await patient.call(AllReduceWorker.abort_step)
        self._exclude(progress.failures)
        return progress


@dataclass
class _Formation:
    """The workers that make the steps, and what the coordinator remembers about the others."""

    members: rc.Group[AllReduceWorker]
    may_change: bool
    number: int = 0
    has_changed: bool = False
    is_settled: bool = False  # whether all aggregators know the members: after a step, or once they are told
    is_aborted: bool = False
    failed_attempts: int = 0
    lost: set[rc.RoleId] = field(default_factory=set[rc.RoleId])
    excluded_until: dict[rc.RoleId, int] = field(default_factory=dict[rc.RoleId, int])
    exclusions: Counter[rc.RoleId] = field(default_factory=Counter[rc.RoleId])

    def is_outdated(self, round: int) -> bool:
        is_due = any(until <= round for until in self.excluded_until.values())
        return self.is_aborted or (self.may_change and (self.has_changed or is_due))

    def readmit(self, round: int) -> None:
        self.excluded_until = {who: until for who, until in self.excluded_until.items() if until > round}


def _find_culprits(
    failures: Mapping[Any, BaseException], members: rc.Group[AllReduceWorker]
) -> dict[rc.RoleId, BaseException]:
    """Return the workers that have failed by themselves, or whose node another has lost."""
    culprits: dict[rc.RoleId, BaseException] = {}
    for who, error in failures.items():
        if isinstance(error, rc.errors.RoleLost):
            culprits |= {member: error for member in members if member.home == rc.RoleId(error.role).home}
        elif not isinstance(error, rc.errors.DeadlineExceeded | rc.Refused):
            culprits[who] = error
    return culprits


class StopsWithWorkers(StepCoordinator):
    """Extends the coordinator: ends when the workers stop early, which they all do after the same step."""

    async def count_rounds(self) -> int:
        members = self._formation.members
        for who in members:
            asked = members.only([who]).within(quorum=0, deadline_s=self.deadline_s)
            for last_round in (await asked.call(AllReduceWorker.last_round)).values():
                return min(self.rounds, last_round)
        return self.rounds


_KINDS = {"ring": RingAllReduce, "butterfly": ButterflyAllReduce, "tree": TreeAllReduce}


class AllReduceKind(Configurable):
    """The keyword that chooses the class of the aggregators."""

    kind: Literal["ring", "butterfly", "tree"] = rc.option("ring", "the all-reduce algorithm", choices=tuple(_KINDS))


def _assemble(build: Build) -> rc.App:
    kind = build["kind"]
    if kind != "ring" and build["aggregator"] and not issubclass(build.role_class("aggregator"), _KINDS[kind]):
        raise rc.errors.ConfigError("allreduce", f"aggregator= overrides kind={kind!r}", hint="Remove one of them")
    related, beside = {"aggregator": {"members": "node*/aggregator"}}, {"aggregator": rc.RoleSpec(_KINDS[kind])}
    built = connect_groups(build, related, beside=beside)
    extensions = [] if build["early_stopping"] is None else [StopsWithWorkers]
    built = with_fields(
        built,
        name=f"{kind}-allreduce",
        roles={**built.roles, "node1": {"coordinator": build.role("coordinator", extensions=extensions)}},
        relationships={**built.relationships, "node1/coordinator": {"workers": "node*/worker"}},
        start="node1/coordinator.run",
        on_failure=None if build["deadline_s"] is None else "continue",
    )
    return finish_peers(build, built)


ALLREDUCE = GROUPS.variant(
    "allreduce",
    _assemble,
    trainer=AllReduceWorker,
    aggregator=RingAllReduce,
    coordinator=StepCoordinator,
    settings=[AllReduceKind, OuterOptimizer],
    defaults={"rounds": 60, "lr": 0.5},
    refuses=NO_LOCAL_STEPS | NO_CODEC,
    on_request=["deadline_s"],
)


@ALLREDUCE.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.AllReduce]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does. A round is one step.

    With `deadline_s`, the run also continues without lost workers.
    """
    return ALLREDUCE.build(model, data, given)
