"""Extensions that end a run early. They lower `rounds`, so they work with any loop that runs up to it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import count
from typing import Final

import anyio
import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.host import is_newcomer, is_outdated_test
from rolecall.architectures.base.peers.replicas import PeerState, Replica
from rolecall.architectures.base.rounds.coordinators import FederationState, RoundCoordinator
from rolecall.architectures.base.tolerance import Tolerant
from rolecall.architectures.base.training.testers import PeriodicTests
from rolecall.core.errors import list_some
from rolecall.core.notices import warn_once
from rolecall.core.records import Loggable
from rolecall.core.scores import HELD_OUT, TESTED_SAMPLES, average_metric, uses_test_data
from rolecall.core.tensors import Tensors
from rolecall.learn import EarlyStopping
from rolecall.learn.metrics import as_number
from rolecall.learn.stopping import StoppingState

FIRST_PAUSE_S: Final = 0.001
LONGEST_PAUSE_S: Final = 0.25
ANSWER_DEADLINE_S: Final = 5.0
"""How long an asynchronous node waits for another's status, which is answered at once."""


class _Stopper(rc.Extension, Tolerant):
    """Watches what its role logs for each round, and keeps its count in the role's state."""

    early_stopping: EarlyStopping = rc.element()
    rounds: int
    is_stand_in: bool | None = rc.element(optional=True)
    """Whether another role holds the run's model, so that no test counts while this one judges in its place."""
    _logged: tuple[int, Mapping[str, float]] = (0, {})
    _has_scored = False

    @property
    def _role_state(self) -> FederationState | PeerState:
        state: FederationState | PeerState = getattr(self, "state")  # noqa: B009 - declared by the role
        return state

    async def setup(self) -> None:
        """Continue from a checkpoint: a run that has stopped stays stopped, unless its patience was raised."""
        stopping = self._role_state.stopping
        if stopping and (stopping.criterion != self.early_stopping.criterion or is_outdated_test(self, stopping.round)):
            self._role_state.stopping = None  # the count is of another metric, or of other test data
        self._apply(self._role_state.stopping)

    def log(self, **values: Loggable) -> None:
        super().log(**values)
        if (round := as_number(values.get("round"))) is not None and round >= self._logged[0]:
            before = self._values_of(int(round))
            found = {name: number for name, value in values.items() if (number := as_number(value)) is not None}
            del found["round"]
            self._logged = int(round), {**before, **found}

    def _values_of(self, round: int) -> Mapping[str, float]:
        return self._logged[1] if self._logged[0] == round else {}

    def _judge(self, round: int, values: Mapping[str, float], interval: int | None, **more: int) -> None:
        """Count a tested round, and log its score, by which the best model is chosen too."""
        stopping = self._role_state.stopping
        metric, score = self.early_stopping.score(values) or (None, math.nan)
        if stopping is None and self.early_stopping.metric is None and f"client_{metric}" in values:
            text = "early stopping selects by the test data; to select by held-out data, give metric='client_%s'"
            self.logger.warning(text, metric)
        if stopping is None or (stopping.round < round and not self.early_stopping.should_stop(stopping)):
            is_extra = bool(self.is_stand_in) or (round == self.rounds and round % (interval or 1) != 0)
            stopping = self._count_test(stopping, round, values, is_extra)
            self._apply(stopping)
            if self.early_stopping.should_stop(stopping):
                self.log(round=round, stopped_early=True)
                text = "stopping early after round %d: %s has not improved since round %d"
                self.logger.info(text, round, stopping.metric, stopping.best_round)
        # A mean excludes the nodes that have no score, but the best round's model is this node's.
        has_score = math.isfinite(self._values_of(round).get(metric or "", 0))
        has_diverged = self._has_scored and not has_score and uses_test_data(metric)
        self._has_scored |= has_score
        is_ranked = metric == stopping.metric and not has_diverged
        self.log(round=round, stopping_score=score if is_ranked else math.nan, **more)

    def _count_test(
        self, before: StoppingState | None, round: int, values: Mapping[str, float], is_extra: bool
    ) -> StoppingState:
        """Return the count after a test; one of a model that has not been updated uses up no patience.

        A test that `is_extra` does not count: it is a stand-in's, or only due since its round is the last so far.
        """
        after, version = self.early_stopping.update(before, round, values), self._count_model_updates(round)
        if type(after) is not StoppingState:
            returned = f"{type(self.early_stopping).__name__}.update returns a {type(after).__name__}"
            warn_once(f"{returned}, but checkpoints and messages hold only the fields of StoppingState. Use those.")
        if is_extra:
            return structs.replace(before, round=round) if before else structs.replace(after, best=-math.inf)
        waited = min(after.waited, before.waited) if before is not None and before.version == version else after.waited
        return structs.replace(after, waited=waited, version=version)

    def _apply(self, stopping: StoppingState | None) -> None:
        """Keep a count that is newer than the role's, and end the rounds if the patience has run out."""
        own = self._role_state.stopping
        if stopping is None or (own is not None and stopping.round < own.round):
            return
        self._role_state.stopping = stopping
        if self.early_stopping.should_stop(stopping):
            self.rounds = min(self.rounds, stopping.round if self.lockstep else self._role_state.round)


