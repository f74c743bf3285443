"""The states of torchmetrics objects as arrays that can be summed over clients, and the metrics of such sums."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from typing import Any, Final

import torch

from rolecall.core.tensor_buffers import Array
from rolecall.learn.pytorch.internals import has_summed_states, load_metric_states

_EDGES: Final = torch.linspace(-4.5, 3.5, 2047, dtype=torch.float64, device="cpu").sinh().sigmoid()
"""The probabilities between the bins of a curve, from logits of -45 to 16.5. Equal widths would put all scores of a
rare class, or of a confident model, into a few bins."""


def get_task(metric: object) -> str | None:
    """Return "Binary", "Multiclass" or "Multilabel" for a classification metric of torchmetrics."""
    found = re.match("Binary|Multiclass|Multilabel", type(metric).__name__)
    return found[0] if found and type(metric).__module__.startswith("torchmetrics.classification.") else None


def is_summable(metric: object) -> bool:
    """Return whether the metric of several datasets follows from the sum of their `read_states`."""
    return _needs_bins(metric) or has_summed_states(metric)


def list_states(metric: Any) -> set[str]:
    """Return the names of `read_states`."""
    return {"bins"} if _needs_bins(metric) else set(metric.metric_state)


def read_states(metric: Any) -> dict[str, Array]:
    """Return the states of a summable metric, as int64 or float64."""
    states = {"bins": _count_bins(metric)} if _needs_bins(metric) else metric.metric_state
    return {name: (each.double() if each.is_floating_point() else each.long()).numpy() for name, each in states.items()}


def with_states(metric: Any, summed: Mapping[str, Array]) -> Any:
    """Return a copy of a metric that has the sums of `read_states` as its states."""
    states = {name: torch.tensor(value, device="cpu") for name, value in summed.items()}
    if _needs_bins(metric):
        below = torch.nn.functional.pad(states["bins"].cumsum(-1), (1, 0))
        matrices = torch.stack([below, below[..., -1:] - below], -1).movedim(2, 0)  # threshold, class, label, predicted
        thresholds = torch.linspace(0, 1, len(matrices), device="cpu")  # an area depends only on their order
        states = {"confmat": matrices[:, 0] if get_task(metric) == "Binary" else matrices, "thresholds": thresholds}
    metric = copy.deepcopy(metric).cpu()
    load_metric_states(metric, states)
    return metric


def _needs_bins(metric: Any) -> bool:
    is_area = get_task(metric) is not None and type(metric).__name__.endswith(("AUROC", "AveragePrecision"))
    return is_area and metric.thresholds is None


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
