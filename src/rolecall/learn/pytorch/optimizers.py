"""Optimizers by name, by class or function, their state as `Tensors`, and what is added to gradients at their steps.

Plain SGD is our own: the first step of any of torch's imports its compiler, which takes two seconds.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cached_property, partial
from types import FrameType
from typing import Any, NamedTuple, Protocol, TypeAlias, cast
from weakref import WeakValueDictionary, ref

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from rolecall.core.annotations import signature_of
from rolecall.core.errors import CallerError, ConfigError, nearest
from rolecall.core.notices import warn_once
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import TensorSpec
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.pytorch.combined_optimizer import CombinedOptimizer, make_combined
from rolecall.learn.pytorch.internals import count_writes, name_parameters
from rolecall.learn.pytorch.line_search import AddedLoss
from rolecall.learn.pytorch.minimizing import Minimization
from rolecall.learn.pytorch.opacus_noise import (
    after_noise,
    find_calling_optimizer,
    list_private_parameters,
    warn_of_seeded_noise,
)
from rolecall.learn.pytorch.residence import capture, copy_values

Parameters: TypeAlias = Iterable[nn.Parameter]
_MEMORY, _GROUP, _ADDED, _WHOLE = "optimizer.", "group ", "added ", "whole"
_USE_LR = "To schedule the rate, give the builder lr= a function of the round"


class Steps(Protocol):
    """An optimizer, as far as training needs it."""

    def step(self) -> object: ...


class Optimizer(Steps, Protocol):
    """An optimizer of a user; every torch.optim.Optimizer is one."""

    def zero_grad(self) -> None: ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> None: ...


OptimizerFactory: TypeAlias = Callable[..., Optimizer]
"""Makes an optimizer of a list of parameters and a learning rate: a class of torch.optim, or a function."""


class SGD:
    """Stochastic gradient descent with momentum: bit for bit `torch.optim.SGD`, in half its time a step."""

    def __init__(self, parameters: Parameters, lr: float, *, momentum: float = 0.0, weight_decay: float = 0.0) -> None:
        self.parameters = [parameter for parameter in parameters if parameter.requires_grad]
        self._lr, self._momentum, self._weight_decay = lr, momentum, weight_decay
        self._velocities: dict[int, torch.Tensor] = {}

    def to_torch(self) -> torch.optim.SGD:
        """Return a new `torch.optim.SGD` with the same parameters and settings."""
        return torch.optim.SGD(self.parameters, self._lr, momentum=self._momentum, weight_decay=self._weight_decay)

    def zero_grad(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def step(self) -> None:
        with torch.set_grad_enabled(False):
            for at, parameter in enumerate(self.parameters):
                if (gradient := parameter.grad) is not None:
                    parameter.add_(self._direction(at, parameter, gradient), alpha=-self._lr)

    def _direction(self, at: int, parameter: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        if self._weight_decay:
            gradient = gradient.to_dense().add(parameter, alpha=self._weight_decay)
        if not self._momentum:
            return gradient
        if at in self._velocities:
            return self._velocities[at].mul_(self._momentum).add_(gradient)
        return self._velocities.setdefault(at, gradient.clone())

    def state_dict(self) -> dict[str, Any]:
        return {"state": {at: {"momentum_buffer": value} for at, value in self._velocities.items()}, "param_groups": []}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = state_dict["state"].items()
        self._velocities = {at: entry["momentum_buffer"].to(self.parameters[at]) for at, entry in state}


def optimizer_factory(
    choice: str | OptimizerFactory, *, momentum: float | None = None, weight_decay: float | None = None
) -> OptimizerFactory:
    """Return what makes the optimizer called `sgd`, `adam` or `adamw`, or `choice`, a class or function, with options.

    Raises `ConfigError` for an unknown name, and where the optimizer does not take what is given.
    """
    make: Any = _NAMED.get(choice, choice) if isinstance(choice, str) else choice
    if isinstance(make, str):
        hint = f"Choose one of {', '.join(_NAMED)}.{nearest(make, _NAMED)} Or give a class of torch.optim"
        raise ConfigError(f"optimizer {make!r}", "there is no such optimizer", hint=hint)
    if not callable(make):
        hint = "Give its class, or a function of parameters and learning rate: each client creates its own"
        raise ConfigError("optimizer", f"found an instance ({type(make).__name__})", hint=hint)
    options = {"momentum": momentum, "weight_decay": weight_decay}
    given = {name: value for name, value in options.items() if value is not None}
    taken = signature_of(make).parameters if given else {}
    every = any(parameter.kind is parameter.VAR_KEYWORD for parameter in taken.values())
    name = choice if isinstance(choice, str) else getattr(make, "__name__", type(make).__name__)
    for option, value in given.items():
        if option not in taken and not every:
            hint = "Leave it out, or set it in a function that makes the optimizer"
            raise ConfigError(f"optimizer {name!r}", f"it takes no {option} (found {value})", hint=hint)
    return partial(make, **given)


_NAMED: dict[str, OptimizerFactory] = {"sgd": SGD, "adam": torch.optim.Adam, "adamw": torch.optim.AdamW}


def _probe_rates(make: OptimizerFactory, parameters: list[nn.Parameter], small: float) -> list[tuple[Any, Any]]:
    """Return the rates of each group of parameters, before any scheduler, for an `lr` of `small` and of 0.5."""
    try:
        made = (cast(Any, make(parameters.copy(), lr)) for lr in (small, 0.5))
        low, high = ([group.get("initial_lr", group["lr"]) for group in each.param_groups] for each in made)
    except Exception:  # it has no groups, or the step itself will report the error
        return []
    return [*zip(low, high, strict=True)]


def follows_rate(make: OptimizerFactory, parameters: list[nn.Parameter]) -> bool:
    """Return whether the rate of each group of parameters doubles with the one given; True if there are no groups."""
    return all(one is not None and 2 * one == other for one, other in _probe_rates(make, parameters, 0.25))


def ignores_rate(make: OptimizerFactory, parameters: list[nn.Parameter]) -> bool:
    """Return whether a user's function makes groups of parameters, and none depends on the rate given."""
    rates = [] if isinstance(getattr(make, "func", make), type) else _probe_rates(make, parameters, 1e-8)
    return bool(rates) and all(one == other for one, other in rates)


