"""Modules as users bring them, made into modules of our own."""

from __future__ import annotations

import copy
import copyreg
import dis
import inspect
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial, update_wrapper
from types import FunctionType, MethodType
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from rolecall.core.annotations import list_captured
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.python_internals import resolve_lazy
from rolecall.core.randomness import PrivateRandom, states
from rolecall.learn.pytorch.internals import (
    find_uncompiled,
    has_gradient_hooks,
    is_rectangular_orthogonal,
    list_forward_hooks,
    list_hook_tables,
    may_be_compiled,
    name_parameters,
)

_INITIAL = 0  # a purpose of a seed
_WITH_COMPILED_PARTS = -1  # a key in the memo of a copy, which is the id of no object
_ATOMS = frozenset((type(None), bool, int, float, str))
_TABLES = frozenset(vars(nn.Module()))  # what every module has


def made(module: nn.Module | Callable[[], nn.Module], seed: int) -> nn.Module:
    """Return a module of our own: a copy of `module`, or what it makes with weights that `seed` decides."""
    if isinstance(module, nn.Module):
        return copied(_sized(_unwrapped(module)))
    _require_callable(module)
    with PrivateRandom.of_purpose(seed, _INITIAL).drawing(once=True):
        made: object = module()
    if not isinstance(made, nn.Module):
        problem = f"{module!r} made a {type(made).__name__}, expected a torch.nn.Module"
        raise ConfigError("TorchModel", problem, hint="Return the module. Give a model of rolecall without TorchModel")
    return copied(_sized(_unwrapped(made)))  # a function may give the same module again


def draws_weights(make: Callable[[], nn.Module], seed: int) -> tuple[nn.Module, bool]:
    """Return what `made` does, and whether `make` has used random numbers."""
    changed: list[bool] = []

    def watched() -> nn.Module:
        before = states()
        module = make()
        changed.append(any(before.get(name, state) != state for name, state in states().items()))
        return module

    _require_callable(make)
    return made(update_wrapper(watched, make, updated=()), seed), changed[0]


def _unwrapped(module: nn.Module) -> nn.Module:
    """Return the module inside wrappers that prefix the names in `state_dict()`."""
    while True:
        if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            module = module.module
        elif (inner := find_uncompiled(module)) is not None:
            module = inner
        else:
            return module


def copied(module: nn.Module) -> nn.Module:
    """Return a copy, whose tensors that were computed from others are plain values.

    `copy.deepcopy` refuses such tensors, which `torch.nn.utils.weight_norm` and modules that keep a hidden state have.
    It gives copies of scripted modules parameters that no optimizer changes.
    """
    if any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
        hint = "Give the nn.Module that it was made from, and script the trained one"
        raise ConfigError("TorchModel", "a module of torch.jit cannot be copied for training", hint=hint)
    _warn_of_closures(module)
    _warn_of_parameters(module)
    _warn_of_layers(module)
    kept = (tensor for part in module.modules() for tensor in _tensors(vars(part)) if not tensor.is_leaf)
    return _use_state_names(duplicate(module, {id(tensor): tensor.detach().clone() for tensor in kept}))


def _use_state_names(module: nn.Module) -> nn.Module:
    """Have a module list its tensors by their names in `state_dict()`, which `checkpoint_wrapper` and hooks change."""
    state = module.state_dict(keep_vars=True)
    keys = {id(value): name for name, value in reversed(state.items())}
    for method in ("named_parameters", "named_buffers"):
        named = getattr(nn.Module, method)(module, remove_duplicate=False)  # an override may lack the keyword
        if names := {name: keys[id(value)] for name, value in named if name not in state and id(value) in keys}:
            setattr(module, method, partial(_list_renamed, module, method, names))
    return module


def _list_renamed(module: nn.Module, method: str, names: dict[str, str], *args: Any, **kwargs: Any) -> Iterator[Any]:
    return ((names.get(name, name), value) for name, value in getattr(type(module), method)(module, *args, **kwargs))


