"""Metrics that many have measured: what is taken from others, and their means and spread over all samples."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypeAlias, TypeVar

import numpy as np
from msgspec import Struct, structs

from rolecall.core.annotations import type_name
from rolecall.core.errors import CallerError
from rolecall.core.records import metric_value
from rolecall.learn.model import Gradient, Score, Update

__all__ = ("mean_metrics", "metrics_spread", "weighted_metrics")

Result = TypeVar("Result", bound=Struct)
MOST_METRICS = 256
LONGEST_NAME = 100

Measured: TypeAlias = Update | Gradient | Score
StateSpec: TypeAlias = tuple[str, str, tuple[int, ...]]
"""The name, dtype and shape of a metric's state."""


def metrics_fault(metrics: object) -> str | None:
    """Return why metrics that another role has sent cannot be taken, or None.

    They are a dict of up to 256 numbers, by printable names of up to 100 characters: names go to terminals and files.
    """
    if not isinstance(metrics, Mapping):
        return f"expected a dict of numbers as its `metrics`, found {type_name(type(metrics))}"
    if len(metrics) > MOST_METRICS:
        return f"it has {len(metrics):,} metrics, but the limit is {MOST_METRICS}"
    for name, value in metrics.items():
        if not (isinstance(name, str) and 0 < len(name) <= LONGEST_NAME and name.isprintable()):
            return f"a metric is named {ascii(name)[:40]}, expected printable text of 1 to {LONGEST_NAME} characters"
        if as_number(value) is None:
            return f"expected a number as its metric {name!r}, found {type_name(type(value))}"
    return None


def as_number(value: Any) -> float | None:
    """Return a number of Python, numpy or torch as a float; None for anything else."""
    try:
        found = metric_value(value)
    except TypeError:
        return None
    return None if isinstance(found, str) else float(found)


def unwrap_numbers(result: Result) -> Result:
    """Return a result with floats for the tensors and numpy numbers in its loss and metrics, as other nodes get it."""

    def unwrap(value: Any) -> Any:
        return value if not hasattr(value, "item") or (number := as_number(value)) is None else number

    if hasattr(loss := getattr(result, "loss", None), "item"):
        result = structs.replace(result, loss=unwrap(loss))
    metrics: Any = getattr(result, "metrics", None)
    if not isinstance(metrics, dict) or not any(hasattr(each, "item") for each in metrics.values()):
        return result
    return structs.replace(result, metrics={key: unwrap(each) for key, each in metrics.items()})


def numbers(measured: Measured) -> dict[str, float]:
    """Return all that was measured by name, `loss` and `accuracy` among it; those that are missing are left out."""
    found = {} if isinstance(measured, Gradient) else dict(measured.metrics)
    if isinstance(measured, Score) and not math.isnan(measured.accuracy):
        found["accuracy"] = measured.accuracy
    if measured.loss is not None:
        found["loss"] = measured.loss
    return {name: float(value) for name, value in found.items()}


def odd_metrics(measured: Measured) -> dict[str, float]:
    """Return the metrics that are infinite or not a number, and so count for no mean."""
    return {} if isinstance(measured, Gradient) else {k: v for k, v in measured.metrics.items() if not math.isfinite(v)}


def mean_metrics(measured: Iterable[Measured]) -> dict[str, float]:
    """Return the mean of each metric, weighted by samples, including `loss` and, for scores, `accuracy`.

    Each metric is averaged over those that have a finite value of it. If a score has `labels`, its accuracy and loss
    are weighted by that.
    """
    return {name: _mean(pairs) for name, pairs in _by_name(measured).items()}


def metrics_spread(measured: Iterable[Measured]) -> dict[str, float]:
    """Return the standard deviation around the mean, weighted like it, of each metric that two or more measured."""
    found = {}
    for name, pairs in _by_name(measured).items():
        if len(pairs) < 2:
            continue
        mean, unit = _mean(pairs), _choose_unit(pairs)
        found[name] = unit * math.sqrt(_mean([((value / unit - mean / unit) ** 2, weight) for value, weight in pairs]))
    return found


def _by_name(measured: Iterable[Measured]) -> dict[str, list[tuple[float, int]]]:
    """Return the finite values of each metric, with their weights."""
    found: dict[str, list[tuple[float, int]]] = {}
    for item in measured:
        for name, value in numbers(item).items():
            if math.isfinite(value) and (weight := get_weight(item, name)) > 0:
                found.setdefault(name, []).append((value, weight))
    return found


def get_weight(measured: Measured, name: str) -> int:
    """Return the weight of a metric in a mean."""
    if isinstance(measured, Score) and measured.accuracy_labels and name == "accuracy":
        return measured.accuracy_labels
    if isinstance(measured, Score) and measured.labels is not None and name in ("accuracy", "loss"):
        return measured.labels
    return measured.samples


def _mean(pairs: list[tuple[float, int]]) -> float:
    unit = _choose_unit(pairs)
    return unit * (sum(value / unit * samples for value, samples in pairs) / sum(samples for _, samples in pairs))


def _choose_unit(pairs: list[tuple[float, int]]) -> float:
    """Return 1, or the largest magnitude if squares could overflow, as with the perplexity of a diverged client."""
    largest = max(abs(value) for value, _ in pairs)
    return largest if largest > 1e150 else 1.0


def weighted_metrics(scores: Iterable[Score]) -> Score:
    """Return the score over all samples together: accuracy, loss and metrics weighted by samples, samples summed."""
    items = list(scores)
    samples = sum(item.samples for item in items)
    if samples <= 0:
        raise CallerError(f"weighted_metrics: {len(items)} scores over {samples} samples. There is nothing to average.")
    means = mean_metrics(items)
    accuracy, loss = (means.pop(name, math.nan) for name in ("accuracy", "loss"))
    has_labels = any(item.labels is not None for item in items)
    labels = sum(get_weight(item, "loss") for item in items) if has_labels else None
    classified = sum(get_weight(item, "accuracy") for item in items)
    has_own = any(item.accuracy_labels for item in items)
    return Score(accuracy, loss, samples, means, labels, accuracy_labels=classified if has_own else None)


def describe_states(score: Score, limit: float = math.inf) -> set[StateSpec]:
    """Return the states of a score that can be summed: those whose magnitudes are below `limit`."""
    usable = ((name, each) for name, each in score.states.items() if each.dtype.name in ("int64", "float64"))
    return {(name, each.dtype.name, each.shape) for name, each in usable if (abs(each) < limit).all()}


def get_summable_metrics(model: object) -> Mapping[str, bool]:
    """Return for each of a model's metrics that has states whether they can be summed."""
    return getattr(model, "summable_metrics", {})


def pool_metrics(model: Any, scores: Collection[Score]) -> tuple[dict[str, float], dict[str, str]]:
    """Return the metrics of all samples of the scores as `pooled_NAME`, and by name why others have no such value."""
    values, problems = dict[str, float](), dict[str, str]()
    if not scores or not (metrics := get_summable_metrics(model)):
        return values, problems
    shared = set.intersection(*map(describe_states, scores))
    summed = {name: np.asarray(sum(score.states[name] for score in scores)) for name, _, _ in shared}
    for metric in metrics:
        states = {name.rpartition("/")[2]: each for name, each in summed.items() if name.rpartition("/")[0] == metric}
        try:
            values |= {f"pooled_{name}": value for name, value in model.compute_pooled(metric, states).items()}
        except CallerError as error:
            problems[metric] = str(error)
    return values, problems
