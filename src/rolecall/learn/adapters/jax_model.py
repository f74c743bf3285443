"""A JAX pytree, a loss function and an optax optimizer as a `Model`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from functools import cache, cached_property, partial
from typing import Any, Self

import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.imports import require_package
from rolecall.core.randomness import ELEMENT_SEED
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import Array, Part
from rolecall.core.tensors import Tensors
from rolecall.learn.adapters.base import (
    FIXED_LR,
    TEST_BATCH_SIZE,
    GradientAdapter,
    SeededBatch,
    choose_state,
    get_collated_size,
    make_score,
    pack_optimizer,
    read_test_batches,
)
from rolecall.learn.data.dataset import Dataset
from rolecall.learn.data.items import dataset_of
from rolecall.learn.model import Gradient, Score


class JaxModel(GradientAdapter):
    """Trains a pytree of JAX arrays with optax.

    Args:
        params: the pytree, or a function that makes it from a random key, which then follows the run's seed.
        loss: `loss(params, x, y)` returns the mean loss of a batch, `(loss, metrics)` or `(loss, metrics, state)`.
            It also gets the keywords `key` and `train` if it declares them. It is compiled with `jax.jit`.
        optimizer: an optax optimizer, or a function of the builder's `lr` such as `optax.adam`; SGD by default.
        state: the top-level keys of `params` that hold running statistics, such as `("batch_stats",)`. In training,
            `loss` returns their new values as the dict `state`.
    """

    _has_static_lr = False
    """Whether the optimizer's function needs `lr` as a number, as a schedule may; each rate is then compiled."""

    def __init__(
        self, params: Any, loss: Callable[..., Any], optimizer: Any = None, *, state: str | tuple[str, ...] = ()
    ) -> None:
        jax, optax = _import_jax()
        _jit.cache_clear()
        self._loss, self._optimizer = loss, optax.sgd if optimizer is None else optimizer
        self._has_chosen_optimizer = optimizer is not None
        self._state = (state,) if isinstance(state, str) else tuple(state)
        if hasattr(self._optimizer, "update"):
            self.default_lr, self._can_set_lr = FIXED_LR, False
        elif not callable(self._optimizer):
            raise ConfigError("JaxModel", f"optimizer is {optimizer!r}", hint="Give optax.adam or optax.adam(1e-3)")
        self._make = params if callable(params) and jax.tree_util.all_leaves([params]) else None
        self._initialize(params, ELEMENT_SEED.get() or 0)

    def _initialize(self, params: Any, seed: int) -> None:
        jax, _ = _import_jax()
        tree = params(jax.random.key(python_number(seed) % 2**31)) if self._make is not None else params
        try:
            tree = jax.tree.map(jax.numpy.asarray, tree)
        except TypeError as error:
            hint = "Give only the arrays, and add the rest in the loss function"
            raise ConfigError("JaxModel", "a leaf of params is not an array", hint=hint) from error
        if missing := [key for key in self._state if not isinstance(tree, Mapping) or key not in tree]:
            raise ConfigError("JaxModel", f"params has no key {missing[0]!r}", hint="Give top-level keys as state=")
        self._names = jax.tree_util.tree_map_with_path(lambda path, _: _name_leaf(path), tree)
        _refuse_keys(tree)
        kept = _flatten(_split(tree, self._state)[1])
        parts: dict[str, Part] = {
            name: "statistics" if "float" in a.dtype.name else "counter" for name, a in kept.items()
        }
        self._params = Tensors(_flatten(tree), parts)
        if len(self._params) != len(jax.tree.leaves(tree)):
            raise ConfigError("JaxModel", "two leaves of params have the same path", hint="Remove dots from its keys")

    def load(self, params: Tensors) -> None:
        """Make `params` the current parameters, also for later runs."""
        super().load(params)
        self._make = None

    def for_run(self, seed: int) -> Self:
        """Return the model with the initial weights of a run."""
        _jit.cache_clear()
        seeded = copy.deepcopy(self)
        if self._make is not None:
            seeded._initialize(self._make, seed)
            seeded._make = None
        return seeded

    def _default_to_adam(self) -> Self:
        """Return the model with Adam, which is AdamW without weight decay, unless it was given an optimizer."""
        if self._has_chosen_optimizer:
            return self
        made = copy.deepcopy(self)
        made._optimizer = _import_jax()[1].adam
        return made

    @cached_property
    def _can_set_lr(self) -> bool:  # type: ignore[override]
        return not self._ignores_lr

    @property
    def _ignores_lr(self) -> bool:
        """Whether the user's `optimizer` function sets its rate by itself; traced, since a warm-up may begin at 0."""
        if hasattr(self._optimizer, "update"):
            return False
        jax, _ = _import_jax()
        tree = _unflatten(_split(self._names, self._state)[0], self._params)
        try:
            step = jax.make_jaxpr(partial(_update, self._optimizer))(0.1, tree, tree, []).jaxpr
        except Exception:  # it needs `lr` as a number, or its first step will report what is wrong
            return False
        return not any(operand is step.invars[0] for operation in step.eqns for operand in operation.invars)

    def export(self, params: Tensors) -> Any:
        """Return `params`, such as the result of a run, as a pytree of JAX arrays."""
        jax, _ = _import_jax()
        return jax.tree.map(jax.numpy.array, _unflatten(self._names, params))

    def evaluate(self, params: Tensors, data: Dataset) -> Score:
        """Return the loss and its metrics, averaged over the samples."""
        data, tree, sums, start = dataset_of(data), self.export(params), dict[str, Any](), 0
        for x, y in read_test_batches(data, get_collated_size(data) or TEST_BATCH_SIZE):
            loss, metrics, _ = _jit(_call_loss, 2)(self._loss, False, tree, SeededBatch(x, y, start))
            start += len(y)
            for name, value in {**metrics, "loss": loss}.items():
                if name in sums and np.shape(sums[name]) != np.shape(value):
                    raise CallerError(f"metric {name!r}: its shape depends on the batch. Return the mean over samples.")
                sums[name] = sums.get(name, 0) + np.asarray(value, np.float64) * len(y)
        return make_score({name: total / len(data) for name, total in sums.items()}, len(data))

    def _differentiate(self, params: Tensors, batch: SeededBatch) -> Gradient:
        tree = _unflatten(self._names, params)
        (loss, state), found = _jit(_value_and_grad, 2)(self._loss, self._state, tree, batch)
        buffers = params.only("statistics", "counter").replace(Tensors(_flatten(state)))
        return Gradient((params * 0).replace(Tensors(_flatten(found))), len(batch.y), float(loss), buffers)

    def _step(self, params: Tensors, values: Tensors, lr: float, memory: Tensors | None) -> tuple[Tensors, Tensors]:
        names, _ = _split(self._names, self._state)
        tree, gradient = _unflatten(names, params), _unflatten(names, values)
        kept = [*_view_arrays(memory).values()] if memory else []
        jax, _ = _import_jax()
        try:
            tree, state = _jit(_update, 2 if self._has_static_lr else 1)(self._optimizer, lr, tree, gradient, kept)
        except jax.errors.JAXTypeError:  # a traced `lr` was used as a number; other causes are raised again
            self._has_static_lr = True
            tree, state = _jit(_update, 2)(self._optimizer, lr, tree, gradient, kept)
        return params.replace(Tensors(_flatten(tree))), pack_optimizer(state)


