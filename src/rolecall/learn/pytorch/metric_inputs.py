"""Brings a batch into the form that a metric object expects, which differs between the families of torchmetrics."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import nn

from rolecall.learn.pytorch.internals import tree_map_only
from rolecall.learn.pytorch.losses import Classes, Criterion, Logits, scores
from rolecall.learn.pytorch.metric_states import get_task, list_operands, needs_bins, squash_scores
from rolecall.learn.pytorch.metric_values import widen_regression

Pair = tuple[Any, Any]


class MetricCopy:
    """A new copy of a user's metric object.

    torchmetrics takes a batch of scores for probabilities if all are in [0, 1]. Where the loss does not say what they
    are, a second copy measures them as logits, and replaces the first as soon as any score is outside that range.
    """

    def __init__(self, metric: Any) -> None:
        self.metric = copy.deepcopy(metric)
        getattr(self.metric, "reset", lambda: None)()  # of what the user has measured with it
        if isinstance(self.metric, nn.Module):
            self.metric.cpu()  # its state has to be where the batches are, and clients may have different devices
        self.has_logits: bool | None = None
        """What the scores so far were guessed to be; None if no guess was needed."""
        self._as_logits: Any = None
        self._operands = list_operands(self.metric)
        self._task, self._is_regression = get_task(self.metric), widen_regression(self.metric)
        self._is_known = type(metric).__module__.startswith("torchmetrics.")
        self._takes_masks = all(type(one).__module__.startswith("torchmetrics.segmentation.") for one in self._operands)

    def select(self, outputs: Any, targets: Any, compared: Pair, loss: Criterion, *, is_shifted: bool) -> Pair:
        """Return a batch in the shapes that the metric takes; `compared` is what functions get."""
        if self._takes_masks:
            return move_to_cpu((scores(outputs), targets))
        if self._task == "Multiclass" and (is_shifted or getattr(compared[0], "ndim", 0) > 2):
            return move_to_cpu(loss.compared_by_label(outputs, targets))
        found, wanted = compared
        if is_shifted and self._is_known:
            found, wanted = move_to_cpu(loss.shift_for_metrics(outputs, targets))
        if not self._is_known:  # it may write to them, and the targets may be a view of the data
            found, wanted = tree_map_only(torch.Tensor, torch.Tensor.clone, (found, wanted))
        elif _are_scores(found, wanted):
            if type(self.metric).__name__ == "Perplexity" and found.ndim == 2:
                return found[None], wanted[None]
            if (self._task == "Binary" or self._is_regression) and found.squeeze().shape == wanted.squeeze().shape:
                found = found.reshape(wanted.shape)
        return found, wanted

    def update(self, loss: Criterion, found: Any, wanted: Any) -> None:
        """Add a batch from `select`."""
        if self._is_regression:
            self.metric.update(*tree_map_only(torch.Tensor, torch.Tensor.double, (found, wanted)))
        elif self._takes_masks and _are_scores(found, wanted):
            self._add_masks(loss, found, wanted)
        elif self._task and _are_scores(found, wanted) and (self._task != "Multiclass" or found.ndim > 1):
            self._add_scores(loss, found, wanted)
        else:
            self.metric.update(found, wanted)

    def _add_scores(self, loss: Criterion, found: torch.Tensor, wanted: torch.Tensor) -> None:
        are_logits = True if type(loss) is Logits else None
        if self._task == "Binary" and found.shape == (len(wanted), 2) and wanted.ndim == 1:
            are_logits = not _are_distributions(found)
            found = found[:, 1] - found[:, 0] if are_logits else found[:, 1]
        elif self._task == "Multiclass" and isinstance(loss, Classes):
            are_logits = not _are_distributions(found)
        elif self._task == "Multiclass" and not any(hasattr(one, "thresholds") for one in self._operands):
            are_logits = are_logits or not _are_within(found)  # an argmax is the same either way
        for metric, as_logits in self._list_readings(found, are_logits):
            if needs_bins(metric):  # torchmetrics would saturate large logits
                metric.update(squash_scores(found, str(self._task), as_logits), wanted)
            elif as_logits and _are_within(found):
                metric.update(found.softmax(1) if self._task == "Multiclass" else found.sigmoid(), wanted)
            else:
                metric.update(found, wanted)

    def _add_masks(self, loss: Criterion, found: torch.Tensor, wanted: torch.Tensor) -> None:
        """Give a metric of segmentation a mask for each class: it would take any nonzero score for the foreground."""
        classes = self._operands[0].num_classes
        if found.numel() == wanted.numel():
            found = found[:, None] if classes in (1, 2) and found.shape[1] > classes else found
            wanted = wanted.reshape(found.shape).float()
            has_one_class = found.shape[1] > 1 and not isinstance(loss, Logits) and _are_distributions(wanted)
            wanted = _to_masks(wanted.argmax(1), found) if has_one_class else wanted > 0.5
        else:
            wanted, has_one_class = _to_masks(wanted, found), True
        are_logits = True if has_one_class or type(loss) is Logits else None
        for metric, as_logits in self._list_readings(found, are_logits):
            if has_one_class:  # a pixel with an ignored label is in no mask
                masks = _to_masks(found.argmax(1), found) & wanted.any(1, keepdim=True), wanted
            else:
                masks = found > (0 if as_logits else 0.5), wanted
            for operand in list_operands(metric):
                operand.input_format = "one-hot"
            adds_background = classes == 2 and found.shape[1] == 1
            metric.update(*((torch.cat([~one, one], 1) if adds_background else one).long() for one in masks))

    def _list_readings(self, found: torch.Tensor, are_logits: bool | None) -> list[tuple[Any, bool]]:
        """Return the metrics to update, each with whether it takes the scores for logits."""
        if are_logits is not None:
            return [(self.metric, are_logits)]
        if not self.has_logits and _are_within(found):
            if self.has_logits is None:
                self.has_logits, self._as_logits = False, copy.deepcopy(self.metric)
            return [(self.metric, False), (self._as_logits, True)]
        if self.has_logits is False:
            self.metric, self._as_logits = self._as_logits, None
        self.has_logits = True
        return [(self.metric, True)]


def move_to_cpu(pair: Pair) -> Pair:
    """Return outputs and targets on the processor, without what their gradients would need."""
    outputs, targets = tree_map_only(torch.Tensor, lambda value: value.detach().cpu(), pair)
    return outputs, targets


def _are_scores(found: Any, wanted: Any) -> bool:
    return isinstance(found, torch.Tensor) and found.is_floating_point() and isinstance(wanted, torch.Tensor)


def _are_within(found: torch.Tensor) -> bool:
    return bool(((found >= 0) & (found <= 1)).all())


def _are_distributions(found: torch.Tensor) -> bool:
    """Return whether the second dimension holds probabilities that add up to 1."""
    return _are_within(found) and bool(((found.sum(1) - 1).abs() <= 0.01).all())


def _to_masks(labels: torch.Tensor, found: torch.Tensor) -> torch.Tensor:
    """Return labels as one boolean mask for each class, in the shape of the scores."""
    classes = torch.arange(found.shape[1], device="cpu").reshape(-1, *[1] * (found.ndim - 2))
    return labels.reshape(len(found), 1, *found.shape[2:]) == classes
