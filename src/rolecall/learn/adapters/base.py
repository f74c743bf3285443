"""What the adapters share: parameters, the learning rate, batches, and training from gradients."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final, NamedTuple, Self

import numpy as np

from rolecall.core.context import stop_if_cancelled
from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom, apply_draw_key, seed_for
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.data.dataset import ArrayDataset, BatchOrder, Dataset, as_float, count_epoch
from rolecall.learn.data.items import ItemDataset, dataset_of, loader_batch_size, read_in_order
from rolecall.learn.model import NO_TENSORS, Gradient, Score, Trained, Update

FIXED_LR: Final = 1.0
"""The `default_lr` of a model whose rate cannot be set, such as one with a schedule."""
TEST_BATCH_SIZE: Final = 256
_NAMED_IMAGES: Final = ("mnist", "fashion-mnist", "cifar-10", "femnist", "celeba")
_ORDER: Final = BatchOrder()


class SeededBatch(NamedTuple):
    """Samples, their labels, and the seed for the dropout of their step."""

    x: Array
    y: Array
    seed: int


class AdapterRun(NamedTuple):
    """The result of some steps, and the loss and the number of samples of each."""

    params: Tensors
    memory: Tensors
    losses: list[tuple[float, int]]
    extra: Tensors = NO_TENSORS
    has_overflowed: bool = False
    """Whether loss scaling has skipped a step and lowered its scale."""


class ModelAdapter:
    """Base class of the adapters. `default_lr` is the model's own learning rate, which builders use by default."""

    default_lr: float | None = None
    _can_set_lr = True
    _params: Tensors

    def parameters(self) -> Tensors:
        """Return the current parameters."""
        return self._params

    def load(self, params: Tensors) -> None:
        """Make `params` the current parameters."""
        self._params = self._params.replace(params)

    def __deepcopy__(self, memo: object) -> Self:
        """Share the library's objects, so that all roles of a process build and compile them once."""
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._params.size:,} parameters)"

    def _choose_lr(self, lr: float | None) -> float:
        own, name = self.default_lr, type(self).__name__
        if lr is None:
            return 0.1 if own is None else own
        if own is not None and lr != own:
            if self._can_set_lr:
                warn_once(f"{name}: lr= replaces the model's own learning rate. Give lr={own} to keep it.")
            else:
                warn_once(f"{name}: lr= has no effect, since the model's optimizer sets the rate. Change it there.")
        return lr


class GradientAdapter(ModelAdapter, ABC):
    """Implements the training protocols from a library's gradient and optimizer step."""

    @abstractmethod
    def _differentiate(self, params: Tensors, batch: SeededBatch) -> Gradient: ...

    @abstractmethod
    def _step(self, params: Tensors, values: Tensors, lr: float, memory: Tensors | None) -> tuple[Tensors, Tensors]:
        """Return the parameters and the optimizer's state after a step along the gradient `values`."""

    def fit(self, params: Tensors, data: Dataset, **settings: Any) -> Update:
        """Train with a new optimizer; `settings` are those of `train`."""
        return self.train(params, data, **settings).update

    def fit_proximal(self, params: Tensors, data: Dataset, *, mu: float, **settings: Any) -> Update:
        """Train with a proximal term; see `Proximal`."""
        return self.fit(params, data, mu=mu, **settings)

    def gradient(
        self, params: Tensors, data: Dataset, *, batch_size: int = 32, step: int = 0, seed: int = 0
    ) -> Gradient:
        """Return the mean gradient of one batch; see `Differentiable`."""
        return self._differentiate(params, next(_read_steps(dataset_of(data), [step], batch_size, seed)))

    def apply_gradient(
        self, params: Tensors, gradient: Gradient, *, lr: float | None = None, memory: Tensors | None = None
    ) -> Trained:
        """Make one step of the optimizer; see `Resumable`."""
        params, memory = self._step(params, gradient.values, self._choose_lr(lr), memory)
        return Trained(Update(params.replace(gradient.buffers), gradient.samples, gradient.loss), memory)

    def train(
        self,
        params: Tensors,
        data: Dataset,
        *,
        epochs: int = 1,
        steps: range | None = None,
        batch_size: int = 32,
        lr: float | None = None,
        mu: float = 0.0,
        seed: int = 0,
        round: int = 1,
        keep_optimizer: bool = False,
        memory: Tensors | None = None,
        control: Tensors | None = None,
    ) -> Trained:
        """Train from `params`; see `rolecall.learn.train`."""
        data = dataset_of(data)
        per_epoch = math.ceil(count_epoch(data, batch_size) / batch_size)
        taken = range(epochs * per_epoch) if steps is None else steps
        batches = _read_steps(data, taken, batch_size, seed)
        found = self._run(params, batches, self._choose_lr(lr), memory if keep_optimizer else None, mu, control)
        if found.has_overflowed and not keep_optimizer:
            problem = "loss scaling skips steps until its scale fits, and starts from the same scale in each round"
            warn_once(f"{type(self).__name__}: {problem}. Give keep_optimizer=True, or lower its initial_scale.")
        elif taken and lr != 0 and not keep_optimizer and found.params.only("trained") == params.only("trained"):
            cure = "If its optimizer accumulates gradients or warms up, give keep_optimizer=True"
            warn_once(f"{type(self).__name__}: a round of training did not change the weights. {cure}.")
        measured = found.losses[-per_epoch:] if steps is None else found.losses  # the last epoch, as with torch
        read = sum(size for _, size in measured)
        loss = sum(value * size for value, size in measured) / max(1, read)
        update = Update(found.params, len(data) if steps is None else read, loss, extra=found.extra)
        return Trained(update, found.memory if keep_optimizer else NO_TENSORS, len(taken))

    def _count_samples(self, data: Dataset, batch_size: int) -> tuple[int, int, int]:
        """Return how many samples a full step reads, an epoch, and a full batch."""
        batch = min(batch_size, len(data))
        return batch, count_epoch(data, batch_size), batch

    def _run(
        self,
        params: Tensors,
        batches: Iterable[SeededBatch],
        lr: float,
        memory: Tensors | None,
        mu: float,
        control: Tensors | None,
    ) -> AdapterRun:
        start, losses, uncorrected = params.only("trained"), list[tuple[float, int]](), RunningMean()
        for batch in batches:
            gradient = self._differentiate(params, batch)
            values = gradient.values.only("trained")
            if control is not None:
                uncorrected.add(values, 1)
                values += control.only("trained")
            if mu:
                values += (params.only("trained") - start) * mu
            params, memory = self._step(params.replace(gradient.buffers), values, lr, memory)
            losses.append((gradient.loss or 0.0, gradient.samples))
        extra = NO_TENSORS if control is None else (control * 0).replace(uncorrected.result())
        return AdapterRun(params, memory or NO_TENSORS, losses, extra)