@cache
def _import_jax() -> tuple[Any, Any]:
    with require_package("jax", needed_for="JaxModel", extra="jax"):
        import jax
    with require_package("optax", needed_for="JaxModel", extra="jax"):
        import optax
    return jax, optax


@cache
def _jit(function: Callable[..., Any], static: int) -> Any:
    """Compile a function once for all models whose first `static` arguments are equal.

    Compiling freezes the global variables that a loss reads, so each new model and run clears this cache.
    """

    def call(*args: Any) -> Any:  # JAX has its own cache for each function object
        return function(*args)

    return _import_jax()[0].jit(call, static_argnums=range(static))


def _name_leaf(path: tuple[Any, ...]) -> str:
    return ".".join(str(key).strip("[].'") for key in path) or "params"


def _refuse_keys(tree: Any) -> None:
    for path, leaf in _import_jax()[0].tree_util.tree_leaves_with_path(tree):
        is_raw = str(leaf.dtype) == "uint32" and leaf.shape == (2,)  # from `PRNGKey`
        if is_raw or str(leaf.dtype).startswith("key<"):
            hint = "Leave it out of the parameters, and draw from the argument `key` of the loss function"
            hint += ". If it is no key, give it another dtype than uint32" * is_raw
            raise ConfigError("JaxModel", f"{_name_leaf(path)!r} is a random key, which cannot be averaged", hint=hint)


