"""A `LightningModule` is trained and tested by Lightning's own `Trainer`, so that all its steps and hooks run."""

from __future__ import annotations

import logging
import math
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from types import MethodType
from typing import Any, Final, NamedTuple, cast

import torch
from torch import nn
from torch.utils.data import DataLoader

from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import as_number
from rolecall.learn.model import NO_TENSORS, TrainingContext
from rolecall.learn.pytorch.devices import CPU
from rolecall.learn.pytorch.frozen_weights import compute_checksums
from rolecall.learn.pytorch.lightning_optimizers import Optimization, PrivateSteps
from rolecall.learn.pytorch.loaders import EpochSampler
from rolecall.learn.pytorch.opacus_noise import require_plain_gradients
from rolecall.learn.pytorch.optimizers import OptimizerFactory, Stepper, require_plain_steps
from rolecall.learn.pytorch.technique import Technique

_PACKAGES: Final = ("lightning.pytorch", "pytorch_lightning")
_BATCH_HOOKS: Final = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
_VALIDATION_HOOKS: Final = ("on_validation_end", "on_validation_epoch_end", "on_validation_batch_end")
_MAKE_OWN_STEPS: Final = "Use an architecture whose clients make the steps, such as fedavg or dpsgd"
_ADVICE: Final = (
    r"The '\w+' does not have many workers",
    r"The number of training batches .* is smaller than the logging interval",
    r"GPU available but not used",
    r"You defined a `validation_step` but have no `val_dataloader`",
    r"The `srun` command is available",
    r".*isinstance\(treespec, LeafSpec\)",
)
"""Lightning's warnings about a `Trainer` that the user has not made, and cannot change."""
_quiet = ContextVar("rolecall_lightning_quiet", default=False)


def _package_of(module: nn.Module) -> Any:
    """Return the package whose `LightningModule` a module is, or None."""
    loaded = (sys.modules[name] for name in _PACKAGES if name in sys.modules)
    return next((package for package in loaded if isinstance(module, package.LightningModule)), None)


def is_lightning_module(module: nn.Module) -> bool:
    """Return whether the module is a `LightningModule`, under either name of that package."""
    return _package_of(module) is not None


def find_batch_hook(module: nn.Module) -> str | None:
    """Return the name of a hook by which a `LightningModule` changes batches before its steps get them."""
    return next((hook for hook in _BATCH_HOOKS if is_lightning_module(module) and defines(module, hook)), None)


def defines(module: nn.Module, method: str) -> bool:
    """Return whether a module has a method other than the placeholder of `LightningModule`."""
    package = _package_of(module)
    inherited = getattr(package.LightningModule, method, None) if package else None
    return getattr(type(module), method, None) is not inherited


def uses_lightning(module: nn.Module) -> bool:
    """Return whether Lightning trains the module; warn of another module with a `training_step`."""
    if not defines(module, "training_step"):
        return False
    if is_lightning_module(module):
        return True
    name = type(module).__name__
    hint = "Give train= a function that calls it, or give loss= to train on the outputs of `forward`"
    warn_once(f"{name}.training_step is not called: the module is trained with cross-entropy. {hint}.")
    return False


