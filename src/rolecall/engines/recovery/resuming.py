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

from rolecall.app import importing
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
from rolecall.engines.node.models import HeldModel, params_of, round_of
from rolecall.engines.node.reports import Legend
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.engines.recovery.checkpoint_file import Checkpoint
from rolecall.engines.recovery.checkpoints import Checkpoints
from rolecall.observe.curve import Series
from rolecall.runtime.hosting.elements import built
from rolecall.runtime.hosting.role_host import ResolvedRole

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

    A module that the program constructs has other random weights in each process, such as the pooler of BERT. The same
    holds for the personal layers of a client that has not trained yet.
    """
    resumed, file = checkpoints.resumed, checkpoints.resumed_model_file
    if resumed is None or file is None:
        return deployed
    hostings = [each for each in deployed.samples() if "model" in each.elements and each.id in resumed.roles]
    if (holder := min(hostings, key=lambda each: each.id != deployed.app.model, default=None)) is None:
        return deployed
    source = holder.elements["model"]
    is_initial = holder.id == deployed.app.model and _has_initial_layers(holder, resumed)
    if source.restore is not None or (resumed.frozen == {} and not is_initial):
        return deployed
    model = built(source, seed_for(deployed.app.seed or 0, "element", "model"), resumed.preprocessing)
    personal = _list_personal(model, holder.role_class) if is_initial else []
    if resumed.frozen == {} and not personal:
        return deployed
    from rolecall.learn.frozen import (
        FrozenRestorer,
        compute_checksums,
        compute_frozen_checksums,
        find_differences,
        read_whole,
    )

    if (whole := read_whole(model)) is None:
        return deployed
    frozen = compute_frozen_checksums(whole, model.parameters())
    if not personal and not (frozen if resumed.frozen is None else find_differences(resumed.frozen, frozen)):
        return deployed
    saved, now = Tensors.load(file), frozen | compute_checksums(whole, personal)
    stored = compute_checksums(saved, now)
    checkpoints.frozen = compute_checksums(saved, frozen) if resumed.frozen is None else resumed.frozen
    names = [
        name
        for name in find_differences(stored, now)
        if (name in personal or stored[name] == checkpoints.frozen.get(name))
        and (saved[name].dtype, saved[name].shape) == (whole[name].dtype, whole[name].shape)
    ]
    first = None if source.initialize is None else str(importing.reference(source.initialize))
    if not names or not (first is None or first.startswith("rolecall.")):  # the user's initializer chooses the weights
        return deployed
    values = saved.select({name: name for name in names})
    restorer = FrozenRestorer(values, {name: now[name] for name in names}, source.initialize)
    kind = "initial personal" if set(names) <= set(personal) else "frozen"
    logger.warning("resume: the %s weights %s have changed, and are restored from %s", kind, _list_some(names), file)

    def add_restorer(name: str, spec: ElementSpec) -> ElementSpec:
        return structs.replace(spec, initialize=restorer) if name == "model" and spec.initialize == first else spec

    return deployment(replace_elements(deployed.app, add_restorer))


def _has_initial_layers(holder: ResolvedRole, resumed: Checkpoint) -> bool:
    """Return whether the role whose model was saved has never trained its personal layers, as a server has not."""
    saved = resumed.roles[holder.id]
    if saved.reference is not None:
        return False
    held = HeldModel.of(read_snapshot(saved, holder.id, holder.role_class).state)
    return held is not None and not held.drop_optimizer_state().memory


def _list_personal(model: Any, role_class: type) -> list[str]:
    """Return the entries that a client takes from its own `model`, and not from the server, when it first trains."""
    unsent = model.parameters() if getattr(role_class, "_keeps_initial_model", False) else ()
    ties: Mapping[str, str] = getattr(model, "_tied_names", {})
    names = [*unsent, *getattr(model, "_personal_names", ())]
    return [*names, *(name for name, first in ties.items() if first in names)]


def require_same_frozen(saved: Mapping[str, int], whole: Tensors, role: RoleId) -> None:
    """Raise `ConfigError` unless a model has the frozen weights of the checkpoint; blocks."""
    from rolecall.learn.frozen import compute_checksums, find_differences

    if names := find_differences(saved, compute_checksums(whole, saved)):
        problem = f"{role}: the checkpoint was trained with other frozen weights: {_list_some(names)}"
        hint = "Keep that run's model.safetensors beside the checkpoint, use its base model and seed, or start again"
        raise ConfigError("resume", problem, hint=hint)


def find_other_layer(saved: Mapping[str, int] | None, whole: Tensors | None, state: Any) -> str | None:
    """Return a frozen entry that a model has gained or lost since a checkpoint, given its checksums and state."""
    if saved is None or (params := params_of(state)) is None:
        return None
    entries = {entry.name: entry.part for entry in (params if whole is None else whole).spec}
    gained = (name for name, part in entries.items() if part == "frozen" and name not in saved and name not in params)
    return next(gained, None) or next((name for name in saved if name not in entries), None)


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