def _read_steps(data: Dataset, steps: Iterable[int], batch_size: int, seed: int) -> Iterator[SeededBatch]:
    loading: Mapping[str, Any] = getattr(data, "loading", {})
    window, drop_last = getattr(data, "window", None) if loading.get("shuffle", True) else 1, loading.get("drop_last")
    read = open_arrays(data)
    for step in steps:
        indices = _ORDER.nth(
            len(data), step=step, batch_size=batch_size, seed=seed, window=window, drop_last=bool(drop_last)
        )
        own = seed_for(apply_draw_key(seed), "step", step) % 2**31
        yield SeededBatch(*read(indices, own), own)


def require_samples(data: Dataset) -> None:
    """Raise `CallerError` for an empty dataset."""
    if not len(data):
        raise CallerError("The dataset has no samples. Give each client and each test set at least one.")


def has_named_images(data: Dataset) -> bool:
    """Return whether the samples come from a named dataset that stores pixels of 0 to 1 as bytes."""
    return isinstance(data, ArrayDataset) and data.name in _NAMED_IMAGES


def open_arrays(data: Dataset) -> Callable[[Array, int], tuple[Array, Array]]:
    """Return a function that gives copies of the samples and labels at some indices; only named images are scaled.

    Its second argument seeds the dataset's transforms.
    """
    require_samples(data := dataset_of(data))
    read = data.reader() if isinstance(data, ItemDataset) else lambda at: (data.x[at], data.y[at])
    return partial(_read_arrays, data, read)


def _read_arrays(data: Dataset, read: Callable[[Array], tuple[Any, Any]], at: Array, seed: int) -> tuple[Array, Array]:
    stop_if_cancelled()
    with PrivateRandom(seed_for(seed, "items")).drawing(once=True) if isinstance(data, ItemDataset) else nullcontext():
        x, y = read(at)
    if isinstance(x, Mapping | tuple):
        cure = "Concatenate them. Items of (sample, label, weight) are not supported"
        raise CallerError(f"A sample has several inputs, but this model takes one array. {cure}.")
    is_collated = getattr(data, "collate", None) is not None  # the user's function may list the labels
    if isinstance(y, Mapping) or (isinstance(y, tuple | list) and (len(y) != len(x) or not is_collated)):
        raise CallerError("A sample has several targets, but this model takes one array. Stack them as columns.")
    x = as_float(np.asarray(x)) if has_named_images(data) else np.asarray(x)
    if x.dtype == np.uint8:
        unlike = "unlike those of named datasets and of the partition `noise`, which are divided by 255"
        warn_once(f"Your uint8 samples reach the model unscaled, {unlike}. To choose the scale, give floats.")
    return x, np.asarray(y)


def get_collated_size(data: Dataset) -> int | None:
    """Return the batch size of a loader with its own collate function, which would pad a larger batch further."""
    return None if getattr(data, "collate", None) is None else loader_batch_size(data)


def read_test_batches(data: Dataset, size: int) -> Iterator[tuple[Array, Array]]:
    """Yield all samples and labels, at most `size` at a time."""
    read = open_arrays(data)
    return read_in_order(data, lambda at: read(at, int(at[0])), size)


def pack_optimizer(arrays: Iterable[Any]) -> Tensors:
    """Return the arrays of an optimizer's state as a memory."""
    return Tensors({f"optimizer.{index}": np.asarray(array) for index, array in enumerate(arrays)})


def choose_state(kept: Sequence[Any], initial: Sequence[Any]) -> Sequence[Any]:
    """Return the kept arrays of an optimizer, or else its initial ones; raise `CallerError` if their shapes differ."""
    if kept and [np.shape(array) for array in kept] != [np.shape(array) for array in initial]:
        raise CallerError("The memory holds the state of another optimizer. Use the optimizer that made it.")
    return kept or initial


def make_score(measured: Mapping[str, Any], samples: int) -> Score:
    """Return metrics as a score; one with a value for each class becomes `NAME_0`, `NAME_1` and so on."""
    found: dict[str, float] = {}
    for name, value in measured.items():
        values = np.ravel(value)
        named = {name if len(values) == 1 else f"{name}_{at}": float(each) for at, each in enumerate(values)}
        if taken := named.keys() & found.keys():
            raise CallerError(f"metric {name!r}: it and another metric both report {min(taken)!r}. Rename one.")
        found |= named
    return Score(found.pop("accuracy", math.nan), found.pop("loss"), samples, found)
