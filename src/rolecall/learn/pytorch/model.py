"""`TorchModel`: any `torch.nn.Module` as a `Model`. torch is imported when it is used, not before."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, Self

import numpy as np

from rolecall.core.errors import CallerError, ConfigError, WrongType, message_of, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.randomness import ELEMENT_SEED, is_packaged, repeatable
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors, require_torch
from rolecall.learn.data.dataset import LABELS, ArrayDataset, Dataset, count_epoch
from rolecall.learn.data.items import AnyDataset, dataset_of, loader_batch_size
from rolecall.learn.model import (
    NO_TENSORS,
    Gradient,
    Score,
    Trained,
    TrainingContext,
    Update,
    personal,
    resolve_batch_size,
    select_state,
)
from rolecall.learn.objectives import AnyObjective, Objective, ObjectiveCall, list_objectives, overrides

if TYPE_CHECKING:
    import torch
    from torch import nn

    from rolecall.learn.pytorch.devices import Device
    from rolecall.learn.pytorch.entries import Patterns
    from rolecall.learn.pytorch.frozen_weights import FrozenWeights
    from rolecall.learn.pytorch.functions import Function
    from rolecall.learn.pytorch.losses import Criterion, Loss
    from rolecall.learn.pytorch.measuring import Metrics
    from rolecall.learn.pytorch.module_pool import WorkingCopy
    from rolecall.learn.pytorch.optimizers import OptimizerFactory, Steering
    from rolecall.learn.pytorch.stacking import StackableModel
    from rolecall.learn.pytorch.technique import Precision

__all__ = ("TorchModel",)

logger = logging.getLogger(__name__)


class TorchModel:
    """Wrap a `torch.nn.Module` as a `Model`.

    Training is reproducible: torch is set to one intra-op thread for the whole process, each call works on a copy of
    the module, and random layers such as dropout use their own seeded generator.

    A `LightningModule` is trained by its `training_step` and `configure_optimizers`, and tested by its
    `validation_step`, unless `train` or `loss` is given. `torch.compile` and `nn.DataParallel` wrappers are removed. A
    subclass that changes training overrides `train`, which `fit` and all roles call.

    Args:
        module: a module, which is copied, or a function without arguments that creates one.
        seed: the seed of the initial weights that such a function creates; by default the run's seed.
        loss: `cross_entropy`, `nll`, `bce` (of logits), `mse`, `l1`, a loss of torch, or a function of (outputs,
            targets). The default is the loss that the module returns, as in `transformers`, or else `cross_entropy`. A
            causal language model whose labels equal its input learns the next token.
        optimizer: `sgd` (the default), `adam`, `adamw`, a class of `torch.optim` except `LBFGS`, or a function of
            (parameters, lr). It gets `momentum` and `weight_decay`, and is created again for each `fit`; `train` and
            `apply_gradient` can continue its state.
        metrics: further metrics by name: functions of (outputs, targets), or objects such as those of torchmetrics. All
            are computed over a whole test, and objects also over the last epoch of training.
        exchange: patterns such as `adapters.*` for the entries of `state_dict()` that are trained and sent. The default
            is all but frozen parameters, with tied weights once. Buffers with infinities, such as causal masks, are
            never sent. Extra state must be a tensor.
        local: patterns for personal layers, which stay with each client between rounds.
        train: your own training function of (module, `DataLoader`, `TrainingContext`). It changes the module in place,
            and returns a dict of numbers, (loss, accuracy), the loss, or None.
        evaluate: your own evaluation function, of the same form.
        clip_norm: the largest norm of all gradients together.
        accumulate: the number of batches whose mean gradient makes one step.
        autocast: `"bfloat16"` for mixed precision.
        device: `cuda`, one GPU such as `cuda:1`, or `auto`, which spreads clients over their machine's GPUs. The
            default is the module's device.
        batched: train the small models of one process together, which is faster and differs only by rounding.
        channels_last: test convolutions on a CPU in that memory format where it is safe, which is faster and differs
            only by rounding. `forward` sees the usual layout, and training is unchanged.
        uses_rng: True makes copies of the module train one at a time, as they must if they share any state.
            False declares that they use no random numbers and share nothing. By default they train in parallel, each
            with its own generator, unless they are found to share a variable or a generator, such as `np.random`.
    """

    _is_shared = False
    """Whether replicas use the same module, which then stays as it is."""
    _loaded: Tensors | None = None
    """The parameters that were loaded since the module is shared."""
    _changed: Literal["nothing", "parameters", "anything"] = "nothing"
    """What may have changed since `track_changes`."""
    _assumed_head: str | None = None
    """The layer that `with_personal_head` has chosen."""

    def __init_subclass__(cls, **options: Any) -> None:
        """Refuse a `fit` that no role would call."""
        super().__init_subclass__(**options)
        found = next(names for base in cls.__mro__ if (names := {"train", "fit", "fit_proximal"} & vars(base).keys()))
        if "train" not in found:
            problem = f"it overrides `{min(found)}`, which trainers do not call"
            hint = "Override `train`, whose result has the `update` that `fit` returns; all training calls it"
            raise ConfigError(cls.__name__, problem, hint=hint)

    def __init__(
        self,
        module: nn.Module | Callable[[], nn.Module],
        *,
        loss: str | Loss | None = None,
        optimizer: str | OptimizerFactory | None = None,
        momentum: float | None = None,
        weight_decay: float | None = None,
        metrics: Metrics | None = None,
        exchange: Patterns | None = None,
        local: Patterns = (),
        clip_norm: float | None = None,
        accumulate: int = 1,
        autocast: Precision | None = None,
        device: Device | None = None,
        train: Function | None = None,
        evaluate: Function | None = None,
        uses_rng: bool | None = None,
        batched: bool = False,
        channels_last: bool = True,
        seed: int | None = None,
    ) -> None:
        require_torch(type(self).__name__)
        from rolecall.learn.pytorch import lightning, training
        from rolecall.learn.pytorch.batching import Batching
        from rolecall.learn.pytorch.devices import checked_device
        from rolecall.learn.pytorch.entries import entries
        from rolecall.learn.pytorch.functions import checked_function
        from rolecall.learn.pytorch.language import uses_labels_only_for_loss
        from rolecall.learn.pytorch.losses import criterion_for
        from rolecall.learn.pytorch.measuring import checked_metrics
        from rolecall.learn.pytorch.modules import draws_weights, made
        from rolecall.learn.pytorch.optimizers import check_optimizer, optimizer_factory
        from rolecall.learn.pytorch.reading import InputRepairs
        from rolecall.learn.pytorch.stacking import train_together
        from rolecall.learn.pytorch.technique import technique

        training.one_thread()
        given = {"momentum": momentum, "weight_decay": weight_decay, "clip_norm": clip_norm, "autocast": autocast}
        doubled = {name: value is not None for name, value in given.items()}
        doubled |= {"optimizer": optimizer not in (None, "sgd"), "accumulate": accumulate != 1}
        self._train = checked_function("train", train, doubled)
        idle = {"loss": loss is not None, "metrics": bool(metrics)} if train else {}
        self._test = checked_function("evaluate", evaluate, idle)
        self._metrics = checked_metrics(metrics or {})
        self._optimizer = optimizer_factory(optimizer or "sgd", momentum=momentum, weight_decay=weight_decay)
        self._technique = technique(clip_norm, accumulate, autocast)
        self._channels_last = channels_last and autocast is None
        self._make: Callable[[], nn.Module] | None = None
        seed = ELEMENT_SEED.get() if seed is None else seed
        self._seed = seed or 0
        if seed is None and (isinstance(module, type) or not hasattr(module, "state_dict")):
            self._module, is_random = draws_weights(module, self._seed)
            self._make = module if is_random else None
        else:
            self._module = made(module, self._seed)
        self._loss = criterion_for(self._module, loss)
        self._is_lightning = train is None and loss is None and lightning.uses_lightning(self._module)
        is_configured = self._is_lightning or (loss is not None and lightning.is_lightning_module(self._module))
        self._has_own_optimizer = (
            train is None and is_configured and lightning.defines(self._module, "configure_optimizers")
        )
        replacing = {"loss": loss, "momentum": momentum, "weight_decay": weight_decay}
        option = next((name for name, value in replacing.items() if value is not None), None)
        if self._has_own_optimizer and option and optimizer is None:
            problem = f"{option}= replaces {type(self._module).__name__}.configure_optimizers by SGD"
            logger.warning("TorchModel: %s. Leave it out, or name the optimizer with optimizer=.", problem)
        if optimizer is not None or option:
            self._has_own_optimizer = False
        # A momentum of 0 is no choice: checkpoints of DiLoCo hold the state of AdamW for such models.
        self._has_chosen_optimizer = optimizer is not None or bool(momentum) or self._has_own_optimizer
        self._weight_decay = weight_decay
        self._device = checked_device(device, self._module)
        self._module.cpu()
        has_own_loop = train is not None or self._is_lightning or type(self).train is not TorchModel.train
        self._entries = entries(self._module, exchange, local, may_unfreeze=has_own_loop)
        hook = lightning.find_batch_hook(self._module) if loss is None and evaluate is None else None
        if hook and metrics:
            problem = f"metrics= are measured on `forward`, without {type(self._module).__name__}.{hook}"
            raise ConfigError("TorchModel", problem, hint="Log them in `validation_step` instead")
        self._is_tested_by_lightning = self._is_lightning or hook is not None
        modes = ((True, train or self._is_lightning), (False, evaluate or self._is_tested_by_lightning))
        has_lightning = self._is_tested_by_lightning or lightning.is_lightning_module(self._module)
        own = {mode: self._module if has_lightning else code for mode, code in modes if code}
        self._batching = Batching(self._module, uses_rng, own, self._device)
        if self._loss.needs_only_scores and uses_labels_only_for_loss(self._module):  # its own loss may refuse them
            self._batching.known_repairs = InputRepairs(dropped=LABELS)
            self._technique = self._technique._replace(repairs=self._batching.known_repairs)
        self._batching.parts = 1 if True in own else accumulate
        self._reset()
        self._optimizer = check_optimizer(self._optimizer, [*self._module.parameters()])
        self.train_together: Callable[..., list[Trained | None]] | None = train_together if batched else None
        if batched:
            self.stackable.check(self.has_own_training or type(self).train is not TorchModel.train, self._is_lightning)

    @property
    def module(self) -> nn.Module:
        """The module with the current parameters. Do not modify it."""
        self._unshare()
        self._changed = "anything"
        self._copies.frozen.allow_changes()
        return self._module

    @property
    def has_personal_layers(self) -> bool:
        """Whether some entries stay with each client."""
        return bool(self._entries.local)

    @property
    def _sums_loss(self) -> bool:
        return bool(self._loss.is_sum)

    @property
    def _personal_names(self) -> list[str]:
        return list(self._entries.local)

    @property
    def _tied_names(self) -> Mapping[str, str]:
        return self._entries.ties

    @property
    def clip_norm(self) -> float | None:
        """The norm that gradients are clipped to before a step, if any."""
        return self._technique.clip_norm

    @property
    def has_own_training(self) -> bool:
        """Whether a user's function trains the module, so that no gradients are available."""
        return self._train is not None

    @property
    def has_own_test(self) -> bool:
        """Whether a test calls user code besides the module and its loss."""
        is_overridden = not is_packaged(type(self)) or "evaluate" in vars(self)
        return is_overridden or self._test is not None or self._is_tested_by_lightning or bool(self._metrics)

    @property
    def can_keep_optimizer(self) -> bool:
        """Whether the optimizer's state can be kept between rounds, which a `train` function does not allow."""
        return self._train is None

    @property
    def stackable(self) -> StackableModel:
        """The model in the form that batched training needs."""
        from rolecall.learn.pytorch.stacking import StackableModel

        training = self._loss, self._optimizer, self._technique, self._metrics, self._device
        return StackableModel(self._module, self._copies, self._entries, self._batching, *training)

    def parameters(self) -> Tensors:
        """Return a copy of the entries that are sent between roles."""
        if self._is_shared:
            return self._loaded or self._copies.initial_parameters()
        return self._entries.state(self._module)

    def load(self, params: Tensors) -> None:
        """Load `params` into the module; raise `WrongType` if they belong to another model.

        They may include entries that are not sent, such as a client's personal layers.
        """
        self._checked(params, "params")
        self._make = None
        self._changed = "parameters" if params.spec == self._spec and self._changed != "anything" else "anything"
        if self._is_shared and params.spec == self._spec:
            self._loaded = params
            return
        self._unshare()
        self._write(params.torch())

    def _write(self, values: Mapping[str, torch.Tensor]) -> None:
        """Write entries of the module's state."""
        for name, parameter in self._module.named_parameters():
            if name in values and name not in self._entries.changing:  # its memory is that of other copies, too
                parameter.data = parameter.data.clone()
        self._module.load_state_dict(values, strict=False)
        if len(values) != len(self._entries.shared):
            self._reset()

    def for_run(self, seed: int) -> Self:
        """Return the model that a run starts with: a copy with initial weights from `seed`.

        A model that was given a module or a seed, or has loaded parameters, returns itself.
        """
        from rolecall.learn.pytorch.modules import made
        from rolecall.runtime.hosting.weights import hash_unsaved

        if self._make is None or seed == self._seed:
            return self
        again, now = made(self._make, self._seed), self._module.state_dict()
        if Tensors(again.state_dict()).digest() != Tensors(now).digest():  # such as a lambda over a loop's variable
            problem = "the module, or what its function makes, has changed since the model was constructed"
            logger.warning("%r keeps its weights whatever the run's seed is: %s. Give it seed=.", self, problem)
            return self
        unsaved = dict(hash_unsaved(again).items() & hash_unsaved(self._module).items())  # without uninitialized ones
        del again
        model, seeded = copy.deepcopy(self), made(self._make, seed)
        if name := _find_differing_name(unsaved, hash_unsaved(seeded)):
            # Replacing it would invalidate the saved models and checkpoints of this program.
            problem = "so it follows neither the run's seed nor the weights that it may be computed from"
            hint = "Make it a persistent buffer, or give seed="
            logger.warning("%r: %r is random, but not in state_dict(), %s. %s.", self, name, problem, hint)
        model._write(seeded.state_dict())
        model._reset()  # its copies were those of this model
        model._seed = seed
        return model

    def with_personal_head(self) -> Self:
        """Return a copy whose last trained layer is personal; a model with personal layers returns itself.

        There is no data here to run the module on, so training checks that this layer produces the outputs.
        """
        from rolecall.learn.pytorch.heads import list_layers
        from rolecall.learn.pytorch.internals import find_state_prefix

        if self.has_personal_layers:
            return self
        shared = self._entries.shared
        trained = [name for name, part in shared.items() if part == "trained"]
        prefixes = {layer: find_state_prefix(layer) for layer in list_layers(self._module)}
        layers = [layer for layer, prefix in prefixes.items() if any(name.startswith(prefix) for name in trained)]
        head = {name: part for name, part in shared.items() if layers and name.startswith(prefixes[layers[-1]])}
        if not head or head.keys() >= set(trained):
            problem = "it trains only one layer, so a personal head would leave nothing to share"
            hint = "Train another layer, or name a part of this one, as in TorchModel(Net, local='*bias')"
            raise ConfigError(repr(self), problem, hint=hint)
        for name, first in self._entries.ties.items():
            if name.startswith(prefixes[layers[-1]]) and first in trained and first not in head:
                both = [f"{prefixes[layers[-1]]}*", first]
                hint = f"Untie them, or make both personal: TorchModel(Net, local={both})"
                raise ConfigError(repr(self), f"the head's {name!r} is tied to {first!r} of the body", hint=hint)
        model = copy.deepcopy(self)
        body = {name: part for name, part in shared.items() if name not in head}
        model._entries = self._entries._replace(shared=body, local=head)
        model._assumed_head = layers[-1]
        model._reset()
        return model

    def snapshot(self) -> Tensors:
        """Return a copy of the module's whole state, including the entries that are not sent."""
        if self._loaded is not None:
            return self.whole(self._loaded)
        self._copies.frozen.require_unchanged(self._module)
        return self._entries.state(self._module, self._entries.whole)

    def restore(self, state: Tensors) -> None:
        """Load a state from `snapshot()`, or at least the entries of `parameters()`."""
        self.load(state)

    def track_changes(self) -> None:
        """Record the current state as the baseline of `snapshot_changes`. The runtime calls this."""
        vars(self).pop("_changed", None)

    def snapshot_changes(self) -> Tensors | None:
        """Return what `restore` needs in addition to the state at `track_changes`, or None if nothing has changed."""
        if self._changed == "anything" or type(self).snapshot is not TorchModel.snapshot:
            return self.snapshot()
        return self.parameters() if self._changed == "parameters" else None

    def whole(self, params: Tensors) -> Tensors:
        """Return the module's whole state with `params` in it."""
        self._checked(params, "params")
        if len(params) == len(self._entries.whole):
            return params
        self._copies.frozen.require_unchanged(self._module)
        with self._copies.borrowed(params) as module:
            return self._entries.state(module, self._entries.whole)

    def fit(
        self,
        params: Tensors,
        data: AnyDataset,
        *,
        epochs: int = 1,
        batch_size: int | None = None,
        lr: float = 0.1,
        seed: int = 0,
        steps: int | None = None,
        mu: float = 0.0,
    ) -> Update:
        """Train a copy of the module from `params`, for `epochs` or for exactly `steps` batches.

        `batch_size` defaults to that of the data's `DataLoader`, else 32. The returned loss is the mean over the last
        epoch, without the proximal term. Training stops between batches if the calling role is cancelled.
        """
        size = resolve_batch_size(dataset_of(data), batch_size)  # the `train` of a subclass may compute with it
        return self.train(params, data, epochs=epochs, steps=steps, batch_size=size, lr=lr, mu=mu, seed=seed).update

    def fit_proximal(
        self,
        params: Tensors,
        data: AnyDataset,
        *,
        mu: float,
        epochs: int = 1,
        batch_size: int | None = None,
        lr: float = 0.1,
        seed: int = 0,
    ) -> Update:
        """Train as `fit` does, with `mu / 2 * ||w - params||^2` added to the loss (FedProx; Li et al. 2020).

        The loss returned is that of the data alone. Raises `CallerError` for a negative `mu`.
        """
        if not mu >= 0:
            raise CallerError(f"{self!r}: mu is {mu}. It must not be negative.")
        return self.fit(params, data, epochs=epochs, batch_size=batch_size, lr=lr, seed=seed, mu=mu)

    @repeatable
    def train(
        self,
        params: Tensors,
        data: AnyDataset,
        *,
        epochs: int = 1,
        steps: int | range | None = None,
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
        """Train as `fit` does, or on the batches `steps` of the endless sequence given by `seed`.

        With `keep_optimizer`, the optimizer continues from its state in `memory`. `control` is added to each gradient;
        see `rolecall.learn.train`.
        """
        from rolecall.learn.pytorch.client_state import pack_state

        data = dataset_of(data)
        is_own_loop = self.has_own_training or self._is_lightning
        if self._assumed_head is not None and len(data):
            self._batching.check_head(data, self._assumed_head, trains_forward=not is_own_loop)
        if objective and isinstance(steps, range):
            from rolecall.learn.pytorch.minimizing import warn_of_short_training

            warn_of_short_training(objective, len(steps))
        first = steps.start if isinstance(steps, range) else 0  # all rounds of numbered batches have one seed
        epochs_seen = 1 if steps else epochs
        context = TrainingContext.of(data, batch_size, self._device_here, round, epochs_seen, lr, seed + first)
        lend = partial(self._steered, personal(params, memory), data, context, objective, memory, mu, control)
        if is_own_loop:
            from rolecall.learn.pytorch.lightning import Training

            replacement = None if self._has_own_optimizer else self._optimizer
            own = Training(replacement, self._technique, keep_optimizer, memory, by_steps=isinstance(steps, range))
            found = self._trained_by(self._train or own, lend, data, steps, context, seed)
            kept = own.state | found.memory | pack_state(context.state, found.update.params)
            return Trained(found.update, kept, found.steps, found.layer_steps)
        from rolecall.learn.pytorch import training
        from rolecall.learn.pytorch.layout import pool_channels_last
        from rolecall.learn.pytorch.measuring import accumulators
        from rolecall.learn.pytorch.optimizers import Resumed, Stepper
        from rolecall.learn.pytorch.reading import explain_failure

        batch_size = self._batching.batch_size(data, batch_size)
        metrics: Metrics = {} if isinstance(steps, range) else accumulators(self._metrics)  # which need many batches
        metrics = self._batching.select_training_metrics(metrics, self._loss, data) if metrics else metrics
        with lend() as (lent, steering), explain_failure(lent.module):
            module, parameters = lent.module, lent.list_parameters()
            if steering.minimization is not None and steering.minimization.frozen_by_objectives:
                with steering.minimization.undo_freezing():
                    optimizer = self._optimizer(parameters.copy(), lr)
            else:
                optimizer = self._optimizer(parameters.copy(), lr)
            steering.warn_of_optimizer(optimizer)
            resumed = Resumed(optimizer, memory) if keep_optimizer else None
            with pool_channels_last(self._channels_last):
                made, samples, loss, measured = training.train(
                    lent,
                    data,
                    self._batching.batches(data, epochs, steps, batch_size * self._technique.accumulate, seed),
                    loss=self._loss.on(context.device),
                    optimizer=Stepper(optimizer, module, parameters),
                    measure=self._batching.prepare_metrics(metrics, self._loss, data),
                    technique=self._technique._replace(part_size=batch_size, repairs=self._batching.find_repairs(data)),
                    steering=steering if steering.is_needed else None,
                )
            steering.finish()
            lent.release_gradients()  # the update takes their place in memory
            read = samples if isinstance(steps, range) else len(data)
            mean = steering.mean() if mu or control is not None else NO_TENSORS
            update = Update(lent.read(), read, loss, measured, mean)
            state = pack_state(context.state, update.params) if objective else select_state(memory)
            layers = self._entries.personal(module)
            if self._entries.local:
                self._entries.warn_of_frozen_layers(self._module, layers)
            return Trained(update, (resumed.state() if resumed else NO_TENSORS) | layers | state, made)

    def check_objectives(self, objectives: Sequence[Objective]) -> None:
        """Raise `ConfigError` for an objective that this model cannot apply."""
        penalizing = [each for each in objectives if overrides(each, "penalty")]
        if penalizing and (self.has_own_training or self._is_lightning):
            own = "train=" if self.has_own_training else f"{type(self._module).__name__}.training_step"
            problem = f"{type(penalizing[0]).__name__}.penalty needs the built-in loop, which {own} replaces"
            hint = "Add the term to your own loss, or override `adjust_gradients`, which works in any loop"
            raise ConfigError("objective", problem, hint=hint)

    @contextmanager
    def _steered(
        self,
        params: Tensors,
        data: Dataset,
        context: TrainingContext,
        objective: AnyObjective | None,
        memory: Tensors | None,
        mu: float = 0.0,
        control: Tensors | None = None,
    ) -> Iterator[tuple[WorkingCopy, Steering]]:
        """Lend a module to train, and what changes its gradients; fill `context.state`, and start the objectives."""
        from rolecall.learn.pytorch.optimizers import Steering

        objectives = list_objectives(objective)
        self.check_objectives(objectives)
        is_own = self.has_own_training or self._is_lightning
        if objectives or is_own:
            from rolecall.learn.pytorch.client_state import unpack_state

            context.state.update(unpack_state(memory, context.device))
        self._prepare(params, data)
        with (
            self._batching.exclude_others(
                (self._loss.function, self._optimizer, self._train), objectives, training=True
            ),
            self._copies.lend(params, context.device, may_write=is_own, reuse=not objectives) as lent,
        ):
            module, minimization = lent.module, None
            if objectives or is_own:  # the user's code may read a weight before any forward pass
                self._entries.derive_weights(module)
            if objectives or mu:
                from rolecall.learn.pytorch.lightning import is_lightning_module
                from rolecall.learn.pytorch.minimizing import Minimization

                template, entries = self._module, self._entries
                start = objective.received if isinstance(objective, ObjectiveCall) else None
                stream = self._batching.stream_for_objectives(objectives, context.seed)
                minimization = Minimization(
                    objectives,
                    mu,
                    module,
                    template,
                    entries,
                    params,
                    context,
                    len(data),
                    start,
                    stream,
                    is_own_loop=is_own,
                )
                minimization.start(keeps_modes=is_lightning_module(module))
            try:
                yield lent, Steering(module, minimization, control)
            except ValueError as error:
                from rolecall.learn.pytorch.reading import explain_single_samples

                explain_single_samples(error, data, context.batch_size)
                raise
            lent.warn_of_counters(self._module, self._train)
            if self._copies.generators:
                self._copies.warn_of_used_generator(module)
        if isinstance(objective, ObjectiveCall):
            objective.is_applied = True

    def _trained_by(
        self,
        function: Function,
        lend: Callable[[], AbstractContextManager[tuple[WorkingCopy, Steering]]],
        data: Dataset,
        steps: int | range | None,
        context: TrainingContext,
        seed: int,
    ) -> Trained:
        """Train by a function of the user's."""
        from rolecall.learn.pytorch.functions import trained_by
        from rolecall.learn.pytorch.layout import pool_channels_last
        from rolecall.learn.pytorch.loaders import make_loader, warn_of_other_epochs
        from rolecall.learn.pytorch.opacus_noise import warn_of_repeated_samples

        self.check(data)  # the batches are chosen before `lend` checks it
        first = steps.start if isinstance(steps, range) else 0
        batches = self._batching.epochs(data, self._number_batches(steps), context.batch_size, seed)
        stream = self._batching.stream(data, seed, first)
        with lend() as (lent, steering):
            module = lent.module
            loader = make_loader(data, module, batches, batch_size=context.batch_size, seed=seed + first)
            with stream.drawing(), pool_channels_last(self._channels_last):
                found = trained_by(function, lent, loader, context, steering)
            if self._train is not None and context.client and not isinstance(steps, int):  # only runs count samples
                warn_of_other_epochs(loader, context.epochs, steering.steps)
            if steering.has_noise and not callable(batches):
                warn_of_repeated_samples(batches)
            steering.finish()
            if self._train is not None and isinstance(steps, range) and steering.has_state:
                problem = "a round is a few steps here, after which the optimizer that train= makes loses its state"
                cure = "To keep Adam's moments or momentum, give optimizer= and no train=; for a scheduler, use lr="
                warn_once(f"TorchModel: {problem}. {cure}.")
            read = sum(map(len, batches)) if isinstance(steps, range) and not callable(batches) else len(data)
            lent.release_gradients()
            update = Update(lent.read(), read, found.pop("loss", None), found, steering.mean())
            return Trained(update, self._entries.personal(module), steering.steps or None, steering.layer_steps)

    def _count_samples(self, data: Dataset, batch_size: int) -> tuple[int, int, int]:
        """Return how many samples a full step reads, an epoch, and each full batch that a step takes."""
        epoch = count_epoch(data, batch_size)
        parts = self._batching.parts
        batch = min(batch_size * parts, epoch)
        return batch * (self._technique.accumulate // parts), epoch, batch

    def _number_batches(self, steps: int | range | None) -> range | None:
        """Return the numbers of the batches that these steps read, with `accumulate` batches in each."""
        if steps is None:
            return None
        steps = range(steps) if isinstance(steps, int) else steps
        return range(steps.start * self._technique.accumulate, steps.stop * self._technique.accumulate)

    @repeatable
    def gradient(
        self,
        params: Tensors,
        data: AnyDataset,
        *,
        batch_size: int | None = None,
        step: int = 0,
        seed: int = 0,
        objective: ObjectiveCall | None = None,
    ) -> Gradient:
        """Return the mean gradient at `params` of batch number `step`, in the sequence of batches given by `seed`.

        Raises `ConfigError` for a model with personal layers, which the receiver of the gradient could not train.
        """
        from rolecall.learn.pytorch import training
        from rolecall.learn.pytorch.client_state import pack_state
        from rolecall.learn.pytorch.internals import count_writes
        from rolecall.learn.pytorch.minimizing import warn_of_short_training
        from rolecall.learn.pytorch.opacus_noise import require_plain_gradients

        data = dataset_of(data)
        batch_size = self._batching.batch_size(data, batch_size)
        if self._entries.local:
            problem = f"local: {next(iter(self._entries.local))!r} would never be trained where gradients are exchanged"
            hint = "Use an architecture whose nodes make steps, such as fedavg, etree, gossip or dpsgd, or leave it out"
            raise ConfigError("TorchModel", problem, hint=hint)
        call = objective or ObjectiveCall(())
        context = TrainingContext.of(data, batch_size, self._device_here, call.round, 1, call.lr, seed + step)
        backward = self._backward_by_lightning if self._is_lightning else self._backward
        with self._steered(params, data, context, call, call.memory) as (lent, steering):
            module = lent.module
            parameters = lent.list_parameters()
            if any(hasattr(parameter, "grad_sample") for parameter in parameters):
                require_plain_gradients(self._optimizer(parameters.copy(), 0.1))
            writes = [*map(count_writes, parameters)]
            samples, loss = backward(lent, steering, data, batch_size, step, seed)
            training.warn_of_lost_writes(module, parameters, writes)
            if call:
                warn_of_short_training(call, 0)
                steering.add(module.parameters())
                writes = [*map(count_writes, parameters)]  # `adjust_gradients` may move weights and restore them
                steering.finish()
                training.warn_of_lost_writes(module, parameters, writes, in_on_end=True)
            values = training.read_gradients(module, self._entries.shared)
            call.memory = pack_state(context.state, values)
            return Gradient(values, samples, loss, training.buffers(module, self._entries.shared))

    def _backward(
        self, lent: WorkingCopy, steering: Steering, data: Dataset, batch_size: int, step: int, seed: int
    ) -> tuple[int, float | None]:
        """Leave the gradient of a batch in the module; return the number of samples and their loss."""
        from rolecall.learn.pytorch import training
        from rolecall.learn.pytorch.reading import explain_failure

        with explain_failure(lent.module):
            batch = self._batching.batch(data, batch_size * self._technique.accumulate, step, seed)
            return len(batch), training.compute_gradients(
                lent,
                data,
                batch,
                loss=self._loss.on(self._device_here),
                stream=self._batching.stream(data, seed, step),
                technique=self._technique._replace(part_size=batch_size, repairs=self._batching.find_repairs(data)),
                minimization=steering.minimization,
            )

    def _backward_by_lightning(
        self, lent: WorkingCopy, steering: Steering, data: Dataset, batch_size: int, step: int, seed: int
    ) -> tuple[int, float | None]:
        from rolecall.learn.pytorch import lightning
        from rolecall.learn.pytorch.loaders import make_loader

        context = TrainingContext.of(data, batch_size, self._device_here, step + 1, epochs=1, lr=0.0, seed=seed + step)
        numbers = self._number_batches(range(step, step + 1)) or ()
        batches = [self._batching.batch(data, batch_size, number, seed) for number in numbers]
        module, stream = lent.module, self._batching.stream(data, seed, step)
        with stream.drawing():
            loader = make_loader(data, module, batches, batch_size=batch_size, seed=seed + step)
            loss = lightning.compute_gradients(self._technique, module, loader, context, self._has_own_optimizer)
            return min(sum(map(len, batches)), len(data)), loss  # a weight, in which repeated samples count once

    def apply_gradient(
        self, params: Tensors, gradient: Gradient, *, lr: float = 0.1, memory: Tensors | None = None
    ) -> Trained:
        """Make one step of the optimizer along a gradient, such as the mean of several."""
        from rolecall.learn.pytorch import lightning, training
        from rolecall.learn.pytorch.devices import choose_optimizer_device
        from rolecall.learn.pytorch.optimizers import Resumed, Stepper

        self._checked(params, "params")
        self._checked(gradient.values, "the gradient")
        if gradient.buffers:
            # Older checkpoints mark an exchanged parameter without a gradient as frozen; it has no mean there.
            lacking = {entry.name for entry in params.spec if entry.part == "frozen"} - gradient.buffers.keys()
            buffers = (entry for entry in self._spec if entry.part in ("statistics", "counter"))
            known = tuple(entry for entry in buffers if entry.name not in lacking)
            gradient.buffers.require_spec(known, f"{self!r}: the gradient's buffers")
        if params.spec == self._spec and (found := self._step_tensors(params, gradient, lr, memory)) is not None:
            return found
        device = choose_optimizer_device(self._device)
        with self._copies.borrowed(params, device, reuse=not self._has_own_optimizer) as module:
            training.put_gradients(module, gradient.values)
            if self._has_own_optimizer:
                state = lightning.step_own_optimizer(module, self._technique, lr, memory)
            else:
                self._technique.clip(module.parameters())
                optimizer = self._optimizer([*module.parameters()], lr)
                resumed = Resumed(optimizer, memory, among=[*module.parameters()] if self._is_lightning else ())
                Stepper(optimizer, module).step()
                state = resumed.state()
            moved = self._entries.state(module).replace(gradient.buffers)
            return Trained(Update(moved, gradient.samples, gradient.loss), state)

    @cached_property
    def _can_set_lr(self) -> bool:
        """Whether the optimizer's steps follow `lr`, which a Lightning module or a user's function may ignore."""
        from rolecall.learn.pytorch.optimizers import follows_rate

        return not self._has_own_optimizer and follows_rate(self._optimizer, [*self._module.parameters()])

    @property
    def _ignores_lr(self) -> bool:
        """Whether the user's `optimizer` function sets all rates by itself."""
        from rolecall.learn.pytorch.optimizers import ignores_rate

        return ignores_rate(self._optimizer, [*self._module.parameters()])

    @property
    def _train_ignores_lr(self) -> bool:
        """Whether the user's `train` function certainly does not read `context.lr`."""
        from rolecall.learn.pytorch.functions import never_reads_lr

        return never_reads_lr(self._train)

    @property
    def _frozen_norms(self) -> list[str]:
        """The normalization layers that were given frozen and in evaluation mode, and whose statistics are sent."""
        from rolecall.learn.pytorch.internals import find_state_prefix

        prefixes = map(find_state_prefix, self._entries.frozen_norms)
        return [prefix[:-1] for prefix in prefixes if f"{prefix}running_mean" in self._entries.shared]

    def apply_gradient_to_part(
        self, part: Tensors, gradient: Gradient, *, lr: float = 0.1, memory: Tensors | None = None
    ) -> Trained | None:
        """Like `apply_gradient`, for some of the model's tensors; return None if a step needs all of them."""
        is_overridden = type(self).apply_gradient is not TorchModel.apply_gradient
        return None if is_overridden else self._step_tensors(part, gradient, lr, memory)

    def _step_tensors(self, params: Tensors, gradient: Gradient, lr: float, memory: Tensors | None) -> Trained | None:
        from rolecall.learn.pytorch.devices import choose_optimizer_device
        from rolecall.learn.pytorch.stepping import step_tensors

        if self._has_own_optimizer or self.clip_norm is not None:
            return None
        device = choose_optimizer_device(self._device)
        return step_tensors(self._module, self._optimizer, params, gradient, lr, memory, device, self._is_lightning)

    @repeatable
    def evaluate(self, params: Tensors, data: AnyDataset) -> Score:
        """Test `params` on all of `data`, in evaluation mode."""
        data = dataset_of(data)
        if self._test is not None:
            return self._tested_by(self._test, params, data)
        if self._is_tested_by_lightning:
            return self._test_by_lightning(params, data)
        try:
            return self._score(params, data, self._loss)
        except Exception as error:
            from rolecall.learn.pytorch.reading import TOO_FEW

            if len(data) == 1 and TOO_FEW in message_of(error):
                problem = "it is tested on a single sample, and BatchNorm without running statistics needs two"
                raise CallerError(f"{self!r}: {problem}. Set track_running_stats=True, or use GroupNorm.") from error
            if self._train is None or not len(data) or isinstance(error, WrongType | ConfigError):
                raise
            problem = f"there is train= and no evaluate=, so it is tested by `forward` and the loss {self._loss.name!r}"
            cure = "Give evaluate= a function of (module, loader, context); it may return None"
            raise CallerError(f"{self!r}: {problem}, which failed: {summary_of(error).rstrip('.')}. {cure}.") from error

    @property
    def summable_metrics(self) -> dict[str, bool]:
        """For each torchmetrics object that tests use, whether its states can be summed over clients."""
        from rolecall.learn.pytorch.measuring import accumulators
        from rolecall.learn.pytorch.metric_states import is_summable

        used = accumulators(self._metrics) if self._test is None else {}
        return {name: is_summable(metric) for name, metric in used.items() if hasattr(metric, "metric_state")}

    def compute_pooled(self, name: str, states: dict[str, Array]) -> dict[str, float]:
        """Return the values of a metric from its summed states; raise `CallerError` if they do not determine it."""
        from rolecall.learn.pytorch.measuring import compute_pooled

        return compute_pooled(name, self._metrics[name], states)

    def _score(self, params: Tensors, data: Dataset, loss: Criterion) -> Score:
        """Test by the outputs of `forward`."""
        from rolecall.learn.pytorch import training

        with self._borrowed(params, data) as module:
            channels_last = self._channels_last and self._batching.allows_channels_last(data)
            return training.score(
                module,
                data,
                loss=loss.on(self._device_here),
                stream=self._batching.stream(data, seed=0, training=False),
                measurement=self._batching.prepare_metrics(self._metrics, loss, data)(),
                technique=self._technique._replace(channels_last=channels_last),
                borrow=partial(self._borrowed, params, data),
            )

    def _test_by_lightning(self, params: Tensors, data: Dataset) -> Score:
        """Test by the module's own steps; `metrics` are those of `forward`."""
        from rolecall.learn.pytorch.lightning import validate
        from rolecall.learn.pytorch.losses import criterion_for, unmeasured

        own = self._tested_by(partial(validate, self._technique), params, data)
        if not self._metrics:
            return own
        ours = self._score(params, data, criterion_for(self._module, unmeasured))
        accuracy = ours.accuracy if "accuracy" in self._metrics else own.accuracy
        return Score(accuracy, own.loss, len(data), own.metrics | ours.metrics, states=ours.states)

    def _tested_by(self, function: Function, params: Tensors, data: Dataset) -> Score:
        """Test by a function of the user's."""
        from rolecall.learn.pytorch.functions import measured_by
        from rolecall.learn.pytorch.loaders import make_loader
        from rolecall.learn.pytorch.training import TEST_BATCH, in_order

        size = loader_batch_size(data) or TEST_BATCH
        context = TrainingContext.of(data, size, self._device_here, round=0, epochs=1, lr=0.0, seed=0)
        batches = in_order(len(data), size, self._module)
        stream = self._batching.stream(data, seed=0, training=False)
        with self._borrowed(params, data, may_write=True) as module, stream.drawing():
            self._entries.derive_weights(module)
            loader = make_loader(data, module, lambda epoch: batches, batch_size=size, seed=0)
            module.eval()
            found = measured_by("evaluate", function, module, loader, context)
        if function is self._test and (name := next((name for name in self._metrics if name not in found), None)):
            warn_once(f"TorchModel: tests do not measure {name!r}, since evaluate= replaces metrics=. Return it there.")
        return Score(found.pop("accuracy", math.nan), found.pop("loss", math.nan), len(data), found)

    @repeatable
    def predict(self, params: Tensors, x: Array) -> Array:
        """Return the module's outputs for the samples `x`, in evaluation mode; those of bfloat16 as float32."""
        from rolecall.learn.pytorch import training

        data = ArrayDataset(x, np.zeros(len(x), np.int64))
        with self._borrowed(params, data) as module:
            stream = self._batching.stream(data, seed=0, training=False)
            return training.outputs(module, data, stream=stream, technique=self._technique)

    def count_flops(self, data: AnyDataset) -> float | None:
        """Return the floating-point operations of a forward and a backward pass for one sample of `data`.

        The simulator's compute time follows it. It is None where `forward` cannot be called with a batch of `data`, or
        has no operation that `torch.utils.flop_counter` knows.
        """
        return self._batching.count_flops(dataset_of(data))

    def check(self, data: Dataset) -> None:
        """Raise `CallerError` for data this model cannot take; models of a fixed input shape check more."""
        if len(data) == 0:
            raise CallerError(f"{self!r}: the dataset is empty. Give it at least one sample.")

    def __repr__(self) -> str:
        values = sum(entry.size for entry in self._spec)
        return f"{type(self).__name__}({type(self._module).__name__}, {values:,} values)"

    def replicate(self) -> Self:
        """Return a model that shares the module, its working copies and the results of its trial pass with this one.

        Loading parameters into either leaves the other as it is. A run does this for the roles of a process.
        """
        self._is_shared = True
        replica = type(self).__new__(type(self))
        vars(replica).update(vars(self))
        return replica

    def with_default_optimizer(self, optimizer: str | OptimizerFactory) -> Self:
        """Return a replica that trains with `optimizer` instead of plain SGD, and with the same `weight_decay`.

        A model that was given an optimizer or momentum, or that makes its own optimizer, is returned as it is.
        """
        from rolecall.learn.pytorch.optimizers import optimizer_factory

        if self._has_chosen_optimizer or self.has_own_training:
            return self
        replica = self.replicate()
        replica._optimizer = optimizer_factory(optimizer, weight_decay=self._weight_decay)
        return replica

    def share_with(self, other: Self) -> bool:
        """Use the module of a replica in place of an equal one; return whether all other settings are equal, too."""
        from rolecall.learn.pytorch.sharing import are_equal_modules, are_interchangeable_models

        if type(other) is not type(self) or (self._entries, self._device) != (other._entries, other._device):
            return False
        if self._batching.settings != other._batching.settings or self._loaded is not other._loaded:
            return False
        if not are_equal_modules(self._module, other._module):
            return False
        shared = ("_module", "_copies", "_batching", "_entries", "_spec", "_is_shared")
        vars(self).update({name: getattr(other, name) for name in shared})
        return are_interchangeable_models(vars(self), vars(other))

    def _list_constants(self, *, with_sent: bool) -> dict[str, list[Any]]:
        """Return, by name, the arrays that training does not change, and on request the entries that are sent."""
        from rolecall.runtime.hosting.weights import find_unsaved

        state, entries = self._module.state_dict(), self._entries
        skipped = entries.changing.difference(entries.shared if with_sent else ())
        names = (name for name in entries.whole if name in state and name not in skipped)
        return {name: [state[name]] for name in names} | find_unsaved(self._module)

    def _unshare(self, *, with_frozen: bool = False) -> None:
        """Take a copy of a shared module, before it is changed or handed out."""
        from rolecall.learn.pytorch.frozen_weights import in_common
        from rolecall.learn.pytorch.modules import duplicate

        if not self._is_shared and not with_frozen:
            return
        with_frozen |= self._copies.frozen.is_private
        memo = {} if with_frozen else in_common(self._module, self._entries.changing)
        self._module = duplicate(self._module, memo)
        self._batching = copy.deepcopy(self._batching, memo)
        if self._loaded is not None:
            self._module.load_state_dict(self._loaded.torch(), strict=False)
        self._is_shared = False
        self._loaded = None
        self._reset(self._make_frozen(is_private=True) if with_frozen else self._copies.frozen)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """Return a model of its own, which shares frozen parameters, and the copies that compute."""
        from rolecall.learn.pytorch.frozen_weights import in_common
        from rolecall.learn.pytorch.modules import duplicate

        self._unshare()
        made = memo[id(self)] = type(self).__new__(type(self))
        is_private = self._copies.frozen.is_private
        memo.update({} if is_private else in_common(self._module, self._entries.changing))
        memo[id(self._make)] = self._make
        duplicate(self._module, memo)
        vars(made).update({name: copy.deepcopy(value, memo) for name, value in vars(self).items()})
        if is_private:
            made._reset(made._make_frozen(is_private=True))
        return made

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_make": None}  # a run has called `for_run` before it sends the model

    def _reset(self, frozen: FrozenWeights | None = None) -> None:
        """Compute with copies of the module as it is now; `frozen` is given if its frozen parameters are not new."""
        from rolecall.learn.pytorch.module_pool import ModulePool

        self._copies = self._batching.pool = ModulePool(self._module, self._entries, frozen or self._make_frozen())
        self._spec = self.parameters().spec

    def _make_frozen(self, *, is_private: bool = False) -> FrozenWeights:
        from rolecall.learn.pytorch.frozen_weights import FrozenWeights

        has_functions = bool(self._batching.settings[1])
        return FrozenWeights(self._module, self._entries.changing, has_functions=has_functions, is_private=is_private)

    @contextmanager
    def _borrowed(self, params: Tensors, data: Dataset, *, may_write: bool = False) -> Iterator[nn.Module]:
        """Return a copy of the module in the state `params`, the calling thread's own for as long."""
        self._prepare(params, data)
        with (
            self._batching.exclude_others((self._loss.function, self._test), training=False),
            self._copies.borrowed(params, self._device_here, may_write=may_write) as module,
        ):
            yield module

    def _prepare(self, params: Tensors, data: Dataset) -> None:
        """Check the arguments of a computation, and make the model and this thread ready for it."""
        from rolecall.learn.pytorch import training

        self.check(data)
        self._checked(params, "params")
        training.one_thread()
        if (self._is_shared or not self._copies.frozen.is_private) and self._batching.writes_constants(data):
            self._unshare(with_frozen=True)

    @property
    def _device_here(self) -> torch.device:
        """The device of the client that computes."""
        if not isinstance(self._device, str) and self._device.type == "cpu":
            return self._device
        from rolecall.learn.pytorch.devices import device_here

        return device_here(self._device)

    def _checked(self, found: Tensors, what: str) -> None:
        """Raise `WrongType` unless `found` has all that travels, in any order; it may have other entries, too."""
        if not isinstance(found, Tensors):
            raise WrongType(f"{self!r}: {what}", "Tensors", type(found).__name__)
        if found.spec != self._spec and not self._entries.fit(self._module, found):
            found.require_spec(self._spec, f"{self!r}: {what}")


def _find_differing_name(hashes: Mapping[str, str | None], others: Mapping[str, str | None]) -> str | None:
    return min((name for name, own in hashes.items() if own and others.get(name) not in (own, None)), default=None)
