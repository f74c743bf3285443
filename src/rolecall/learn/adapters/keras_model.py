"""A compiled Keras 3 model as a `Model`."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import cache, partial
from typing import Any, Final

import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.imports import require_package
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom, lent, seed_for
from rolecall.core.tensor_buffers import Array, Part
from rolecall.core.tensors import Tensors
from rolecall.learn.adapters.base import (
    FIXED_LR,
    TEST_BATCH_SIZE,
    AdapterRun,
    GradientAdapter,
    SeededBatch,
    choose_state,
    get_collated_size,
    make_score,
    pack_optimizer,
    read_test_batches,
)
from rolecall.learn.adapters.keras_copies import GIVE_FUNCTION, check_copy
from rolecall.learn.data.dataset import Dataset, to_numpy
from rolecall.learn.data.items import dataset_of, loader_batch_size
from rolecall.learn.model import Gradient, Score, Trained

_ACCURACIES: Final = ("acc", "binary_accuracy", "categorical_accuracy", "sparse_categorical_accuracy")
_THREAD_STATE: Final = "keras.src.backend.common.global_state"
_lock: Final = threading.RLock()
"""Held by the thread that computes. Models may share frozen weights, which JAX takes away during a step."""


def is_keras_model(model: object) -> bool:
    """Return whether an object is a Keras model, without importing Keras."""
    return isinstance(model, getattr(sys.modules.get("keras"), "Model", ()))


class KerasModel(GradientAdapter):
    """Trains a compiled Keras model with its own optimizer, loss and metrics. Builders apply it by themselves.

    The parameters are in the order of `model.weights`. With `copy=False`, it trains in `model` itself, which then
    need not be serializable.
    """

    _keeps_lr_in_state = True  # its optimizers with momentum do
    _clips_in_step = True  # so after a correction of the gradient

    def __init__(self, model: Any, *, copy: bool = True) -> None:
        keras = _import_keras()
        if not is_keras_model(model) or getattr(model, "optimizer", None) is None or not model.built:
            hint = "Begin it with keras.Input(shape), and call model.compile(optimizer, loss)"
            raise ConfigError("model", f"{type(model).__name__} is not a built and compiled Keras model", hint=hint)
        # Keras numbers unnamed weights throughout a thread, so each copy of a model would have other names.
        names = [
            f"{index}.{re.sub(r'^variable_\d+$', 'variable', weight.name)}"
            for index, weight in enumerate(model.weights)
        ]
        values, parts = (dict(zip(names, each, strict=True)) for each in (_read(model.weights), _list_parts(model)))
        self._params = Tensors(values, parts)
        rate = getattr(model.optimizer, "learning_rate", None)  # a `MultiOptimizer` has several
        self._can_set_lr = isinstance(rate, keras.Variable)
        self.default_lr = float(str(_read([rate])[0])) if self._can_set_lr else FIXED_LR  # 0.1, not 0.10000000149
        self.clip_norm: float | None = model.optimizer.global_clipnorm
        own = (model.optimizer, _get_inner_optimizer(model))
        others = (name for name, each in vars(model).items() if isinstance(each, keras.Optimizer) and each not in own)
        if other := next(others, None):
            problem = f"lr= and keep_optimizer= do not reach {other}; its state is never reset, and not in checkpoints"
            warn_once(f"{type(model).__name__}: {problem}. Only the optimizer of `compile` follows them.")
        self._recipe: tuple[Any, ...] | None = None
        if copy:
            self._recipe, model = self._copy(model)
        self._adopt(model)

    def __getstate__(self) -> dict[str, Any]:
        state = {name: getattr(self, name) for name in ("_params", "_can_set_lr", "default_lr", "clip_norm")}
        return state | {"_recipe": self._recipe or self._copy(self._model)[0]}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._adopt(self._rebuild(*state["_recipe"]))

    def _copy(self, model: Any) -> tuple[tuple[Any, ...], Any]:
        """Return the arguments of `_rebuild` for a model, and the checked copy that they give."""
        recipe = _describe(model)
        return recipe, check_copy(model, self._rebuild(*recipe))

    def _rebuild(self, deserialize: Any, config: dict[str, Any], custom: dict[str, Any], undecayed: list[int]) -> Any:
        config = deepcopy(config)  # `from_config` removes what it has read
        try:
            with PrivateRandom(0).drawing(once=True):
                model = deserialize({**config, "compile_config": None}, custom_objects=custom, safe_mode=True)
                _freeze_like(model, self._params)
                with _import_keras().saving.custom_object_scope(custom):
                    model.compile_from_config(config["compile_config"])
                    if undecayed:
                        _renew_optimizer(model, undecayed)
            if not model.compiled:
                raise ValueError("it overrides `compile`")
            _assign(model.weights, self._params.values())
        except Exception as error:
            raise ConfigError("model", f"Keras cannot copy it: {summary_of(error)}", hint=GIVE_FUNCTION) from error
        return model

    def _adopt(self, model: Any) -> None:
        keras = _import_keras()
        if keras.backend.backend() == "jax" and not all(each.trainable for each in _list_optimized(model.optimizer)):
            _renew_optimizer(model, _list_undecayed(model))  # JAX refuses one with state for frozen weights
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_weights)
        self._model = model
        self._initial_state = _read_initial_state(model)
        inner = _get_inner_optimizer(model)
        optimizers = getattr(inner, "optimizers", [inner])
        self._copying = [*filter(_copies_weights, optimizers)]
        self._has_ftrl = any(isinstance(each, keras.optimizers.Ftrl) for each in optimizers)
        self._seeds = _list_seed_states(model)
        own = [int(state[0]) for state in _read(self._seeds)]
        self._seed_keys = [*map(own.index, own)]  # layers with one seed draw alike, as for an image and its mask
        stateful = (each for each in _walk_layers(model) if isinstance(each, keras.layers.RNN) and each.stateful)
        self._states = keras.tree.flatten([layer.states for layer in stateful])
        self._compiled = _CompiledSteps(model)
        self._torch_buffers = [*_clone_torch_buffers(model)]

    def require_gradients(self) -> None:
        """Raise `ConfigError` if the model can only be trained by Keras's own steps."""
        keras, optimizer = _import_keras(), self._model.optimizer
        if type(self._model).train_step is not keras.Model.train_step:
            problem = "gradients would bypass its own `train_step`"
        elif isinstance(optimizer, keras.optimizers.LossScaleOptimizer) or optimizer.loss_scale_factor:
            problem = "gradients would bypass its loss scaling"
        elif keras.backend.backend() not in ("torch", "jax"):
            problem = "its gradients need the back end torch or jax"
        else:
            return
        raise ConfigError("model", problem, hint="Use an architecture that only averages models, such as fedavg")

    def export(self, params: Tensors) -> Any:
        """Return a compiled copy of the Keras model with `params`, such as the result of a run."""
        model = self._rebuild(*self._recipe) if self._recipe else self._copy(self._model)[1]
        _assign(model.weights, self._params.replace(params).values())
        _refresh_normalization(model)
        return model

    def apply_gradient(
        self, params: Tensors, gradient: Gradient, *, lr: float | None = None, memory: Tensors | None = None
    ) -> Trained:
        """Make one step of the optimizer; see `Resumable`."""
        optimizer = _get_inner_optimizer(self._model)
        if optimizer.use_ema and not optimizer.ema_overwrite_frequency:
            warn_once("KerasModel: use_ema has no effect where gradients are exchanged. Set ema_overwrite_frequency.")
        return super().apply_gradient(params, gradient, lr=lr, memory=memory)

    def evaluate(self, params: Tensors, data: Dataset) -> Score:
        """Return the loss and the metrics that the model was compiled with."""
        data = dataset_of(data)
        batches = [*read_test_batches(data, len(data) if self._states else get_collated_size(data) or len(data))]
        size = self._states[0].shape[0] if self._states else loader_batch_size(data) or TEST_BATCH_SIZE
        if len({(x.shape[1:], y.shape[1:]) for x, y in batches}) == 1:
            x, y = batches[0] if len(batches) == 1 else map(np.concatenate, zip(*batches, strict=True))
            given: dict[str, Any] = {"x": x, "y": y, "batch_size": size}
        else:
            given = {"x": _define_batches()(batches)}
        with self._holding(params) as model, self._seeded(0):
            self._reset_states()
            found = model.evaluate(**given, verbose=0, return_dict=True)
        found = dict(zip(found, _read(found.values()), strict=True))
        accuracy = next((found[name] for name in _ACCURACIES if name in found), np.nan)
        return make_score({"accuracy": accuracy} | found, len(data))

    @contextmanager
    def _holding(self, params: Tensors) -> Iterator[Any]:
        """Yield the Keras model with these weights, for this thread alone."""
        with ExitStack() as stack:
            with lent():  # the thread that has the lock needs the random generators to finish
                stack.enter_context(_lock)
            if _import_keras().backend.backend() == "torch":
                from rolecall.learn.pytorch.training import one_thread  # it imports torch

                one_thread()
            _assign(self._model.weights, self._params.replace(params).values())
            self._compiled.update()
            yield self._model

    @contextmanager
    def _seeded(self, seed: int) -> Iterator[None]:
        _assign(self._seeds, ([seed_for(seed, index) % 2**30, 0] for index in self._seed_keys))
        # On torch, dropout draws from the global generator. Keras seeds a new one of its own from `random`.
        with PrivateRandom(seed).drawing(once=True), _setting_for_thread("global_seed_generator", None):
            yield

    def _reset_states(self) -> None:
        """Clear what recurrent layers remember, which may be of another client's data."""
        _assign(self._states, (np.zeros(each.shape, np.float32) for each in self._states))

    def _set_optimizer(self, lr: float, memory: Tensors | None) -> None:
        optimizer = self._model.optimizer
        _assign(optimizer.variables, choose_state(list(memory.values()) if memory else [], self._initial_state))
        for each in () if memory else self._copying:
            _assign(each.variables, _build_state(each, _list_optimized(each)))
        if self._can_set_lr:
            optimizer.learning_rate = lr

    def _read_params(self) -> Tensors:
        _require_constant_buffers(self._torch_buffers)
        return self._params.replace(Tensors(dict(zip(self._params, _read(self._model.weights), strict=True))))

    def _finalize_params(self, steps: int, resumed: Tensors | None) -> Tensors:
        if resumed and steps == 1 and _get_inner_optimizer(self._model).use_ema:
            problem = "use_ema replaces the weights by their average after each step here, which slows training"
            warn_once(f"KerasModel: {problem}. Remove it, or make many steps in each round.")
        self._model.optimizer.finalize_variable_values(self._model.trainable_weights)  # as `fit` does, for `use_ema`
        return self._read_params()

    def _run(
        self,
        params: Tensors,
        batches: Iterable[SeededBatch],
        lr: float,
        memory: Tensors | None,
        mu: float,
        control: Tensors | None,
    ) -> AdapterRun:
        if self._has_ftrl:
            problem = "Ftrl computes the weights from its own state, so it discards the model that it receives"
            warn_once(f"KerasModel: {problem}. Use Adagrad, or an architecture that exchanges gradients.")
        if mu or control is not None:
            with self._holding(params):
                self._reset_states()
            found = super()._run(params, batches, lr, memory, mu, control)
            with self._holding(found.params):
                self._set_optimizer(lr, found.memory)
                return found._replace(params=self._finalize_params(len(found.losses), memory))
        losses: list[tuple[float, int]] = []
        with self._holding(params) as model:
            self._set_optimizer(lr, memory)
            self._reset_states()
            for x, y, seed in batches:
                with self._seeded(seed):
                    model.reset_metrics()
                    logs = model.train_on_batch(x, y, return_dict=True)
                if "loss" not in logs:
                    problem = f"its `train_step` returns {', '.join(logs) or 'nothing'}, but no `loss`"
                    raise ConfigError("model", problem, hint="Add that key, such as the sum of its losses")
                losses.append((float(logs["loss"]), len(y)))
                _clear_gradients(model)
            scale = getattr(model.optimizer, "dynamic_scale", None)
            is_lowered = scale is not None and bool(_read([scale])[0] < model.optimizer.initial_scale)
            params = self._finalize_params(len(losses), memory)
            memory = pack_optimizer(_read(model.optimizer.variables))
            return AdapterRun(params, memory, losses, has_overflowed=is_lowered)

    def _differentiate(self, params: Tensors, batch: SeededBatch) -> Gradient:
        self.require_gradients()
        keras = _import_keras()
        x, y = map(keras.ops.convert_to_tensor, batch[:2])
        with self._holding(params) as model, self._seeded(batch.seed):
            trained = [weight.value for weight in model.trainable_weights]
            if keras.backend.backend() == "jax":
                others = model.non_trainable_variables
                (loss, state), found = self._compiled.gradient(trained, [each.value for each in others], x, y)
                _assign(others, state)
            else:
                from rolecall.learn.pytorch.internals import count_writes  # it imports torch

                before = [(each.data_ptr(), count_writes(each)) for each in trained]
                loss = _compute_training_loss(model, x, y)
                if before != [(each.data_ptr(), count_writes(each)) for each in trained]:
                    problem = "a layer such as SpectralNormalization assigns to trained weights, which is lost here"
                    warn_once(f"KerasModel: {problem}. Use an architecture that only averages models, such as fedavg.")
                found = sys.modules["torch"].autograd.grad(loss, trained, materialize_grads=True)
            buffers = self._read_params().only("statistics", "counter")
        values = Tensors(dict(zip(self._params.only("trained"), _read(found), strict=True)))
        return Gradient((params * 0).replace(values), len(batch.y), float(_read([loss])[0]), buffers)

    def _step(self, params: Tensors, values: Tensors, lr: float, memory: Tensors | None) -> tuple[Tensors, Tensors]:
        convert = _import_keras().ops.convert_to_tensor
        gradients = [convert(np.array(values[name])) for name in self._params.only("trained")]
        with self._holding(params) as model:
            self._set_optimizer(lr, memory)
            model.optimizer.apply(gradients, model.trainable_weights)
            return self._read_params(), pack_optimizer(_read(model.optimizer.variables))


