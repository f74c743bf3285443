"""The interface between roles and models: a small protocol for each use, and their results."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    NamedTuple,
    Protocol,
    SupportsFloat,
    TypeAlias,
    TypeGuard,
    TypeVar,
    cast,
    runtime_checkable,
)

import msgspec

from rolecall.core.context import HERE, Batchable, Computation, stop_if_cancelled
from rolecall.core.errors import ConfigError
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.data.dataset import ArrayDataset, Dataset
from rolecall.learn.data.items import AnyDataset, dataset_of, loader_batch_size

if TYPE_CHECKING:
    import torch

__all__ = (
    "Differentiable", "Gradient", "LearningRate", "Model", "Parametric", "Predictable", "Proximal", "ProximalModel",
    "Resumable", "ResumableModel", "Scorable", "Score", "Trainable", "Trained", "TrainingContext", "Update",
    "apply_gradient", "gradient_at", "lr_at", "personal", "stop_if_cancelled", "train",
)  # fmt: skip

NO_TENSORS = Tensors({})


class Update(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of training: new parameters, the number of samples, and what was measured.

    `loss` is the mean training loss, None where nothing has measured it. `metrics` are further numbers by name; roles
    that merge updates average them by samples. `extra` are tensors beside the parameters for the role that merges, such
    as control variates. Subclasses with fields of their own arrive as such.
    """

    params: Tensors
    samples: int
    loss: float | None = None
    metrics: dict[str, float] = {}
    extra: Tensors = NO_TENSORS


class Gradient(msgspec.Struct, frozen=True):
    """The mean gradient of a batch, of the parameters' spec (zero for what is not trained).

    `samples` is the size of the batch, `loss` its mean loss, None where nothing has measured it. `buffers` is what the
    batch has made of those of the parameters that training updates by itself, such as the running statistics of batch
    normalisation. A step of SGD is `(params - gradient.values * lr).replace(gradient.buffers)`; `apply_gradient` makes
    that of the model's optimizer. A torch parameter that the loss does not depend on has the gradient -0.0 in every
    element, and the optimizer skips it, as it does for None.
    """

    values: Tensors
    samples: int
    loss: float | None
    buffers: Tensors = NO_TENSORS


class Trained(msgspec.Struct, frozen=True):
    """The result of training that goes on later: the update, and what its next part has to know of this one.

    `memory` is that of one client: the state of its optimizer, and its personal layers. The caller keeps it, since
    models remember nothing. `steps` is how many the optimizer has made, None where nobody has counted them.
    """

    update: Update
    memory: Tensors = NO_TENSORS
    steps: int | None = None


LOCAL = "local."
"""Prefix of the names of personal layers in a memory."""


def personal(params: Tensors, memory: Tensors | None) -> Tensors:
    """Return the model of one client: `params` with the personal layers in its memory, if there are any."""
    names = [name for name in memory or () if name.startswith(LOCAL)]
    return params | memory.select({name: name.removeprefix(LOCAL) for name in names}) if memory and names else params


class DefaultBatchSize(int):
    """A batch size that nobody has chosen: that of a `DataLoader` takes its place."""


def resolve_batch_size(data: Dataset, batch_size: int | None) -> int:
    """Return the batch size that was chosen, else that of the data's `DataLoader`, else the default (32 for None)."""
    if batch_size is None or isinstance(batch_size, DefaultBatchSize):
        return loader_batch_size(data) or int(batch_size or 32)
    return batch_size


class TrainingContext(NamedTuple):
    """The settings that a user's function for training or testing gets, beside the module and its data.

    `lr`, `epochs` and `batch_size` are those of the architecture; a batch size that it was not given is that of the
    `DataLoader` that the data came in. `round` counts from 1; it is 0 in tests. `seed` is below 2**32, so that numpy
    takes it. `client` is the name of the node.
    """

    round: int
    epochs: int
    batch_size: int
    lr: float
    seed: int
    device: torch.device
    client: str

    @classmethod
    def of(
        cls, data: Dataset, batch_size: int | None, device: torch.device, round: int, epochs: int, lr: float, seed: int
    ) -> TrainingContext:
        """Return the context on this node."""
        return cls(round, epochs, resolve_batch_size(data, batch_size), lr, seed % 2**32, device, HERE.get() or "")