class Training:
    """One training by `Trainer.fit`; it is called as a function `train=` is.

    `optimizer` replaces that of `configure_optimizers`. With `keep_optimizer`, optimizers and schedulers resume from
    `memory`, and `state` is theirs afterwards. `by_steps` says that the loader has only some batches of an epoch.
    """

    def __init__(
        self,
        optimizer: OptimizerFactory | None,
        technique: Technique,
        keep_optimizer: bool,
        memory: Tensors | None,
        by_steps: bool,
    ) -> None:
        self._optimizer, self._technique = optimizer, technique
        self._keep_optimizer, self._memory = keep_optimizer, memory
        self._by_steps = by_steps
        self.state = NO_TENSORS

    def __call__(self, module: nn.Module, loader: DataLoader[Any], context: TrainingContext) -> dict[str, float]:
        """Train; return the mean loss of the last epoch, and what the module has logged."""
        unused = {"clip_norm": self._technique.clip_norm is not None, "accumulate": self._technique.accumulate != 1}
        if not module.automatic_optimization and (option := next(filter(unused.get, unused), None)):
            problem = f"{option}= cannot be applied, since {type(module).__name__} optimizes manually"
            raise ConfigError("TorchModel", problem, hint="Remove it, and do that in `training_step`")
        optimization = Optimization(
            module, self._optimizer, context.lr, keep=self._keep_optimizer, memory=self._memory, by_steps=self._by_steps
        )
        sums: list[list[int]] = []
        hooks: dict[str, Any] = {"on_train_start": optimization.start, "on_train_batch_start": optimization.note_rate}
        hooks["on_train_epoch_start"] = optimization.note_first_rates
        hooks |= dict.fromkeys(("on_fit_start", "on_train_epoch_end"), lambda *_: sums.append(_sum_averaged(module)))
        with ExitStack() as stack:
            private = PrivateSteps(self._technique, stack)
            for_opacus = {"on_train_start": private.start, "on_before_backward": private.restore_scale}
            measured = _fit(module, loader, context, self._technique, [hooks, for_opacus], by_steps=self._by_steps)
        _warn_of_short_rounds(module, context.epochs, is_undone=_sum_averaged(module) == sums[0] != sums[-1])
        optimization.report_schedule(context.round)
        optimization.report_idle()
        optimization.report_left_out()
        if callback := _find_callback(module, "BaseFinetuning"):
            optimization.report_finetuning(type(callback).__name__, context.epochs)
        self.state = optimization.state()
        return measured


def _find_callback(module: Any, kind: str) -> Any:
    """Return a callback of one of Lightning's classes, in the `Trainer` that has trained the module, or None."""
    base = getattr(_package_of(module).callbacks, kind, ())
    return next((each for each in module.trainer.callbacks if isinstance(each, base)), None)


def _find_averaging(module: Any) -> Any:
    return _find_callback(module, "WeightAveraging") or _find_callback(module, "StochasticWeightAveraging")


def _sum_averaged(module: nn.Module) -> list[int]:
    """Return the checksums of the trained parameters if a callback averages them, and otherwise none."""
    trained = (each for each in module.parameters() if each.requires_grad)
    return compute_checksums(trained) if _find_averaging(module) else []


def _warn_of_short_rounds(module: Any, epochs: int, *, is_undone: bool) -> None:
    """Warn of a callback that needs a longer training than a round, which has a `Trainer` of its own."""
    if is_undone and (found := _find_averaging(module)):
        problem = "discards all training, since its average is that of the first weights"
    elif (found := _find_callback(module, "WeightAveraging")) and module.trainer.global_step == 1:
        problem = "has no effect on a single step"
    elif (found := _find_callback(module, "GradientAccumulationScheduler")) and max(found.epochs) >= epochs:
        problem = f"never reaches epoch {max(found.epochs)}"
    else:
        return
    cure = "Callbacks start again in each round, so remove it, or use longer rounds, as with fedavg's epochs="
    warn_once(f"{type(module).__name__}'s {type(found).__name__} {problem}. {cure}.")


def _fit(
    module: nn.Module,
    loader: DataLoader[Any],
    context: TrainingContext,
    technique: Technique,
    hooks: list[Mapping[str, Any]],
    *,
    by_steps: bool,
) -> dict[str, float]:
    """Run `Trainer.fit`; return the mean loss of the last epoch, and what the module has logged."""
    losses = _Losses(cast(EpochSampler, loader.sampler).sizes, [])
    log = vars(module)["log"] = _EpochLog(cast(Any, module).log, losses.sizes)
    measuring = {
        "on_train_epoch_start": lambda *_: losses.values.clear(),
        "on_train_batch_start": log.start_batch,
        "on_train_batch_end": losses.add,
        "on_train_epoch_end": log.end_epoch,
    }
    with _quietly():
        trainer = _trainer(
            module,
            context.device,
            technique,
            hooks=[measuring, *hooks],
            max_epochs=context.epochs,
            limit_val_batches=0,
            gradient_clip_val=technique.clip_norm,
            accumulate_grad_batches=technique.accumulate,
        )
        trainer.fit(module, loader)
    if by_steps and trainer.accumulate_grad_batches != technique.accumulate:
        problem = f"a callback of {type(module).__name__} accumulates batches, but here a step gets only its own"
        raise ConfigError("TorchModel", problem, hint="Give TorchModel accumulate= instead")
    metrics = trainer.callback_metrics
    copies = {f"{name}_{suffix}" for name in log.names for suffix in ("step", "epoch")} - log.names
    logged = _plain_names({name: value for name, value in metrics.items() if name not in copies})
    mean = losses.mean() * trainer.accumulate_grad_batches  # Lightning reports a batch's part of the step's loss
    return {**logged, "loss": mean} if losses.values else logged


