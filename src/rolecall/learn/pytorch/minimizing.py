"""Runs the objectives of one training on a module."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import chain
from typing import Any, cast

import torch
from torch import nn

from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.tensors import Tensors
from rolecall.learn.model import TrainingContext
from rolecall.learn.objectives import (
    AnyObjective,
    Objective,
    ObjectiveCall,
    ObjectiveContext,
    ProximalTerm,
    list_objectives,
    overrides,
)
from rolecall.learn.pytorch.drawing import DrawStream
from rolecall.learn.pytorch.entries import Entries
from rolecall.learn.pytorch.internals import list_hook_tables, name_parameters
from rolecall.learn.pytorch.modules import duplicate
from rolecall.learn.pytorch.opacus_noise import follow_frozen_layers
from rolecall.learn.pytorch.residence import copy_values
from rolecall.learn.user_parts import watch_attributes


class Minimization:
    """The objectives of one training of `net`, with their context.

    Args:
        mu: the weight of a `ProximalTerm` that `add_proximal_term` applies.
        template: the module that `net` was copied from.
        received: the values that `net` has loaded.
        start: the values that the training began with, if that was in an earlier call.
        stream: where the objectives draw from.
        is_own_loop: the user's code trains, so that a frozen parameter that is sent or personal counts as trained.
    """

    def __init__(
        self,
        objectives: Sequence[Objective],
        mu: float,
        net: nn.Module,
        template: nn.Module,
        entries: Entries,
        received: Tensors,
        settings: TrainingContext,
        samples: int,
        start: Tensors | None = None,
        stream: DrawStream | None = None,
        *,
        is_own_loop: bool = False,
    ) -> None:
        self._objectives = objectives
        self._proximal, self.has_proximal_term = ProximalTerm(), bool(mu)
        vars(self._proximal)["mu"] = mu  # not checked: `train` takes any value
        self._net = net
        self._earlier_hooks: list[tuple[dict[int, Any], set[int]]] = []
        self.evaluating: set[nn.Module] = set()
        """The layers that `on_start` has put in evaluation mode."""
        self._drawing = nullcontext if stream is None else stream.drawing
        self.penalizing = self._select("penalty")
        self.needs_labels = all(each.needs_labels for each in objectives)
        self._adjusting = self._select("adjust_gradients")
        self.changes_gradients = bool(self._adjusting or mu)
        additive = [each.is_additive for each in self._adjusting]
        self.is_additive, self.adds_terms = all(additive), bool(mu) or any(additive)
        self.has_terms = bool(mu or self.penalizing) or any(
            each.is_additive and not getattr(each, "_only_drops_gradients", False) for each in self._adjusting
        )
        """Whether anything is known to be added to the loss, directly or as its gradient."""
        self.may_move_unused = self.adds_terms and (bool(objectives) or start is not None)
        """Whether a term may act on a parameter that this training has not stepped, as that of `mu` alone does not."""
        parameters = name_parameters(net)
        self.frozen_by_objectives: list[nn.Parameter] = []
        self.given_frozen: dict[str, bool] = {}
        """The parameters that cannot be trained, and whether each is sent or personal all the same."""
        for name in [name for name, each in parameters.items() if objectives and not each.requires_grad]:
            is_kept = name in entries.shared or name in entries.local
            if not is_kept or not (is_own_loop or entries.whole[name] == "trained"):
                self.given_frozen[name] = is_kept
        shared = {name: value.detach() for name, value in parameters.items() if name in entries.shared}
        if start is not None:
            received, values = start, copy_values(start)
            shared = {name: values[name].to(value) for name, value in shared.items()}
        self.context = ObjectiveContext(
            settings,
            samples=samples,
            received_parameters={name: value.clone() for name, value in shared.items()},
            changing=entries.changing.difference(entries.masks),
            freeze=partial(_freeze, template, net, entries, received, settings.device),
        )
        self._known_keys = set(settings.state)
        self._warn_of_changed_attributes = watch_attributes(*objectives)

    def _select(self, method: str) -> list[Objective]:
        return [each for each in self._objectives if overrides(each, method)]

    def warn_of_inherited_additivity(self) -> None:
        """Warn of each objective whose `is_additive` was declared for another `adjust_gradients` than its own."""
        for each in self._adjusting:
            tables = (vars(owner).keys() & {"adjust_gradients", "is_additive"} for owner in (each, *type(each).__mro__))
            if each.is_additive and "is_additive" not in next(filter(None, tables)):
                warn_once(
                    f"{type(each).__name__} inherits is_additive, so the line search assumes that its adjust_gradients "
                    "adds a linear or quadratic term. Set is_additive in that class to say whether it does."
                )

    def start(self, *, keeps_modes: bool) -> None:
        """Call `on_start` of each objective, in training mode unless the loop `keeps_modes`, as Lightning's does."""
        if not self._select("on_start"):
            return
        if not keeps_modes:
            self._net.train()
        training = [layer for layer in self._net.modules() if layer.training]
        trainable = [each for each in self._net.parameters() if each.requires_grad]
        self._earlier_hooks = [(each, set(each)) for layer in self._net.modules() for each in list_hook_tables(layer)]
        for objective in self._select("on_start"):
            with self._drawing():
                returned = cast(Any, objective).on_start(self._net, self.context)
            if isinstance(returned, nn.Module) and not any(returned is layer for layer in self._net.modules()):
                where = f"{type(objective).__name__}.on_start"
                raise CallerError(f"{where} returned another module, which is not trained. Change `net` in place.")
            if self._net.training:  # `net.eval()` serves a pass over the data, not the training that follows
                self.evaluating.update(layer for layer in training if not layer.training)
            for layer in training:
                layer.training = layer not in self.evaluating
        self.frozen_by_objectives = [each for each in trainable if not each.requires_grad]
        follow_frozen_layers(self._net)

    @contextmanager
    def undo_freezing(self) -> Iterator[None]:
        """Unfreeze what `on_start` has frozen while an optimizer is made, since that may leave out frozen parameters.

        The objective may unfreeze it again, and the built-in loop keeps an optimizer's state by position.
        """
        frozen = [each for each in self.frozen_by_objectives if not each.requires_grad]
        for parameter in frozen:
            parameter.requires_grad_(True)
        yield
        for parameter in frozen:
            parameter.requires_grad_(False)
        follow_frozen_layers(self._net)  # Opacus may have been attached meanwhile

    def require_trainable(self, stepped: Mapping[str, nn.Parameter]) -> None:
        """Report a gradient of a parameter that servers, transforms and optimizers take for frozen."""
        if found := [name for name in self.given_frozen if name in stepped and stepped[name].grad is not None]:
            name = max(found, key=self.given_frozen.__getitem__)
            problem = f"{type(self._net).__name__}: {name!r} has a gradient, but"
            cure = "leave requires_grad=True in the module, and freeze it in on_start until it should train"
            if self.given_frozen[name]:
                raise CallerError(f"{problem} was frozen when the model was built. To train it, {cure}.")
            warn_once(f"{problem} is not sent. If it should be trained, include it in any exchange=, {cure}.")

    def finish(self) -> None:
        """Call `on_end`, and remove the hooks added since `start`: their reference cycles would keep the module."""
        self._warn_of_removed_keys()
        for objective in self._select("on_end"):
            with self._drawing():
                objective.on_end(self._net, self.context)
            self._warn_of_removed_keys()
        for table, earlier in self._earlier_hooks:
            for key in table.keys() - earlier:
                del table[key]
        self.context._release_models()  # pyright: ignore[reportPrivateUsage]
        self._warn_of_changed_attributes()
        for objective in self.penalizing:
            _warn_of_untrained_fields(objective, self._net)

    def _warn_of_removed_keys(self) -> None:
        """Warn if the state of a packaged objective is gone, as after `context.state = {...}`."""
        for objective in self._objectives:
            if (key := objective._state_key) and key in self.context.state:  # pyright: ignore[reportPrivateUsage]
                self._known_keys.add(key)
            elif key and key in self._known_keys:
                problem = f"Your code has removed {key!r} from context.state, which {type(objective).__name__} needs"
                warn_once(f"{problem}. Assign and delete only your own keys, as in context.state[name] = value.")

    def add_penalties(self, loss: torch.Tensor, inputs: Any, outputs: Any, targets: Any, share: float) -> torch.Tensor:
        """Return the loss of a batch plus `share` times each penalty."""
        self.context.targets = targets
        for note in self.context._before_penalties:  # pyright: ignore[reportPrivateUsage]
            note(outputs)
        for objective in self.penalizing:
            with self._drawing():
                found: object = objective.penalty(self._net, inputs, outputs, self.context)
            if found is None or (isinstance(found, int | float) and found == 0):
                continue
            where = f"{type(objective).__name__}.penalty returned"
            if not isinstance(found, torch.Tensor) or found.numel() != 1:
                what = f"the shape {tuple(found.shape)}" if isinstance(found, torch.Tensor) else repr(found)
                raise CallerError(f"{where} {what}. Return a tensor with one value, such as a mean, or None.")
            if not found.requires_grad and found.item() != 0:
                cure = "Compute it from `outputs` or the parameters of `net`, without detach() or state_dict()"
                raise CallerError(f"{where} a tensor that has no gradient, so it would have no effect. {cure}.")
            loss = loss + found.reshape(()) * share
        return loss

    def adjust_gradients(self, parameters: Mapping[str, nn.Parameter], skipped: Collection[str]) -> None:
        """Let each objective change the gradients; only additive ones get those of the `skipped` that are still 0."""
        for objective in self._adjusting:
            gradients = {} if objective.is_additive else {name: parameters[name].grad for name in skipped}
            idle = {name for name, gradient in gradients.items() if gradient is None or not gradient.any()}
            given = {name: each for name, each in parameters.items() if name not in idle}
            with self._drawing(), _without_autocast(self.context.device.type):
                returned = cast(Any, objective).adjust_gradients(_densify(given), self.context)
            if returned is not None:
                where = f"{type(objective).__name__}.adjust_gradients"
                raise CallerError(f"{where} returned a value, which has no effect. Change each `.grad` instead.")

    def add_proximal_term(self, parameters: Mapping[str, nn.Parameter]) -> None:
        """Apply the objective of `mu`, which comes after SCAFFOLD's correction."""
        if self._proximal.mu:
            held = {name: value for name, value in parameters.items() if name in self.context.received_parameters}
            self._proximal.adjust_gradients(_densify(held), self.context)