class _CompiledSteps:
    """The steps of a model on JAX, in which the statistics of `Normalization` layers are constants."""

    gradient: Any

    def __init__(self, model: Any) -> None:
        self._model, self._weights = model, [each for layer in _list_normalizations(model) for each in layer.weights]
        self._statistics: list[bytes] | None = None

    def update(self) -> None:
        """Compile again if other statistics have been loaded."""
        if (statistics := [each.tobytes() for each in _read(self._weights)]) == self._statistics:
            return
        model, self._statistics = self._model, statistics
        _refresh_normalization(model)
        if _import_keras().backend.backend() == "jax":
            jax, model.train_function, model.test_function = sys.modules["jax"], None, None
            self.gradient = jax.jit(jax.value_and_grad(partial(_compute_stateless_loss, model), has_aux=True))


def adopt_keras_model(model: Any) -> KerasModel:
    """Wrap the model that a function has made for one role; raise `ConfigError` if another role has its weights."""
    adapter = KerasModel(model, copy=False)
    for weight, entry in zip(model.weights, adapter.parameters().spec, strict=True):
        if entry.part == "frozen":
            continue
        if getattr(weight, "_is_adopted", False):
            problem = f"the function returns the same weight {weight.path!r} in each call, so clients would share it"
            raise ConfigError("model", problem, hint="Give the model itself, or create its layers in the function")
        weight._is_adopted = True
    return adapter


