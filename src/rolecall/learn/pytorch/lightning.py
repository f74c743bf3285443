"""A `LightningModule` is trained and tested by Lightning's own `Trainer`, so that all its steps and hooks run."""

from __future__ import annotations

import logging
import math
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from types import MethodType
from typing import Any, Final, NamedTuple, cast

from torch import nn
from torch.utils.data import DataLoader

from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import as_number
from rolecall.learn.model import NO_TENSORS, TrainingContext
from rolecall.learn.pytorch.loaders import EpochSampler
from rolecall.learn.pytorch.notices import warn_once
from rolecall.learn.pytorch.optimizers import SGD, Optimizer, OptimizerFactory, Resumed
from rolecall.learn.pytorch.technique import Technique

_PACKAGES: Final = ("lightning.pytorch", "pytorch_lightning")
_DEFAULT_LR: Final = 0.1
_ADVICE: Final = (
    r"The '\w+' does not have many workers",
    r"GPU available but not used",
    r"You defined a `validation_step` but have no `val_dataloader`",
    r"The `srun` command is available",
    r"Found \d+ module\(s\) in eval mode",
    r".*isinstance\(treespec, LeafSpec\)",
)
"""Lightning's warnings about a `Trainer` that the user has not made, and cannot change."""
_quiet = ContextVar("rolecall_lightning_quiet", default=False)


def _package_of(module: nn.Module) -> Any:
    """Return the package whose `LightningModule` a module is, or None."""
    loaded = (sys.modules[name] for name in _PACKAGES if name in sys.modules)
    return next((package for package in loaded if isinstance(module, package.LightningModule)), None)


def defines(module: nn.Module, method: str) -> bool:
    """Return whether a module has a method other than the placeholder of `LightningModule`."""
    package = _package_of(module)
    inherited = getattr(package.LightningModule, method, None) if package else None
    return getattr(type(module), method, None) is not inherited


def uses_lightning(module: nn.Module) -> bool:
    """Return whether Lightning trains the module; raise `ConfigError` for another module with such steps."""
    if not defines(module, "training_step"):
        return False
    if _package_of(module) is not None:
        return True
    name = type(module).__name__
    hint = "Give train= a function that calls it, or give loss= to train on the outputs of `forward`"
    if defines(module, "configure_optimizers"):
        raise ConfigError("TorchModel", f"{name} has a `training_step`, and is no LightningModule", hint=hint)
    warn_once(f"{name}.training_step is not called: the module is trained with cross-entropy. {hint}.")
    return False


class Training:
    """One training by `Trainer.fit`; it is called as a function `train=` is.

    `optimizer` replaces that of `configure_optimizers`. With `keep_optimizer`, the optimizers resume from `memory`, and
    `state` is theirs afterwards.
    """

    def __init__(
        self, optimizer: OptimizerFactory | None, technique: Technique, keep_optimizer: bool, memory: Tensors | None
    ) -> None:
        self._optimizer, self._technique = optimizer, technique
        self._keep_optimizer, self._memory = keep_optimizer, memory
        self.state = NO_TENSORS

    def __call__(self, module: nn.Module, loader: DataLoader[Any], context: TrainingContext) -> dict[str, float]:
        """Train; return the mean loss of the last epoch, and what the module has logged."""
        if (make := self._optimizer) is not None:
            vars(module)["configure_optimizers"] = lambda: _of_torch(make([*module.parameters()], context.lr))
        resumed: list[Resumed] = []
        losses = _Losses(cast(EpochSampler, loader.sampler).sizes, [])

        def start(trainer: Any, _: nn.Module) -> None:
            if make is None and context.lr not in (
                _DEFAULT_LR,
                *(each.defaults.get("lr") for each in trainer.optimizers),
            ):
                cure = "Give TorchModel optimizer= to use lr="
                warn_once(f"lr= has no effect: {type(module).__name__}.configure_optimizers sets the rate. {cure}.")
            for scheduler in trainer.lr_scheduler_configs:
                scheduler.strict = False  # one that monitors a validation metric is skipped, with Lightning's warning
            if self._keep_optimizer:
                resumed.extend(Resumed(each, self._memory, at) for at, each in enumerate(trainer.optimizers))

        with _quietly():
            trainer = _trainer(
                module,
                context,
                self._technique,
                hooks={
                    "on_train_start": start,
                    "on_train_epoch_start": lambda *_: losses.values.clear(),
                    "on_train_batch_end": losses.add,
                },
                max_epochs=context.epochs,
                limit_val_batches=0,
                gradient_clip_val=self._technique.clip_norm,
                accumulate_grad_batches=self._technique.accumulate,
            )
            trainer.fit(module, loader)
        for each in resumed:
            self.state |= each.state()
        logged = _plain_names(trainer.callback_metrics)
        mean = losses.mean() * self._technique.accumulate  # Lightning reports a batch's part of the step's loss
        return logged if math.isnan(mean) and not losses.values else {**logged, "loss": mean}