def _has_scheduler(optimizer: object) -> bool:
    return any("initial_lr" in group for group in getattr(optimizer, "param_groups", ()))


def _list_parts(optimizer: Any) -> Sequence[Any]:
    return optimizer.parts if isinstance(optimizer, CombinedOptimizer) else (optimizer,)


def require_plain_steps(optimizer: Optimizer) -> None:
    """Raise `ConfigError` for an optimizer such as L-BFGS, whose steps have to compute the loss themselves."""
    closure = signature_of(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        hint = "Use one whose step() needs no closure"
        raise ConfigError(f"optimizer {type(optimizer).__name__}", "its steps need a closure", hint=hint)


def check_optimizer(make: OptimizerFactory, parameters: list[nn.Parameter]) -> OptimizerFactory:
    """Create an optimizer to check it; return a factory that makes exactly one, also where `make` returns several."""
    try:
        optimizer: Any = make(parameters.copy(), 0.1)
    except TypeError as error:
        if error.__traceback__ and error.__traceback__.tb_next:  # from within the function, not from its signature
            raise
        hint = "It is called with the parameters and the learning rate. Give lr= to the builder"
        raise ConfigError("optimizer", str(error), hint=hint) from error
    are_several = isinstance(optimizer, list | tuple) and bool(optimizer)
    for part in optimizer if are_several else [optimizer]:
        if not hasattr(part, "step") or isinstance(part, torch.optim.lr_scheduler.LRScheduler):
            problem = f"the function returned a {type(part).__name__}"
            raise ConfigError("optimizer", problem, hint=f"Return an optimizer, or a list of them. {_USE_LR}")
        require_plain_steps(part)
    if are_several:
        optimizer, make = CombinedOptimizer(optimizer), partial(make_combined, make)
    if _has_scheduler(optimizer):
        problem = "which restarts in each round, also with keep_optimizer=True or where a round is one step"
        warn_once(f"TorchModel: optimizer= makes a scheduler, {problem}. {_USE_LR}.")
    held = (each for group in getattr(optimizer, "param_groups", ()) for each in group.get("params", ()))
    if foreign := {id(each) for each in held if isinstance(each, nn.Parameter)} - set(map(id, parameters)):
        warn_once(
            f"TorchModel: optimizer= has taken {len(foreign)} parameters that it was not given. Clients train copies, "
            "so those of your own module are not trained. Make the groups from its first argument."
        )
    return make


def restore_sparse_gradients(optimizer: object) -> None:
    """Give `SparseAdam`, which takes no others, sparse gradients again after clipping or steering made them dense."""
    for part in _list_parts(optimizer):
        if not isinstance(part, torch.optim.SparseAdam):
            continue
        for parameter in (parameter for group in part.param_groups for parameter in group["params"]):
            if parameter.grad is not None and not parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_sparse(1)


class Stepper:
    """Make the steps of any optimizer in rolecall's own loop.

    `is_custom` says that it is not torch's: it may draw random numbers, and keep per-sample gradients, as Opacus does.
    """

    def __init__(self, optimizer: Optimizer, module: nn.Module, parameters: Parameters | None = None) -> None:
        """`parameters` are those of the module, if the caller has listed them already."""
        self._optimizer = optimizer
        self._parameters = [*(module.parameters() if parameters is None else parameters)]
        self._module = None if type(module).zero_grad is nn.Module.zero_grad else module
        origins = [type(part).__module__ for part in _list_parts(optimizer)]
        self.is_custom = not all(origin.startswith(("torch.", "rolecall.")) for origin in origins)
        self.private = list_private_parameters(optimizer) if self.is_custom else None
        """The parameters whose gradients Opacus replaces in a step; None for any other optimizer."""
        warn_of_seeded_noise(optimizer)

    def zero_grad(self) -> None:
        if self._module is not None:
            self._module.zero_grad()
        if self.is_custom and hasattr(self._optimizer, "zero_grad"):
            self._optimizer.zero_grad()
        for parameter in self._parameters:  # a third of the time of torch's zero_grad
            parameter.grad = None

    def step(self, adjust: Callable[[], None] | None = None) -> None:
        """Make a step; Opacus calls `adjust` once it has replaced the gradients."""
        restore_sparse_gradients(self._optimizer)
        with nullcontext() if adjust is None else after_noise(self._optimizer, adjust):
            self._optimizer.step()


class _RunningStep(NamedTuple):
    """An optimizer's `step`, the parameters steered and counted for it, and the frame that calls its hooks."""

    optimizer: torch.optim.Optimizer
    covered: set[torch.Tensor]
    counted: set[str]
    frame: FrameType


class Steering:
    """Add to the gradients of each step what an architecture asks for; count the steps, and know their mean gradient.

    First the objectives change the gradients. Then come a control variate, which takes out of a client's gradients what
    sets them apart from those of all (SCAFFOLD), and FedProx's term; the mean is without these two. All this happens to
    the gradient that a step is made with: once, however many parts that was computed in, and after it was clipped.
    """

    def __init__(self, module: nn.Module, minimization: Minimization | None, control: Tensors | None) -> None:
        known = {} if control is None else dict(module.named_parameters())
        if control is not None:
            kinds = ((name, str(known[name].dtype)[6:], tuple(known[name].shape)) for name in control if name in known)
            control.require_spec(tuple(TensorSpec(*kind) for kind in kinds), "control")
        self._module = module
        self.minimization = minimization
        self._added = {name: value.to(known[name]) for name, value in (copy_values(control) if control else {}).items()}
        self._totals = {name: _zeros_to_sum(value) for name, value in self._added.items()}
        self._made: defaultdict[str, int] = defaultdict(int)
        self._summed: defaultdict[str, int] = defaultdict(int)
        self._used: set[str] = set()
        self._optimizers: set[int] = set()
        self._within: list[_RunningStep] = []
        """Outermost first."""
        self._last: dict[torch.Tensor, tuple[torch.optim.Optimizer | None, ref[torch.Tensor], int]] = {}
        """For each parameter, the optimizer that stepped it last (None if it failed), the gradient, and its writes."""
        self.has_state = False
        """Whether an optimizer that has made a step remembers anything, such as momentum, or has a scheduler."""
        self.has_noise = False
        """Whether Opacus has added noise to the steps of a user's function."""

    @cached_property
    def foreign(self) -> WeakValueDictionary[int, torch.Tensor]:
        """The parameters of other modules that steps were made for, as long as they exist."""
        return WeakValueDictionary()

    @cached_property
    def _names(self) -> dict[torch.Tensor, str]:
        return {value: name for name, value in name_parameters(self._module).items()}

    @property
    def is_needed(self) -> bool:
        """Whether there is a control variate or an objective."""
        return bool(self._added) or self.minimization is not None

    @property
    def changes_gradients(self) -> bool:
        """Whether anything is added to the gradients."""
        return bool(self._added) or (self.minimization is not None and self.minimization.changes_gradients)

    def has_stepped(self, name: str) -> bool:
        """Return whether an optimizer has made a step for a parameter."""
        return name in self._made

    def finish(self) -> None:
        """Tell the objectives that training has ended."""
        if self.minimization is not None:
            self.minimization.finish()

    def add(self, parameters: Iterable[torch.Tensor], counted: set[str] | None = None) -> None:
        """Add to the gradients of these parameters, with which a step is about to be made.

        `counted` collects their names over the calls of one step's closure.
        """
        stepped: dict[str, Any] = {}
        for parameter in parameters:
            if (name := self._names.get(parameter)) is None:
                self.foreign[id(parameter)] = parameter
            elif parameter.requires_grad or parameter.grad is not None:
                stepped[name] = parameter
        if all(parameter.grad is None for parameter in stepped.values()):
            return
        if self.minimization is not None and self.minimization.given_frozen:
            self.minimization.require_trainable(stepped)
        for name in stepped.keys() - counted if counted else stepped:
            self._made[name] += 1
        if self.changes_gradients:
            self._change_gradients(stepped)
        if counted is not None:
            counted.update(stepped)
        if not self._within:  # else the end of the outermost step does
            self._number_next_step()

    def _number_next_step(self) -> None:
        if self.minimization is not None:
            self.minimization.context.step = self.steps

    @torch.no_grad()
    def _change_gradients(self, stepped: dict[str, Any]) -> None:
        skipped = self._fill_skipped(stepped)
        if self.minimization is not None:
            self.minimization.adjust_gradients(stepped, skipped)
        for name, parameter in stepped.items():
            if name in self._added and parameter.grad is not None:
                parameter.grad = parameter.grad.to_dense()  # nn.Embedding(sparse=True)
                self._summed[name] += 1
                self._totals[name] += parameter.grad.to(self._totals[name])
                parameter.grad += self._added[name].to(parameter)
        if self.minimization is not None:
            self.minimization.add_proximal_term(stepped)
        for parameter in skipped.values():
            if parameter.grad is not None and not parameter.grad.any():
                parameter.grad = None  # else weight decay would shrink what is never used

    def _fill_skipped(self, stepped: dict[str, Any]) -> dict[str, Any]:
        """Give a zero gradient to the parameters that a batch has skipped and a term may act on, and return them."""
        if not self._added and not (self.minimization and self.minimization.adds_terms):
            return {}
        skipped = {name: parameter for name, parameter in stepped.items() if parameter.grad is None}
        self._used.update(stepped.keys() - skipped.keys())
        if self._within:  # the user's loop may have removed a gradient on purpose, or leave it to another optimizer
            if not self._used.isdisjoint(skipped):
                warn_once(
                    "A parameter has a gradient in only some steps of your training loop, and the algorithm corrects "
                    "only those. To correct all, set a missing .grad to zeros; to freeze it, use requires_grad_(False)."
                )
            return {}
        if not self._added and not (self.minimization and self.minimization.may_move_unused):
            skipped = {name: parameter for name, parameter in skipped.items() if name in self._used}
        for parameter in skipped.values():
            parameter.grad = torch.zeros_like(parameter)
        return skipped

    @property
    def steps(self) -> int:
        """How many steps were made; optimizers that share the parameters between them make one together."""
        return max(self._made.values(), default=0)

    @property
    def layer_steps(self) -> dict[str, int]:
        """The number of steps of each parameter that has made some, but fewer than `steps`."""
        most = self.steps
        return {name: count for name, count in self._made.items() if 0 < count < most}

    def mean(self) -> Tensors:
        """Return each parameter's mean gradient over the steps that its control variate was added to, without that."""
        means = {name: total / max(1, self._summed[name]) for name, total in self._totals.items()}
        return Tensors({name: mean.to(self._added[name].dtype) for name, mean in means.items()})

    @contextmanager
    def of_any_optimizer(self) -> Iterator[None]:
        """Add at the steps that any optimizer of torch makes in this context: that of a user's function `train=`."""
        _ = self._names  # read them before the function can replace a layer
        token = _STEERING.set(self)
        try:
            yield
        finally:
            _STEERING.reset(token)

    def require_steps(self) -> None:
        """Raise `CallerError` where something was to be added to gradients, and no optimizer has made a step."""
        if not self.steps and self.changes_gradients:
            problem = "train= made no step of a torch optimizer, so the algorithm could not correct its gradients"
            raise CallerError(f"TorchModel: {problem}. Step the given module, not a copy, with one of torch.optim.")

    def before(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any, frame: FrameType) -> Any:
        """Add before a step of an optimizer, or after each call of the closure that computes its gradients.

        A `step` may call that of its base class or of an inner optimizer. The outermost one steers a parameter.
        """
        self._forget_failed_steps(frame)
        outer = [each.covered for each in self._within]
        self.warn_of_optimizer(optimizer)
        if not self.steps and all(optimizer is not each.optimizer for each in self._within):
            wrapper = find_calling_optimizer(optimizer)
            warn_of_seeded_noise(wrapper)
            self.has_noise = bool(getattr(wrapper, "noise_multiplier", 0))
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        for covered in outer:
            parameters = [each for each in parameters if each not in covered]
        closure = _find_closure(optimizer, args[1:], kwargs) if len(args) > 1 or kwargs else None
        is_waiting = closure is None and all(each.grad is None for each in parameters)  # its step may compute them
        step = _RunningStep(optimizer, set() if is_waiting else set(parameters), set(), frame)
        self._within.append(step)
        if getattr(optimizer, "found_inf", False):  # a fused optimizer skips this step by itself
            return None
        if self.is_needed:
            _unscale(optimizer)
        if closure is None:
            self._add_once(optimizer, parameters, step.counted)
            return None
        add = partial(self._add_once, optimizer, parameters, step.counted)
        added = AddedLoss(parameters, add) if self._needs_added_loss(optimizer) else None

        def steered(*given: Any, **named: Any) -> Any:
            is_repeated = step.counted and self.changes_gradients and added is None
            are_unchanged = _watch_gradients(parameters) if is_repeated else lambda: False
            loss = closure(*given, **named)
            if added is not None:
                return loss + added.add_terms()
            if not are_unchanged():  # an optimizer may ask for the loss alone
                add()
            return loss

        def replace(value: object) -> object:
            return steered if value is closure else value

        return tuple(map(replace, args)), {name: replace(value) for name, value in kwargs.items()}

    def _forget_failed_steps(self, frame: FrameType | None) -> None:
        """End the steps that are no callers of `frame`: after an exception, torch does not call the second hook."""
        if not self._within or frame is self._within[-1].frame:
            return
        callers = set[FrameType]()
        while frame is not None:
            callers.add(frame)
            frame = frame.f_back
        while self._within and self._within[-1].frame not in callers:
            failed = self._within.pop()
            if not self.is_needed:  # nothing was added, so a retry is a step like any other
                self._last.clear()
            for parameter in failed.covered & self._last.keys():
                self._last[parameter] = None, *self._last[parameter][1:]  # a retry may use the corrected gradient
            for name in () if self._last else failed.counted:  # else such a retry is not counted
                self._made[name] -= 1
        if not self._within:
            self._number_next_step()

    def warn_of_optimizer(self, optimizer: object) -> None:
        """Warn of an optimizer with which the corrections do not have their effect."""
        # Ditto has a control too, but it only moves the center of a proximal term.
        is_proximal = self.minimization is not None and self.minimization.has_proximal_term
        if self._added and not is_proximal and isinstance(optimizer, torch.optim.LBFGS):
            warn_once("With LBFGS, SCAFFOLD may not converge. Use feddyn, or a first-order optimizer.")
        if self.minimization is not None and self.minimization.has_terms:
            groups = (group for part in _list_parts(optimizer) for group in getattr(part, "param_groups", ()))
            if any(group.get("maximize") for group in groups):
                problem = "An optimizer with maximize=True also maximizes the terms that the algorithm adds"
                warn_once(f"{problem}, such as FedProx's. Negate the loss instead.")

    def _needs_added_loss(self, optimizer: torch.optim.Optimizer) -> bool:
        if not any(group.get("line_search_fn") for group in optimizer.param_groups):
            return False
        if self.minimization is not None:
            self.minimization.warn_of_inherited_additivity()
        if self.minimization is not None and not self.minimization.is_additive:
            warn_once(
                "A line search does not see what adjust_gradients changes, and may stop at a wrong point. Remove "
                "line_search_fn or, if the objective adds a linear or quadratic term, set is_additive in its class."
            )
            return False
        return bool(self._added or (self.minimization and self.minimization.adds_terms))

    def _add_once(self, optimizer: torch.optim.Optimizer, parameters: list[torch.Tensor], counted: set[str]) -> None:
        """Add to the gradients, except to those that another optimizer has just made its step with."""

        def is_reused(parameter: torch.Tensor) -> bool:
            if parameter.grad is None or parameter not in self._last:
                return False
            other, gradient, writes = self._last[parameter]
            return other is not optimizer and gradient() is parameter.grad and count_writes(parameter.grad) == writes

        self.add([each for each in parameters if not is_reused(each)] if self._last else parameters, counted)
        restore_sparse_gradients(optimizer)
        self._optimizers.add(id(optimizer))
        if self.is_needed or len(self._optimizers) > 1:  # the usual loop does not pay for this
            own = (each for each in parameters if each in self._names)
            self._last |= {p: (optimizer, ref(p.grad), count_writes(p.grad)) for p in own if p.grad is not None}

    def after(self, frame: FrameType) -> None:
        """Know that a step is over."""
        self._forget_failed_steps(frame)
        optimizer = self._within.pop().optimizer
        if not self._within:
            self._number_next_step()
        self.has_state = self.has_state or any(optimizer.state.values()) or _has_scheduler(optimizer)


def _find_closure(optimizer: torch.optim.Optimizer, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the closure among the arguments of a `step`, or None; a user's optimizer may take other values too."""
    if len(args) > 1 and "closure" in (names := [*signature_of(optimizer.step).parameters]):
        args = args[names.index("closure") :]
    is_function = args and callable(args[0]) and not isinstance(args[0], nn.Module)
    return kwargs.get("closure", args[0] if is_function else None)


def _watch_gradients(parameters: Sequence[torch.Tensor]) -> Callable[[], bool]:
    """Return a function that tells whether the gradients are as now; their versions miss writes through `.data`."""
    before = [(each.grad, None if each.grad is None else each.grad.to_dense().clone()) for each in parameters]
    return lambda: all(
        each.grad is gradient and (values is None or values.equal(cast(torch.Tensor, gradient).to_dense()))
        for each, (gradient, values) in zip(parameters, before, strict=True)
    )


@torch.no_grad()
def _unscale(optimizer: Any) -> None:
    """Undo the scale of a `GradScaler`, which leaves that to the step of a fused optimizer."""
    if (scale := getattr(optimizer, "grad_scale", None)) is not None:
        for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
            if parameter.grad is not None:
                parameter.grad /= scale.to(parameter.device)
        optimizer.grad_scale = None


def _zeros_to_sum(like: torch.Tensor) -> torch.Tensor:
    """Return zeros to add up many values such as `like`: a sum in half precision stands still after some hundred."""
    return torch.zeros_like(like, dtype=torch.promote_types(like.dtype, torch.float32))


_STEERING: ContextVar[Steering | None] = ContextVar("steering", default=None)


def undo_freezing() -> AbstractContextManager[None]:
    """Return `Minimization.undo_freezing` of the training that this thread runs in `of_any_optimizer`, if any."""
    minimization = None if (steering := _STEERING.get()) is None else steering.minimization
    return minimization.undo_freezing() if minimization and minimization.frozen_by_objectives else nullcontext()


def _before_step(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
    steering = _STEERING.get()
    return None if steering is None else steering.before(optimizer, args, kwargs, sys._getframe(1))  # pyright: ignore[reportPrivateUsage]


def _after_step(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    steering = _STEERING.get()
    if steering is not None:
        steering.after(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]


# Once and for all: while one thread changes the hooks of torch, the steps of others fail.
register_optimizer_step_pre_hook(_before_step)
register_optimizer_step_post_hook(_after_step)


class Resumed:
    """Let an optimizer go on from an earlier state; `state()` gives what it remembers after its steps.

    The state is part of a client's memory, `Tensors`; there is none where nothing is remembered. "optimizer.0.exp_avg"
    is the tensor `exp_avg` of parameter 0, "optimizer.group 0.d" a setting that the optimizer has changed by itself;
    "optimizer.whole.k" belongs to no parameter. A name that ends in "=" is that of a Python number. The learning rate
    is none of them: that of the round counts.

    A `LightningModule` may give its optimizer other parameters in each round. With all of the module's as `among`, the
    state follows the parameter instead of its position: "added 4" is parameter 4 of the module, and "group added 4" a
    group that was added during training and begins with it. States that were saved by position are still read.

    Raises `ConfigError` where the optimizer does not tell its state, or has more in it than tensors and numbers.
    """

    def __init__(
        self, optimizer: Optimizer, memory: Tensors | None = None, number: int = 0, among: Sequence[nn.Parameter] = ()
    ) -> None:
        self._prefix = f"optimizer {number}." if number else _MEMORY  # a LightningModule may have several
        self._name = f"optimizer {type(optimizer).__name__}"
        if not hasattr(optimizer, "state_dict") or not hasattr(optimizer, "load_state_dict"):
            problem = "it has no state_dict() and load_state_dict(), so it would restart in each round"
            raise ConfigError(self._name, problem, hint="Add the two methods")
        if not (initial := optimizer.state_dict()).keys() >= {"state", "param_groups"}:
            problem = "its state_dict() does not have torch's `state` and `param_groups`, so it cannot be kept"
            raise ConfigError(self._name, problem, hint="To use several optimizers, return a list of them")
        self._optimizer = optimizer
        self._settings = [dict(group) for group in initial["param_groups"]]
        self._added: dict[str, str] = {}  # for a position, its name in the memory if that is another
        self._waiting: dict[str, torch.Tensor] = {}  # the state of what the optimizer does not have at present
        self._numbers = {id(value): at for at, value in enumerate(among)}
        if among:
            self._name_parameters()
        if memory:
            own = ((name, value) for name, value in copy_values(memory).items() if name.startswith(self._prefix))
            self._waiting = {name.removeprefix(self._prefix): value for name, value in own}
            self._restore()

    def _name_parameters(self) -> None:
        """Name the state after the module's parameters, if the optimizer tells which of them a position holds."""
        held = dict(enumerate(self._optimizer.parameters)) if isinstance(self._optimizer, SGD) else {}
        for saved, group in zip(self._settings, getattr(self._optimizer, "param_groups", ()), strict=False):
            held.update(zip(saved.get("params", ()), group["params"], strict=False))
        for position, value in held.items():
            self._added[str(position)] = f"{_ADDED}{self._numbers.get(id(value), f'at {position}')}"

    def follow_added_groups(self) -> None:
        """Resume a group whenever `add_param_group` adds it again, as a finetuning callback does in each round."""
        optimizer: Any = self._optimizer
        add = optimizer.add_param_group

        def add_and_resume(param_group: dict[str, Any]) -> None:
            add(param_group)
            groups, at = optimizer.param_groups, len(self._settings)
            self._settings.append(optimizer.state_dict()["param_groups"][-1])
            self._name_parameters()
            for first in self._settings[at]["params"][:1]:
                self._added[f"{_GROUP}{at}"] = _GROUP + self._added[str(first)]
            self._restore()
            for group, loaded in zip(groups, optimizer.param_groups, strict=True):
                group.update(loaded)
            optimizer.param_groups = groups  # loading has replaced the dicts, which the caller may still use

        optimizer.add_param_group = add_and_resume

    def _restore(self) -> None:
        restored = self._optimizer.state_dict()
        positions = {name: position for position, name in self._added.items()}
        for name in [*self._waiting]:
            owner, _, key = name.partition(".")
            owner = positions.get(owner, owner)
            if _ADDED in owner:
                continue
            tensor = self._waiting.pop(name)
            value = tensor.item() if key.endswith("=") else tensor
            if owner.startswith(_GROUP):
                at = int(owner.removeprefix(_GROUP))
                target = restored["param_groups"][at]
                if value is tensor:  # torch moves only the state of parameters
                    value = tensor.to(cast(Any, self._optimizer).param_groups[at]["params"][0].device)
            elif owner == _WHOLE:
                target = restored["state"]
            else:
                target = restored["state"].setdefault(int(owner), {})
            target[key.removesuffix("=")] = value
        # Torch would round float32 master weights and moments to the dtype of their parameter.
        with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)():
            self._optimizer.load_state_dict(restored)

    def state(self) -> Tensors:
        """Return a copy of the optimizer's state, as it is remembered."""
        now, found = self._optimizer.state_dict(), dict[str, Any](self._waiting)
        if len(now["param_groups"]) != len(self._settings):
            counts = f"from {len(self._settings)} to {len(now['param_groups'])}"
            problem = f"the number of its parameter groups changed {counts}, so its state cannot be kept between rounds"
            raise ConfigError(self._name, problem, hint="Create it with all groups; it skips frozen parameters")
        for position, entry in now["state"].items():
            is_of_parameter = isinstance(entry, Mapping)
            at = self._added.get(str(position), position) if is_of_parameter else _WHOLE
            for key, value in entry.items() if is_of_parameter else [(position, entry)]:
                if isinstance(value, torch.Tensor):
                    found[f"{at}.{key}"] = value.to_dense()  # the momentum of sparse gradients is sparse
                elif isinstance(value, int | float | np.number):
                    found[f"{at}.{key}="] = python_number(value)
                elif value is not None:
                    problem = f"its state has a {type(value).__name__}, {key!r}, which cannot be kept between rounds"
                    raise ConfigError(self._name, problem, hint="Use one whose state is tensors and numbers")
        for at, (group, before) in enumerate(zip(now["param_groups"], self._settings, strict=True)):
            numbers = (key for key, value in group.items() if isinstance(value, int | float | np.number))
            changed = {key: python_number(group[key]) for key in numbers if key != "lr"}
            owner = self._added.get(f"{_GROUP}{at}", f"{_GROUP}{at}")
            found |= {f"{owner}.{key}=": value for key, value in changed.items() if value != before.get(key)}
            tensors = (key for key, value in group.items() if isinstance(value, torch.Tensor))
            found |= {f"{owner}.{key}": group[key] for key in tensors if not key.endswith("lr")}
        return capture({f"{self._prefix}{name}": value for name, value in found.items()}) if found else NO_TENSORS
