"""The interface between roles and models: a small protocol for each use, and their results."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import (
    TYPE_CHECKING,
    Any,
    NamedTuple,
    Protocol,
    Self,
    SupportsFloat,
    TypeAlias,
    TypeGuard,
    TypeVar,
    cast,
    runtime_checkable,
)
from weakref import WeakKeyDictionary

import msgspec
import numpy as np

from rolecall.core.context import HERE, Batchable, Computation, stop_if_cancelled
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import ShortSeed, apply_draw_key, is_packaged
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors, join_lazily, order_like
from rolecall.learn.data.dataset import ArrayDataset, Dataset
from rolecall.learn.data.items import AnyDataset, dataset_of, loader_batch_size
from rolecall.learn.objectives import AnyObjective, ObjectiveCall, list_objectives, require_support

if TYPE_CHECKING:
    import torch

__all__ = (
    "Differentiable", "Gradient", "LearningRate", "Model", "Parametric", "Predictable", "Proximal", "ProximalModel",
    "Resumable", "ResumableModel", "Scorable", "Score", "Trainable", "Trained", "TrainingContext", "Update",
    "apply_gradient", "gradient_at", "lr_at", "personal", "stop_if_cancelled", "train",
)  # fmt: skip

NO_TENSORS = Tensors({})


class Update(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of local training: new parameters, the number of samples, and metrics.

    `loss` is the mean training loss, or None if it was not measured. `metrics` are further numbers, which aggregators
    average by samples. `extra` holds further tensors for the aggregator, such as control variates. Subclasses may add
    fields, and keep their type when they are sent.
    """

    params: Tensors
    samples: int
    loss: float | None = None
    metrics: dict[str, float] = {}
    extra: Tensors = NO_TENSORS


class Gradient(msgspec.Struct, frozen=True):
    """The mean gradient of a batch, with the spec of the parameters and zeros for untrained ones.

    `samples` is the size of the batch, and `loss` its mean loss or None. `buffers` holds the new values of what
    training updates without a gradient, such as BatchNorm statistics. A step of plain SGD is `(params - gradient.values
    * lr).replace(gradient.buffers)`; `apply_gradient` uses the model's optimizer instead. A torch parameter that the
    loss does not depend on has the gradient -0.0, and the optimizer skips it.
    """

    values: Tensors
    samples: int
    loss: float | None
    buffers: Tensors = NO_TENSORS


class Trained(msgspec.Struct, frozen=True):
    """The result of training that can be continued: the update, and the state for the next call.

    `memory` holds one client's optimizer state, personal layers and `context.state`. The caller keeps it, since models
    are stateless. `steps` is the number of optimizer steps, or None if they were not counted. `layer_steps` has the
    number for each parameter that made fewer, which happens with several optimizers.
    """

    update: Update
    memory: Tensors = NO_TENSORS
    steps: int | None = None
    layer_steps: dict[str, int] = {}


LOCAL = "local."
"""Prefix of the names of personal layers in a memory."""
STATE = "state."
"""Prefix of the names of `context.state` in a memory."""


def select_state(memory: Tensors | None) -> Tensors:
    """Return the entries of a memory that hold `context.state`."""
    names = {name: name for name in memory or () if name.startswith(STATE)}
    return memory.select(names) if memory and names else NO_TENSORS


def split_memory(memory: Tensors | None) -> tuple[Tensors, Tensors]:
    """Return the personal layers and `context.state` of a memory, and the rest, which is the optimizer's."""
    memory = memory or NO_TENSORS
    own = {name: name for name in memory if name.startswith((LOCAL, STATE))}
    return memory.select(own), memory.select({name: name for name in memory if name not in own})


def personal(params: Tensors, memory: Tensors | None) -> Tensors:
    """Return the model of one client: `params` with the personal layers in its memory, if there are any.

    A tied weight is replaced under its first name only; `History.models` has it under all.
    """
    names = [name for name in memory or () if name.startswith(LOCAL)]
    if not memory or not names:
        return params
    # All clients of a process may wait for a thread with their models at once.
    return join_lazily(params, memory.select({name: name.removeprefix(LOCAL) for name in names}))


def select_personal_layers(memory: Tensors | None) -> Tensors | None:
    """Return a memory without the optimizer's state; None if it has no personal layers."""
    names = {name: name for name in memory or () if name.startswith(LOCAL)}
    return memory.select(names) if memory and names else None