def _without_autocast(kind: str) -> AbstractContextManager[object]:
    """Return a context in full precision, since a user's loop may make its step under autocast."""
    is_on = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
    return torch.autocast(kind, enabled=False) if is_on else nullcontext()


def _warn_of_untrained_fields(objective: Objective, net: nn.Module) -> None:
    for name, value in list(vars(objective).items()):
        held = value.parameters() if isinstance(value, nn.Module) else [value]
        found = {each for each in held if isinstance(each, nn.Parameter) and each.requires_grad}
        if found and any(each.grad is not None for each in found.difference(net.parameters())):
            cure = "To train it, make it a part of the model; else freeze it with requires_grad_(False)"
            warn_once(
                f"{type(objective).__name__}.{name} gets gradients, but rolecall neither trains nor sends it. {cure}."
            )


def warn_of_short_training(objective: AnyObjective | None, steps: int) -> None:
    """Warn of each objective that cannot affect a training of so few steps, unless that is part of a longer one."""
    if isinstance(objective, ObjectiveCall) and objective.received is not None:
        return
    for each in list_objectives(objective):
        if steps < each.least_steps:
            work = "makes one step" if steps else "computes one gradient"
            cure = "Give local_steps= a number above 1, or use an architecture with local epochs, such as fedavg"
            warn_once(
                f"{type(each).__name__} has no effect: a client {work} at the model that it has received. {cure}."
            )


