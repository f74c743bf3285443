"""Training and testing by functions that users bring: they get the module, a `DataLoader` of torch, and a context."""

from __future__ import annotations

import dis
import gc
import logging
from collections.abc import Callable, Mapping, Sized
from inspect import isfunction
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

import torch
from torch import nn
from torch.utils.data import DataLoader

from rolecall.core.annotations import signature_of
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.notices import warn_once
from rolecall.learn.metrics import as_number, metrics_fault
from rolecall.learn.model import TrainingContext
from rolecall.learn.pytorch.internals import count_writes, name_parameters
from rolecall.learn.pytorch.lightning import is_lightning_module
from rolecall.learn.pytorch.loaders import warn_of_changed_labels
from rolecall.learn.pytorch.module_pool import WorkingCopy
from rolecall.learn.pytorch.optimizers import Steering
from rolecall.learn.pytorch.residence import copy_values
from rolecall.learn.pytorch.training import set_training_mode

if TYPE_CHECKING:
    Function: TypeAlias = Callable[[nn.Module, DataLoader[Any], TrainingContext], Any]
else:
    Function = Callable[..., Any]

_COUNTS: Final = ("samples", "num_examples")
_BESIDE_LR: Final = ("round", "epochs", "batch_size", "seed", "device", "client", "state")
_INDIRECT: Final = frozenset({"locals", "vars", "eval", "exec"})

logger = logging.getLogger(__name__)


def checked_function(option: str, function: Any, beside: Mapping[str, bool]) -> Function | None:
    """Return what a user gave as `train` or `evaluate`; raise `ConfigError` for options that it leaves without effect.

    `beside` has these by name, and whether each was given.
    """
    if function is None:
        return None
    if not callable(function):
        hint = "Give a function of (module, loader, context)"
        raise ConfigError("TorchModel", f"{option}: found a {type(function).__name__}", hint=hint)
    try:
        signature_of(function).bind("module", "loader", "context")
    except TypeError as error:
        hint = f"Wrap it: {option}=lambda module, loader, context: {getattr(function, '__name__', 'mine')}(module, ...)"
        problem = f"{option}: the function is called with (module, loader, context), and does not take that: {error}"
        raise ConfigError("TorchModel", problem, hint=hint) from None
    except ValueError:  # functions of C may have no signature
        pass
    if idle := next((name for name, is_given in beside.items() if is_given), None):
        problem = f"{idle}= has no effect beside {option}=, which replaces the built-in loop"
        raise ConfigError("TorchModel", problem, hint=f"Remove {idle}=, and implement it in the function")
    return cast(Function, function)


def never_reads_lr(function: object) -> bool:
    """Return whether a function certainly ignores `context.lr`: all it does with its context is read other fields."""
    if not isfunction(function) or (code := function.__code__).co_argcount < 3 or _INDIRECT & {*code.co_names}:
        return False
    context = code.co_varnames[2]
    for step, following in pairwise(dis.get_instructions(code)):
        names = step.argval if isinstance(step.argval, tuple) else (step.argval,)  # one step may load two
        reads_other = following.opname == "LOAD_ATTR" and following.argval in _BESIDE_LR
        if context in (names[:-1] if reads_other else names):
            return False
    return True


