"""The contents of elements, apart from how they are made: saved to files, restored from them, taken along in a move.

With a `directory` files are there, wherever links lead, and `DataError` is raised for those that are not.
"""

from __future__ import annotations

import copy
import gc
import os
import random
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import partial
from pathlib import Path
from types import NoneType
from typing import Any, Final, Literal, TypeAlias, get_args

import msgspec
import numpy as np

from rolecall.core.annotations import function_hints
from rolecall.core.errors import DataError
from rolecall.core.tensors import Tensors
from rolecall.wire import encode, load_value, save_value
from rolecall.wire.serialization.extensions import is_torch, keeping_torch

SCRATCH: Final = "ROLECALL_SCRATCH"
"""The environment variable that names a directory whose file system ends with this process, as in a container."""


def save(path: str, value: Any, directory: str | None = None) -> None:
    """Write the content of an element to a safetensors file; parameters keep their names there.

    That is the `state_dict()` of a torch module; its `snapshot()`, where it has `restore(snapshot)` too; its
    `parameters()`, where it has `load(parameters)`; or else the element itself.

    Raises:
        NotEncodable: the content cannot travel.
        DataError: the file cannot be written.
    """
    with keeping_torch():
        save_value(_place(path, directory), _content(value))


def restored(path: str, value: Any, directory: str | None = None, declared: Any = Any) -> Any:
    """Return the element with the content of a file, or the content in its place where it is its own content.

    Parameters are read from any safetensors file that has all of them, in any order. Other content gets the types that
    `snapshot()` is annotated with, or that the element is `declared` with.

    Raises:
        DataError: the file is missing or damaged, or the element does not take what is in it.
        WrongType: it holds something of another type than the element would save.
    """
    content: Any = load_value(_place(path, directory), _content_type(value, declared))
    before = _content(value) if isinstance(content, Tensors) else None
    return _with_content(value, before, copy.deepcopy(content), path)  # a copy may be written


def _with_content(value: Any, before: Any, content: Any, where: str) -> Any:
    pair = _pair(value)
    if not _is_module(value) and pair is None:
        return content
    if isinstance(before, Tensors) and _kinds(before) == _kinds(content):
        content = before.replace(content)  # in the order of the model's own
    try:
        if _is_module(value):
            value.load_state_dict(content.torch())
        elif pair is not None:
            getattr(value, pair[1])(content)
    except Exception as error:  # of the element
        raise DataError(where, f"does not fit {type(value).__name__}: {error}") from error
    return value


def require_savable(path: str, value: Any, directory: str | None = None) -> None:
    """Raise what saving would, before the work whose result is to be saved.

    Raises:
        NotEncodable: the content cannot travel.
        DataError: the directory does not exist, cannot be written, or would be gone afterwards.
    """
    parent = _place(path, directory).parent
    if not parent.is_dir():
        raise DataError(path, f"there is no directory {parent} to save it in")
    scratch = os.environ.get(SCRATCH)
    hint = (
        "Save it in a directory of `containers.mounts` with `:rw` that `containers.user` may write" if scratch else ""
    )
    if not os.access(parent, os.W_OK):
        raise DataError(path, f"this node may not write to {parent}", hint)
    if scratch and parent.stat().st_dev == Path(scratch).stat().st_dev:
        raise DataError(path, "the file would be removed with its container", hint)
    encode(_content(value), where=type(value).__qualname__)


def _kinds(tensors: Tensors) -> set[tuple[str, str, tuple[int, ...]]]:
    return {(entry.name, entry.dtype, entry.shape) for entry in tensors.spec}


def _place(path: str, directory: str | None) -> Path:
    """Return where a file of an element is: below `directory`, wherever links lead, or anywhere with None.

    Raises:
        DataError: it is elsewhere.
    """
    if directory is None:
        return Path(path)
    root = Path(directory).resolve()
    place = Path(root, path).resolve()
    if root not in place.parents:
        hint = "Name a file there; the command that starts the node decides that"
        raise DataError(path, f"it is outside of {root}, where this node saves and restores elements", hint)
    return place