class _EpochLog:
    """Stands in for `LightningModule.log`, which by default keeps only the last batch's value in training."""

    def __init__(self, log: Callable[..., None], sizes: list[int]) -> None:
        self._log = log
        self._sizes = sizes
        self._size: int | None = None
        self.names: set[str] = set()

    def start_batch(self, trainer: Any, module: nn.Module, batch: Any, index: int) -> None:
        self._size = self._sizes[index]

    def end_epoch(self, *_: Any) -> None:
        self._size = None

    def __call__(self, *arguments: Any, **options: Any) -> None:
        options.update(zip(("name", "value", "prog_bar", "logger", "on_step", "on_epoch"), arguments, strict=False))
        self.names.add(options["name"])
        if self._size is not None:
            options.update(on_epoch=True, batch_size=options.get("batch_size") or self._size)
        self._log(**options)


class _GradientKeeper(torch.optim.Optimizer):
    """An optimizer that keeps the gradients of its step, and changes no parameter."""

    def __init__(self, parameters: list[nn.Parameter]) -> None:
        super().__init__(parameters, {"lr": 0.0})
        self.gradients: list[torch.Tensor | None] = [None] * len(parameters)
        self._given = dict(self.param_groups[0])

    @property
    def is_changed(self) -> bool:
        """Whether a setting has been assigned; by identity, since a multiple of the rate is 0 again."""
        return any(value is not self._given.get(name) for name, value in self.param_groups[0].items())

    def step(self, closure: Any = None) -> Any:
        loss = closure()
        parameters = self.param_groups[0]["params"]
        self.gradients = [None if each.grad is None else each.grad.clone() for each in parameters]
        return loss


def compute_gradients(
    technique: Technique, module: nn.Module, loader: DataLoader[Any], context: TrainingContext, has_own_optimizer: bool
) -> float | None:
    """Leave the gradients of one step of `Trainer.fit` in the module; return the loss.

    Raises `ConfigError` for a module that changes its parameters by itself: gradients could not tell that to others.
    """
    name = type(module).__name__
    if not module.automatic_optimization or defines(module, "optimizer_step"):
        problem = f"{name} makes its own optimizer steps, and this architecture exchanges gradients"
        raise ConfigError("TorchModel", problem, hint=_MAKE_OWN_STEPS)
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    before = compute_checksums(trained)
    keeper = _GradientKeeper(trained)
    configure_own = cast(Any, module).configure_optimizers

    def configure() -> _GradientKeeper:
        if has_own_optimizer:  # Opacus is usually attached there, with the trainer's data
            require_plain_gradients(configure_own())
        return keeper

    vars(module)["configure_optimizers"] = configure
    if defines(module, "configure_gradient_clipping"):
        problem = f"{name}.configure_gradient_clipping clips each worker's gradient, not their mean"
        warn_once(f"{problem}. To clip the mean, give TorchModel clip_norm= instead.")
    unclipped = technique._replace(clip_norm=None)  # the mean gradient is clipped
    measured = _fit(module, loader, context, unclipped, [], by_steps=True)
    if compute_checksums(trained) != before:
        problem = f"a step or hook of {name} changes parameters, and this architecture exchanges gradients"
        raise ConfigError("TorchModel", problem, hint=_MAKE_OWN_STEPS)
    _warn_of_short_rounds(module, context.epochs, is_undone=False)
    if keeper.is_changed:
        problem = f"a step or hook of {name} changes its optimizer, which has no effect where gradients are exchanged"
        warn_once(f"{problem}. Return a scheduler from configure_optimizers, or give optimizer= and a function as lr=.")
    if callback := _find_callback(module, "BaseFinetuning"):
        problem = "cannot add layers to the optimizer, since this architecture exchanges gradients"
        warn_once(
            f"{name}'s {type(callback).__name__} {problem}. Use one whose clients train for epochs, such as fedavg."
        )
    for parameter, gradient in zip(trained, keeper.gradients, strict=True):
        parameter.grad = gradient
    return measured.get("loss")