class DefaultBatchSize(int):
    """A batch size that nobody has chosen: that of a `DataLoader` takes its place."""


def resolve_batch_size(data: Dataset, batch_size: int | None) -> int:
    """Return the batch size that was chosen, else that of the data's `DataLoader`, else the default (32 for None)."""
    if batch_size is None or isinstance(batch_size, DefaultBatchSize):
        return loader_batch_size(data) or int(batch_size or 32)
    return batch_size


class _TrainingSettings(NamedTuple):
    round: int
    epochs: int
    batch_size: int
    lr: float
    seed: int
    device: torch.device
    client: str


class TrainingContext(_TrainingSettings):
    """The settings that your own training or evaluation function gets, besides the module and the data.

    `lr`, `epochs` and `batch_size` come from the builder; without a batch size there, it is that of your `DataLoader`.
    `round` counts from 1, and is 0 in tests. `seed` is below 2**32, so numpy accepts it. `client` is the node's name.
    It unpacks to `round, epochs, batch_size, lr, seed, device, client`.
    """

    @cached_property
    def state(self) -> dict[str, Any]:
        """What the client's training keeps between rounds; see `ObjectiveContext`. It is empty in tests."""
        return {}

    def _replace(self, **changes: Any) -> Self:
        changed = super()._replace(**changes)
        changed.state = self.state
        return changed

    @classmethod
    def of(
        cls, data: Dataset, batch_size: int | None, device: torch.device, round: int, epochs: int, lr: float, seed: int
    ) -> TrainingContext:
        """Return the context on this node."""
        size, short = resolve_batch_size(data, batch_size), apply_draw_key(python_number(seed)) % 2**32
        return cls(round, epochs, size, lr, short, device, HERE.get() or "")