class Score(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of testing: the share of labels predicted (0 to 1), mean loss, number of samples, further metrics.

    `accuracy` is NaN for a model that predicts numbers, not classes. `labels` is the number of labels that accuracy and
    loss are means over, where a sample has several, such as the tokens of a text.
    """

    accuracy: float
    loss: float
    samples: int
    metrics: dict[str, float] = {}
    labels: int | None = None


@runtime_checkable
class Parametric(Protocol):
    """What has parameters that can be read and replaced."""

    def parameters(self) -> Tensors:
        """Return a copy of the model's current parameters."""
        ...

    def load(self, params: Tensors) -> None:
        """Make `params`, of the spec of `parameters()`, the model's current parameters."""
        ...


@runtime_checkable
class Trainable(Parametric, Protocol):
    """A model that trains by itself."""

    def fit(
        self, params: Tensors, data: Dataset, *, epochs: int = 1, batch_size: int = 32, lr: float = 0.1, seed: int = 0
    ) -> Update:
        """Train from `params` on `data`, in an order that `seed` decides, and return what came of it.

        Long training calls `stop_if_cancelled()` between batches.
        """
        ...


@runtime_checkable
class Scorable(Protocol):
    """A model that can be tested."""

    def evaluate(self, params: Tensors, data: Dataset) -> Score:
        """Test `params` on `data`."""
        ...


@runtime_checkable
class Predictable(Protocol):
    """A model that says what it makes of samples."""

    def predict(self, params: Tensors, x: Array) -> Array:
        """Return the outputs (for classes: one score each, higher is likelier) for the samples `x`."""
        ...


@runtime_checkable
class Model(Trainable, Scorable, Protocol):
    """A model of any library, as most roles see it: to read and load its parameters, to train and to test it.

    `fit` and `evaluate` are pure functions of their arguments: they leave the model itself alone, and give
    the same bits for the same arguments whatever other threads do. Roles call them in worker threads.
    """


@runtime_checkable
class Differentiable(Parametric, Protocol):
    """A model that gives out its gradients, for architectures that exchange those."""

    def gradient(
        self, params: Tensors, data: Dataset, *, batch_size: int = 32, step: int = 0, seed: int = 0
    ) -> Gradient:
        """Return the mean gradient at `params` of batch number `step` of those that `seed` decides."""
        ...


@runtime_checkable
class Resumable(Parametric, Protocol):
    """A model whose training has a memory, such as the state of an optimizer, which the caller keeps.

    Roles call these methods through the functions of the same names, which also train models without them.
    """

    def train(
        self,
        params: Tensors,
        data: Dataset,
        *,
        epochs: int = 1,
        steps: range | None = None,
        batch_size: int = 32,
        lr: float = 0.1,
        mu: float = 0.0,
        seed: int = 0,
        round: int = 1,
        keep_optimizer: bool = False,
        memory: Tensors | None = None,
        control: Tensors | None = None,
    ) -> Trained:
        """Train from `params`, where an earlier training that left `memory` stopped."""
        ...

    def apply_gradient(
        self, params: Tensors, gradient: Gradient, *, lr: float = 0.1, memory: Tensors | None = None
    ) -> Trained:
        """Make one step of the optimizer along a gradient, such as the mean of several."""
        ...


@runtime_checkable
class Proximal(Parametric, Protocol):
    """A model that can train while it is held near to where it began (FedProx; Li et al. 2020)."""

    def fit_proximal(
        self,
        params: Tensors,
        data: Dataset,
        *,
        mu: float,
        epochs: int = 1,
        batch_size: int = 32,
        lr: float = 0.1,
        seed: int = 0,
    ) -> Update:
        """Train as `fit` does, with `mu / 2 * ||w - params||^2` added to the loss; `mu=0` is `fit`."""
        ...


@runtime_checkable
class ResumableModel(Model, Resumable, Protocol):
    """A model whose training has a memory, and that can be tested."""


@runtime_checkable
class ProximalModel(Model, Proximal, Protocol):
    """A model that can be trained near to where it began, and tested."""


# -------------------------------------------------------------------------------------------------------- computations

T = TypeVar("T")


def computation(function: Callable[..., T], model: object, data: Dataset) -> Callable[..., T]:
    """Return a function that trains or tests `model` on `data`, as a `Computation` where it is one.

    That is so for the models of `rolecall.learn.models` and data in an `ArrayDataset`. Subclasses, modules, losses and
    optimizers of users may need a thread: they may wait, or run an event loop of their own.
    """
    is_known = type(model).__module__ == "rolecall.learn.models" and type(data) is ArrayDataset
    return Computation(function) if is_known else function


# ----------------------------------------------------------------------------------------------------------- training

LearningRate: TypeAlias = float | Callable[[int], float]
"""A number, or a function of the round, which counts from 1."""


def lr_at(lr: LearningRate, round: int) -> float:
    """Return the learning rate of a round (from 1); raise `ConfigError` where a function gives none."""
    if not callable(lr):
        return lr
    found: object = lr(round)
    if isinstance(found, SupportsFloat) and getattr(found, "ndim", 0) == 0 and 0 <= float(found) < math.inf:
        return float(found)  # numbers of numpy and torch are others
    hint = "Let it return a number for each round, from 1, that is not negative"
    raise ConfigError("lr", f"the function returned {found!r} for round {round}", hint=hint)


def _is_resumable(model: object) -> TypeGuard[Resumable]:
    """Return whether a model takes a memory; asking a protocol instead takes a tenth of a small step."""
    return hasattr(model, "train") and hasattr(model, "apply_gradient")


def train(
    model: Parametric,
    params: Tensors,
    data: AnyDataset,
    *,
    epochs: int = 1,
    steps: range | None = None,
    batch_size: int | None = None,
    lr: float = 0.1,
    mu: float = 0.0,
    seed: int = 0,
    round: int = 1,
    keep_optimizer: bool = False,
    memory: Tensors | None = None,
    control: Tensors | None = None,
) -> Trained:
    """Train from `params`, for `epochs` or for some `steps`: what all packaged roles do.

    A model that is not `Resumable` trains by `fit`, or by `fit_proximal` where `mu` is not 0, and for `steps` by plain
    SGD along its gradients. It has no memory.

    Args:
        steps: the numbers of batches, from 0, in the endless sequence that `seed` decides.
        batch_size: by default that of the `DataLoader` that the data came in, else 32.
        mu: what holds the model near to `params` (see `Proximal`).
        round: which round it is, from 1, for functions of the user's own.
        keep_optimizer: have the optimizer go on from its state in `memory`, and leave that there. Else it starts anew.
        memory: what an earlier training has left (`Trained.memory`), if any.
        control: what is added to the gradient of each step, by parameter. The `extra` of the update is then the mean of
            the gradients without it. Takes a `Resumable` model.
    """
    data = dataset_of(data)
    batch_size = resolve_batch_size(data, batch_size)
    if _is_resumable(model):
        return model.train(
            params, data, epochs=epochs, steps=steps, batch_size=batch_size, lr=lr, mu=mu, seed=seed, round=round,
            keep_optimizer=keep_optimizer, memory=memory, control=control,
        )  # fmt: skip
    if control is not None:
        hint = "Give it `train` and `apply_gradient` (see `rolecall.learn.Resumable`), or a torch module"
        raise ConfigError(type(model).__name__, "it cannot add control variates to its gradients", hint=hint)
    settings: Any = {"batch_size": batch_size, "seed": seed}
    if steps is not None:
        return _descended(cast(Differentiable, model), params, data, steps, lr, settings)
    settings |= {"epochs": epochs, "lr": lr}
    if mu:
        return Trained(cast(Proximal, model).fit_proximal(params, data, mu=mu, **settings))
    return Trained(cast(Trainable, model).fit(params, data, **settings))


def training(model: Parametric, params: Tensors, data: Dataset, **settings: Any) -> Callable[[], Trained]:
    """Return a call of `train` for `Role.compute`; where the model is `batched`, it may share a pass with others."""
    together = getattr(model, "train_together", None)
    if together is None:
        return computation(partial(train, model, params, data, **settings), model, data)
    call = Batchable(train, model, params, dataset_of(data), **{**(train.__kwdefaults__ or {}), **settings})
    call.together = together
    return call


def _descended(
    model: Differentiable, params: Tensors, data: Dataset, steps: range, lr: float, settings: Mapping[str, Any]
) -> Trained:
    """Make steps of plain SGD."""
    samples, loss = 0, 0.0
    for step in steps:
        gradient = model.gradient(params, data, step=step, **settings)
        params = apply_gradient(model, params, gradient, lr=lr).update.params
        samples += gradient.samples
        loss += (gradient.loss or 0.0) * gradient.samples
    return Trained(Update(params, samples, loss / max(1, samples)), steps=len(steps))


def gradient_at(
    model: Differentiable,
    params: Tensors,
    data: AnyDataset,
    *,
    step: int,
    batch_size: int | None,
    lr: float,
    seed: int,
    round: int = 1,
) -> Gradient:
    """Return the gradient of batch number `step`, from 0: what all packaged roles do that exchange gradients.

    A model that trains by a function of the user's own has none to give. It gets the batch to train on, and what has
    moved counts as the gradient: a step of SGD with `lr` along that moves the parameters in the same way.
    """
    data = dataset_of(data)
    settings: Any = {"batch_size": resolve_batch_size(data, batch_size), "seed": seed}
    if not getattr(model, "has_own_training", False):
        return model.gradient(params, data, step=step, **settings)
    update = train(model, params, data, steps=range(step, step + 1), lr=lr, round=round, **settings).update
    moved = (params.only("trained") - update.params.only("trained")) / (lr or 1.0)  # with 0, none moves
    buffers = update.params.only("statistics", "counter")
    return Gradient((params * 0).replace(moved), update.samples, update.loss, buffers)


def apply_gradient(
    model: Differentiable, params: Tensors, gradient: Gradient, *, lr: float = 0.1, memory: Tensors | None = None
) -> Trained:
    """Make one step from `params` along a gradient, such as the mean of several (see `mean_gradient`).

    Parameters move as the model's optimizer has it, which goes on from its state in `memory`; running statistics become
    those of `gradient.buffers`.
    """
    if _is_resumable(model):
        return model.apply_gradient(params, gradient, lr=lr, memory=memory)
    moved = (params - gradient.values * lr).replace(gradient.buffers)
    return Trained(Update(moved, gradient.samples, gradient.loss))
