"""Metrics that a user gives to `TorchModel`: functions of all outputs, and objects such as those of torchmetrics."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol, TypeAlias, cast, runtime_checkable

import torch

from rolecall.core.errors import CallerError, ConfigError, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.protocols import conforms
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import MOST_METRICS, as_number, metrics_fault
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.pytorch.internals import tree_leaves, tree_map_only
from rolecall.learn.pytorch.losses import Criterion, Logits, described
from rolecall.learn.pytorch.metric_inputs import MetricCopy, Scale, move_to_cpu, widen_half
from rolecall.learn.pytorch.metric_states import is_summable, list_states, read_states, with_states
from rolecall.learn.pytorch.metric_values import compute_value

_GUESSES = "#guesses"
"""A state of ours: how many batches torchmetrics has taken for logits, and how many for probabilities."""
_MIXED = (
    "torchmetrics took some batches for logits and others for probabilities. "
    "Use loss='bce' or 'cross_entropy', or let the module return probabilities"
)


@runtime_checkable
class Accumulator(Protocol):
    """A metric that takes batch after batch; those of torchmetrics do."""

    def update(self, outputs: Any, targets: Any, /) -> object: ...

    def compute(self) -> Any: ...


MetricFunction: TypeAlias = Callable[[Any, Any], Any]
Metrics: TypeAlias = Mapping[str, MetricFunction | Accumulator]


def checked_metrics(metrics: Any) -> Metrics:
    """Return the metrics; raise `ConfigError` for what is no function and has no `update` and `compute`."""
    if not isinstance(metrics, Mapping):
        hint = "Give a dict of functions by name"
        raise ConfigError("TorchModel", f"metrics: found a {type(metrics).__name__}", hint=hint)
    if (problem := metrics_fault(dict.fromkeys(metrics, 0.0))) is not None:
        raise ConfigError("TorchModel", f"metrics: {problem}")
    for name, metric in metrics.items():
        if isinstance(metric, type):
            hint = f"Give an instance, such as {metric.__name__}()"
            raise ConfigError("TorchModel", f"metric {name!r} is a class", hint=hint)
        if not callable(metric) and not conforms(metric, Accumulator):
            hint = "Give a function of outputs and targets, or an object with update() and compute()"
            raise ConfigError("TorchModel", f"metric {name!r} is a {type(metric).__name__}", hint=hint)
        if name == "loss":
            raise ConfigError("TorchModel", "a metric is called 'loss'", hint="Give it as `loss=`, or another name")
    return cast(Metrics, metrics)


def accumulators(metrics: Metrics) -> dict[str, Accumulator]:
    """Return the metrics that take batch after batch; functions would need the outputs of an epoch to be kept."""
    return {name: metric for name, metric in metrics.items() if conforms(metric, Accumulator)}


class Measurement:
    """Metrics over the batches that are added to it, as if they had been one: with copies of the user's objects.

    Functions are called once, with the outputs and targets of all batches.
    """

    def __init__(self, metrics: Metrics, loss: Criterion, *, scale: Scale | None = None) -> None:
        self._loss, self._batches = loss, list[tuple[Any, torch.Tensor]]()
        scale = scale or ("logits" if type(loss) is Logits else "unknown")
        self._objects = {name: MetricCopy(one, scale=scale) for name, one in accumulators(metrics).items()}
        self._updated: set[str] = set()
        self._functions = {n: metric for n, metric in metrics.items() if not conforms(metric, Accumulator)}

    def add(self, outputs: Any, targets: torch.Tensor, loss: Criterion | None = None) -> None:
        """Take in a batch; `loss` is the one for this batch, where that is another."""
        if self._functions or self._objects:
            self._add(outputs, targets, loss or self._loss)

    @torch.no_grad()
    def _add(self, outputs: Any, targets: Any, loss: Criterion) -> None:
        compared = move_to_cpu(loss.compared(outputs, targets))
        if any(getattr(leaf, "dtype", None) == torch.float32 for leaf in tree_leaves(compared[1])):
            compared = tree_map_only(torch.Tensor, widen_half, compared)  # so that outputs and targets go together
        for name, each in self._objects.items():
            batch = each.select(outputs, targets, compared, loss, is_shifted=loss is not self._loss)
            if each.goes_by_sample and isinstance(targets, torch.Tensor) and len(batch[1]) > len(targets):
                cure = "For a value per sequence or image, use evaluate="
                warn_once(f"metric {name!r} gets each label as a sample. {cure}.")
            if each.takes_numbers and type(loss) is Logits:
                cure = "For probabilities, end the module with a sigmoid and use nn.BCELoss"
                warn_once(f"metric {name!r} compares logits with the targets. {cure}.")
            if each.is_own or getattr(batch[1], "shape", None) != (0,):  # torchmetrics fails if all labels are ignored
                _called(name, partial(each.update, loss), *batch)
                self._updated.add(name)
        own = [*self._functions, *(name for name, each in self._objects.items() if each.is_own)]
        if own and isinstance(loss, Logits) and targets.is_floating_point() and not targets.equal(targets.round()):
            cure = "For the exact ones, use a regression metric of torchmetrics, or give loss= as your own function"
            warn_once(f"metric {own[0]!r} gets the targets rounded to 0 and 1. {cure}.")
        if self._functions:
            self._batches.append(compared)

    def states(self) -> Tensors:
        """Return the states of the metrics that can be pooled, named `METRIC/STATE`."""
        found = {
            f"{name}/{key}": state
            for name, each in self._objects.items()
            if is_summable(each.metric)
            for key, state in {**read_states(each.metric), _GUESSES: each.guesses}.items()
        }
        return Tensors(found) if found else NO_TENSORS

    def values(self) -> dict[str, float]:
        """Return each metric of all batches so far, of which there must be one."""
        return self._compute() if self._functions or self._objects else {}

    @torch.no_grad()
    def _compute(self) -> dict[str, float]:
        for name in (name for name, each in self._objects.items() if each.guesses.all()):
            warn_once(f"metric {name!r}: {_MIXED}.")
        for name in (name for name, each in self._objects.items() if each.largest_labels == {0, 255}):
            problem = "the masks hold only 0 and 255, and pixels of 255 are left out"
            warn_once(f"metric {name!r}: {problem}. If these are the foreground, divide the masks by 255.")
        found = {
            name: _called(name, partial(compute_value, each.metric)) if name in self._updated else torch.nan
            for name, each in self._objects.items()
        }
        for name, metric in self._functions.items():  # each gets its own copy, to which it may write
            outputs, targets = zip(*self._batches, strict=True)
            if targets[0] is None:
                cure = "Name their column 'labels', or measure in evaluate=, which gets whole batches"
                raise CallerError(f"metric {name!r}: the data have no labels. {cure}.")
            found[name] = _called(name, metric, _joined(name, outputs), _joined(name, targets))
        return _to_numbers(found)


def compute_pooled(name: str, metric: Any, states: dict[str, Array]) -> dict[str, float]:
    """Return the values of a metric from the sums of its `Measurement.states`, or raise `CallerError`."""
    if not is_summable(metric):
        raise CallerError(f"the states of {type(metric).__name__} cannot be summed. Measure it on the server's test=.")
    if states.keys() != {*list_states(metric), _GUESSES}:
        cause = "Give all clients the same metrics; with LocalDP, add secure="
        raise CallerError(f"a client's states are missing, not finite, or of another shape. {cause}.")
    if states[_GUESSES].all():
        raise CallerError(f"{_MIXED}.")
    own = {key: states[key] for key in list_states(metric)}
    return _to_numbers({name: _called(name, lambda: compute_value(with_states(metric, own)))})


def _called(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call what a user gave as a metric; raise `CallerError`, which names shapes and dtypes, where it fails."""
    try:
        return function(*arguments)
    except Exception as error:
        given = f". It was given {described(*arguments)}" if arguments else ""
        raise CallerError(f"metric {name!r}: {summary_of(error).rstrip('.')}{given}.") from error


