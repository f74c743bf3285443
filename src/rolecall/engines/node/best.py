"""Keeps the parameters of the best tested round on the node that has them, so that no round has to send its model."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from rolecall.core.ids import RoleId
from rolecall.core.records import MetricValue
from rolecall.core.scores import STOPPING_SCORE, MainMetric, rank_metric, ranks_by_stopping, scored_metric
from rolecall.core.tensors import Tensors
from rolecall.engines.node.models import HeldModel, memory_of, params_of, round_of
from rolecall.runtime.hosting.role_host import RoleInstance

KEEPERS: Final = 3
"""How many of the peers in a process keep their best model: the first, and those that take over if it is lost."""


class ScoredRound(msgspec.Struct, frozen=True):
    """The score of a round; `metric` is the name of what was logged, None if that is not known."""

    round: int
    score: float
    metric: str | None = None

    def is_better_than(self, other: ScoredRound | None) -> bool:
        """Compare with an earlier round, which wins a tie. A round with an accuracy beats one with only a loss."""
        if other is None:
            return True
        if self.metric is None or other.metric is None or self.metric == other.metric:
            return self.score > other.score
        return rank_metric(self.metric, STOPPING_SCORE) < rank_metric(other.metric, STOPPING_SCORE)


class BestModel(msgspec.Struct, frozen=True):
    """The best round of a role and its model; the model is None if it is not certain which parameters were tested."""

    tested: ScoredRound
    model: HeldModel | None


class BestRound(msgspec.Struct, frozen=True):
    """The best round of a role, without the model; `is_explicit` if the role has the attribute `tested_params`."""

    tested: ScoredRound
    is_explicit: bool


class _Pending(NamedTuple):
    """A score whose round may not have ended, with the role's model and round counter when it was logged."""

    tested: ScoredRound
    instance: RoleInstance
    model: HeldModel | None
    counter: int | None


class BestModels:
    """Pairs the scores that the roles of a node log with their parameters, and keeps the best pair of each role.

    A role may log a score before or after it stores the parameters, so a score is paired at the role's next safe point,
    at its next test, or at the end.

    Args:
        named: the roles that the application starts or names as its model, which may hold it whatever peers they have.
        metric: the main metric, if the application names one.
        only_named: whether no other role's model will be asked for.
    """

    __slots__ = ("_best", "_counts_from_zero", "_explicit", "_metric", "_named", "_only_named", "_pending")

    def __init__(self, named: Collection[str] = (), metric: MainMetric | None = None, only_named: bool = False) -> None:
        self._metric = metric
        self._named = named
        self._only_named = only_named
        self._best: dict[RoleId, BestModel] = {}
        self._pending: dict[RoleId, _Pending] = {}
        self._explicit: tuple[RoleId, ...] = ()
        self._counts_from_zero: tuple[RoleId, ...] = ()

    def on_metric(self, instance: RoleInstance, values: Mapping[str, MetricValue]) -> None:
        """Note what a role has logged."""
        round, scored = values.get("round"), self._score(instance, values)
        if scored is None or type(round) is not int or instance.status.over:
            return
        role, tested = instance.id, ScoredRound(round, scored[1], scored[0])
        if isinstance(params := getattr(instance.role, "tested_params", None), Tensors):
            if role not in self._explicit:
                self._explicit += (role,)
            self._offer(role, tested, HeldModel(params, memory_of(instance.state_value())))
            return
        state, before = instance.state_value(), self._pending.get(role)
        if state is None:
            return
        if round == 0 and role not in self._counts_from_zero:
            self._counts_from_zero += (role,)
        if before is not None and before.tested.round != round:
            self._settle(role, at_safe_point=False)
        elif before is not None and before.tested.metric != tested.metric and before.tested.is_better_than(tested):
            return
        model = HeldModel.of(state)
        if model is not None and not self._keeps_model(instance):
            model = None  # a client has no safe point, so its model would stay here throughout its next round
        self._pending[role] = _Pending(tested, instance, model, round_of(state))

    def _score(self, instance: RoleInstance, values: Mapping[str, MetricValue]) -> tuple[str, float] | None:
        """Return what ranks a round; until early stopping has judged one, the role's own value of what it monitors."""
        criterion = getattr(vars(instance.role).get("early_stopping"), "criterion", None)
        if STOPPING_SCORE in values and ranks_by_stopping(self._metric, criterion, is_lockstep=instance.role.lockstep):
            return scored_metric(values)
        is_monitored = self._metric is None and isinstance(criterion, str) and criterion.startswith(("min ", "max "))
        return scored_metric(values, MainMetric.parse(criterion) if is_monitored else self._metric)

    def _keeps_model(self, instance: RoleInstance) -> bool:
        return instance.id in self._named or not (self._only_named or _has_earlier_peers(instance))

    def on_safe_point(self, role: RoleId) -> None:
        """Note that a role is between two rounds."""
        if role in self._pending:
            self._settle(role, at_safe_point=True)

    def rounds(self, *, is_between_rounds: bool) -> dict[RoleId, BestRound]:
        """Return the best round of each role; unless all are between rounds, an unpaired score does not count yet."""
        for role in list(self._pending) if is_between_rounds else ():
            self._settle(role, at_safe_point=True)
        return {role: BestRound(best.tested, role in self._explicit) for role, best in self._best.items()}

    def model_of(self, role: RoleId) -> BestModel:
        """Return the best round of a role with its model."""
        return self._best[role]

    def list_models(self) -> dict[RoleId, BestModel]:
        """Return the best round of each role with its model."""
        return dict(self._best)

    def restore(self, models: Mapping[RoleId, BestModel]) -> None:
        """Let what `list_models` returned in an earlier run compete with the rounds of this one."""
        for role, best in models.items():
            self._offer(role, best.tested, best.model)

    def _settle(self, role: RoleId, *, at_safe_point: bool) -> None:
        tested, instance, then, counted = self._pending.pop(role)
        state = instance.state_value()
        params, counter = params_of(state), round_of(state)
        if params is None or (counter is not None and counter < tested.round):
            return  # the role has no model, or the round failed after its test
        if not self._keeps_model(instance):
            self._offer(role, tested, None)
        elif then is not None and params is then.params:
            self._offer(role, tested, then)
        elif counter == tested.round or (counter is None and at_safe_point):
            self._offer(role, tested, HeldModel.of(state))
        elif counted == tested.round and role not in self._counts_from_zero:
            self._offer(role, tested, then)
        else:
            self._offer(role, tested, None)

    def _offer(self, role: RoleId, tested: ScoredRound, model: HeldModel | None) -> None:
        best = self._best.get(role)
        if tested.is_better_than(None if best is None else best.tested):
            self._best[role] = BestModel(tested, model and model.drop_optimizer_state())


def _has_earlier_peers(instance: RoleInstance) -> bool:
    """Return whether `KEEPERS` roles of this process come before this one as the holder of the run's model."""
    earlier = (
        other
        for other in instance.node.directory
        if isinstance(other, RoleInstance)
        and other.id < instance.id
        and other.id.name == instance.id.name
        and isinstance(other.state_value(), type(instance.state_value()))
        and params_of(other.state_value()) is not None
    )
    return len(list(islice(earlier, KEEPERS))) == KEEPERS
