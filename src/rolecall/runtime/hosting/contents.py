"""What the content of an object is, and how it is read from and loaded into the object."""

from __future__ import annotations

import io
import random
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import partial
from itertools import chain
from types import MethodType, ModuleType, NoneType
from typing import Any, Final, Literal, TypeAlias

import msgspec
import numpy as np

from rolecall.core.annotations import function_hints
from rolecall.core.errors import DataError
from rolecall.core.randomness import is_packaged
from rolecall.core.role import Role
from rolecall.core.tensors import Tensors
from rolecall.wire.serialization.devices import restore_device
from rolecall.wire.serialization.extensions import is_torch
from rolecall.wire.serialization.inspection import fingerprint

SCRATCH: Final = "ROLECALL_SCRATCH"
"""The environment variable that names a directory whose file system ends with this process, as in a container."""

ContentKind: TypeAlias = Literal["whole", "methods", "state", "fingerprint"]
"""The content is the object itself; the result of its `snapshot()` or `parameters()`; the state of an object that
torch, numpy or Python provide; or the `fingerprint()` of data, which every node reads by itself."""

SCALARS: Final = (NoneType, bool, int, float, str, bytes)
SEARCHED_ITEMS: Final = 2_000
"""How many items of an element's containers are searched for parts."""
_DATA: Final = (
    NoneType, int, float, str, bytes, bytearray, list, tuple, dict, set, frozenset, deque, np.ndarray, np.generic,
    Tensors, msgspec.Struct,
)  # fmt: skip
"""The types of elements that are their own content, beside tensors and dataclasses that are no data sets."""
_KINDS: Final[dict[type, ContentKind | None]] = {}
"""The kinds that depend on the class alone; a population asks for them thousands of times."""


def kind_of(value: Any) -> ContentKind | None:
    """Return the kind of an object's content, or None if it has none."""
    made = type(value)
    if made in _KINDS:
        return _KINDS[made]
    kind = _find_kind(value)
    if made in SCALARS or (made.__module__.startswith("rolecall.learn.") and not hasattr(made, "__getattr__")):
        _KINDS[made] = kind
    return kind


def _find_kind(value: Any) -> ContentKind | None:
    if content_methods(value) is not None and not is_module(value):
        return "methods"
    if _state_accessors(value) is not None:
        return "state"
    if callable(getattr(value, "fingerprint", None)):
        return "fingerprint"
    is_record = is_dataclass(type(value)) and not is_dataset(value)
    return "whole" if isinstance(value, _DATA) or is_torch(value) or is_record else None


def is_dataset(value: Any) -> bool:
    """Whether it is a data set of torch, or has the members of `rolecall.learn.Dataset`."""
    of_torch = getattr(sys.modules.get("torch.utils.data"), "Dataset", ())
    return isinstance(value, of_torch) or all(hasattr(value, name) for name in ("x", "y", "__len__"))


def is_private(name: str, value: Any) -> bool:
    """Return whether an element is raw data, which checkpoints never hold, by its name: `data` or `*_data`."""
    return name.rpartition("_")[2] == "data" and type(value) not in SCALARS and kind_of(value) in ("whole", None)


def is_plain_object(name: str, value: Any) -> bool:
    """Return whether an element may change, but has no content that a snapshot could hold."""
    if kind_of(value) is not None:
        return False
    if is_dataset(owner := find_owner(value)):
        return not is_private(name, value)  # it may be a replay buffer
    return is_iterator(owner) or not is_packaged(type(owner))


def is_iterator(value: Any) -> bool:
    """Return whether it is an iterator or a generator, other than an open file."""
    return isinstance(value, Iterator) and not isinstance(value, io.IOBase)


def find_owner(value: Any) -> Any:
    """Return the object of a bound method, in which that keeps its state; else the value itself."""
    return value.__self__ if isinstance(value, MethodType) else value