def find_dtype_policy() -> str | None:
    """Return the name of the global policy if the user has set one; Keras keeps it for this thread alone."""
    config = getattr(sys.modules.get("keras"), "config", None)
    return None if config is None or (name := config.dtype_policy().name) == config.floatx() else str(name)


@contextmanager
def making_model(dtype_policy: str | None) -> Iterator[None]:
    """Have a user's function make the same model in any thread, under a policy from `find_dtype_policy`."""
    with ExitStack() as stack:
        if dtype_policy is not None:
            stack.enter_context(_setting_for_thread("dtype_policy", _import_keras().dtype_policies.get(dtype_policy)))
        if _THREAD_STATE in sys.modules:
            stack.enter_context(_setting_for_thread("global_seed_generator", None))
        _reset_metric_names()
        yield


@contextmanager
def _setting_for_thread(name: str, value: object) -> Iterator[None]:
    state = sys.modules[_THREAD_STATE]
    before = state.get_global_attribute(name)
    state.set_global_attribute(name, value)
    try:
        yield
    finally:
        state.set_global_attribute(name, before)


def _reset_metric_names() -> None:
    """Make Keras number unnamed metrics from the start, or each client's model would call its `AUC()` differently.

    The public `clear_session` would also reset the user's settings, and the names of layers, which must be unique.
    """
    state, naming = sys.modules.get(_THREAD_STATE), sys.modules.get("keras.src.utils.naming")
    if state and naming and (counts := state.get_global_attribute("object_name_uids")):
        kinds = [_import_keras().Metric]
        for kind in kinds:
            kinds += kind.__subclasses__()
            if kind.__name__ not in ("Mean", "Sum"):  # operations in a graph have these names too
                counts.pop(naming.to_snake_case(kind.__name__), None)