class Score(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of evaluation: accuracy (0 to 1), mean loss, the number of samples, and further metrics.

    `accuracy` is NaN for regression. If a sample has several labels, such as the tokens of a text, `labels` is the
    number over which accuracy and loss were averaged. `states` are summed over clients for pooled metrics.
    `accuracy_labels` is that number for the accuracy alone, if the loss was averaged in another way.
    """

    accuracy: float
    loss: float
    samples: int
    metrics: dict[str, float] = {}
    labels: int | None = None
    states: Tensors = NO_TENSORS
    accuracy_labels: int | None = None


@runtime_checkable
class Parametric(Protocol):
    """A model whose parameters can be read and replaced."""

    def parameters(self) -> Tensors:
        """Return a copy of the model's current parameters."""
        ...

    def load(self, params: Tensors) -> None:
        """Make `params`, of the spec of `parameters()`, the model's current parameters."""
        ...


@runtime_checkable
class Trainable(Parametric, Protocol):
    """A model that can be trained."""

    def fit(
        self, params: Tensors, data: Dataset, *, epochs: int = 1, batch_size: int = 32, lr: float = 0.1, seed: int = 0
    ) -> Update:
        """Train from `params` on `data`, shuffled by `seed`, and return the update.

        Call `stop_if_cancelled()` between batches.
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
    """A model that can make predictions."""

    def predict(self, params: Tensors, x: Array) -> Array:
        """Return the outputs for the samples `x`; for classification, a score for each class."""
        ...


@runtime_checkable
class Model(Trainable, Scorable, Protocol):
    """A model of any library: its parameters can be read and loaded, and it can be trained and evaluated.

    `fit` and `evaluate` must be pure functions of their arguments that do not change the model, since roles call them
    in worker threads.
    """


@runtime_checkable
class Differentiable(Parametric, Protocol):
    """A model that returns gradients, for architectures that exchange them."""

    def gradient(
        self, params: Tensors, data: Dataset, *, batch_size: int = 32, step: int = 0, seed: int = 0
    ) -> Gradient:
        """Return the mean gradient at `params` of batch number `step`, in the sequence of batches given by `seed`."""
        ...


@runtime_checkable
class Resumable(Parametric, Protocol):
    """A model whose training has state, such as an optimizer's, which the caller keeps as `memory`.

    Roles call these methods through the functions `train` and `apply_gradient`, which also handle other models.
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
        """Train from `params`, continuing from the `memory` of an earlier call; see `rolecall.learn.train`."""
        ...

    def apply_gradient(
        self, params: Tensors, gradient: Gradient, *, lr: float = 0.1, memory: Tensors | None = None
    ) -> Trained:
        """Make one step of the optimizer along a gradient, such as the mean of several."""
        ...


@runtime_checkable
class Proximal(Parametric, Protocol):
    """A model that can train with a proximal term (FedProx; Li et al. 2020)."""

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
    """A `Model` that is also `Resumable`."""


@runtime_checkable
class ProximalModel(Model, Proximal, Protocol):
    """A `Model` that is also `Proximal`."""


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
_last_rates: WeakKeyDictionary[object, tuple[int, float]] = WeakKeyDictionary()


def lr_at(lr: LearningRate, round: int) -> float:
    """Return the learning rate of a round (from 1); raise `ConfigError` if a schedule returns an invalid one."""
    if not callable(lr):
        return lr
    try:
        found: object = lr(round)
    except (TypeError, AttributeError) as error:  # such as a scheduler of torch, which expects an optimizer
        problem = f"the function raised {type(error).__name__} for round {round}: {error}"
        raise ConfigError("lr", problem, hint="Give a function that takes the round and returns a number") from error
    if isinstance(found, SupportsFloat) and getattr(found, "ndim", 0) == 0 and 0 <= float(found) < math.inf:
        _compare_with_last_rate(lr, round, float(found))
        return float(found)  # numbers of numpy and torch are others
    hint = "Return a non-negative number for each round, counted from 1"
    raise ConfigError("lr", f"the function returned {found!r} for round {round}", hint=hint)


def _compare_with_last_rate(schedule: Callable[[int], float], round: int, rate: float) -> None:
    """Warn of a schedule that counts its calls: all clients, and the runs of a comparison, call the same object."""
    with suppress(TypeError):  # it is not hashable, or takes no weak reference
        last, _last_rates[schedule] = _last_rates.get(schedule), (round, rate)
        if last is not None and last[0] == round and last[1] != rate:
            cure = "Each client calls it, also again after a resume, so compute the rate from the round alone"
            warn_once(f"lr= has returned {last[1]:g} and then {rate:g} for round {round}. {cure}.", key="lr")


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
    objective: AnyObjective | None = None,
) -> Trained:
    """Train from `params`, for `epochs` or for the given `steps`. All included roles train through this function.

    A model that is not `Resumable` is trained by `fit`, by `fit_proximal` if `mu` is not 0, or by plain SGD if `steps`
    is given.

    Args:
        steps: the indices of the batches, from 0, in the endless sequence given by `seed`.
        batch_size: by default that of the data's `DataLoader`, else 32.
        mu: the weight of the proximal term (see `Proximal`).
        round: the round, from 1, for your own training function.
        keep_optimizer: continue from the optimizer state in `memory`, and return the new state.
        memory: the `Trained.memory` of an earlier call.
        control: a correction that is added to each gradient. The update's `extra` is then the mean of the uncorrected
            gradients. This needs a `Resumable` model.
        objective: one `Objective` or several. This needs a `TorchModel`.
    """
    data = dataset_of(data)
    batch_size = resolve_batch_size(data, batch_size)
    _warn_of_replaced_lr(model, lr)
    if objectives := list_objectives(objective):
        require_support(model, objectives)
    if _is_resumable(model):
        applied = ObjectiveCall(
            objectives, received=objective.received if isinstance(objective, ObjectiveCall) else None
        )
        call = partial(applied.pass_to, model, "train") if objectives else model.train
        trained = call(
            params, data, epochs=epochs, steps=steps, batch_size=batch_size, lr=lr, mu=mu, seed=seed, round=round,
            keep_optimizer=keep_optimizer, memory=memory, control=control,
        )  # fmt: skip
        return _require_frozen(params, _conform_trained(model, trained, params))
    if control is not None:
        hint = "Give it `train` and `apply_gradient` (see `rolecall.learn.Resumable`), or a torch module"
        raise ConfigError(type(model).__name__, "it cannot add control variates to its gradients", hint=hint)
    settings: Any = {"batch_size": batch_size, "seed": ShortSeed(seed)}
    if steps is not None:
        if not hasattr(model, "gradient"):
            problem = f"{type(model).__name__} has no method `gradient`, so it cannot train on single batches"
            raise ConfigError("local_steps", problem, hint="Give epochs= instead, or see rolecall.learn.Differentiable")
        return _descended(cast(Differentiable, model), params, data, steps, lr, mu, settings)
    settings |= {"epochs": epochs, "lr": lr}
    if mu and not hasattr(model, "fit_proximal"):
        raise ConfigError("mu", f"{type(model).__name__} has no method `fit_proximal`", hint="Give mu=0")
    fit = partial(cast(Proximal, model).fit_proximal, mu=mu) if mu else cast(Trainable, model).fit
    return _require_frozen(params, Trained(_conform(fit(params, data, **settings), "params", params)))