def step_own_optimizer(module: Any, technique: Technique, lr: float, memory: Tensors | None) -> Tensors:
    """Make a step of the module's optimizer and schedulers along its gradients; return their state."""
    optimization = Optimization(module, None, lr, keep=True, memory=memory, by_steps=True)
    with _quietly():
        trainer = module.trainer = _trainer(module, CPU, Technique(), hooks=[], max_epochs=1, max_steps=1)
        trainer.strategy.connect(module)
        try:
            trainer.strategy.setup_optimizers(trainer)
        except Exception as error:
            where = "the role that applies the gradients, which has no data in its trainer and does not call `setup`"
            problem = f"{type(module).__name__}.configure_optimizers failed at {where}: {summary_of(error)}"
            raise ConfigError("TorchModel", problem, hint="Give TorchModel optimizer=") from error
    optimization.start(trainer)
    optimization.note_rate(trainer)
    for optimizer in trainer.optimizers:
        require_plain_steps(optimizer)
        technique.clip(each for group in optimizer.param_groups for each in group["params"])  # as Lightning does
        Stepper(optimizer, module).step()
    for config in trainer.lr_scheduler_configs:
        if config.reduce_on_plateau:
            warn_once(f"{type(module).__name__}'s scheduler is skipped: no metric is sent with gradients.")
        else:
            module.lr_scheduler_step(config.scheduler, None)
    optimization.report_schedule(round=1)
    return optimization.state()


def validate(
    technique: Technique, module: nn.Module, loader: DataLoader[Any], context: TrainingContext
) -> dict[str, float]:
    """Test by `validation_step`, else `test_step`, else `training_step`; return the loss and what was logged.

    The loss is the one that is logged or returned under that name, else that of `training_step`. A bare result of
    `validation_step` may be anything, such as an accuracy.
    """
    name = type(module).__name__
    is_test = defines(module, "test_step") and not defines(module, "validation_step")
    if not is_test and not defines(module, "validation_step"):
        if not module.automatic_optimization:
            problem = f"{name} optimizes manually, so its `training_step` cannot test it"
            raise ConfigError("TorchModel", problem, hint="Define `validation_step`, or give evaluate=")
        try:
            return _test_by_training_step(technique, module, loader, context)
        except RuntimeError as error:
            if "does not require grad" not in str(error):
                raise
            problem = f"{name} is tested by its `training_step`, which needs gradients"
            raise ConfigError("TorchModel", problem, hint="Define `validation_step`, or give evaluate=") from error
    returned, logged = _run_test(technique, module, loader, context, is_test=is_test, is_loss=False)
    found = returned | logged
    if "loss" in found or not module.automatic_optimization:
        return found
    vars(module).update(dict.fromkeys(_VALIDATION_HOOKS, lambda *_: None))  # they expect `validation_step` to run
    try:
        loss = _test_by_training_step(technique, module, loader, context).get("loss", math.nan)
    except Exception as error:  # it may use its optimizer, which a test does not have
        warn_once(f"{name} has no test loss: `training_step` failed in a test ({summary_of(error)}). Log `val_loss`.")
        return found
    return {**found, "loss": loss}


def _test_by_training_step(
    technique: Technique, module: nn.Module, loader: DataLoader[Any], context: TrainingContext
) -> dict[str, float]:
    vars(module)["validation_step"] = MethodType(cast(Any, type(module)).training_step, module)
    returned, logged = _run_test(technique, module, loader, context, is_test=False, is_loss=True)
    return logged | returned