def _import_keras() -> Any:
    with require_package("keras", needed_for="KerasModel", extra="keras"):
        import keras
    return keras


def _read(variables: Iterable[Any]) -> list[Any]:
    values = (getattr(each, "value", each) for each in variables)
    arrays = (np.array(to_numpy(value)) for value in values)
    return [each.astype(np.float32) if each.dtype.name == "bfloat16" else each for each in arrays]  # as on torch


def _assign(variables: Iterable[Any], arrays: Iterable[Any]) -> None:
    for variable, array in zip(variables, arrays, strict=True):
        variable.assign(np.array(array))  # a copy, since back ends may write to it


def _clear_gradients(model: Any) -> None:
    """On torch, Keras misses the second of two weights with one path, which a loaded base and a new head can have."""
    if _import_keras().backend.backend() == "torch":
        for weight in model.trainable_weights:
            weight.value.grad = None


def _read_initial_state(model: Any) -> list[Any]:
    """Return the state of a model's optimizer before its first step; a loaded model comes with a used one."""
    optimizer = model.optimizer
    if _read([optimizer.iterations])[0]:
        return _build_state(optimizer, _list_optimized(optimizer) or model.trainable_weights)
    return _read(optimizer.variables)


def _list_optimized(optimizer: Any) -> list[Any]:
    """Return the weights that an optimizer has been built for."""
    return [*vars(optimizer).get("_trainable_variables", ())]