def list_members(value: Any, most: int | None) -> dict[Any, Any]:
    """Return the items or attributes of an object by key; none for a container with more than `most` items."""
    if isinstance(value, dict | list | tuple):
        if most is not None and len(value) > most:
            return {}
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {key: item for key, item in items if type(key) in SCALARS}
    if isinstance(value, np.random.Generator):
        return {"bit_generator": value.bit_generator}
    if isinstance(value, type | ModuleType | Role | Tensors) or is_torch(value) or is_dataset(value):
        return {}
    names = [field.name for field in fields(value)] if is_dataclass(value) else getattr(value, "__struct_fields__", ())
    return {name: getattr(value, name, None) for name in names} | getattr(value, "__dict__", {})


def is_module(value: Any) -> bool:
    """Return whether it is a torch module, whose `parameters()` are not what its `load_state_dict` takes."""
    return isinstance(value, getattr(sys.modules.get("torch.nn"), "Module", ()))


def is_optimizer(value: Any) -> bool:
    """Return whether it is a torch optimizer."""
    return isinstance(value, getattr(sys.modules.get("torch.optim"), "Optimizer", ()))


def list_optimized(optimizer: Any) -> list[Any]:
    """Return the tensors that an optimizer updates."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def get_optimizer(value: Any) -> Any:
    """Return the attribute `optimizer` of an object such as a scheduler, or None."""
    return getattr(value, "__dict__", {}).get("optimizer")


def bind_optimizer(value: Any, optimizer: Any) -> None:
    """Give an object such as a scheduler another optimizer, and also the schedulers that it consists of."""
    if get_optimizer(value) is not None:
        value.optimizer = optimizer
        for inner in getattr(value, "_schedulers", ()):
            bind_optimizer(inner, optimizer)


def content_methods(value: Any) -> tuple[str, str] | None:
    """Return the names of the methods that return and load the content of an object, if it has them."""
    for give, take in (("snapshot", "restore"), ("parameters", "load")):
        if hasattr(value, give) and hasattr(value, take):
            return give, take
    return None


def annotated_type(value: Any) -> Any:
    """Return the type that `snapshot()` or `parameters()` of an object is annotated with, else `Any`."""
    if (pair := content_methods(value)) is not None:
        with suppress(NameError, AttributeError):  # it is there for type checkers only, or written in C
            return function_hints(getattr(type(value), pair[0]), type(value)).get("return") or Any
    return Any


def find_parts(name: str, value: Any) -> dict[str, Any]:
    """Return the objects in an element whose content is loaded in place, by path, such as `nets['critic']`.

    That is the element itself, or the modules, optimizers, generators and the like in its containers.
    """
    found: dict[str, Any] = {}
    seen, todo = set[int](), deque([(name, value)])
    while todo and len(seen) < SEARCHED_ITEMS:
        path, item = todo.popleft()
        if type(item) in SCALARS or id(item) in seen:
            continue
        seen.add(id(item))
        kind = kind_of(item)
        if kind == "whole":
            todo.extend(_list_items(path, item))
        elif kind is not None:
            found[path] = item
    return found


def _list_items(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict | list | tuple):
        if len(value) < SEARCHED_ITEMS:
            items = value.items() if isinstance(value, dict) else enumerate(value)
            yield from ((f"{path}[{key!r}]", item) for key, item in items if type(key) in SCALARS)
    else:
        names = [field.name for field in fields(value)] if is_dataclass(type(value)) else ()
        for name in getattr(value, "__struct_fields__", names):
            yield f"{path}.{name}", getattr(value, name, None)


def read_content(value: Any) -> Any:
    """Return the content of an object; it may share memory with the object."""
    kind = kind_of(value)
    if kind == "methods" and (pair := content_methods(value)) is not None:
        return getattr(value, pair[0])()
    if kind == "state" and (accessors := _state_accessors(value)) is not None:
        return accessors[0]()
    return value.fingerprint() if kind == "fingerprint" else value


def load_content(value: Any, content: Any, where: str) -> None:
    """Load into an object what `read_content` has returned for another.

    Raises:
        DataError: the content does not fit the object, or the object is other data.
    """
    kind = kind_of(value)
    if kind == "fingerprint" and value.fingerprint() != content:
        hint = "Give that node the same files and seed the partition, or leave the role on the node that has its data"
        raise DataError(where, "the data on the target node differs from the role's data", hint)
    try:
        if kind == "methods" and (pair := content_methods(value)) is not None:
            getattr(value, pair[1])(content)
        elif kind == "state" and (accessors := _state_accessors(value)) is not None:
            accessors[1](content)
    except Exception as error:  # of the element
        raise DataError(where, f"does not fit {type(value).__name__}: {error}") from error


def _state_accessors(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return the getter and the setter for the state of a module, optimizer, scheduler or random generator."""
    if is_module(value):
        return partial(_module_state, value), partial(_load_module_state, value)
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return value.state_dict, value.load_state_dict
    if isinstance(value, random.Random):
        return value.getstate, value.setstate
    if isinstance(value, np.random.Generator):
        value = value.bit_generator
    if isinstance(value, np.random.BitGenerator):
        return partial(getattr, value, "state"), partial(setattr, value, "state")
    generator = getattr(sys.modules.get("torch"), "Generator", np.random.RandomState)
    if isinstance(value, (np.random.RandomState, generator)):
        return value.get_state, value.set_state
    return None


