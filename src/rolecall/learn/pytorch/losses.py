"""Loss functions with the accuracy that belongs to them; they bring targets into the shape and dtype of the outputs."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from typing import Any, ClassVar, TypeAlias

import torch
import torch.nn.functional as F
from torch import nn

from rolecall.core.errors import CallerError, ConfigError, nearest, summary_of
from rolecall.core.notices import warn_once
from rolecall.learn.data.access import reveal
from rolecall.learn.pytorch.internals import tree_leaves, tree_map_only
from rolecall.learn.pytorch.language import (
    find_ctc_reduction,
    find_ignored_label,
    is_causal_lm,
    is_transformers_model,
    shifts_labels,
)
from rolecall.learn.pytorch.reading import HALF_PRECISION, cast_floats, dtype_of

Loss: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

_ONE_LOGIT = "Use the loss 'bce' for two classes with one output, or for multi-label data"
_TABLE_CLASSES = "For `read_tables`, list the labels in classes="


class Criterion:
    """A loss of the user's own, called with outputs and targets as they are.

    Accuracy is that of `Classes` where targets are whole numbers and the shapes fit, and NaN otherwise.
    """

    needs_only_scores: ClassVar[bool] = False
    """Whether the loss takes the tensor of scores, and nothing else of the outputs."""
    is_causal = False
    """Whether the module is a causal language model."""
    dtype = torch.float32
    """The module's dtype."""
    ignored_label: int | None = None
    """The label of samples that add nothing to the loss of a tensor of scores, if there is one."""

    def __init__(self, name: str, function: Loss) -> None:
        self.name, self.function = name, function
        self.is_sum = _option(function, "reduction") == "sum"
        """Whether the loss of a batch is the sum of those of its parts, and not their mean."""
        self.is_function = type(self) is Criterion
        """Whether it is the user's own."""

    def __call__(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss; raise `CallerError`, which names shapes and dtypes, where the function fails."""
        if self.needs_only_scores:
            outputs = self._scores(outputs, targets)
        outputs, targets = self.fitted(outputs, targets)
        try:
            value = self.function(outputs, targets)
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            has_masks = any(getattr(leaf, "dtype", None) == torch.bool for leaf in tree_leaves(targets))
            if has_masks and "vmap" not in str(error):  # `vmap` refuses masks that work without it
                return self._without_masks(outputs, targets, error)
            raise self._error(self._cause(error, outputs, targets)) from error
        return self._single(value)

    def _without_masks(self, outputs: torch.Tensor, targets: torch.Tensor, refusal: Exception) -> torch.Tensor:
        """Return the loss with the masks among several targets as integers, which `1 - mask` needs."""
        integers = tree_map_only(torch.Tensor, lambda each: each.long() if each.dtype == torch.bool else each, targets)
        value = self(outputs, integers)
        problem = f"loss {self.name!r} failed with boolean targets ({summary_of(refusal).rstrip('.')})"
        warn_once(f"{problem}, so it got them as the integers 0 and 1. Give integers.", key=f"{self.name} masks")
        return value

    def on(self, device: torch.device) -> Criterion:
        """Return the loss with its own tensors, such as the weights of classes, on a device."""
        if device.type == "cpu":
            return self
        moved, function = copy.copy(self), self.function
        if isinstance(function, nn.Module):
            moved.function = copy.deepcopy(function).to(device)
        elif isinstance(function, functools.partial):
            named = function.keywords.items()
            given = {name: value.to(device) if isinstance(value, torch.Tensor) else value for name, value in named}
            moved.function = functools.partial(function.func, *function.args, **given)
        return moved

    def for_batch(self, inputs: Any, targets: Any) -> Criterion:
        """Return the loss for a batch: that of the next token, where a causal language model's labels are its input.

        Labels that the user has shifted already differ from the input, and stay as they are.
        """
        if not self.is_causal or not isinstance(targets, torch.Tensor) or targets.ndim != 2:
            return self
        tokens = inputs.get("input_ids") if isinstance(inputs, dict) else inputs
        tokens = tokens[0] if isinstance(tokens, tuple) else tokens
        if not isinstance(tokens, torch.Tensor) or tokens.shape != targets.shape:
            return self
        ignored = _option(self.function, "ignore_index")
        are_inputs = (targets == tokens) | (targets == (-100 if ignored is None else ignored))
        return NextToken(self) if bool(are_inputs.all()) else self

    def shift_for_metrics(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """Return what `compared` does, for metrics that cannot shift labels themselves, as those of torchmetrics."""
        return self.compared(outputs, targets)

    def compared_by_label(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """Return what `compared` does, for metrics that take a row of scores for each label and no sequences."""
        return self.compared(outputs, targets)

    def _single(self, value: torch.Tensor) -> torch.Tensor:
        if value.numel() != 1:
            raise self._error(f"it returned {list(value.shape)}. Return one number, such as the mean")
        return value

    def _scores(self, outputs: Any, targets: Any) -> torch.Tensor:
        """Return the tensor among the outputs; raise `CallerError` where there is none, or no targets to it."""
        found = scores(outputs)
        if not isinstance(found, torch.Tensor):
            cure = "Have `forward` return the tensor, or give a loss that picks it: a function of (outputs, targets)"
            raise self._error(f"the module returned {_container(found)}, expected a tensor. {cure}")
        if not isinstance(targets, torch.Tensor):
            problem = "the data have no labels" if targets is None else f"the labels are {_container(targets)}"
            raise self._error(f"{problem}, expected a tensor. Name their column 'labels', or give a loss of your own")
        return found

    def fitted(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return outputs and targets in the form that the function takes."""
        if self.dtype not in HALF_PRECISION or getattr(scores(outputs), "dtype", None) == torch.float32:
            return outputs, targets
        return outputs, cast_floats(targets, self.dtype)

    def counted(self, outputs: Any, targets: Any, samples: int) -> float:
        """Return how much the mean loss of a batch of so many samples counts beside that of others."""
        return samples

    def weigh(self, value: torch.Tensor, outputs: Any, targets: Any, samples: int) -> float:
        """Return `counted`, or 0 where the user's function has returned NaN as its mean over no labels."""
        if self.is_function and bool(value.isnan()) and self._lacks_labels(scores(outputs), targets):
            return 0
        return self.counted(outputs, targets, samples)

    def _lacks_labels(self, outputs: Any, targets: Any) -> bool:
        """Return whether all targets are one label that is not a class, such as 255, and the scores are finite."""
        if not isinstance(outputs, torch.Tensor) or not isinstance(targets, torch.Tensor):
            return False
        if self._as_classes(outputs, targets) is None or len(torch.unique(targets)) > 1:
            return False
        return not self._hits(outputs, targets).numel() and bool(outputs.isfinite().all())

    def hits(self, outputs: Any, targets: Any) -> torch.Tensor:
        """Return for each target that counts whether it was predicted; nothing where there are no classes."""
        found = scores(outputs)
        if not isinstance(found, torch.Tensor) or not isinstance(targets, torch.Tensor):
            return _NOTHING
        return self._hits(found, targets)

    def compared(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """Return outputs and targets as metrics take them: where there are classes, a row of scores for each label."""
        found = scores(outputs)
        if not isinstance(found, torch.Tensor) or not isinstance(targets, torch.Tensor):
            return found, targets
        return self._compared(found, targets)

    def _hits(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        classes = self._as_classes(outputs, targets)
        if classes is None:
            return _NOTHING
        outputs, targets = classes.fitted(outputs, targets)
        is_class = (targets >= 0) & (targets < outputs.shape[1])  # the function may ignore a label such as 255
        hits = (outputs.argmax(1) == targets)[is_class & (targets != classes.ignored_label)]
        if hits.numel() < targets.numel() and len(torch.unique(targets[~is_class])) > 2:  # beyond, say, 255 and -100
            problem = f"the accuracy leaves out several integer targets that are none of the {outputs.shape[1]} classes"
            warn_once(f"TorchModel: {problem}. If the targets are numbers, give them as floats.")
        return hits

    def _compared(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        classes = self._as_classes(outputs, targets)
        return (outputs, targets) if classes is None else classes._compared(outputs, targets)

    def _as_classes(self, outputs: torch.Tensor, targets: torch.Tensor) -> Classes | None:
        """Return the loss that knows about classes, where outputs and targets look like scores and labels."""
        dim = None if targets.is_floating_point() or targets.is_complex() else find_class_dim(outputs, targets)
        return None if dim is None or outputs.shape[dim] == 1 else Classes(self.name, self.function)

    def _cause(self, error: Exception, outputs: torch.Tensor, targets: torch.Tensor) -> str:
        """Return a sentence about what made the function fail."""
        return f"{summary_of(error)}. It was given {described(outputs, targets)}"

    def _error(self, problem: str) -> CallerError:
        return CallerError(f"loss {self.name!r}: {problem}.")

    def _misfit(self, outputs: torch.Tensor, targets: torch.Tensor, cure: str) -> CallerError:
        shapes = f"outputs {list(outputs.shape)} and targets {list(targets.shape)}"
        return self._error(f"the module gives {shapes}, which do not fit. {cure}")


class Classes(Criterion):
    """A loss between scores of classes and labels: whole numbers, one-hot rows or probabilities.

    Classes lie in the last dimension of three (sample, position, class), in the second of four and more (sample,
    class, row, column), unless only the other fits. Labels equal to `ignore_index` (-100) count for nothing.
    """

    needs_only_scores = True
    # What batches have shown. As attributes of a new loss, containers would keep equal models from being shared.
    _first_layout: str | None = None
    _are_shares_second: bool | None = None

    def __init__(self, name: str, function: Loss) -> None:
        super().__init__(name, function)
        ignored = _option(function, "ignore_index")
        self.ignored_label = self._ignored = -100 if ignored is None else int(ignored)

    def fitted(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        if targets.ndim == 1 and outputs.ndim == 2 and outputs.shape[1] > 1 and not targets.is_floating_point():
            return outputs, targets  # the usual form, in a fifth of the time
        if outputs.shape == targets.shape and outputs.ndim > 1 and outputs.shape[1] > 1:
            if outputs.ndim == 3 and self._has_shares_second(targets):
                outputs, targets = outputs.mT, targets.mT
            shares = self._probabilities(targets, outputs.dtype)
            return (outputs.flatten(0, 1), shares.flatten(0, 1)) if outputs.ndim == 3 else (outputs, shares)
        if outputs.ndim == targets.ndim:
            targets = _without_column(targets)
        dim = find_class_dim(outputs, targets)
        if dim is None:
            raise self._misfit(outputs, targets, "Give one label for each sample or position")
        if outputs.shape[dim] == 1:
            is_measured = targets.is_floating_point() and not targets.equal(targets.round())
            cure = "Use the loss 'mse' for regression" if is_measured else f"{_ONE_LOGIT}, and 'mse' for regression"
            raise self._error(f"a single output cannot distinguish classes. {cure}")
        if outputs.ndim == 3 and (dim == 1 or outputs.shape[1] == outputs.shape[2]):
            self._warn_of_two_layouts("second" if dim == 1 else "either")
        targets = self._labels(targets)
        return (outputs.flatten(0, -2), targets.flatten()) if dim != 1 else (outputs, targets)

    def _has_shares_second(self, shares: torch.Tensor) -> bool:
        """Return whether soft labels are (sample, class, position); it is remembered, as `vmap` cannot read values."""
        if self._are_shares_second is None:
            is_last, is_second = _adds_up(shares, -1), _adds_up(shares, 1)
            if not (is_last and is_second):
                self._are_shares_second = is_second
        return bool(self._are_shares_second)

    def _warn_of_two_layouts(self, layout: str) -> None:
        self._first_layout = self._first_layout or layout
        if layout != self._first_layout:
            warn_once(
                f"loss {self.name!r}: the outputs are (sample, class, position), but a batch with as many positions as "
                "classes is read the other way, which gives a wrong loss. Return them as (sample, position, class)."
            )

    def counted(self, outputs: Any, targets: Any, samples: int) -> float:
        weights = _option(self.function, "weight")
        if weights is not None or self.is_sum:
            outputs, targets = self.fitted(scores(outputs), targets)
            if outputs.shape == targets.shape:  # probabilities
                return samples
        known = targets != self._ignored
        return int(known.sum()) if weights is None else weights[targets[known]].sum().item()

    def _hits(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        outputs, targets = self.fitted(outputs, targets)
        if outputs.shape == targets.shape:
            return outputs.argmax(1) == targets.argmax(1)
        return (outputs.argmax(1) == targets)[targets != self._ignored]

    def _compared(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        outputs, targets = self.fitted(outputs, targets)
        if outputs.shape == targets.shape:
            targets = targets.argmax(1)
        outputs, targets = outputs.movedim(1, -1).flatten(0, -2), targets.flatten()
        known = targets != self._ignored
        return (outputs, targets) if bool(known.all()) else (outputs[known], targets[known])

    def _labels(self, targets: torch.Tensor) -> torch.Tensor:
        if not targets.is_floating_point():
            return targets
        broken = targets[targets != targets.round()]  # NaN too
        if len(broken):
            raise self._error(f"labels must be integers, found {broken[0].item()}")
        return targets.long()

    def _probabilities(self, targets: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        if not targets.is_floating_point() and not bool((targets.sum(-1 if targets.ndim == 3 else 1) == 1).all()):
            raise self._error(f"a sample has several labels, but must have one class. {_ONE_LOGIT}")
        return targets.to(dtype)

    def _cause(self, error: Exception, outputs: torch.Tensor, targets: torch.Tensor) -> str:
        known = targets[targets != self._ignored]
        if outputs.shape == targets.shape or not known.numel() or 0 <= known.min() <= known.max() < outputs.shape[1]:
            return super()._cause(error, outputs, targets)
        span = reveal(f"labels run from {known.min()} to {known.max()}", "a label is out of range")
        found = f"{span}, and the module has {outputs.shape[1]} classes"
        return f"{found}. Number the labels from 0, and give the last layer an output for each. {_TABLE_CLASSES}"


class _AssumedClasses(Classes):
    """The default loss. Nobody has said that the targets are classes, so those of a regression get a warning."""

    _checks_left = 8  # a check takes longer than a small loss, and waits for the device

    def _probabilities(self, targets: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        if self._checks_left > 0:
            with suppress(RuntimeError):  # values cannot be read under `vmap`
                self._warn_unless_probabilities(targets)
                self._checks_left -= 1
        return super()._probabilities(targets, dtype)

    def _warn_unless_probabilities(self, targets: torch.Tensor) -> None:
        dim = -1 if targets.ndim == 3 else 1
        if targets.is_floating_point() and (not _adds_up(targets, dim) or (targets < 0).any()):
            warn_once(
                "The default loss, cross_entropy, treats each row of targets as probabilities of classes, but "
                "these are negative or do not add up to 1. Give loss='mse' to TorchModel for regression, 'bce' for "
                "multi-label data, or 'cross_entropy' to keep it."
            )


class OwnLoss(Criterion):
    """The loss that a module computes itself, as those of `transformers` do, or else that between classes.

    Accuracy is that of one label a sample, or, for models of `transformers`, of one a token. Of another module that
    computes its loss, it is not known which position's scores belong to a label.
    """

    def __init__(self, *, has_token_scores: bool = False, shifts: bool = True, ignored: int = -100) -> None:
        """`shifts` and `ignored` say what the module's loss does with the labels."""
        super().__init__("cross_entropy", F.cross_entropy)
        self._has_token_scores, self.shifts, self._ignored = has_token_scores, shifts, ignored
        self._classes = _AssumedClasses(self.name, self.function)
        self.ignored_label = self._classes.ignored_label

    def __call__(self, outputs: Any, targets: Any) -> torch.Tensor:
        own = _part(outputs, "loss")
        return self._classes(outputs, targets) if own is None else self._single(own)

    def for_batch(self, inputs: Any, targets: Any) -> Criterion:
        is_given = self.is_causal and isinstance(inputs, dict) and "labels" in inputs
        if is_given and self.shifts and getattr(targets, "ndim", 0) == 2:
            return NextToken(self)
        return super().for_batch(inputs, targets)

    def counted(self, outputs: Any, targets: Any, samples: int) -> float:
        if not isinstance(targets, torch.Tensor):
            return samples
        if self._ignored != -100 and _part(outputs, "loss") is not None:
            return int((targets != self._ignored).sum())
        return self._classes.counted(outputs, targets, samples)

    def hits(self, outputs: Any, targets: Any) -> torch.Tensor:
        if _part(outputs, "loss") is None:
            return self._classes.hits(outputs, targets)
        if not isinstance(targets, torch.Tensor):
            return _NOTHING
        return super().hits(outputs, targets) if targets.ndim == 1 or self._is_by_token(outputs, targets) else _NOTHING

    def compared(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        if _part(outputs, "loss") is None:
            return self._classes.compared(outputs, targets)
        one_each = isinstance(targets, torch.Tensor) and targets.ndim == 1
        return super().compared(outputs, targets) if one_each else (scores(outputs), targets)

    def compared_by_label(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        return (self._classes if self._is_by_token(outputs, targets) else self).compared(outputs, targets)

    def _is_by_token(self, outputs: Any, targets: Any) -> bool:
        shape = getattr(scores(outputs), "shape", ())
        return self._has_token_scores and len(shape) > 2 and shape[:-1] == getattr(targets, "shape", None)


class TranscriptLoss(OwnLoss):
    """A module's own CTC loss, which has one value for each sample, however many labels that has."""

    def __init__(self, *, is_sum: bool) -> None:
        super().__init__()
        self.is_sum = is_sum

    def counted(self, outputs: Any, targets: Any, samples: int) -> float:
        return samples


class NextToken(Criterion):
    """A loss for a causal language model whose labels are its input: the scores at a position predict the next label.

    Functions that the user has written, and the own loss of most modules, shift by themselves and get both as they are.
    """

    def __init__(self, loss: Criterion) -> None:
        super().__init__(loss.name, loss.function)
        self._loss = loss

    def __call__(self, outputs: Any, targets: Any) -> torch.Tensor:
        is_own = isinstance(self._loss, OwnLoss) and self._loss.shifts and _part(outputs, "loss") is not None
        if is_own or not isinstance(self._loss, Classes | OwnLoss):
            return self._loss(outputs, targets)
        return self._loss(*_shifted(outputs, targets))

    def weigh(self, value: torch.Tensor, outputs: Any, targets: Any, samples: int) -> float:
        return self._loss.weigh(value, *_shifted(outputs, targets), samples)

    def hits(self, outputs: Any, targets: Any) -> torch.Tensor:
        found, labels = _shifted(outputs, targets)
        return _NOTHING if labels is targets else self._loss.hits(found, labels)

    def compared(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        if isinstance(self._loss, OwnLoss) and _part(outputs, "loss") is not None:
            return self._loss.compared(outputs, targets)
        return self._loss.compared(*_shifted(outputs, targets))

    def shift_for_metrics(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        return _shifted(outputs, targets) if isinstance(self._loss, OwnLoss) else self.compared(outputs, targets)

    def compared_by_label(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        return self._loss.compared(*_shifted(outputs, targets))


def _shifted(outputs: Any, targets: torch.Tensor) -> tuple[Any, torch.Tensor]:
    """Return the scores of each position beside the next label; prompt tuning has more positions before them."""
    found, length = scores(outputs), targets.shape[1]
    if not isinstance(found, torch.Tensor) or found.ndim != 3 or found.shape[1] < length:
        return outputs, targets
    if found.shape[1] > length:  # the last virtual token predicts the first label
        return found[:, -length - 1 : -1], targets[:]
    return found[:, :-1], targets[:, 1:]


class Numbers(Criterion):
    """A loss between numbers; (n, 1) fits (n,), and nothing is broadcast."""

    needs_only_scores = True
    _widened: ClassVar[Container[torch.dtype]] = HALF_PRECISION
    """Dtypes of outputs that are too coarse for the targets: in bfloat16, 2001 and 2003 are 2000."""

    def fitted(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        if outputs.dtype in self._widened:
            outputs = outputs.float()
        if outputs.shape != targets.shape:
            if _without_ones(outputs) != _without_ones(targets):
                raise self._misfit(outputs, targets, "Give each sample as many targets as the last layer has outputs")
            targets = targets.reshape(outputs.shape)
        return outputs, targets.to(outputs.dtype)

    def _hits(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return _NOTHING

    def _compared(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        outputs, targets = self.fitted(outputs, targets)
        return (outputs.squeeze(1), targets.squeeze(1)) if outputs.ndim == 2 else (outputs, targets)


class Logits(Numbers):
    """A loss between logits and labels 0 and 1, one or several a sample; accuracy is the share of labels."""

    threshold: ClassVar[float] = 0.0
    _widened = ()

    def fitted(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        outputs, targets = super().fitted(outputs, targets)
        least, most = (value.item() for value in targets.aminmax())
        if not 0 <= least <= most <= 1:
            raise self._error(f"labels must be from 0 to 1, found {least:g} to {most:g}. {_TABLE_CLASSES}")
        return outputs, targets

    def _hits(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        outputs, targets = self.fitted(outputs, targets)
        return (outputs > self.threshold) == (targets > 0.5)

    def _compared(self, outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        outputs, targets = super()._compared(outputs, targets)
        return outputs, (targets > 0.5).long()

    def compared_unrounded(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """Return what `compared` does, with targets between 0 and 1 as they are."""
        return super()._compared(scores(outputs), targets)


class Probabilities(Logits):
    """A loss between probabilities and labels 0 and 1."""

    threshold = 0.5


_NOTHING = torch.empty(0, dtype=torch.bool)
_NAMED: dict[str, Loss] = {
    "cross_entropy": F.cross_entropy,
    "nll": F.nll_loss,
    "bce": F.binary_cross_entropy_with_logits,
    "mse": F.mse_loss,
    "l1": F.l1_loss,
}
_KINDS: dict[Any, type[Criterion]] = {
    **dict.fromkeys((F.cross_entropy, F.nll_loss, nn.CrossEntropyLoss, nn.NLLLoss), Classes),
    **dict.fromkeys((F.binary_cross_entropy_with_logits, nn.BCEWithLogitsLoss), Logits),
    **dict.fromkeys((F.binary_cross_entropy, nn.BCELoss), Probabilities),
    **dict.fromkeys((F.mse_loss, F.l1_loss, F.smooth_l1_loss, F.huber_loss), Numbers),
    **dict.fromkeys((nn.MSELoss, nn.L1Loss, nn.SmoothL1Loss, nn.HuberLoss), Numbers),
}


def criterion_for(module: nn.Module, choice: str | Loss | None) -> Criterion:
    """Return the `criterion` of this choice for the outputs of a module."""
    for name, parameter in choice.named_parameters() if isinstance(choice, nn.Module) else ():
        if parameter.requires_grad:
            cure = (
                "Make it a part of the module, whose forward can take `labels` and return {'loss': ...}, or freeze it"
            )
            warn_once(f"loss {type(choice).__name__}: its parameter {name!r} is neither trained nor sent. {cure}.")
            break
    if choice is not None:
        loss = criterion(choice)
    elif (reduction := find_ctc_reduction(module)) is not None:
        return TranscriptLoss(is_sum=reduction == "sum")
    else:
        by_token, ignored = is_transformers_model(module), find_ignored_label(module)
        loss = OwnLoss(has_token_scores=by_token, shifts=shifts_labels(module), ignored=ignored)
    loss.is_causal, loss.dtype = is_causal_lm(module), dtype_of(module)
    return loss


def unmeasured(outputs: Any, targets: Any) -> torch.Tensor:
    """Stand in for the loss in a test that measures accuracy and metrics only."""
    return torch.tensor(torch.nan)


def criterion(choice: str | Loss | None) -> Criterion:
    """Return the loss of this name, or the function of (outputs, targets) that `choice` is; `OwnLoss` for None.

    torch's own functions and modules, such as `nn.CrossEntropyLoss(weight=...)` or a `functools.partial` of one, are
    treated as those with names.
    """
    if choice is None:
        return OwnLoss()
    if not isinstance(choice, str):
        function = choice.func if isinstance(choice, functools.partial) else choice
        kinds = (kind for known, kind in _KINDS.items() if known is function or known is type(function))
        return next(kinds, Criterion)(getattr(function, "__name__", type(function).__name__), choice)
    if choice not in _NAMED:
        hint = f"Choose one of {', '.join(_NAMED)}.{nearest(choice, _NAMED)}"
        raise ConfigError(f"loss {choice!r}", "there is no such loss", hint=hint)
    return _KINDS[_NAMED[choice]](choice, _NAMED[choice])


def _option(function: Any, name: str) -> Any:
    """Return what a loss of torch, or a `functools.partial` of one, was given by this name, or None."""
    given = function.keywords.get(name) if isinstance(function, functools.partial) else None
    return getattr(function, name, None) if given is None else given


def find_class_dim(outputs: torch.Tensor, targets: torch.Tensor) -> int | None:
    """Return the dimension of the classes: the one that `outputs` have and `targets` lack; None where none fits."""
    last, second = outputs.ndim - 1, 1
    for dim in () if last < 1 else (last, second) if outputs.ndim == 3 else (second, last):
        if outputs.shape[:dim] + outputs.shape[dim + 1 :] == targets.shape:
            return dim
    return None


def _adds_up(shares: torch.Tensor, dim: int) -> bool:
    """Return whether soft labels add up to 1 in a dimension, or to 0 for padding."""
    sums = shares.sum(dim)
    return bool((((sums - 1).abs() <= 0.05) | (sums == 0)).all())


def _without_column(targets: torch.Tensor) -> torch.Tensor:
    """Return labels without the dimension of size 1 that tables (n, 1) and masks (n, 1, h, w) have."""
    return next((targets.squeeze(dim) for dim in (1, -1) if targets.ndim > 1 and targets.shape[dim] == 1), targets)


def _without_ones(values: torch.Tensor) -> list[int]:
    return [*values.shape[:1], *(size for size in values.shape[1:] if size != 1)]


def scores(outputs: Any) -> Any:
    """Return the part `logits` of what a module returned with names, or all of it where there is none."""
    found = _part(outputs, "logits")
    return outputs if found is None else found


def _part(outputs: Any, name: str) -> Any:
    """Return a part of outputs that have names, or None; a tuple with names is not meant: it has parts that count."""
    if isinstance(outputs, torch.Tensor | tuple):
        return None
    return outputs.get(name) if isinstance(outputs, Mapping) else getattr(outputs, name, None)


def _container(outputs: object) -> str:
    """Return what a module gave in the place of a tensor, with the names or the number of its parts."""
    parts = ""
    if isinstance(outputs, Mapping):
        parts = f" of {', '.join(map(repr, outputs))}"
    elif isinstance(outputs, (tuple, list)):
        parts = f" of {len(outputs)}"
    return f"a {type(outputs).__name__}{parts}"


def described(outputs: Any, targets: torch.Tensor) -> str:
    kinds = (
        f"{str(v.dtype)[6:]} {list(v.shape)}" if hasattr(v, "dtype") else type(v).__name__ for v in (outputs, targets)
    )
    return "outputs {} and targets {}".format(*kinds)
