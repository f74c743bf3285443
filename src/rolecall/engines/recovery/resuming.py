"""What a resumed run does where its program differs from that of the checkpoint.

Features and classes must keep their numbers, and the best round is chosen by the present metric.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final

from rolecall.app.resolution import Deployment
from rolecall.core.declarations import declarations
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.core.scores import MainMetric, scored_metric
from rolecall.engines.node.best import BestModel, ScoredRound
from rolecall.engines.node.models import HeldModel, round_of
from rolecall.engines.node.reports import Legend
from rolecall.observe.curve import Series
from rolecall.runtime.hosting.elements import built

_OPTIONS: Final = {
    "feature": "Give read_tables or table_shard features={names}",
    "class": "Give read_tables, table_shard or renumber_classes classes={names}, with new classes at the end",
}

logger = logging.getLogger(__name__)


# ------------------------------------------------------------------------------------------------- features and classes


def require_same_legends(saved: Mapping[RoleId, Legend], now: Mapping[RoleId, Legend]) -> None:
    """Raise `ConfigError` if a feature or class has another number than before; warn if a number has another name."""
    by_name = {role.name: (role, legend) for role, legend in saved.items()}
    for role, legend in now.items():
        earlier_role, earlier = by_name.get(role.name, (role, {}))
        for kind in sorted(legend.keys() & earlier.keys()):
            before, after = earlier[kind], legend[kind]
            moved = next((name for name, number in before.items() if after.get(name, number) != number), None)
            # Other data than tables may have their own classes at each client, for personal layers.
            if moved is not None and (role == earlier_role or "feature" in legend):
                problem = f"{role}: the {kind} {moved!r} was number {before[moved]} and is now {after[moved]}"
                names = sorted(before, key=before.__getitem__)
                hint = _OPTIONS[kind].format(names=names if len(names) <= 50 else "[...] in the earlier order")
                raise ConfigError("resume", problem, hint=hint)
            name_of = {number: name for name, number in after.items()}
            for name, number in before.items():
                if name_of.get(number, name) != name:
                    logger.warning("resume: %s number %d was %r and is now %r", kind, number, name, name_of[number])
                    break


# ------------------------------------------------------------------------------------------------------- the best round


def find_stopping_rule(deployed: Deployment) -> Any | None:
    """Return the `EarlyStopping` of an application, whose metric ranks the rounds; None if it has none."""
    for hosting in deployed.samples():
        if "early_stopping" in hosting.elements:
            from rolecall.learn.stopping import EarlyStopping  # numpy is slow to import

            declared = declarations(hosting.role_class).elements.get("early_stopping")
            if declared is not None and EarlyStopping in declared.types:
                return built(hosting.elements["early_stopping"], 0)
    return None


def score_rounds(metrics: Iterable[Metric], rule: Any | None, named: MainMetric | None) -> dict[int, ScoredRound]:
    """Return the scores of earlier rounds by a stopping rule, or else by the main metric; of peers, the mean."""
    by_round = defaultdict[int, list[Metric]](list)
    for metric in metrics:
        if isinstance(round := metric.values.get("round"), int):
            by_round[round].append(metric)
    found = {}
    for round, logged in by_round.items():
        values = Series(logged).at(round)
        values.pop("stopping_score", None)
        if (scored := scored_metric(values, named) if rule is None else rule.score(values)) is not None:
            found[round] = ScoredRound(round, scored[1], scored[0] if rule is None else "stopping_score")
    return found


def choose_best(scores: Mapping[int, ScoredRound], best: BestModel | None, state: Any) -> BestModel | None:
    """Return the better, by new scores, of the earlier best model and the model in a state of the checkpoint."""
    last = HeldModel.of(state)
    kept = {round_of(state): last and last.drop_optimizer_state()}
    if best is not None:
        kept[best.tested.round] = best.model
    chosen: BestModel | None = None
    for round in sorted(scores.keys() & kept.keys()):
        if scores[round].is_better_than(None if chosen is None else chosen.tested):
            chosen = BestModel(scores[round], kept[round])
    if lost := [each for each in scores.values() if each.is_better_than(None if chosen is None else chosen.tested)]:
        round = max(lost, key=lambda each: each.score).round
        logger.warning("resume: by the new metric, round %d was the best so far, but its model was not kept", round)
    return chosen