def _densify(parameters: Mapping[str, nn.Parameter]) -> dict[str, nn.Parameter]:
    """Return the parameters that have a gradient, and make that dense, as it is not in `nn.Embedding(sparse=True)`."""
    for parameter in parameters.values():
        if parameter.grad is not None and parameter.grad.is_sparse:
            parameter.grad = parameter.grad.to_dense()
    return {name: parameter for name, parameter in parameters.items() if parameter.grad is not None}


def _freeze(
    template: nn.Module,
    net: nn.Module,
    entries: Entries,
    received: Tensors,
    device: torch.device,
    values: Mapping[str, torch.Tensor],
    others: Sequence[nn.Module | torch.Tensor],
) -> nn.Module:
    """Return the received model with `values` in it. It shares its frozen parameters with `net`, but not its hooks."""
    if unknown := [name for name in values if name not in entries.whole]:
        cure = "Store the model with context.keep_model(name, net)"
        raise CallerError(f"context.load_model: {unknown[0]!r} is not an entry of {type(net).__name__}. {cure}.")
    changing, own = entries.changing, dict(net.named_parameters())
    frozen = {name: value for name, value in template.named_parameters() if name not in changing and name in own}
    module = duplicate(template, {id(value): own[name] for name, value in frozen.items()}).to(device)
    copied = {*changing, *dict(template.named_buffers())}
    module.load_state_dict(
        {k: v for k, v in (copy_values(received) | dict(values)).items() if k in copied}, strict=False
    )
    for name, parameter in module.named_parameters():
        if name not in frozen:
            parameter.requires_grad_(False)
    _share_memory(module, {name: value for name, value in values.items() if name in copied}, [net, *others])
    module.eval()
    entries.derive_weights(module, is_frozen=True)
    for layer in module.modules():
        if isinstance(layer, nn.TransformerEncoder):
            layer.use_nested_tensor = False  # that path gives zeros for padding, unlike `net` in training
    return module


def _share_memory(
    module: nn.Module, values: Mapping[str, torch.Tensor], others: Sequence[nn.Module | torch.Tensor]
) -> None:
    """Make `values` the memory of a module's tensors, except where they are that of `others`."""
    if not values:
        return
    tensors = (chain(each.parameters(), each.buffers()) if isinstance(each, nn.Module) else [each] for each in others)
    taken = {each.data_ptr() for each in chain.from_iterable(tensors) if not each.is_sparse}
    for name, own in chain(module.named_parameters(remove_duplicate=False), module.named_buffers()):
        value = values.get(name)
        if value is None or own.is_sparse or value.data_ptr() in taken:
            continue
        if (type(value), value.dtype, value.device, value.shape) == (torch.Tensor, own.dtype, own.device, own.shape):
            own.data = value.detach()
