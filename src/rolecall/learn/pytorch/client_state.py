"""Converts `context.state` to and from the entries of a client's memory.

"state.a" is the tensor `a` and "state.a=" the number; "state.a/b" is an item of a dict, and "state.a|b" of `Tensors`.
"state.a=/" and "state.a=|" mark an empty dict and empty `Tensors`. "state.a=*" and "state.a=*/b" mark a parameter.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import reduce
from typing import Any, Final, cast

import numpy as np
import torch

from rolecall.core.errors import CallerError
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS, STATE, select_state

_MARK: Final = re.compile(r"([=/|])")


def unpack_state(memory: Tensors | None, device: torch.device) -> dict[str, Any]:
    """Return a writable copy of the state in a memory, with torch tensors on `device`."""
    state: dict[str, Any] = {}
    if not (kept := select_state(memory)):
        return state
    for name, value in kept.torch().items():
        key, mark, item, *_ = (*_MARK.split(name.removeprefix(STATE), maxsplit=1), "", "")
        if f"{STATE}{key}=*{mark}{item}" in kept:
            value = torch.nn.Parameter(value.to(device, copy=True))
        elif mark in ("", "/"):
            value = value.to(device, copy=True)
        if mark == "/":
            state.setdefault(key, {})[item] = value
        elif mark == "=" and item.startswith("*"):
            continue
        elif mark == "=" and item:
            state[key] = {} if item == "/" else NO_TENSORS
        elif mark != "|":
            state[key] = value.item() if mark else value
        elif key not in state:
            prefix = f"{STATE}{key}|"
            state[key] = kept.select({each: each.removeprefix(prefix) for each in kept if each.startswith(prefix)})
    return state


def pack_state(state: Mapping[str, Any], params: Tensors) -> Tensors:
    """Return a state as entries of a memory; raise `CallerError` for what cannot be kept.

    Roles discard a memory that is not finite. That is only right after training has diverged, which `params` shows.
    """
    if not isinstance(cast(object, state), Mapping):
        raise CallerError(f"context.state was set to a {type(state).__name__}. Store it as context.state[name].")
    packed = {key: _pack_value(key, value) for key, value in state.items()}
    for key, value in packed.items():
        if not value.isfinite() and params.isfinite():
            raise CallerError(f"context.state[{key!r}] has NaN or infinite values. Store only finite values.")
    return reduce(Tensors.__or__, packed.values(), NO_TENSORS)


def _pack_value(key: object, value: object) -> Tensors:
    if not isinstance(key, str) or _MARK.search(key):
        raise CallerError(f"context.state has the key {key!r}. Use a string without '=', '/' and '|'.")
    name = STATE + key
    if isinstance(value, Mapping) and not value:
        return Tensors({name + ("=|" if isinstance(value, Tensors) else "=/"): np.asarray(0)})
    if isinstance(value, Tensors):
        return value.select({item: f"{name}|{item}" for item in value})
    if isinstance(value, torch.Tensor):
        return _pack_tensors(name, {"": value})
    if isinstance(value, int | float | np.number | np.bool_):
        return Tensors({f"{name}=": np.asarray(value)})
    if isinstance(value, Mapping):
        for item, found in value.items():
            if not isinstance(item, str) or not torch.is_tensor(found):
                cure = "A dict may only map strings to torch tensors. Store a number under its own key of context.state"
                raise CallerError(f"context.state[{key!r}][{item!r}] is a {type(found).__name__}. {cure}.")
        return _pack_tensors(name, {f"/{item}": tensor for item, tensor in value.items()})
    cure = "Store a torch tensor, a dict of tensors by name (such as a module's state_dict()), rc.Tensors or a number"
    raise CallerError(f"context.state[{key!r}] is a {type(value).__name__}, which cannot be kept. {cure}.")


def _pack_tensors(name: str, tensors: Mapping[str, torch.Tensor]) -> Tensors:
    learned = {f"{name}=*{end}": np.asarray(0) for end, each in tensors.items() if each.requires_grad and each.is_leaf}
    return Tensors({name + end: each for end, each in tensors.items()} | learned)
