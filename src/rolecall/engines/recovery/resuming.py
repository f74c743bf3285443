"""What a resumed run does where its program differs from that of the checkpoint.

Frozen weights are restored, features and classes must keep their numbers, and the best round is chosen by the present
metric.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final

from msgspec import structs

from rolecall.app.resolution import Deployment, deployment
from rolecall.app.seeding import replace_elements
from rolecall.app.spec import ElementSpec
from rolecall.core.declarations import declarations
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.randomness import seed_for
from rolecall.core.records import Metric
from rolecall.core.scores import MainMetric, scored_metric
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModel, ScoredRound
from rolecall.engines.node.models import HeldModel, round_of
from rolecall.engines.node.reports import Legend
from rolecall.engines.recovery.checkpoints import Checkpoints
from rolecall.observe.curve import Series
from rolecall.runtime.hosting.elements import built

_OPTIONS: Final = {
    "feature": "Give read_tables or table_shard features={names}",
    "class": "Give read_tables, table_shard or renumber_classes classes={names}, with new classes at the end",
}

logger = logging.getLogger(__name__)


def _list_some(names: list[str]) -> str:
    return ", ".join(map(repr, names[:3])) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


# ------------------------------------------------------------------------------------------------------ frozen weights


def restore_frozen(deployed: Deployment, checkpoints: Checkpoints) -> Deployment:
    """Return the application with the frozen weights of the model beside the checkpoint, where its own differ; blocks.

    A module that the program constructs has other random weights in each process, such as the pooler of BERT.
    """
    resumed, file = checkpoints.resumed, checkpoints.resumed_model_file
    if resumed is None or resumed.frozen == {} or file is None:
        return deployed
    from rolecall.learn.frozen import FrozenRestorer, compute_checksums, compute_frozen_checksums, find_differences

    hostings = [each for each in deployed.samples() if "model" in each.elements and each.id in resumed.roles]
    source = next((each.elements["model"] for each in sorted(hostings, key=lambda h: h.id != deployed.app.model)), None)
    if source is None or source.restore is not None:
        return deployed
    model = built(source, seed_for(deployed.app.seed or 0, "element", "model"), resumed.preprocessing)
    if not hasattr(model, "whole"):
        return deployed
    whole = model.whole(model.parameters())
    now = compute_frozen_checksums(whole, model.parameters())
    if not now or (resumed.frozen is not None and not find_differences(resumed.frozen, now)):
        return deployed
    saved = Tensors.load(file)
    stored = compute_checksums(saved, now)
    checkpoints.frozen = stored if resumed.frozen is None else resumed.frozen
    names = [
        name
        for name in find_differences(checkpoints.frozen, now)
        if stored.get(name) == checkpoints.frozen[name]
        and (saved[name].dtype, saved[name].shape) == (whole[name].dtype, whole[name].shape)
    ]
    if not names or source.initialize is not None:
        return deployed
    restorer = FrozenRestorer(saved.select({name: name for name in names}), {name: now[name] for name in names})
    logger.warning("resume: the frozen weights %s have changed, and are restored from %s", _list_some(names), file)

    def add_restorer(name: str, spec: ElementSpec) -> ElementSpec:
        return structs.replace(spec, initialize=restorer) if name == "model" and spec.initialize is None else spec

    return deployment(replace_elements(deployed.app, add_restorer))


def require_same_frozen(saved: Mapping[str, int], whole: Tensors, role: RoleId) -> None:
    """Raise `ConfigError` unless a model has the frozen weights of the checkpoint; blocks."""
    from rolecall.learn.frozen import compute_checksums, find_differences

    if names := find_differences(saved, compute_checksums(whole, saved)):
        problem = f"{role}: the checkpoint was trained with other frozen weights: {_list_some(names)}"
        hint = "Keep that run's model.safetensors beside the checkpoint, use its base model and seed, or start again"
        raise ConfigError("resume", problem, hint=hint)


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
