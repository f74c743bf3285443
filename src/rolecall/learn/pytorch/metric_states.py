"""The states of torchmetrics objects as arrays that can be summed over clients, and the metrics of such sums."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch

from rolecall.core.tensor_buffers import Array
from rolecall.learn.pytorch.internals import has_summed_states, load_metric_states

_EDGES: Final = torch.from_numpy(np.interp(np.arange(2047), [0, 127, 1919, 2046], [-8, -4, 4, 8])).sigmoid()
"""The `squash_scores` between the bins of a curve: fine for logits up to ±27, coarse up to ±1,490. Equal widths of
probability would put all scores of a rare class, or of a confident model, into a few bins."""


def get_task(metric: object) -> str | None:
    """Return "Binary", "Multiclass" or "Multilabel" for classification metrics of torchmetrics."""
    tasks = {*map(_get_own_task, list_operands(metric))}
    return tasks.pop() if len(tasks) == 1 else None


def list_operands(metric: Any) -> list[Any]:
    """Return the metrics in a formula such as `(Recall() + Specificity()) / 2`; any other metric by itself."""
    is_formula = type(metric).__name__ == "CompositionalMetric"
    return [each for child in metric.children() for each in list_operands(child)] if is_formula else [metric]


def find_library_class(metric: object) -> type:
    """Return the class of torchmetrics that a metric derives from, unless its own class has another `update`."""
    kinds = type(metric).__mro__
    return next((one for one in kinds if one.__module__.startswith("torchmetrics.") or "update" in vars(one)), kinds[0])


def _get_own_task(metric: object) -> str | None:
    kind = find_library_class(metric)
    found = re.match("Binary|Multiclass|Multilabel", kind.__name__)
    return found[0] if found and kind.__module__.startswith("torchmetrics.classification.") else None


def is_summable(metric: object) -> bool:
    """Return whether the metric of several datasets follows from the sum of their `read_states`."""
    return needs_bins(metric) or has_summed_states(metric)


def list_states(metric: Any) -> set[str]:
    """Return the names of `read_states`."""
    return {"bins"} if needs_bins(metric) else set(metric.metric_state)


def read_states(metric: Any) -> dict[str, Array]:
    """Return the states of a summable metric, as int64 or float64."""
    states = {"bins": _count_bins(metric)} if needs_bins(metric) else metric.metric_state
    return {name: (each.double() if each.is_floating_point() else each.long()).numpy() for name, each in states.items()}


def with_states(metric: Any, summed: Mapping[str, Array]) -> Any:
    """Return a copy of a metric that has the sums of `read_states` as its states."""
    states = {name: torch.tensor(value, device="cpu") for name, value in summed.items()}
    if needs_bins(metric):
        below = torch.nn.functional.pad(states["bins"].cumsum(-1), (1, 0))
        matrices = torch.stack([below, below[..., -1:] - below], -1).movedim(2, 0)  # threshold, class, label, predicted
        thresholds = torch.linspace(0, 1, len(matrices), device="cpu")  # an area depends only on their order
        states = {"confmat": matrices[:, 0] if get_task(metric) == "Binary" else matrices, "thresholds": thresholds}
    metric = copy.deepcopy(metric).cpu()
    load_metric_states(metric, states)
    return metric


def is_area(metric: object) -> bool:
    """Return whether a metric is the AUC or average precision of torchmetrics."""
    is_own = not type(metric).__module__.startswith("torchmetrics.")  # its `compute` may need the scores as they are
    is_curve = get_task(metric) is not None and hasattr(metric, "thresholds")
    return not is_own and is_curve and type(metric).__name__.endswith(("AUROC", "AveragePrecision"))


def needs_bins(metric: Any) -> bool:
    """Return whether a metric is an area that keeps all scores. These must be `squash_scores`."""
    return is_area(metric) and metric.thresholds is None


def squash_scores(scores: torch.Tensor, task: str, are_logits: bool) -> torch.Tensor:
    """Return values in [0, 1] that are ordered like the probabilities, but do not saturate for large logits."""
    odds = scores.double() if are_logits else scores.double().logit()
    if are_logits and task == "Multiclass":
        logs, top = odds.log_softmax(1), odds.argmax(1, keepdim=True)
        others = logs.scatter(1, top, -torch.inf).logsumexp(1, keepdim=True)  # 1 - p may round to 0 for the top class
        odds = logs - (-logs.exp()).log1p().scatter(1, top, others)
    return odds.asinh().sigmoid()


def count_labels(metric: Any) -> torch.Tensor:
    """Return for each class of an area its numbers of negative and positive samples."""
    counts: torch.Tensor = _count_bins(metric) if needs_bins(metric) else metric.confmat[0]
    return counts.sum(-1).reshape(-1, 2)


def _count_bins(metric: Any) -> torch.Tensor:
    """Return histograms of the predictions that a metric has kept, by class and by whether a sample is of it."""
    scores, labels = torch.cat(metric.preds), torch.cat(metric.target).long()
    counted = torch.ones_like(scores, dtype=torch.bool)
    if get_task(metric) == "Multiclass":
        labels = torch.nn.functional.one_hot(labels, scores.shape[1])
    elif metric.ignore_index is not None:
        counted = labels != metric.ignore_index
    classes, bins = scores.shape[1:].numel(), len(_EDGES) + 1
    rows = 2 * torch.arange(classes, device="cpu") + labels
    cells = rows * bins + torch.bucketize(scores.double().contiguous(), _EDGES)
    return cells[counted].bincount(minlength=classes * 2 * bins).reshape(classes, 2, bins)