def _conform_trained(model: object, trained: Trained, params: Tensors) -> Trained:
    if hasattr(model, "check_objectives") or not hasattr(trained, "update"):  # torch keeps the order and the parts
        return trained
    return msgspec.structs.replace(trained, update=_conform(trained.update, "params", params))


def _conform(result: T, field: str, params: Tensors, *, with_parts: bool = True) -> T:
    """Return an update or a gradient with the tensors of its `field` in the order of `params`, and with their parts."""
    found: Any = getattr(result, field, None)  # its receiver reports a wrong type
    marked = _mark_like(order_like(found, params), params) if with_parts else order_like(found, params)
    return result if marked is found else cast(T, msgspec.structs.replace(cast(Any, result), **{field: marked}))


def _conform_gradient(model: object, gradient: Gradient, params: Tensors) -> Gradient:
    """Return a gradient with its values and buffers as `_conform` leaves them, and with zeros for frozen tensors."""
    is_torch = hasattr(model, "check_objectives")
    gradient = _conform(gradient, "values", params, with_parts=not is_torch)
    given: tuple[Any, ...] = (params, getattr(gradient, "values", None), getattr(gradient, "buffers", None))
    if is_torch or is_packaged(type(model)) or not all(isinstance(each, Tensors) for each in given):
        return gradient
    values, buffers = gradient.values, gradient.buffers
    if moved := [entry.name for entry in values.spec if entry.part == "frozen" and values[entry.name].any()]:
        zeros = Tensors({name: np.zeros_like(values[name]) for name in moved})
        gradient = msgspec.structs.replace(gradient, values=values.replace(zeros))
    if not buffers:
        return gradient
    buffers = _mark_like(order_like(buffers, params.select({name: name for name in params if name in buffers})), params)
    if name := next((entry.name for entry in params.spec if entry.part == "trained" and entry.name in buffers), None):
        problem = f"`gradient` returns {name!r} in `buffers`, but it counts as trained: all-reduce and shards lose it"
        warn_once(f"{type(model).__name__}: {problem}. Give it a part in `parameters()`, such as 'statistics'.")
    return msgspec.structs.replace(gradient, buffers=buffers)


def _mark_like(found: Any, params: object) -> Any:
    """Return `found` with the parts of `params` where it has the default, "trained"."""
    if not isinstance(found, Tensors) or not isinstance(params, Tensors) or found.spec is params.spec:
        return found
    known = {entry.signature: entry for entry in params.spec}
    spec = tuple(known.get(entry.signature, entry) if entry.part == "trained" else entry for entry in found.spec)
    return found.of_spec(spec, "the model's result")


def _warn_of_replaced_lr(model: object, lr: float) -> None:
    """Warn as the adapters do; a builder sees no `default_lr` that only a class's or a function's result has."""
    own = getattr(model, "default_lr", None)
    if isinstance(own, int | float) and lr != own and not hasattr(model, "_choose_lr"):
        warn_once(f"{type(model).__name__}: lr= replaces the model's own learning rate. Give lr={own} to keep it.")


def _require_frozen(params: Tensors, trained: Trained) -> Trained:
    """Return `trained` with the frozen tensors of `params` still marked so; raise `CallerError` if one has changed.

    No mean includes them. The parts in an older checkpoint may differ from those that the model reports.
    """
    given: object = params  # a direct caller may use another mapping with a model of its own
    if not isinstance(given, Tensors) or "frozen" not in [entry.part for entry in given.spec]:
        return trained
    after: object = getattr(getattr(trained, "update", None), "params", None)  # its receiver reports a wrong type
    if not isinstance(after, Tensors) or [one.signature for one in after.spec] != [
        one.signature for one in params.spec
    ]:
        return trained
    for name, before in given.only("frozen").items():
        if after[name].tobytes() != before.tobytes():
            raise CallerError(
                f"training has changed the tensor {name!r}, whose part is 'frozen', so the change would be lost. Give "
                "it the part 'trained'. If the part comes from a checkpoint, start a new run from the saved model."
            )
    update = msgspec.structs.replace(trained.update, params=after.of_spec(params.spec, "the trained model"))
    return msgspec.structs.replace(trained, update=update)


