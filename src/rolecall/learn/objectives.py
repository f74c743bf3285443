"""Objectives: what a client minimizes besides its loss, and the state that it keeps between rounds."""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from inspect import ismethod
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from rolecall.core.annotations import read_annotations, signature_of
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.options import option
from rolecall.core.tensors import Tensors
from rolecall.learn.fields import WithFields

if TYPE_CHECKING:
    import torch
    from torch import nn

__all__ = ("Objective", "ObjectiveContext", "ProximalTerm")

_METHODS: Final = {
    "on_start": ("net", "context"),
    "penalty": ("net", "inputs", "outputs", "context"),
    "adjust_gradients": ("parameters", "context"),
    "on_end": ("net", "context"),
}
_SETTINGS: Final = ("round", "lr", "client", "samples", "device")


class ObjectiveContext:
    """What an objective knows about one client's training in one round.

    Attributes:
        round: the round, from 1.
        lr: the learning rate of the round.
        client: the name of the client's node.
        samples: the number of samples that the client holds.
        device: the device of the module.
        step: the number of optimizer steps that this training has completed.
        targets: in `penalty`, the targets of the batch, in the shape that the dataset gives them.
        received_parameters: the values that the exchanged parameters had when training began, by name.
    """

    round: int
    lr: float
    client: str
    samples: int
    device: torch.device
    step: int
    targets: Any
    received_parameters: Mapping[str, torch.Tensor]

    def __init__(
        self,
        settings: Any,  # a TrainingContext, whose module imports this one
        *,
        samples: int,
        received_parameters: Mapping[str, torch.Tensor],
        changing: Collection[str],
        freeze: Callable[[Mapping[str, torch.Tensor], Sequence[nn.Module | torch.Tensor]], nn.Module],
    ) -> None:
        """`freeze` copies the received model with other values for some of the entries that are `changing`.

        The copy shares its memory with those values, unless they belong to something in its second argument.
        """
        own = {"samples": samples, "received_parameters": received_parameters, "step": 0, "targets": None}
        # At once, since each assignment would call `__setattr__`, and each job makes a context.
        vars(self).update(own, round=settings.round, lr=settings.lr, client=settings.client, device=settings.device)
        self._settings = settings
        self._ignored_label: int | None = None
        self._before_penalties: list[Callable[[Any], None]] = []
        self._changing = changing
        self._freeze = freeze
        self._loaded: dict[str, tuple[list[Any], nn.Module]] = {}

    if not TYPE_CHECKING:  # type checkers would allow any attribute

        def __setattr__(self, name, value):
            if name in _SETTINGS and name in vars(self):
                raise CallerError(f"objective: assigning context.{name} has no effect on training. Only read it.")
            super().__setattr__(name, value)

    @property
    def state(self) -> dict[str, Any]:
        """What the client keeps between rounds: tensors, dicts of tensors, `rc.Tensors` and numbers.

        All its objectives and its `train=` function share it. It is checkpointed, and never sent to another role.
        """
        return cast("dict[str, Any]", self._settings.state)

    @state.setter
    def state(self, values: dict[str, Any]) -> None:
        self._settings.state = values

    @cached_property
    def received(self) -> nn.Module:
        """The model that training began with, frozen and in evaluation mode. It is created on first use."""
        return self._freeze({}, ())

    def _release_models(self) -> None:
        """Free the frozen modules when training has ended, before its results are copied."""
        self._loaded.clear()
        vars(self).pop("received", None)

    def keep_model(self, name: str, net: nn.Module) -> None:
        """Store a copy of the module's current weights as `state[name]`, except for frozen ones."""
        self.state[name] = {key: value.clone() for key, value in net.state_dict().items() if key in self._changing}

    def load_model(self, name: str) -> nn.Module | None:
        """Return the model in `state[name]`, frozen and in evaluation mode, or None if there is none yet.

        Repeated calls return the same module until `state[name]` or one of its items is assigned again. The module
        shares its memory with a dict of `keep_model`, so that an update in place, as of a moving average, changes both.
        """
        if (values := self.state.get(name)) is None:
            return None
        if not isinstance(values, Mapping):
            raise CallerError(f"context.state[{name!r}] is not a model. Store one with context.keep_model(name, net).")
        parts = [values] if isinstance(values, Tensors) else [values, *values.values()]
        before = self._loaded[name][0] if name in self._loaded else []
        if len(before) != len(parts) or not all(map(operator.is_, before, parts)):
            others: list[Any] = [module for key, (_, module) in self._loaded.items() if key != name]
            others += [*self.received_parameters.values(), *([self.received] if "received" in vars(self) else [])]
            self._loaded[name] = parts, self._freeze(values.torch() if isinstance(values, Tensors) else values, others)
        return self._loaded[name][1]