def _module_state(module: Any) -> dict[str, Any]:
    """Return the `state_dict()` of a torch module, and what training changes beside it."""
    state, parts = module.state_dict(), dict(module.named_modules())
    for name, value in state.items():  # these are loaded in place, wherever the module is then
        if is_torch(value) and not value.is_cpu and not value.is_meta:
            state[name] = value.cpu()
    return {
        "state": state,
        "devices": list_devices(module),
        "constant": {},  # the checksums of entries that were taken out of "state"
        "modes": {name: part.training for name, part in parts.items()},
        "parameters": {name: (value.requires_grad, _dense(value.grad)) for name, value in module.named_parameters()},
        "buffers": {name: value for name, value in module.named_buffers() if name not in state},
        "metrics": {  # of torchmetrics
            name: {**part.metric_state, "_update_count": part.update_count}
            for name, part in parts.items()
            if hasattr(type(part), "metric_state")
        },
        "own": [module.snapshot()] if content_methods(module) == ("snapshot", "restore") else [],
    }


def list_devices(module: Any) -> dict[str, str]:
    """Return the device of each layer that has parameters or buffers of its own, outer layers first."""
    own = {name: [*part.parameters(False), *part.buffers(False)] for name, part in module.named_modules()}
    return {name: str(tensors[0].device) for name, tensors in own.items() if tensors}


def _dense(gradient: Any) -> Any:
    return None if gradient is None else gradient.to_dense().cpu()  # nn.Embedding(sparse=True)


def _load_module_state(module: Any, kept: dict[str, Any]) -> None:
    for own in kept["own"]:  # first: it may make the layers that the state has
        module.restore(own)
    for name, saved in kept.get("devices", {}).items():
        with suppress(AttributeError):  # `load_state_dict` reports a missing layer
            restore_device(module.get_submodule(name), saved)
    built = module.state_dict() if kept["constant"] else {}
    for name, checksum in kept["constant"].items():
        if name not in built or fingerprint(built[name]) != checksum:
            raise ValueError(f"its frozen entry {name!r} now has other values. Build it from the same weights and seed")
        kept["state"][name] = built[name]
    for name, value in (*module.named_parameters(), *module.named_buffers()):
        if name in kept["state"] and kept["state"][name].dtype != value.dtype:
            value.data = value.data.to(kept["state"][name].dtype)
    device = next((value.device for value in chain(module.parameters(), module.buffers())), None)
    for name, value in kept["buffers"].items():
        owner, _, key = name.rpartition(".")
        module.get_submodule(owner).register_buffer(key, value.to(device or value.device), persistent=False)
    module.load_state_dict(kept["state"])
    for name, value in module.named_parameters():
        value.requires_grad, gradient = kept["parameters"].get(name, (value.requires_grad, None))
        value.grad = None if gradient is None else gradient.to(value.device)
    for name, part in module.named_modules():
        part.training = kept["modes"].get(name, part.training)
        if name in kept["metrics"]:
            vars(part).update(kept["metrics"][name])
            part.to(part.device)