def training(model: Parametric, params: Tensors, data: Dataset, **settings: Any) -> Callable[[], Trained]:
    """Return a call of `train` for `Role.compute`; where the model is `batched`, it may share a pass with others."""
    together = getattr(model, "train_together", None)
    if together is None and settings.get("objective"):  # the user's code may need a thread
        return partial(train, model, params, data, **settings)
    if together is None:
        return computation(partial(train, model, params, data, **settings), model, data)
    call = Batchable(train, model, params, dataset_of(data), **{**(train.__kwdefaults__ or {}), **settings})
    call.together = together
    return call


def _descended(
    model: Differentiable,
    params: Tensors,
    data: Dataset,
    steps: range,
    lr: float,
    mu: float,
    settings: Mapping[str, Any],
) -> Trained:
    """Make steps of plain SGD, with a proximal term of weight `mu`."""
    start, samples, loss = params, 0, 0.0
    for step in steps:
        gradient = _conform_gradient(model, model.gradient(params, data, step=step, **settings), params)
        if mu:
            held = gradient.values.only("trained") + (params.only("trained") - start.only("trained")) * mu
            gradient = msgspec.structs.replace(gradient, values=gradient.values.replace(held))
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
    objective: ObjectiveCall | None = None,
) -> Gradient:
    """Return the gradient of batch number `step`, from 0.

    A model with its own training function is trained on the batch instead, and its change divided by `lr` counts as the
    gradient. Roles pass their objectives as `objective`, whose `memory` is replaced by the new one.
    """
    data = dataset_of(data)
    _warn_of_replaced_lr(model, lr)
    seed = seed if _is_resumable(model) else ShortSeed(seed)
    settings: Any = {"batch_size": resolve_batch_size(data, batch_size), "seed": seed}
    if not getattr(model, "has_own_training", False):
        call = partial(objective.pass_to, model, "gradient") if objective else model.gradient
        return _conform_gradient(model, call(params, data, step=step, **settings), params)
    settings |= {"objective": objective, "memory": objective.memory} if objective else {}
    trained = train(model, params, data, steps=range(step, step + 1), lr=lr, round=round, **settings)
    update, state = trained.update, select_state(trained.memory)
    if objective:
        objective.memory = state
    elif state:
        problem = "the function train= has written to it, but clients that compute gradients keep no state by default"
        raise ConfigError("context.state", problem, hint="Give the builder objective=rolecall.learn.Objective()")
    moved = (params.only("trained") - update.params.only("trained")) / (lr or 1.0)  # with 0, none moves
    buffers = update.params.only("statistics", "counter")
    return Gradient((params * 0).replace(moved), update.samples, update.loss, buffers)


def apply_gradient(
    model: Differentiable, params: Tensors, gradient: Gradient, *, lr: float = 0.1, memory: Tensors | None = None
) -> Trained:
    """Make one step from `params` along a gradient, such as the result of `mean_gradient`.

    The model's optimizer continues from its state in `memory`. Running statistics are set to `gradient.buffers`.
    """
    if _is_resumable(model):
        return _conform_trained(model, model.apply_gradient(params, gradient, lr=lr, memory=memory), params)
    moved = (params - gradient.values * lr).replace(gradient.buffers)
    return Trained(Update(moved, gradient.samples, gradient.loss))


def follows_lr(model: object) -> bool:
    """Return whether a model's steps follow the `lr` that it is given; this may create an optimizer."""
    return getattr(model, "_can_set_lr", True)


def scales_with_lr(model: object) -> bool:
    """Return whether a multiple of `lr` gives that multiple of one step, and leaves later steps as they are."""
    return follows_lr(model) and not getattr(model, "_keeps_lr_in_state", False)


def scale_step(model: object, step: Callable[..., Trained], params: Tensors, lr: float, scale: float) -> Trained:
    """Return the result of `step(lr=)` from `params` at `scale` times the rate, even if the model ignores `lr`."""
    if scale == 1 or scales_with_lr(model):
        return step(lr=lr * scale)
    found, before = step(lr=lr), params.only("trained")
    moved = found.update.params.of_spec(params.spec, "the model after a step")
    moved = moved.replace(before + (moved.only("trained") - before) * scale)
    return msgspec.structs.replace(found, update=msgspec.structs.replace(found.update, params=moved))