class EarlyStopper(_Stopper, RoundCoordinator):
    """Extends a coordinator: stops the run based on its logged metrics, as the element `early_stopping` specifies."""

    async def setup(self) -> None:
        await super().setup()
        if (stopping := self.state.stopping) is not None and stopping.version is not None:
            self._empty_rounds = max(0, stopping.round - stopping.version)  # so that skipped rounds keep that version

    async def round(self, round: int, params: Tensors) -> Tensors:
        params = await super().round(round, params)  # type: ignore[safe-super]
        if not isinstance(self, PeriodicTests) or self.is_test_due(round):
            self._judge(round, self._values_of(round), getattr(self, "test_interval", None))
        return params


class StoppingStatus(msgspec.Struct, frozen=True):
    """A node's last tested round with its metrics, its count, and the node that it takes for the judge."""

    round: int
    values: dict[str, float]
    stopping: StoppingState | None
    judge: rc.RoleId


class PeerEarlyStopper(_Stopper, Replica):
    """Extends the workers of nodes without a server: all stop early based on the mean of their metrics.

    The first of `stopping_peers` decides after each test. The others copy its patience counter, so that the next one
    can take over if it is lost. Nodes in lockstep wait for the decision, and end after the same round. Asynchronous
    nodes do not wait: the decision uses the latest test of each, and they end after their next test. A judge that
    `holds_run_model`, such as the center of EASGD, decides by its own scores.

    Nodes poll each other's status, because a handler that waited for a round would block pausing and migration.
    """

    stopping_peers: rc.Group[PeerEarlyStopper] = rc.many()
    _tested: tuple[int, Mapping[str, float]] = (0, {})
    _skipped_verdicts = 0

    @rc.service(concurrent=True)
    async def stopping_status(self) -> StoppingStatus:
        """Return this node's progress immediately."""
        round, values = self._tested
        if self.state.round >= self.rounds and not self.lockstep:
            round = self.state.round  # it may have ended before the run was resumed
        return StoppingStatus(round, dict(values), self.state.stopping, self._judge_id)

    @property
    def _judge_id(self) -> rc.RoleId:
        return next((who for who in self.stopping_peers if self.trains_with(who)), self.id)

    async def _learn_of_stop(self) -> None:
        if self.lockstep and is_newcomer(self):  # nobody would join its next round, so it would reach no test
            statuses = (await self._ask(self.stopping_peers.others)).values()
            self._copy_counts(each for each in statuses if self._is_stop(each.stopping))

    def _is_stop(self, stopping: StoppingState | None) -> bool:
        return stopping is not None and self.early_stopping.should_stop(stopping)

    def _copy_counts(self, statuses: Iterable[StoppingStatus]) -> None:
        for status in statuses:
            if status.stopping is not None and status.stopping.criterion == self.early_stopping.criterion:
                self._apply(status.stopping)

    async def report_round(self, round: int, params: Tensors) -> None:
        await super().report_round(round, params)
        if not self.is_test_round(round):
            return
        self._tested = round, self._values_of(round)
        # In lockstep, the deadline of a round bounds the judge's wait for the nodes, and twice that their wait for it.
        due_s = anyio.current_time() + (self.deadline_s or math.inf)
        pauses_s = (min(FIRST_PAUSE_S * 2 ** min(tries, 16), LONGEST_PAUSE_S) for tries in count())
        while True:
            if self._judge_id == self.id or self._lacks_metric():
                is_done = await self._try_to_judge(round, is_due=anyio.current_time() >= due_s)
            else:
                is_done = await self._try_to_follow(round) or anyio.current_time() >= due_s + (self.deadline_s or 0)
            if is_done:
                break
            await anyio.sleep(next(pauses_s))
        due_s = anyio.current_time() + (self.deadline_s or math.inf)
        while await self._is_alone_in_stopping() and anyio.current_time() < due_s:  # noqa: ASYNC110
            await anyio.sleep(next(pauses_s))

    async def _is_alone_in_stopping(self) -> bool:
        """Return whether a judge must not end yet: if it crashed now, the others would go on, and wait for it later."""
        if not (self.lockstep and self._judge_id == self.id and self._is_stop(self.state.stopping)):
            return False
        statuses = (await self._ask_partners()).values()
        return bool(statuses) and not any(self._is_stop(status.stopping) for status in statuses)

    def _lacks_metric(self) -> bool:
        """Return whether an asynchronous node must look for the metric itself, to fail before its last round."""
        return not self.lockstep and self.state.stopping is None and self.early_stopping.score(self._tested[1]) is None

    async def _ask(self, peers: rc.Group[PeerEarlyStopper]) -> rc.Replies[StoppingStatus]:
        deadline_s = self.deadline_s if self.lockstep else self.deadline_s or ANSWER_DEADLINE_S
        return await peers.within(quorum=0, deadline_s=deadline_s).call(PeerEarlyStopper.stopping_status)

    async def _ask_partners(self) -> rc.Replies[StoppingStatus]:
        others = self.stopping_peers.others
        return await self._ask(others.only(filter(self.trains_with, others)))

    async def _try_to_follow(self, round: int) -> bool:
        """Copy the judge's count; return whether there is nothing more to wait for."""
        judge = self._judge_id
        status = (await self._ask(self.stopping_peers.only([judge]))).get(judge)
        if status is not None and judge == self._judge_id:  # else its successor may decide differently
            self._apply(status.stopping)
        return not self.lockstep or self._is_judged(round)

    def _is_judged(self, round: int) -> bool:
        stopping = self.state.stopping
        return stopping is not None and (stopping.round >= round or self.early_stopping.should_stop(stopping))

    async def _try_to_judge(self, round: int, *, is_due: bool) -> bool:
        """Judge a round by the tests of all nodes; return whether there is nothing more to wait for."""
        replies = await self._ask_partners()
        statuses = [await self.stopping_status(), *replies.values()]
        self._copy_counts(statuses)  # a verdict of an earlier judge stands
        if self.lockstep:
            is_silent = any(who in self.stopping_peers for who in replies.failures)
            is_complete = not is_silent and all(one.round >= round and one.judge == self.id for one in statuses)
            if not (is_complete or is_due or self._is_judged(round)):
                return False
            statuses = [status for status in statuses if status.round >= round]
        elif not all(status.round for status in statuses):
            self._skip_verdict(round, [who for who, status in replies.items() if not status.round])
            return True  # the first nodes to arrive may be better than the mean will be for long
        values = _mean_values([status.values for status in statuses])
        if getattr(self, "holds_run_model", False):
            self._judge(round, {**values, **self._tested[1]}, self.test_every)
        else:
            metric = (self.early_stopping.score(values) or ("",))[0]
            samples = int(sum(one.values.get(HELD_OUT[0], 0) for one in statuses if metric in one.values))
            self._judge(round, values, self.test_every, **({TESTED_SAMPLES: samples} if samples else {}))
        return True

    def _skip_verdict(self, round: int, untested: list[rc.RoleId]) -> None:
        self.log(round=round, stopping_score=math.nan)
        self._skipped_verdicts += 1
        if self._skipped_verdicts == self.early_stopping.patience + 1 and self._judge_id == self.id:
            text = "early stopping still waits for the first test of %s, and counts no round before it. %s."
            self.logger.warning(text, list_some(untested), "Test more often if you can, or leave that node out")


def _mean_values(tests: list[dict[str, float]]) -> dict[str, float]:
    """Return the mean of each metric over the nodes that have a finite value of it; NaN where none has."""
    names = {name for values in tests for name in values}
    finite = {name: [values for values in tests if math.isfinite(values.get(name, math.nan))] for name in names}
    return {name: average_metric(name, found) if found else math.nan for name, found in finite.items()}