def _joined(name: str, batches: tuple[Any, ...]) -> torch.Tensor:
    """Return what a module made of all samples, or their targets."""
    if not isinstance(batches[0], torch.Tensor):
        found = f"found a {type(batches[0]).__name__}, and functions take outputs and targets that are tensors"
        raise CallerError(f"metrics: {found}. Give an object with update(outputs, targets) and compute().")
    if (other := next((each for each in batches if each.shape[1:] != batches[0].shape[1:]), None)) is not None:
        found = f"batches of the shapes {list(batches[0].shape)} and {list(other.shape)} cannot be joined"
        cure = "Give an object with update(outputs, targets) and compute(), or, for a row of scores for each token,"
        raise CallerError(f"metric {name!r}: {found}. {cure} give loss='cross_entropy'.")
    return torch.cat(batches)


def _to_numbers(results: Mapping[str, Any]) -> dict[str, float]:
    """Return the results of metrics as numbers; a vector, such as one value per class, as `NAME_0`, `NAME_1`, ..."""
    found = {}
    for name, value in results.items():
        if getattr(value, "ndim", 0) != 1 or not 1 < len(value) <= MOST_METRICS:
            found[name] = _number(name, value)
            continue
        each = {f"{name}_{at}": _number(name, item) for at, item in enumerate(value)}
        if taken := each.keys() & results.keys():
            raise CallerError(f"metric {name!r}: one of its values and another metric are {min(taken)!r}. Rename one.")
        found |= each
    return found


def _number(name: str, value: Any) -> float:
    if (number := as_number(value)) is None:
        found = f"{list(value.shape)} values" if isinstance(value, torch.Tensor) else f"a {type(value).__name__}"
        raise CallerError(f"metric {name!r}: it returned {found}. Return one number, or up to {MOST_METRICS} in 1-D.")
    return number