def _build_state(optimizer: Any, weights: list[Any]) -> list[Any]:
    """Return the state that a new optimizer of this kind has for these weights."""
    new = optimizer.from_config(optimizer.get_config())
    new.build(weights)
    return _read(new.variables)


def _copies_weights(optimizer: Any) -> bool:
    """Return whether the first state of an optimizer depends on the weights, as that of `ScheduleFreeAdamW` does."""
    with suppress(Exception):  # it, or its schedule, has no configuration
        weights = (_import_keras().Variable(np.full((2, 2), value, np.float32)) for value in (1, 2))
        one, other = (_build_state(optimizer, [weight]) for weight in weights)
        return bool(optimizer.built) and not all(map(np.array_equal, one, other))
    return False


def _list_seed_states(model: Any) -> list[Any]:
    """Return the states of the seed generators of a model and its loss."""
    kind = _import_keras().random.SeedGenerator
    of_loss = (each.state for each in getattr(model.loss, "__dict__", {}).values() if isinstance(each, kind))
    return [*(each for each in model.variables if each.name == "seed_generator_state"), *of_loss]


@cache
def _define_batches() -> Any:
    """Return a class of batches that Keras can read again; building a model would use up some of a generator's."""

    class Batches(_import_keras().utils.PyDataset):  # type: ignore[misc]
        def __init__(self, batches: list[tuple[Array, Array]]) -> None:
            super().__init__()
            self._batches = batches

        def __len__(self) -> int:
            return len(self._batches)

        def __getitem__(self, index: int) -> tuple[Array, Array]:
            return self._batches[index]

    return Batches


def _compute_training_loss(model: Any, x: Any, y: Any) -> Any:
    """Call `compute_loss` as Keras's `train_step` does."""
    mode = {"training": True} if "training" in signature_of(model.compute_loss).parameters else {}
    return model.compute_loss(x=x, y=y, y_pred=model(x, training=True), sample_weight=None, **mode)


def _compute_stateless_loss(model: Any, trained: list[Any], others: list[Any], x: Array, y: Array) -> tuple[Any, Any]:
    kept = model.non_trainable_variables
    values = zip([*model.trainable_weights, *kept], [*trained, *others], strict=True)
    with _import_keras().StatelessScope(list(values), collect_losses=True) as scope:
        loss = _compute_training_loss(model, x, y)
    return loss, [scope.get_current_value(each) for each in kept]


def _walk_layers(model: Any) -> list[Any]:
    """Return a model and all layers in it, outer ones first. Only models list theirs in a public attribute."""
    found, kind = [model], _import_keras().Layer
    for layer in found:
        for members in vars(layer).values():
            if isinstance(members, list):
                found += [each for each in members if isinstance(each, kind) and each not in found]
    return found


def _clone_torch_buffers(model: Any) -> Iterator[tuple[Any, str, Any]]:
    """Yield the module, name and value of each saved buffer of wrapped torch modules; Keras's weights lack them."""
    for layer in _walk_layers(model):
        if isinstance(layer, _import_keras().layers.TorchModuleWrapper):
            state = layer.module.state_dict()
            for name, buffer in layer.module.named_buffers():
                if name in state and str(buffer.layout) == "torch.strided":
                    yield layer.module, name, buffer.clone()