def _content(value: Any) -> Any:
    if _is_module(value):
        return Tensors(value.state_dict())
    pair = _pair(value)
    return value if pair is None else getattr(value, pair[0])()


def _content_type(value: Any, declared: Any) -> Any:
    """Return the type that the content of an element is read as: as annotated, else that of its content now."""
    if _pair(value) is not None and not _is_module(value):
        declared = annotated_type(value)
        if declared is not Any:
            return declared
    if get_args(declared) and not _is_module(value):
        return declared
    return Any if (now := _content(value)) is None else type(now)


def annotated_type(value: Any) -> Any:
    """Return the type that `snapshot()` or `parameters()` of an element is annotated with, else `Any`."""
    if (pair := _pair(value)) is not None:
        with suppress(NameError, AttributeError):  # it is there for type checkers only, or written in C
            return function_hints(getattr(type(value), pair[0]), type(value)).get("return") or Any
    return Any


def _pair(value: Any) -> tuple[str, str] | None:
    """Return the methods that give and take the content of an element that has them."""
    for give, take in (("snapshot", "restore"), ("parameters", "load")):
        if hasattr(value, give) and hasattr(value, take):
            return give, take
    return None


def _is_module(value: Any) -> bool:
    """Whether it is a torch module, whose `parameters()` are not what its `load_state_dict` takes."""
    module = getattr(getattr(sys.modules.get("torch"), "nn", None), "Module", None)
    return module is not None and isinstance(value, module)


# ------------------------------------------------------------------------------------------------------- to other nodes


ContentKind: TypeAlias = Literal["whole", "methods", "state", "fingerprint"]


class Content(msgspec.Struct, frozen=True):
    """The part of an element that goes along in a move; `of` is the name of the element's class.

    By its kind, `value` is the element itself; the result of its `snapshot()` or `parameters()`; the state of an object
    that torch, numpy or Python provide; or the `fingerprint()` of data, which the other node reads by itself.
    """

    kind: ContentKind
    value: Any
    of: str


_DATA: Final = (
    NoneType, int, float, str, bytes, bytearray, list, tuple, dict, set, frozenset, deque, np.ndarray, np.generic,
    Tensors, msgspec.Struct,
)  # fmt: skip
"""The types of elements that are their own content, beside tensors and dataclasses that are no data sets."""


def kind_of(value: Any) -> ContentKind | None:
    """Return how an element goes to another node, None where it is only made anew there."""
    if _pair(value) is not None and not _is_module(value):
        return "methods"
    if _inner_state(value) is not None:
        return "state"
    if callable(getattr(value, "fingerprint", None)):
        return "fingerprint"
    is_record = is_dataclass(type(value)) and not _is_dataset(value)
    return "whole" if isinstance(value, _DATA) or is_torch(value) or is_record else None


def _is_dataset(value: Any) -> bool:
    """Whether it is a data set of torch, or has the members of `rolecall.learn.Dataset`."""
    of_torch = getattr(sys.modules.get("torch.utils.data"), "Dataset", ())
    return isinstance(value, of_torch) or all(hasattr(value, name) for name in ("x", "y", "__len__"))


def require_separate(elements: Mapping[str, Any], role: str) -> None:
    """Raise `DataError` where an element that travels whole refers to a torch module among the others, or its weights.

    The other node makes that module anew, so that an optimizer in a dictionary would go on to train a copy.
    """
    modules = {name: value for name, value in elements.items() if _is_module(value)}
    owners = {id(part): name for name, module in modules.items() for part in (module, *module.parameters())}
    for name, value in elements.items():
        for part in _parts(value) if owners and kind_of(value) == "whole" else ():
            if id(part) in owners:
                problem = f"it refers to the element {owners[id(part)]}, and would refer to a copy after a move"
                hint = "Make it a plain attribute in `setup()`, and return its state from the role's `snapshot()`"
                raise DataError(f"{role}.{name}", problem, hint)