def _run_test(
    technique: Technique,
    module: nn.Module,
    loader: DataLoader[Any],
    context: TrainingContext,
    *,
    is_test: bool,
    is_loss: bool,
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the mean loss that the steps have returned, and what they have logged; `is_loss` is of a bare result."""
    losses = _Losses(cast(EpochSampler, loader.sampler).sizes, [], is_loss)
    with _quietly():
        hooks = {"on_validation_batch_end": losses.add, "on_test_batch_end": losses.add}
        trainer = _trainer(module, context.device, technique, hooks=[hooks], inference_mode=False)
        (trainer.test if is_test else trainer.validate)(module, loader, verbose=False)
    return {"loss": losses.mean()} if losses.values else {}, _plain_names(trainer.callback_metrics)


class _Losses(NamedTuple):
    """The losses that steps have returned, with the sizes of their batches."""

    sizes: list[int]
    values: list[tuple[float, int]]
    takes_unnamed: bool = True

    def add(self, trainer: Any, module: nn.Module, outputs: Any, batch: Any, index: int, *_: Any) -> None:
        unnamed = outputs if self.takes_unnamed else None
        value = as_number(outputs.get("loss") if isinstance(outputs, Mapping) else unnamed)
        if value is not None:
            self.values.append((value, self.sizes[index]))

    def mean(self) -> float:
        samples = sum(size for _, size in self.values)
        return sum(value * size for value, size in self.values) / samples if samples else math.nan


def _trainer(
    module: nn.Module, device: torch.device, technique: Technique, hooks: list[Mapping[str, Any]], **options: Any
) -> Any:
    """Return a `Trainer` for one device that writes no files and prints nothing."""
    package = _package_of(module)
    environments = import_module(f"{package.__name__}.plugins.environments")
    plugins = [environments.LightningEnvironment()]  # a client is no rank of a Slurm job
    if technique.autocast:
        plugins.append(package.plugins.MixedPrecision("bf16-mixed", device.type))
    strategy, other_accelerator = _define_device_classes(package)
    is_known = device.type in ("cpu", "cuda", "mps")
    return package.Trainer(
        accelerator=device.type if is_known else other_accelerator(),
        devices=[device.index] if device.index and is_known else 1,
        strategy=strategy(device),
        plugins=plugins,
        callbacks=[_define_hooks(package)(each) for each in hooks],
        logger=import_module(f"{package.__name__}.loggers.logger").DummyLogger(),
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        **options,
    )


@cache
def _define_hooks(package: Any) -> type:
    """Return a callback made of functions. Lightning would replace a `LambdaCallback` by one of the module's."""

    class Hooks(package.Callback):  # type: ignore[misc]
        def __init__(self, functions: Mapping[str, Any]) -> None:
            for name, function in functions.items():
                setattr(self, name, function)

    return Hooks


@cache
def _define_device_classes(package: Any) -> tuple[type, type]:
    """Return a strategy for one device, and an accelerator for the types of device that Lightning does not know."""

    class StayOnDevice(package.strategies.SingleDeviceStrategy):  # type: ignore[misc]
        def teardown(self) -> None:
            """Leave the module where it is: moving it to the CPU would copy its frozen weights after each call."""
            self.precision_plugin.teardown()
            self.accelerator.teardown()

    class OtherAccelerator(package.accelerators.CPUAccelerator):  # type: ignore[misc]
        def setup_device(self, device: torch.device) -> None:
            """Accept any device; the strategy moves the module and the batches."""

    return StayOnDevice, OtherAccelerator


def _plain_names(logged: Mapping[str, Any]) -> dict[str, float]:
    """Return logged values under the names that roles prefix: `val_acc` as `accuracy`, `train_f1` as `f1`."""
    found: dict[str, float] = {}
    for name, value in logged.items():
        plain = name
        for stage in ("train", "validation", "valid", "val", "test"):
            plain = plain.removeprefix(f"{stage}_").removeprefix(f"{stage}/")
        plain = "accuracy" if plain == "acc" else plain
        if (number := as_number(value)) is not None:
            found[name if plain in found or plain in logged else plain] = number
    return found


@contextmanager
def _quietly() -> Iterator[None]:
    """Drop the lines that Lightning logs for each new `Trainer`, in this thread only."""
    for name in (*_PACKAGES, "lightning.fabric", "lightning_fabric"):
        for part in ("utilities.rank_zero", "accelerators.cuda"):
            logging.getLogger(f"{name}.{part}").addFilter(_is_shown)
    for message in _ADVICE:
        warnings.filterwarnings("ignore", message)
    token = _quiet.set(True)
    try:
        yield
    finally:
        _quiet.reset(token)


def _is_shown(record: logging.LogRecord) -> bool:
    return record.levelno > logging.INFO or not _quiet.get()