def _require_constant_buffers(initial: Iterable[tuple[Any, str, Any]]) -> None:
    for module, name, before in initial:
        now = module.get_buffer(name)
        if now is None or now.shape != before.shape or not now.isclose(before, rtol=0, atol=0, equal_nan=True).all():
            what = f"{name!r} of {type(module).__name__}"
            problem = f"training changes the buffer {what}, which is no Keras weight, so it is neither sent nor saved"
            raise ConfigError("model", problem, hint="Use a TorchModel, or the layers of Keras for that part")


def _list_parts(model: Any) -> list[Any]:
    parts: dict[int, Part] = {}
    for layer in _walk_layers(model):
        is_constant = not layer.trainable or isinstance(layer, _import_keras().layers.Normalization)
        is_constant |= getattr(layer, "quantization_mode", None) in ("int4", "int8")
        is_constant |= getattr(layer, "lora_enabled", False)
        for weight in layer.weights:
            parts[id(weight)] = "frozen" if is_constant else "statistics" if "float" in weight.dtype else "counter"
    parts |= {id(weight): "trained" for weight in model.trainable_weights}
    return [parts[id(weight)] for weight in model.weights]


def _freeze_like(model: Any, params: Tensors) -> None:
    """Freeze what is frozen in the original; a configuration omits that for the layers which a subclass creates."""
    parts = {id(weight): entry.part for weight, entry in zip(model.weights, params.spec, strict=True)}
    for layer in _walk_layers(model):
        is_normalization = isinstance(layer, _import_keras().layers.BatchNormalization) and layer.built
        if is_normalization and parts.get(id(layer.moving_mean)) == "frozen":
            layer.trainable = False  # it then uses its stored statistics
    for weight in model.weights:
        weight.trainable = parts[id(weight)] == "trained"


def _list_normalizations(model: Any) -> list[Any]:
    return [layer for layer in _walk_layers(model) if isinstance(layer, _import_keras().layers.Normalization)]


def _refresh_normalization(model: Any) -> None:
    for layer in _list_normalizations(model):
        layer.finalize_state()  # it computes with copies of its weights


def _get_inner_optimizer(model: Any) -> Any:
    return getattr(model.optimizer, "inner_optimizer", model.optimizer)


def _list_undecayed(model: Any) -> list[int]:
    """Return the indices of the weights that are excluded from decay, which Keras keeps only in private attributes."""
    private = vars(_get_inner_optimizer(model))
    ids, names = private.get("_exclude_from_weight_decay", ()), private.get("_exclude_from_weight_decay_pattern")
    return [at for at, weight in enumerate(model.weights) if id(weight) in ids or (names and names.search(weight.name))]


def _renew_optimizer(model: Any, undecayed: list[int]) -> None:
    """Give a model an optimizer of the same kind that is not yet built; only such a one accepts exclusions."""
    model.optimizer = model.optimizer.from_config(model.optimizer.get_config())
    if undecayed:
        _get_inner_optimizer(model).exclude_from_weight_decay([model.weights[at] for at in undecayed])


def _describe(model: Any) -> tuple[Any, dict[str, Any], dict[str, Any], list[int]]:
    """Return Keras's function that rebuilds a model, its configuration, the user's code in it, and undecayed weights.

    Code is sent by name, so a node rebuilds the model only if its import policy allows Keras and the user's modules.
    """
    saving, custom = _import_keras().saving, dict[str, Any]()

    def visit(part: Any) -> Any:
        if isinstance(part, list | tuple):
            return (list if isinstance(part, list) else tuple)(map(visit, part))
        if not isinstance(part, dict):
            return part
        if part.get("class_name") in ("__lambda__", "TorchModuleWrapper"):
            raise ValueError("it holds a lambda or a torch module, which would be sent as code")
        module = str(part.get("module") or "__main__")
        if part.get("registered_name") and module.partition(".")[0] != "keras":
            name = part["config"] if part["class_name"] == "function" else part["registered_name"]
            if found := saving.get_registered_object(name) or getattr(sys.modules.get(module), name, None):
                custom[name] = found
        return {key: visit(value) for key, value in part.items()}

    try:
        config = saving.serialize_keras_object(model)
        if "optimizer" in (config.get("compile_config") or {}):  # it may have been replaced or changed since
            config["compile_config"]["optimizer"] = saving.serialize_keras_object(model.optimizer)
        return saving.deserialize_keras_object, visit(config), custom, _list_undecayed(model)
    except Exception as error:
        raise ConfigError("model", f"Keras cannot copy it: {summary_of(error)}", hint=GIVE_FUNCTION) from error