def _flatten(tree: Any) -> dict[str, Array]:
    leaves = _import_jax()[0].tree_util.tree_leaves_with_path(tree)
    return {_name_leaf(path): np.asarray(leaf) for path, leaf in leaves}


def _unflatten(names: Any, tensors: Tensors) -> Any:
    return _import_jax()[0].tree.map(_view_arrays(tensors).__getitem__, names)


def _view_arrays(tensors: Tensors) -> dict[str, Array]:
    """Return the arrays with JAX's bfloat16, where `Tensors` shows the bits."""
    half = _import_jax()[0].numpy.bfloat16
    return {e.name: tensors[e.name].view(half) if e.dtype == "bfloat16" else tensors[e.name] for e in tensors.spec}


def _split(tree: Any, state: tuple[str, ...]) -> tuple[Any, dict[str, Any]]:
    """Return the trained part of a pytree, and its running statistics."""
    trained = {key: tree[key] for key in tree if key not in state} if state else tree
    return trained, {key: tree[key] for key in state}


def _call_loss(loss: Any, train: bool, tree: Any, batch: SeededBatch) -> tuple[Any, ...]:
    offered = {"key": _import_jax()[0].random.key(batch.seed), "train": train}
    taken = {name: value for name, value in offered.items() if name in signature_of(loss).parameters}
    found = loss(tree, batch.x, batch.y, **taken)
    parts: list[Any] = [*(found if isinstance(found, tuple) else (found,)), {}, {}]
    value, metrics, state = parts[:3]
    if np.ndim(value) or not isinstance(metrics, Mapping) or any(isinstance(m, Mapping) for m in metrics.values()):
        hint = "Return the mean loss, `(loss, metrics)` or `(loss, metrics, state)`, with a dict of numbers as metrics"
        raise ConfigError("JaxModel", "the loss function returned something else than a loss and metrics", hint=hint)
    return value, metrics, state


def _value_and_grad(loss: Any, keys: tuple[str, ...], tree: Any, batch: SeededBatch) -> Any:
    def compute(trained: Any) -> tuple[Any, Any]:
        value, _, state = _call_loss(loss, True, {**tree, **trained} if keys else trained, batch)
        if set(state) != set(keys):  # or the statistics would never change
            problem = f"the loss function returned the state {sorted(state)}, but state= names {sorted(keys)}"
            raise ConfigError("JaxModel", problem, hint="Return `(loss, metrics, state)` with the same keys")
        return value, state

    return _import_jax()[0].value_and_grad(compute, has_aux=True)(_split(tree, keys)[0])


def _update(optimizer: Any, lr: Any, tree: Any, gradient: Any, kept: list[Any]) -> tuple[Any, Any]:
    jax, optax = _import_jax()
    optimizer = optimizer if hasattr(optimizer, "update") else optimizer(lr)
    initial, structure = jax.tree_util.tree_flatten_with_path(optimizer.init(tree))
    chosen = zip(choose_state(kept, [leaf for _, leaf in initial]), initial, strict=True)
    # `optax.inject_hyperparams` keeps `lr` in its state, which would be that of the first round.
    leaves = [new if ".hyperparams" in map(str, path) else old for old, (path, new) in chosen]
    updates, state = optimizer.update(gradient, structure.unflatten(leaves), tree)
    return optax.apply_updates(tree, updates), jax.tree.leaves(state)
