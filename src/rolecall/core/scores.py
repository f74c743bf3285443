"""The rule that chooses a run's main metric and its direction, for everything that ranks or shows results."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from statistics import fmean
from typing import Any, Final, NamedTuple

from rolecall.core.errors import ConfigError, nearest

SCORED_METRICS: Final = ("personal_accuracy", "accuracy", "client_accuracy", "personal_loss", "loss", "client_loss")
"""Unless the user names a main metric, it is the first of these that is logged.

`personal_accuracy` and `personal_loss` repeat the clients' scores where their own models are the purpose, and a server
tests its model too.
"""

STOPPING_SCORE: Final = "stopping_score"
"""Logged by early stopping for the metric that it monitors; higher is better."""

MEASURES: Final = ("accuracy", "loss")
"""The endings of the names whose direction is known."""

UNRANKED: Final = len(SCORED_METRICS) + 2 * len(MEASURES)

RUN_MODEL: Final = "is_run_model"
"""Logged as True with the scores of a role whose model is the run's, where other roles of its name have scores too.

Logged as False with scores that do not rank the run's rounds, and are therefore never the default main metric.
"""

HELD_OUT: Final = ("held_out_samples", "held_out_labels", "held_out_accuracy_labels")
"""Logged by a peer with its `client_` scores, as their weights in the mean over peers; see `Score.labels`."""

TESTED_SAMPLES: Final = "tested_samples"
"""The held-out samples behind a round's means; logged by a server, or by the peer that decides on early stopping."""

NO_PROGRESS: Final = "no_progress"
"""Logged, with the reason, at the end of a peer's routine that has never mixed its model."""


def is_negated(name: str) -> bool:
    """Return whether a name such as `neg_log_loss` may have the opposite direction of its ending."""
    return not {"neg", "negative", "negated", "minus"}.isdisjoint(name.lower().split("_"))


def add_prefixed(values: dict[str, float], prefix: str, scores: Mapping[str, float]) -> None:
    """Add the scores on a test set as `PREFIX_NAME`; raise `ConfigError` if such a name is taken."""
    named = {f"{prefix}_{name}": value for name, value in scores.items()}
    if taken := named.keys() & values.keys():
        raise ConfigError("test", f"two metrics are named {min(taken)!r}", hint=f"Rename the set {prefix!r}")
    values |= named


def suggest_metric(name: str, known: Collection[str]) -> str:
    """Return advice for a main metric that is not among the `known` ones."""
    plain = name.removeprefix("val_")  # as Lightning's names are logged
    advice = f" Did you mean {plain!r}?" if plain != name and plain in known else nearest(name, known)
    if name.startswith("pooled_") and not any(each.startswith("pooled_") for each in known):
        advice = " Pooling needs a TorchModel with torchmetrics, and a server whose clients have held-out data."
    return f"{advice} The metrics are {', '.join(sorted(known))}".lstrip()


def cast_known(name: str, value: int | float | str) -> int | float | str:
    """Return a metric that rolecall itself reads with the type that it looks for, if the number stays the same."""
    if name in ("round", "trained") and isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return int(value)
    return float(value) if name == "epsilon" and type(value) is int else value


def group_of(role: str, values: Mapping[str, object]) -> str:
    """Return the name under which a role's metrics are averaged with those of other roles."""
    return str(role) if values.get(RUN_MODEL) else role.rpartition("/")[2]


def rank_group(group: str, roles: Collection[str], holder: str | None) -> tuple[int, bool]:
    """Return the place of a `group_of` among those that log one metric; the lowest speaks for the run.

    A role that marks its scores as the run model's comes first, then the group with the fewest roles, and among
    equally few the one with the `holder` of the run's model.
    """
    return 0 if "/" in group else len(roles), holder not in roles


def weight_of(name: str, values: Mapping[str, object]) -> float:
    """Return the weight of a role's value of a metric in the mean over roles, given what was logged with it."""
    if not name.startswith("client_"):
        return 1
    samples, labels, classified = map(values.get, HELD_OUT)
    labels = classified if classified and name == "client_accuracy" else labels
    weight = labels if labels and name.removeprefix("client_") in MEASURES else samples
    return weight if isinstance(weight, int | float) and 0 < weight < math.inf else 1