def _parts(value: Any) -> Iterator[Any]:
    """Yield a value and the objects in its containers, records and objects of torch."""
    seen, todo = set[int](), [value]
    while todo:
        if id(part := todo.pop()) not in seen:
            seen.add(id(part))
            yield part
            if isinstance(part, _DATA) or is_dataclass(type(part)) or hasattr(type(part), "state_dict"):
                todo += filter(gc.is_tracked, gc.get_referents(part))


def content_of(value: Any) -> Content | None:
    """Return the content of an element, if it has any."""
    kind, state, of = kind_of(value), _inner_state(value), type(value).__qualname__
    if kind == "state" and state is not None:
        return Content(kind, state[0](), of)
    return (
        None if kind is None else Content(kind, value.fingerprint() if kind == "fingerprint" else _content(value), of)
    )


def require_same_class(value: Any, of: str, where: str) -> None:
    """Raise `DataError` unless an element that was made anew is of the class whose content has come."""
    found, later = type(value).__qualname__, getattr(type(value), "cls_to_become", None)  # of torch's lazy layers
    if of not in (found, later and later.__qualname__):
        hint = "Keep it in a plain attribute, and return its state from the role's `snapshot()`"
        raise DataError(where, f"the role has put a {of} there, and its configuration makes a {found}", hint)


def load_content(value: Any, content: Content, where: str) -> Any:
    """Return a new element with the content that it had elsewhere, or the content in its place.

    Raises:
        DataError: the element does not take it, or is other data than it was.
    """
    if content.kind == "whole":
        return content.value
    if content.kind == "methods":
        return _with_content(value, None, content.value, where)
    if content.kind == "fingerprint" and value.fingerprint() != content.value:
        hint = "Give that node the same files, and seed what splits them; or leave the role where its data are"
        raise DataError(where, "the other node reads other data than the role has", hint)
    if (state := _inner_state(value)) is not None:
        try:
            state[1](content.value)
        except Exception as error:  # of the element
            raise DataError(where, f"does not fit {type(value).__name__}: {error}") from error
    return value


def _inner_state(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return what gives and takes the state of optimizers, schedulers and the like, and of generators of numbers."""
    if _is_module(value):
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
    return {
        "state": state,
        "modes": {name: part.training for name, part in parts.items()},
        "parameters": {name: (value.requires_grad, _dense(value.grad)) for name, value in module.named_parameters()},
        "buffers": {name: value for name, value in module.named_buffers() if name not in state},
        "metrics": {  # of torchmetrics
            name: {**part.metric_state, "_update_count": part.update_count}
            for name, part in parts.items()
            if hasattr(type(part), "metric_state")
        },
        "own": [module.snapshot()] if _pair(module) == ("snapshot", "restore") else [],
    }


def _dense(gradient: Any) -> Any:
    return None if gradient is None else gradient.to_dense()  # nn.Embedding(sparse=True)


def _load_module_state(module: Any, kept: dict[str, Any]) -> None:
    for own in kept["own"]:  # first: it may make the layers that the state has
        module.restore(own)
    for name, value in (*module.named_parameters(), *module.named_buffers()):
        if name in kept["state"] and kept["state"][name].dtype != value.dtype:
            value.data = value.data.to(kept["state"][name].dtype)
    device = next((value.device for value in module.parameters()), "cpu")
    for name, value in kept["buffers"].items():
        owner, _, key = name.rpartition(".")
        module.get_submodule(owner).register_buffer(key, value.to(device), persistent=False)
    module.load_state_dict(kept["state"])
    for name, value in module.named_parameters():
        value.requires_grad, gradient = kept["parameters"].get(name, (value.requires_grad, None))
        value.grad = None if gradient is None else gradient.to(value.device)
    for name, part in module.named_modules():
        part.training = kept["modes"].get(name, part.training)
        if name in kept["metrics"]:
            vars(part).update(kept["metrics"][name])
            part.to(part.device)