def _of_torch(optimizer: Optimizer) -> Optimizer:
    """Return an optimizer that Lightning takes; rolecall's own SGD is no `torch.optim.Optimizer`."""
    return optimizer.to_torch() if isinstance(optimizer, SGD) else optimizer


def validate(
    technique: Technique, module: nn.Module, loader: DataLoader[Any], context: TrainingContext
) -> dict[str, float]:
    """Test by `validation_step`, else `test_step`, else `training_step`; return the loss and what was logged."""
    is_test = defines(module, "test_step") and not defines(module, "validation_step")
    has_step = is_test or defines(module, "validation_step")
    if not has_step:
        if not module.automatic_optimization:
            problem = f"{type(module).__name__} optimizes manually, so its `training_step` cannot test it"
            raise ConfigError("TorchModel", problem, hint="Define `validation_step`, or give evaluate=")
        vars(module)["validation_step"] = MethodType(cast(Any, type(module)).training_step, module)
    losses = _Losses(cast(EpochSampler, loader.sampler).sizes, [])
    with _quietly():
        hooks = {"on_validation_batch_end": losses.add, "on_test_batch_end": losses.add}
        trainer = _trainer(module, context, technique, hooks=hooks, inference_mode=False)
        (trainer.test if is_test else trainer.validate)(module, loader, verbose=False)
    logged = _plain_names(trainer.callback_metrics)
    returned = {"loss": losses.mean()} if losses.values else {}
    return returned | logged if has_step else logged | returned


class _Losses(NamedTuple):
    """The losses that steps have returned, with the sizes of their batches."""

    sizes: list[int]
    values: list[tuple[float, int]]

    def add(self, trainer: Any, module: nn.Module, outputs: Any, batch: Any, index: int, *_: Any) -> None:
        value = as_number(outputs.get("loss") if isinstance(outputs, Mapping) else outputs)
        if value is not None:
            self.values.append((value, self.sizes[index]))

    def mean(self) -> float:
        samples = sum(size for _, size in self.values)
        return sum(value * size for value, size in self.values) / samples if samples else math.nan


def _trainer(
    module: nn.Module, context: TrainingContext, technique: Technique, hooks: Mapping[str, Any], **options: Any
) -> Any:
    """Return a `Trainer` for one device that writes no files and prints nothing."""
    package, device = _package_of(module), context.device
    environments = import_module(f"{package.__name__}.plugins.environments")
    return package.Trainer(
        accelerator=device.type,
        devices=[device.index] if device.index else 1,
        precision="bf16-mixed" if technique.autocast else None,
        plugins=[environments.LightningEnvironment()],  # a client is no rank of a Slurm job
        callbacks=[package.callbacks.LambdaCallback(**hooks)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        **options,
    )


def _plain_names(logged: Mapping[str, Any]) -> dict[str, float]:
    """Return logged values under the names that roles prefix: `val_acc` as `accuracy`, `train_f1` as `f1`."""
    found: dict[str, float] = {}
    for name, value in logged.items():
        plain = name
        for stage in ("train", "validation", "valid", "val", "test"):
            plain = plain.removeprefix(f"{stage}_").removeprefix(f"{stage}/")
        plain = "accuracy" if plain == "acc" else plain
        if (number := as_number(value)) is not None:
            found[name if plain in found else plain] = number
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