def average_metric(name: str, logged: Collection[Mapping[str, Any]]) -> float:
    """Return the mean of a metric over what several roles have logged."""
    numbers = [values[name] for values in logged]
    if not all(map(math.isfinite, numbers)):  # `fmean` refuses infinities of both signs
        return float(sum(numbers))
    return fmean(numbers, [weight_of(name, values) for values in logged])


class MainMetric(NamedTuple):
    """A metric and its direction."""

    name: str
    should_fall: bool

    @classmethod
    def parse(cls, text: object, where: str = "main_metric") -> MainMetric:
        """Read `max NAME`, `min NAME`, or a name that ends in `accuracy` or `loss`; else raise `ConfigError`."""
        if not isinstance(text, str) or text.strip() in ("", "min", "max"):
            raise ConfigError(where, f"found {text!r}, expected a metric", hint="Give one such as 'max f1' or 'loss'")
        mode, _, name = (text := text.strip()).partition(" ")
        if mode in ("min", "max"):
            return cls(name.strip(), mode == "min")
        if not text.endswith(MEASURES) or is_negated(text):
            problem = f"it is not known whether {text!r} should rise or fall"
            raise ConfigError(where, problem, hint=f"Write 'max {text}' or 'min {text}'")
        return cls(text, text.endswith("loss"))

    def score(self, value: float) -> float:
        """Return a value with the sign that makes higher better."""
        return float(-value if self.should_fall else value)

    def __str__(self) -> str:
        return f"{'min' if self.should_fall else 'max'} {self.name}"


def rank_metric(name: str, named: str | None = None, *, is_secondary: bool = False) -> int:
    """Return a metric's place in the order of preference; the main metric has the lowest of those that are logged.

    The one that the user has `named` is followed by `SCORED_METRICS`, other tests, training, and the `UNRANKED` rest.
    A metric `is_secondary`, and counts among the other tests, if it is logged with `RUN_MODEL` as False.
    """
    if name == named:
        return -1
    if name in SCORED_METRICS and not is_secondary:
        return SCORED_METRICS.index(name)
    if (measure := name.rpartition("_")[2]) not in MEASURES:
        return UNRANKED
    return len(SCORED_METRICS) + len(MEASURES) * name.startswith("train") + MEASURES.index(measure)


_DEFAULTS: Final = (MainMetric(STOPPING_SCORE, False), *map(MainMetric.parse, SCORED_METRICS))


def list_candidates(named: MainMetric | None) -> tuple[MainMetric, ...]:
    """Return the metrics that can rank rounds, in order. A named one has no fallback: their scores would mix."""
    return _DEFAULTS if named is None else (named,)


def scored_metric(values: Mapping[str, object], named: MainMetric | None = None) -> tuple[str, float] | None:
    """Return the name of the metric that ranks a round, and its score; None if no such metric is a finite number."""
    for metric in list_candidates(named):
        if (value := values.get(metric.name)) is None:
            continue
        if isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value):
            return metric.name, metric.score(value)
        if metric.name == STOPPING_SCORE:
            return None
    return None


def uses_test_data(criterion: str | None) -> bool:
    """Return whether a criterion such as "min loss", or the default one, may be measured on the run's test data."""
    return not (criterion or "").rpartition(" ")[2].startswith(("client_", "personal_", "train_"))


def ranks_by_stopping(named: MainMetric | None, criterion: str | None, *, is_lockstep: bool) -> bool:
    """Return whether the score of early stopping with a criterion ranks the rounds, in place of the main metric.

    It is the mean of all peers. Asynchronous ones have none before the slowest is tested, so on test data they use
    their own.
    """
    return named is None or (str(named) == criterion and (is_lockstep or not uses_test_data(criterion)))


def score_of(values: Mapping[str, object], named: MainMetric | None = None) -> float | None:
    """Return the score of a round from its metrics, such as the accuracy or the negated loss. Higher is better."""
    found = scored_metric(values, named)
    return None if found is None else found[1]
