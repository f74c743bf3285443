"""Brings a batch into the form that a metric object expects, which differs between the families of torchmetrics."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any, Final, Literal

import numpy as np
import torch
from torch import nn

from rolecall.core.randomness import PrivateRandom
from rolecall.learn.pytorch.internals import tree_map_only
from rolecall.learn.pytorch.losses import Classes, Criterion, Logits, Loss, Numbers, find_class_dim, scores
from rolecall.learn.pytorch.metric_states import (
    find_library_class,
    get_task,
    is_area,
    list_operands,
    needs_bins,
    squash_scores,
)
from rolecall.learn.pytorch.metric_values import widen_regression
from rolecall.learn.pytorch.reading import HALF_PRECISION, Inputs, run, set_mode

Pair = tuple[Any, Any]
Scale = Literal["logits", "labels", "unknown"]
"""What outputs are: logits, estimates of the labels 0 and 1 that may exceed these, or logits or probabilities."""
_OF_NUMBERS: Final = ("torchmetrics.regression.", "torchmetrics.image.")
_EDGE: Final = 1e-6
_LAYERS: Final = ("Addmm", "Convolution", "Linear")
_RESHAPING: Final = (
    "Cat", "Clone", "Mean", "Permute", "Reshape", "Select", "Slice", "Squeeze", "Stack", "ToCopy", "Transpose",
    "UnsafeView", "Unsqueeze", "Upsample", "View",
)  # fmt: skip
"""How the names of the autograd nodes begin after which logits are still logits."""


class MetricCopy:
    """A new copy of a user's metric object.

    torchmetrics takes a batch of scores for probabilities if all are in [0, 1]. `scale` may say what they are.
    """

    def __init__(self, metric: Any, *, scale: Scale) -> None:
        self.metric = copy.deepcopy(metric)
        getattr(self.metric, "reset", lambda: None)()  # of what the user has measured with it
        if isinstance(self.metric, nn.Module):
            self.metric.cpu()  # its state has to be where the batches are, and clients may have different devices
        self.guesses = np.zeros(2, np.int64)
        """How many batches were taken for logits, and how many for probabilities."""
        self.largest_labels: set[float] = set()
        """The largest label of each batch of binary masks, and the largest below 255."""
        self._scale, self._operands = scale, list_operands(self.metric)
        self._task, self._is_regression = get_task(self.metric), widen_regression(self.metric)
        kind = find_library_class(metric)
        self._is_known, self._is_perplexity = is_of_library(metric), kind.__name__ == "Perplexity"
        self.takes_numbers = self._is_regression or kind.__module__.startswith(_OF_NUMBERS)
        self.is_own = not self._is_known and self._task is None
        self.goes_by_sample = self._task == "Multiclass" and (
            kind.__name__.endswith("ExactMatch") or getattr(metric, "multidim_average", None) == "samplewise"
        )
        self._takes_masks, self._needs_bins = _takes_masks(metric), needs_bins(metric)

    def select(self, outputs: Any, targets: Any, compared: Pair, loss: Criterion, *, is_shifted: bool) -> Pair:
        """Return a batch in the shapes that the metric takes; `compared` is what functions get."""
        if self._takes_masks:
            return move_to_cpu((scores(outputs), targets))
        if self._task == "Multiclass" and (is_shifted or getattr(compared[0], "ndim", 0) > 2):
            return move_to_cpu(loss.compared_by_label(outputs, targets))
        found, wanted = compared
        if self.takes_numbers and isinstance(loss, Logits):
            found, wanted = move_to_cpu(loss.compared_unrounded(outputs, targets))
        elif is_shifted and self._is_known:
            found, wanted = move_to_cpu(loss.shift_for_metrics(outputs, targets))
        if not self._is_known:  # it may write to them, and the targets may be a view of the data
            found, wanted = tree_map_only(torch.Tensor, torch.Tensor.clone, (found, wanted))
        elif _are_scores(found, wanted):
            if self._is_perplexity:
                found = widen_half(found)
                return (found[None], wanted[None]) if found.ndim == 2 else (found, wanted)
            if (self._task == "Binary" or self._is_regression) and found.squeeze().shape == wanted.squeeze().shape:
                found = found.reshape(wanted.shape)
        return found, wanted

    def update(self, loss: Criterion, found: Any, wanted: Any) -> None:
        """Add a batch from `select`."""
        if self._is_regression:
            self.metric.update(*tree_map_only(torch.Tensor, torch.Tensor.double, (found, wanted)))
        elif self._takes_masks and _are_scores(found, wanted):
            self.metric.update(*self._make_masks(loss, found, wanted))
        elif self._task and _are_scores(found, wanted) and (self._task != "Multiclass" or found.ndim > 1):
            is_widened = type(loss) is Numbers and wanted.equal(wanted.round())  # curves take only integers
            self.metric.update(self._normalize(loss, found, wanted), wanted.long() if is_widened else wanted)
        else:
            self.metric.update(found, wanted)

    def _normalize(self, loss: Criterion, found: torch.Tensor, wanted: torch.Tensor) -> torch.Tensor:
        """Convert scores that torchmetrics would saturate, or take for probabilities as all are in [0, 1]."""
        if self._task == "Binary" and wanted.ndim == 1 and found.shape == (len(wanted), 2):
            are_logits = not _are_distributions(found)
            found = found[:, 1] - found[:, 0] if are_logits else found[:, 1]
        elif self._task == "Multiclass" and isinstance(loss, Classes):
            are_logits = not _are_distributions(found)
        elif self._scale == "labels" and self._task != "Multiclass":
            are_logits = all(map(is_area, self._operands))  # only the order counts, and bins would merge the edges
            found = 4 * (found.double() - 0.5) if are_logits else _confine(found)  # a sigmoid's slope is 1/4
        else:
            are_logits = self._are_logits(found)
        if self._needs_bins:
            return squash_scores(found, str(self._task), are_logits)
        if are_logits and _are_within(found):
            return found.softmax(1) if self._task == "Multiclass" else found.sigmoid()
        return found

    def _are_logits(self, found: torch.Tensor) -> bool:
        if self._scale == "logits":
            return True
        is_within = _are_within(found)
        if self._task != "Multiclass" or hasattr(self.metric, "thresholds"):  # an argmax is the same either way
            self.guesses[int(is_within)] += 1
        return not is_within

    def _make_masks(self, loss: Criterion, found: torch.Tensor, wanted: torch.Tensor) -> list[torch.Tensor]:
        """Return a mask for each class: metrics of segmentation take an argmax of scores, even of a single channel."""
        classes = self._operands[0].num_classes
        has_labels = found.numel() != wanted.numel()
        if (aligned := _align_labels(found, wanted) if has_labels else _align_masks(found, wanted, classes)) is None:
            return [found, wanted]
        found, wanted = aligned
        counted = (wanted >= 0) & (wanted <= 1)  # not 255 or -100
        if found.shape[1] > 1 and (has_labels or _has_one_class(loss, found, wanted)):
            counted = (counted & (wanted > 0)).any(1, keepdim=True)
            masks = [_encode_one_hot(each.argmax(1), found.shape[1]) for each in (found, wanted)]
        else:
            self.largest_labels |= {float(wanted.max()), float(wanted.where(wanted < 255, 0).max())}
            masks = [found > (0 if self._scale != "labels" and self._are_logits(found) else 0.5), wanted > 0.5]
        if classes == 2 and found.shape[1] == 1:
            masks = [torch.cat([~mask, mask], 1) for mask in masks]
        for operand in self._operands:
            operand.input_format = "one-hot"
        return [(mask & counted).long() for mask in masks]


def takes_scores(metric: object) -> bool:
    """Return whether a metric of torchmetrics has to know if the outputs are logits or probabilities."""
    return get_task(metric) is not None or _takes_masks(metric)


def is_of_library(metric: object) -> bool:
    """Return whether a metric has an `update` of torchmetrics."""
    return find_library_class(metric).__module__.startswith("torchmetrics.")


def has_other_training_outputs(module: nn.Module, inputs: Inputs) -> bool:
    """Return whether a module gives one tensor in tests, but several or one with more dimensions in training."""
    with PrivateRandom(0).drawing(once=True), torch.no_grad():
        tested, trained = (scores(run(set_mode(module, training=mode), inputs)) for mode in (False, True))
    if not isinstance(tested, torch.Tensor) or not tested.is_floating_point():  # such as decoded labels
        return False
    return not isinstance(trained, torch.Tensor) or trained.squeeze().ndim > tested.squeeze().ndim


def probe_scale(loss: Criterion, module: nn.Module, inputs: Inputs, targets: Any) -> Scale:
    """Return what the outputs of a module are, if they come straight from linear or convolutional layers."""
    with PrivateRandom(0).drawing(once=True), torch.enable_grad():
        outputs = scores(run(set_mode(module, training=False), inputs))
        if not _is_linear(outputs.grad_fn):
            return "unknown"
        return "labels" if type(loss) is Numbers or _fits_labels(loss.function, outputs, targets) else "logits"


def _fits_labels(loss: Loss, outputs: torch.Tensor, targets: Any) -> bool:
    """Return whether the label 0 costs less at the output 0 than at -1, as with least squares but no loss of logits."""
    with suppress(Exception):  # such as a loss that needs both classes
        at_zero, below = (
            copy.deepcopy(loss)(torch.full_like(outputs, value), torch.zeros_like(targets)) for value in (0, -1)
        )
        return bool(at_zero < below and not at_zero.isclose(below))
    return False


def _is_linear(node: Any) -> bool:
    name, inputs = type(node).__name__, [each for each, _ in getattr(node, "next_functions", ())]
    if name.startswith("AddBackward"):  # the bias of a layer whose input is not contiguous
        return hasattr(inputs[1], "variable") and _is_linear(inputs[0])
    if name.startswith("Mm"):  # without a bias, it may be a weighted mean of probabilities
        return not any(type(each).__name__.startswith(("Sigmoid", "Softmax")) for each in inputs)
    return all(map(_is_linear, inputs)) if name.startswith(_RESHAPING) else name.startswith(_LAYERS)


def move_to_cpu(pair: Pair) -> Pair:
    """Return outputs and targets on the processor, without what their gradients would need."""
    outputs, targets = tree_map_only(torch.Tensor, lambda value: value.detach().cpu(), pair)
    return outputs, targets


def widen_half(value: torch.Tensor) -> torch.Tensor:
    """Return a tensor of half precision as float32, and any other as it is."""
    return value.float() if value.dtype in HALF_PRECISION else value


def _takes_masks(metric: object) -> bool:
    kinds = map(find_library_class, list_operands(metric))
    return all(kind.__module__.startswith("torchmetrics.segmentation.") for kind in kinds)


def _are_scores(found: Any, wanted: Any) -> bool:
    return isinstance(found, torch.Tensor) and found.is_floating_point() and isinstance(wanted, torch.Tensor)


def _confine(found: torch.Tensor) -> torch.Tensor:
    """Return estimates within [0, 1]; unlike `clamp`, it keeps the order of those outside, which curves need."""
    found = found.double()
    low, high = _EDGE / (1 + _EDGE - found), 1 - _EDGE / (_EDGE + found)
    return torch.where(found < _EDGE, low, torch.where(found > 1 - _EDGE, high, found))


def _are_within(found: torch.Tensor) -> bool:
    return bool(((found >= 0) & (found <= 1)).all())


def _are_distributions(found: torch.Tensor) -> bool:
    """Return whether the second dimension holds probabilities that add up to 1."""
    return _are_within(found) and bool(((found.sum(1) - 1).abs() <= 0.01).all())


def _align_masks(found: torch.Tensor, masks: torch.Tensor, classes: int | None) -> Pair | None:
    """Return scores and as many targets with the classes in the second dimension; None if they do not fit `classes`."""
    if found.shape[1] > (classes or 1) and (classes in (1, 2) or (classes is None and found.ndim == 3)):
        found = found[:, None]
    fits = classes in (None, found.shape[1]) or (classes, found.shape[1]) == (2, 1)
    return (found, masks.reshape(found.shape).float()) if fits else None


def _align_labels(found: torch.Tensor, labels: torch.Tensor) -> Pair | None:
    """Return scores and one-hot labels with the classes in the second dimension; None if their shapes do not fit."""
    labels = labels.squeeze(1) if labels.ndim == found.ndim else labels
    if (dim := find_class_dim(found, labels)) is None:
        return None
    return found.movedim(dim, 1), _encode_one_hot(labels, found.shape[dim]).float()


def _has_one_class(loss: Criterion, found: torch.Tensor, masks: torch.Tensor) -> bool:
    """Return whether the classes of masks exclude each other; a few pixels may have no label."""
    if isinstance(loss, Classes | Logits):
        return isinstance(loss, Classes)
    is_exclusive = ((masks.sum(1) - 1).abs() <= 0.01).float().mean() > 0.9 and not ((masks == 1).sum(1) > 1).any()
    return bool(is_exclusive) or _are_distributions(found)


def _encode_one_hot(labels: torch.Tensor, classes: int) -> torch.Tensor:
    """Return a boolean mask for each class; unlike torch's `one_hot`, it accepts labels that are no class."""
    return labels[:, None] == torch.arange(classes, device="cpu").reshape(-1, *[1] * (labels.ndim - 1))