class Objective(WithFields):
    """Base class of objectives. Override any of the four methods; annotated attributes become arguments.

    Clients share the object and call it from worker threads, so keep values in `context.state`, not in the object.
    """

    _state_key = ""
    """The key of `context.state` that a packaged objective stores in `on_end`, and needs in the next round."""
    least_steps = 0
    """The number of optimizer steps below which it cannot affect a training; rolecall warns of shorter ones."""
    is_additive = False
    """Whether `adjust_gradients` only adds the gradient of a linear or quadratic term of the weights.

    The built-in loop then also passes the parameters that a batch has not used, and a line search includes the term.
    """
    needs_labels = True
    """Set it to False if the objective can train a client whose batches have no label, as pseudo-labels do.

    It applies to the built-in loop. In your own, return None instead of a NaN loss for such a client.
    """

    def __init_subclass__(cls, **keywords: Any) -> None:
        annotations = read_annotations(cls)
        for name in annotations.keys() & {"least_steps", "is_additive", "needs_labels"}:
            is_field = "__init__" not in vars(cls) and "ClassVar" not in str(annotations[name])
            if is_field and isinstance(default := getattr(cls, name), int):  # it must not take the first argument
                setattr(cls, name, dataclasses.field(default=default, kw_only=True))
        super().__init_subclass__(**keywords)

    def on_start(self, net: nn.Module, context: ObjectiveContext) -> None:
        """Prepare a client's training. `net` is a private copy, so hooks on it need not be removed."""

    def penalty(self, net: nn.Module, inputs: Any, outputs: Any, context: ObjectiveContext) -> torch.Tensor | None:
        """Return a scalar to add to the loss of a batch, or None. This needs rolecall's own training loop."""
        return None

    def adjust_gradients(self, parameters: Mapping[str, nn.Parameter], context: ObjectiveContext) -> None:
        """Change the `.grad` of the parameters that an optimizer is about to update, in any training loop.

        It runs under `torch.no_grad()`, after clipping. Parameters without a gradient are not included, but see
        `is_additive`.
        """

    def on_end(self, net: nn.Module, context: ObjectiveContext) -> None:
        """Update `context.state` from the trained module, before its weights are read."""


class ProximalTerm(Objective):
    """Adds the gradient of `mu / 2 * ||w - w_received||^2` (FedProx; Li et al. 2020), in any training loop."""

    mu: float = option(0.1, minimum=0)
    least_steps = 2
    is_additive = True

    def adjust_gradients(self, parameters: Mapping[str, nn.Parameter], context: ObjectiveContext) -> None:
        for name, parameter in parameters.items():
            if name in context.received_parameters and parameter.grad is not None:
                parameter.grad.add_(parameter - context.received_parameters[name].to(parameter), alpha=self.mu)


AnyObjective: TypeAlias = Objective | Sequence[Objective]


def overrides(objective: Objective, method: str) -> bool:
    """Return whether an objective has its own version of a method."""
    return getattr(getattr(objective, method), "__func__", None) is not getattr(Objective, method)


def list_objectives(given: object) -> list[Objective]:
    """Return None, one objective or several as a list; raise `ConfigError` for anything else."""
    items: list[Any] = [] if given is None else list(given) if isinstance(given, list | tuple) else [given]
    for each in items:
        if not isinstance(each, Objective):
            found = f"the class {each.__name__}" if isinstance(each, type) else repr(each)
            raise ConfigError("objective", f"found {found}", hint="Give instances of rolecall.learn.Objective")
    return items


def check_methods(objective: Objective) -> None:
    """Raise `ConfigError` for a subclass that overrides no method, or one with other parameters."""
    name = type(objective).__name__
    own = [method for method in _METHODS if overrides(objective, method)]
    if not own and type(objective) is not Objective:
        raise ConfigError("objective", f"{name} has no effect", hint=f"Override one of {', '.join(_METHODS)}")
    for method in own:
        try:
            signature_of(getattr(objective, method)).bind(*_METHODS[method])
        except TypeError as error:
            hint = f"Define it as {method}(self, {', '.join(_METHODS[method])})"
            raise ConfigError("objective", f"{name}.{method} cannot be called: {error}", hint=hint) from None


class ObjectiveCall(list[Objective]):
    """The objectives of one call of a model, which records that it has applied them.

    `gradient` has no round, learning rate or memory of its own, so it reads them here and replaces `memory`.
    `received` is the model that a training of several calls began with.
    """

    def __init__(
        self,
        objectives: Iterable[Objective],
        *,
        round: int = 1,
        lr: float = 0.0,
        memory: Tensors | None = None,
        received: Tensors | None = None,
    ) -> None:
        super().__init__(objectives)
        self.round = round
        self.lr = lr
        self.memory = memory
        self.received = received
        self.is_applied = False

    def pass_to(self, model: object, method: str, *arguments: Any, **settings: Any) -> Any:
        """Call a model's method with `objective=`; raise `ConfigError` if it does not apply the objectives."""
        require_support(model, self, method)
        result = getattr(model, method)(*arguments, objective=self, **settings)
        if not self.is_applied:
            raise _make_bypass_error(model, method)
        return result


def require_support(model: object, objectives: Sequence[Objective], method: str | None = None) -> None:
    """Raise `ConfigError` if a model, or its `method`, cannot apply these objectives."""
    if not hasattr(model, "check_objectives"):
        problem = f"{type(model).__name__} is not a torch model, and objectives work on torch modules"
        raise ConfigError(
            "objective", problem, hint="Give an nn.Module or a TorchModel, or use fedavg without objective="
        )
    model.check_objectives(objectives)
    if method is not None:
        function = getattr(model, method)
        is_taken = _takes_objective(function.__func__) if ismethod(function) else _takes_objective.__wrapped__(function)
        if not is_taken:
            raise _make_bypass_error(model, method)


@lru_cache(maxsize=16)  # reading a signature takes as long as a small step
def _takes_objective(function: Callable[..., Any]) -> bool:
    taken = signature_of(function).parameters
    return "objective" in taken or any(each.kind is each.VAR_KEYWORD for each in taken.values())


def _make_bypass_error(model: object, method: str) -> ConfigError:
    hint = f"Take the keyword `objective` and pass it to super().{method}() unchanged, or remove the objective"
    return ConfigError("objective", f"{type(model).__name__}.{method} bypasses it", hint=hint)