def _warn_of_closures(module: nn.Module) -> None:
    """Warn of functions in attributes and hooks that use the module's own parameters: copies share such functions."""
    for part in module.modules():
        # `torch.compile` leaves the functions that it has added out of a module's copies.
        state = part.__getstate__() if may_be_compiled(part) else None  # type: ignore[no-untyped-call]
        kind, attributes = type(part).__name__, state if type(state) is dict else vars(part)
        hooks = ((f"a hook of {kind}", hook) for hook in list_forward_hooks(part))
        for name, value in (*((f"{kind}.{name}", value) for name, value in attributes.items()), *hooks):
            if type(value) is FunctionType and not set(module.parameters()).isdisjoint(_find_enclosed(value, part)):
                warn_once(
                    f"{name} is a function that refers to layers of the original module. Clients "
                    "train copies, so layers that it calls are not trained. Make it a method or a submodule; to "
                    "compile, give torch.compile the module, not its forward."
                )


def _warn_of_parameters(module: nn.Module) -> None:
    """Warn of what a copy of a trainable parameter loses: its hooks, and memory that it shares with another."""
    plain = {
        name: each for name, each in module.named_parameters() if type(each) is nn.Parameter and each.requires_grad
    }
    if hooked := next((name for name, each in plain.items() if has_gradient_hooks(each)), None):
        hint = "Change gradients in an objective's adjust_gradients, or register the hook in train="
        warn_once(f"{type(module).__name__}: {hooked!r} has a gradient hook, which the clients' copies lack. {hint}.")
    owners: dict[int, str] = {}
    for name, each in plain.items():
        address = each.data_ptr() if each.layout is torch.strided and each.numel() else 0
        if address and (first := owners.setdefault(address, name)) != name:
            problem = f"{first!r} and {name!r} share their memory, but are trained separately in the clients' copies"
            warn_once(f"{type(module).__name__}: {problem}. Use one Parameter, and transpose it in forward if needed.")
            return


def _warn_of_layers(module: nn.Module) -> None:
    """Warn of graphs that ignore `train()` and `eval()`, and of parameters that no noise or rounding may touch."""
    for prefix, layer in module.named_modules():
        steps = layer.graph.nodes if isinstance(layer, torch.fx.GraphModule) else ()
        called = (getattr(step.target, "__name__", "") for step in steps if step.op == "call_function")
        if name := next((name for name in called if "dropout" in name or "batch_norm" in name), None):
            problem = f"its graph calls {name} in the mode in which it was traced, in both training and tests"
            warn_once(f"{type(module).__name__}: {problem}. Give the original module, and export the trained one.")
        if is_rectangular_orthogonal(layer):
            problem = f"{prefix!r} stores signs on its diagonal, so noise, a lossy codec or weight decay erases rows"
            warn_once(f"{type(module).__name__}: {problem}. Give orthogonal() orthogonal_map='matrix_exp'.")


def _find_enclosed(function: FunctionType, owner: nn.Module) -> Iterator[nn.Parameter]:
    """Yield the trainable parameters that a function uses; of a module around `owner`, only those that it names."""
    used: list[object] = [inspect.unwrap(function, stop=inspect.ismethod), *(function.__defaults__ or ())]
    steps = dis.get_instructions(function)  # `co_names` has the names of attributes too
    used += [resolve_lazy(function.__globals__.get(step.argval)) for step in steps if step.opname == "LOAD_GLOBAL"]
    used += list_captured(function)
    for outer in [each for each in used if isinstance(each, nn.Module) and owner in each.modules()]:
        named = (*outer.named_children(), *outer.named_parameters(recurse=False))
        used = [each for each in used if each is not outer]
        used += [value for name, value in named if name in function.__code__.co_names]
    for each in (one.__self__ if isinstance(one, MethodType) else one for one in used):
        found = each.parameters() if isinstance(each, nn.Module) else [each] if isinstance(each, nn.Parameter) else []
        yield from (parameter for parameter in found if parameter.requires_grad)


def duplicate(module: nn.Module, memo: dict[int, Any] | None = None) -> nn.Module:
    """Return `copy.deepcopy(module, memo)` with the attributes of parameters, which torch drops and Opacus needs."""
    memo = {} if memo is None else memo
    result: nn.Module = _deepcopy(module, memo)
    for part in memo.pop(_WITH_COMPILED_PARTS, ()):
        _follow_new_hooks(part)
    for parameter in name_parameters(module).values():
        if type(parameter) is nn.Parameter and vars(parameter) and id(parameter) in memo:
            vars(memo[id(parameter)]).update(vars(parameter))
    return result