def measured_by(
    option: str, function: Function, module: nn.Module, loader: DataLoader[Any], context: TrainingContext
) -> dict[str, float]:
    """Call a function of the user's; return what it has measured, by name.

    It returns a dict of numbers, one number (the loss), two (loss and accuracy), or None. Raises `CallerError` for
    anything else.
    """
    try:
        with torch.set_grad_enabled(torch.is_grad_enabled()):  # the mode belongs to the thread, which others use next
            found = function(module, loader, context)
    except StopIteration as error:  # which a coroutine would turn into a RuntimeError
        cause = f"{option}= raised StopIteration, and its loader has {len(loader)} batch{'es' * (len(loader) != 1)}"
        cure = "Read no more than len(loader), which is `local_steps` where a round is a number of steps"
        raise CallerError(f"TorchModel: {cause}. {cure}.") from error
    warn_of_changed_labels(loader)
    if found is None:
        return {}
    if isinstance(found, list) and len(found) == 1 and isinstance(found[0], Mapping):  # of Lightning's Trainer.test
        found = found[0]
    if isinstance(found, tuple) and len(found) == 2:
        found = dict(zip(("loss", "accuracy"), found, strict=True))
    if not isinstance(found, Mapping):
        found = {"loss": found}
    if (problem := metrics_fault(found)) is not None:
        cure = "Return a dict of numbers, (loss, accuracy), the loss alone, or None"
        raise CallerError(f"TorchModel: what the function {option}= returned: {problem}. {cure}.")
    for name in found.keys() & _COUNTS:
        if found[name] > context.epochs * max(len(cast(Sized, loader.dataset)), len(cast(Sized, loader.sampler))):
            problem = f"{option}= returns {name!r}, which is only logged: a client's weight is its number of items"
            warn_once(f"TorchModel: {problem}. Give it a dataset with one item for each sample that counts.")
    return {name: as_number(value) or 0.0 for name, value in found.items()}


def trained_by(
    function: Function, lent: WorkingCopy, loader: DataLoader[Any], context: TrainingContext, steering: Steering
) -> dict[str, float]:
    """Have a function of the user's train a module; return what it has measured, by name.

    A function may leave the module as it was: it skips a round, or restores its best weights, which were the first.
    Raises `CallerError` where that is a mistake for sure, and where `steering` could not be applied.
    """
    module = lent.module
    trained = {name: parameter for name, parameter in name_parameters(module).items() if parameter.requires_grad}
    writes = {name: count_writes(parameter) for name, parameter in trained.items()}
    is_as_loaded = steering.minimization is None and all(name in lent.loaded for name in trained)  # no hook has run
    before = None if is_as_loaded else {name: parameter.detach().clone() for name, parameter in trained.items()}
    if not is_lightning_module(module):  # `Trainer.fit` leaves a layer in evaluation mode, such as a frozen backbone
        set_training_mode(lent, steering.minimization)
    with steering.of_any_optimizer():
        found = measured_by("train", function, module, loader, context)
    present = name_parameters(module) if steering.steps and steering.changes_gradients and steering.foreign else {}
    if replaced := [name for name, each in present.items() if id(each) in steering.foreign]:
        problem = f"your loop replaces {replaced[0]!r}, and the new parameter's gradient is not corrected"
        warn_once(f"TorchModel: {problem}. Copy the values into the old one, as load_state_dict does by default.")
        return found
    unstepped = [name for name in trained if not steering.has_stepped(name)]
    if steering.steps and not (unstepped and steering.changes_gradients):
        return found
    now, before = name_parameters(module), copy_values(lent.loaded) if before is None else before
    changed = [key for key in unstepped if key not in now or not torch.equal(now[key].to(before[key]), before[key])]
    if changed and steering.steps:
        problem = f"your loop changes {changed[0]!r} without an optimizer, so its gradient cannot be corrected"
        warn_once(f"TorchModel: {problem}. Use one of torch.optim, or set requires_grad=False if it is not trained.")
    elif changed:
        steering.require_steps()
    elif not steering.steps and context.lr and trained and all(count_writes(now[key]) == writes[key] for key in writes):
        _report_unchanged(steering, context, has_gradients=any(value.grad is not None for value in trained.values()))
    return found


def _report_unchanged(steering: Steering, context: TrainingContext, *, has_gradients: bool) -> None:
    """Raise `CallerError` if a function has trained a module that outlives it, not the one it was given; else warn."""
    problem = "the function train= has changed no parameter of the module"
    if steering.foreign:
        gc.collect()  # of a copy that the function has trained and discarded
    if steering.foreign:
        cure = "Train the module that the function gets, and create the optimizer there from module.parameters()"
        raise CallerError(f"TorchModel: {problem}. {cure}.")
    cause = ": it has computed gradients, and no optimizer has made a step" if has_gradients else ""
    logger.warning("%s: in round %d, %s%s.", context.client or "TorchModel", context.round, problem, cause)
