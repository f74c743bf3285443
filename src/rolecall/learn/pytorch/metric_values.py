"""Corrections to torchmetrics, which rounds to float32 and reports undefined values as 0.

Metrics are always on the CPU, so they can use float64 even if the model's device cannot.
"""

from __future__ import annotations

import copy
import math
from typing import Any, Final

import torch

from rolecall.learn.pytorch.metric_states import count_labels, find_library_class, is_area, is_summable

_DENOMINATORS: Final = {"Recall": ("tp", "fn"), "MulticlassAccuracy": ("tp", "fn"), "Specificity": ("tn", "fp")}


def widen_regression(metric: Any) -> bool:
    """Give a regression metric of torchmetrics float64 states, and return whether it is one.

    R² subtracts sums of squares, which cancel in float32. A user's own class may not accept float64.
    """
    parts: list[Any] = list(metric.modules()) if isinstance(metric, torch.nn.Module) else []
    leaves = [part for part in parts if not list(part.children())]
    if not leaves or not all(type(part).__module__.startswith("torchmetrics.regression.") for part in leaves):
        return False
    for part in leaves:
        for name, state in part.metric_state.items():
            if isinstance(state, torch.Tensor) and state.is_floating_point():
                setattr(part, name, state.double())
    return True


def compute_value(metric: Any) -> Any:
    """Return `metric.compute()`, with NaN for values that its samples do not define."""
    if is_area(metric):
        return _compute_area(metric)
    kind = type(metric).__name__ if type(metric).__module__.startswith("torchmetrics.") else ""
    try:
        value = (_rescale_r2(metric) if kind == "R2Score" else metric).compute()
    except ValueError, ZeroDivisionError:
        if not is_summable(metric):
            raise
        return math.nan  # such as R² of one sample, whose states are still valid
    if find_library_class(metric).__name__ == "MeanIoU" and hasattr(metric, "per_class") and torch.is_tensor(value):
        return value.where(value >= 0, math.nan)  # it reports -1 for an absent class
    for suffix, names in _DENOMINATORS.items():
        if kind.endswith(suffix) and hasattr(metric, "tp") and is_summable(metric):
            counts = getattr(metric, names[0]) + getattr(metric, names[1])
            is_by_class = counts.numel() == value.numel()
            if is_by_class and not getattr(metric, "zero_division", 0):
                return value.where(counts.reshape(value.shape) > 0, math.nan)
    return value


def _rescale_r2(metric: Any) -> Any:
    """Return a copy with larger sums, because torchmetrics treats sums of squares below 1e-4 as zero."""
    scaled, factor = copy.copy(metric), max(1.0, 1e9 / (float(metric.sum_squared_error.max()) or 1e9))
    for name, power in {"sum_squared_error": 1, "residual": 1, "sum_error": 0.5}.items():
        setattr(scaled, name, getattr(metric, name) * factor**power)
    return scaled


def _compute_area(metric: Any) -> Any:
    """Return AUC or average precision; an average covers the classes for which it is defined."""
    counts, average = count_labels(metric), getattr(metric, "average", None)
    negatives, positives = (counts.sum(0) if average == "micro" else counts).unbind(-1)
    defined = (positives > 0) & ((negatives > 0) | type(metric).__name__.endswith("Precision"))
    if defined.all():
        return metric.compute()
    if not defined.any():
        return defined * math.nan if average in (None, "none") else math.nan
    by_class = copy.copy(metric)
    by_class.average = "none"
    values = by_class.compute().where(defined, math.nan)
    weights = defined * (positives if average == "weighted" else 1)
    return values if average in (None, "none") else (values * weights).nansum() / weights.sum()