def _deepcopy(value: Any, memo: dict[int, Any]) -> Any:
    """Do what `copy.deepcopy` does, in a tenth of its time for layers: most of their attributes are empty tables."""
    kind = type(value)
    if kind in _ATOMS:
        return value
    if id(value) in memo:
        return memo[id(value)]
    if kind is dict or (kind is OrderedDict and not vars(value)):
        made = memo[id(value)] = kind()
        for key, item in value.items():
            made[key if type(key) is str else _deepcopy(key, memo)] = _deepcopy(item, memo)
    elif isinstance(value, nn.Module) and _is_copied_by_state(value):
        made = memo[id(value)] = object.__new__(kind)
        made.__setstate__(_copy_state(value.__getstate__(), memo))  # type: ignore[no-untyped-call]
    elif kind is nn.Parameter:
        return value.__deepcopy__(memo)
    elif isinstance(value, nn.Module) and any(find_uncompiled(layer) is not None for layer in value.modules()):
        whole = copy.deepcopy(value, memo)
        memo.setdefault(_WITH_COMPILED_PARTS, []).append(whole)  # it may refer to a module that is not complete yet
        return whole
    else:
        return copy.deepcopy(value, memo)
    memo.setdefault(id(memo), []).append(value)  # so that no other object gets its id
    return made


def _follow_new_hooks(module: nn.Module) -> None:
    """Have the compiled parts of a copy run eagerly while they have added hooks, which cached code would skip."""
    for layer in module.modules():
        if (inner := find_uncompiled(layer)) is not None and "forward" in vars(layer):
            tables = [(table, set(table)) for part in inner.modules() for table in list_hook_tables(part)]
            vars(layer)["forward"] = partial(_run_compiled_part, layer.forward, inner, tables)


def _run_compiled_part(
    compiled: Callable[..., Any], eager: nn.Module, tables: list[tuple[Any, set[int]]], /, *args: Any, **kwargs: Any
) -> Any:
    return (compiled if all(table.keys() == keys for table, keys in tables) else eager)(*args, **kwargs)


def _copy_state(state: Any, memo: dict[int, Any]) -> Any:
    if type(state) is not dict:
        return _deepcopy(state, memo)
    memo.setdefault(id(memo), []).append(state)
    made = state.copy()
    for name, value in state.items():
        kind = type(value)
        if name in _TABLES and kind in (OrderedDict, dict, set) and not value:
            made[name] = memo.setdefault(id(value), kind())  # the handle of a hook refers to empty tables too
        elif kind not in _ATOMS:
            try:
                made[name] = _deepcopy(value, memo)
            except TypeError as error:
                error.add_note(f"The attribute {name!r} of a module cannot be copied, but each client needs a copy.")
                raise
    return made


def _is_copied_by_state(layer: nn.Module) -> bool:
    """Return whether a layer has no way of its own to be copied, beside `__getstate__` and `__setstate__`."""
    kind: Any = type(layer)
    is_reduced = kind.__reduce_ex__ is not object.__reduce_ex__ or kind.__reduce__ is not object.__reduce__
    is_special = hasattr(kind, "__deepcopy__") or kind.__getattr__ is not nn.Module.__getattr__
    is_made = kind.__new__ is not object.__new__ or kind in copyreg.dispatch_table  # also subclasses of dict and list
    return not (is_reduced or is_special or is_made or "__deepcopy__" in vars(layer))


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors in a value and in the containers it is made of."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _tensors(item)


def _require_callable(factory: object) -> None:
    if not callable(factory):
        hint = "Give an nn.Module or a function that makes one"
        raise ConfigError("TorchModel", f"a {type(factory).__name__} is not a module", hint=hint)


def _sized(module: nn.Module) -> nn.Module:
    for kind, values in ("parameter", module.named_parameters()), ("buffer", module.named_buffers()):
        if unsized := next((name for name, value in values if is_lazy(value)), None):
            hint = "Run the module once on a sample before you pass it, or use layers of known size"
            raise ConfigError("TorchModel", f"the size of {kind} {unsized!r} is not known yet", hint=hint)
    return module
