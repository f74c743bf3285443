"""Finds what differs between the user's modules in this process and in a worker, which imports them again.

Classes and functions are sent by name. So a worker misses what `main()` has assigned to a global or a class, and draws
again what a module draws when it is imported. The conductor lists what the application's code reads, with a hash of
each value, and the worker looks the same paths up.
"""

from __future__ import annotations

import builtins
import dis
import hashlib
import inspect
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from itertools import islice
from operator import attrgetter
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, cast

from rolecall.app.importing import own_file, references
from rolecall.core.channels import Channel
from rolecall.core.files import find_module, name_module
from rolecall.core.notices import warn_once
from rolecall.core.python_internals import resolve_lazy

logger = logging.getLogger(__name__)
_SETTINGS: Final = {
    "torch:set_default_dtype": ("get_default_dtype", "torch.float32"),
    "torch:set_float32_matmul_precision": ("get_float32_matmul_precision", "highest"),
    "torch:use_deterministic_algorithms": ("are_deterministic_algorithms_enabled", "False"),
    "torch:autograd.set_detect_anomaly": ("is_anomaly_enabled", "False"),
    **{
        f"torch:backends.{flag}": (f"backends.{flag}", str(flag.endswith(("enabled", "tf32"))))
        for flag in ("mkldnn.enabled", "cudnn.enabled", "cudnn.allow_tf32", "cudnn.deterministic", "cudnn.benchmark")
    },
    "jax:config.jax_enable_x64": ("config.jax_enable_x64", "False"),
}
"""The function or attribute that reads each, and its default."""
_WRAPPERS: Final = (
    (partial, ("func", "args", "keywords")),
    (Channel, ("handler",)),
    (staticmethod | classmethod | type(cache(int)), ("__wrapped__",)),
    (property, ("fget",)),
)
_MUTATORS: Final = ("add", "append", "clear", "extend", "load_state_dict", "pop", "setdefault", "sort", "update")
_DICTS: Final = dict | getattr(builtins, "frozendict", dict)
_SAMPLE: Final = 100
"""How many items of a container, or values of an array, count."""
_DEPTH: Final = 4
_PATHS_LIMIT: Final = 2_000
_MISSING: Final = object()
_first_use: Final[dict[Path, tuple[object, int]]] = {}


def hash_definitions(tree: dict[str, Any]) -> dict[str, str]:
    """Return a hash for each value that the user's code in an application reads, by a path such as `train:args.lr`."""
    try:
        return _hash_all(tree)
    except Exception:  # unusual objects must not stop a run for the sake of a warning
        logger.debug("the application's code cannot be inspected", exc_info=True)
        return {}


def _hash_all(tree: dict[str, Any]) -> dict[str, str]:
    walk, names = _Walk(), dict.fromkeys(name for _, name in references(tree) if ":" in name)
    own = [name for name in names if own_file(name.partition(":")[0]) is not None]
    for name in own:
        walk.read(name, _look_up(name))
    for path, (_, default) in _SETTINGS.items():
        if path.partition(":")[0] in sys.modules and (value := _look_up(path)) != default:
            walk.read(path, value)
    hashes = walk.finish()
    for module in sorted({path.partition(":")[0] for path in hashes}):
        _warn_if_edited(module)
    return hashes


def list_differences(expected: Mapping[str, str]) -> list[str]:
    """Return the paths whose values have another hash in this process, in the modules that it has imported."""
    values = {path: _look_up(path) for path in expected if find_module(path.partition(":")[0]) is not None}
    return [path for path, value in values.items() if not _is_cache(value) and _hash(value) != expected[path]]


def _is_cache(value: Any) -> bool:
    """Return whether a value is an empty container, which each process presumably fills by itself."""
    return _is(value, dict | list | set) and not value


def _warn_if_edited(name: str) -> None:
    """Warn if the file of a module has changed since a run of this process first used the module."""
    with suppress(OSError):
        if (file := own_file(name)) is not None:
            spec, changed_ns = getattr(find_module(name), "__spec__", None), file.stat().st_mtime_ns
            if file not in _first_use or _first_use[file][0] is not spec:  # a reload makes a new one
                _first_use[file] = spec, changed_ns
            elif _first_use[file][1] != changed_ns:
                warn_once(
                    f"{file.name} has changed since this process imported it, and workers import the new version."
                )


def _look_up(path: str) -> Any:
    """Return the value at a path, without running a property."""
    module, _, attributes = path.partition(":")
    value: Any = find_module(module)
    if path in _SETTINGS:
        reader, default = _SETTINGS[path]
        with suppress(RuntimeError):  # the precision has been set for single backends
            return str(found() if callable(found := attrgetter(reader)(value)) else found)
        return default
    for name in attributes.split("."):
        value = _MISSING if value is _MISSING else resolve_lazy(inspect.getattr_static(value, name, _MISSING))
    return value


# ------------------------------------------------------------------------------------------------------------- reading


class _Walk:
    """Follows the user's classes and functions to the globals and the attributes that their code names."""

    def __init__(self) -> None:
        self._hashes: dict[str, str] = {}
        self._holders: dict[str, Any] = {}
        """Modules and objects such as parsed arguments, of which only the attributes count that some code names."""
        self._waiting: list[Any] = []
        self._seen: set[int] = set()
        self._named: set[str] = set()
        self._written: set[str] = set()
        """What the code assigns itself, such as counters and caches, may differ."""

    def read(self, path: str, value: Any) -> None:
        """Record the value at a path, and note the code in it."""
        if path in self._hashes or len(self._hashes) + len(self._holders) >= _PATHS_LIMIT:
            return
        if _is(value := resolve_lazy(value), ModuleType):
            if own_file(value.__name__) is not None:
                self._hashes[path] = _hash(value)  # looking it up makes a worker import it, if that is lazy
                self._holders[f"{name_module(value.__name__)}:"] = value
            return
        if _is_cache(value):
            return
        self._hashes[path] = _hash(value, self._note)
        if _has_settings(value) and path.count(".") < _DEPTH:
            self._holders[f"{path}."] = value

    def finish(self) -> dict[str, str]:
        """Follow all code that has been noted, and return the hashes."""
        size = -1
        while self._waiting or size != len(self._hashes) + len(self._holders):
            size = len(self._hashes) + len(self._holders)
            while self._waiting:
                code = self._waiting.pop()
                self._follow_class(code) if inspect.isclass(code) else self._follow_function(code)
            for prefix, holder in list(self._holders.items()):
                attributes = vars(holder) if _is(holder, type) else object.__getattribute__(holder, "__dict__")
                for name in sorted(self._named & attributes.keys()):
                    self.read(prefix + name, attributes[name])
        last = {path: path.replace(":", ".").rpartition(".")[2] for path in self._hashes}
        return {path: found for path, found in self._hashes.items() if last[path] not in self._written}

    def _note(self, code: Any) -> None:
        if id(code) not in self._seen and own_file(str(code.__module__)) is not None:
            self._seen.add(id(code))
            self._waiting.append(code)

    def _follow_class(self, class_: type) -> None:
        for base in class_.__bases__:
            self._note(base)
        path = f"{name_module(class_.__module__)}:{class_.__qualname__}"
        is_named = _look_up(path) is class_
        if is_named:
            self._holders[f"{path}."] = class_
        for name, value in list(vars(class_).items()):
            if name == "__annotate_func__":  # Python makes it from the annotations
                continue
            if is_named and (not name.startswith("_") or type(value) is FunctionType):  # libraries cache in others
                self.read(f"{path}.{name}", value)
            else:
                _hash(value, self._note)

    def _follow_function(self, function: FunctionType) -> None:
        module = name_module(str(function.__globals__.get("__name__")))
        is_own = own_file(module) is not None  # a library's decorator only takes the name of the user's function
        steps = list(_list_instructions(function.__code__)) if is_own else []
        for earlier, before, step in zip([*steps[:1], *steps], steps, steps[1:], strict=False):
            if (name := _find_written(earlier, before, step)) is not None:
                self._written.add(name)
            elif step.opname == "LOAD_ATTR" and not step.argval.startswith("__"):
                self._named.add(step.argval)
            elif step.opname == "LOAD_GLOBAL" and step.argval in function.__globals__ and step.argval[:2] != "__":
                self.read(f"{module}:{step.argval}", function.__globals__[step.argval])


def _find_written(earlier: dis.Instruction, before: dis.Instruction, step: dis.Instruction) -> str | None:
    """Return the global or the attribute that the last of three instructions changes; those of `self` do not count."""
    if step.opname == "STORE_GLOBAL" or (step.opname == "STORE_ATTR" and not before.argrepr.endswith("self")):
        return str(step.argval)
    is_mutating = step.opname == "LOAD_ATTR" and step.argval in _MUTATORS
    is_augmented = (step.opname, step.arg) == ("COPY", 2) and before.opname != "SWAP"  # as in `counts[key] += 1`
    container = earlier if step.opname == "STORE_SUBSCR" or is_augmented else before if is_mutating else None
    return str(container.argval) if container is not None and container.opname in ("LOAD_GLOBAL", "LOAD_ATTR") else None


def _list_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _list_instructions(inner)


def _has_settings(value: Any) -> bool:
    kind = type(value)
    is_namespace = kind is SimpleNamespace or (kind.__module__, kind.__name__) == ("argparse", "Namespace")
    return is_namespace or (own_file(kind.__module__) is not None and kind.__dictoffset__ != 0 and kind is not type)


# ------------------------------------------------------------------------------------------------------------- hashing


def _is(value: Any, kinds: Any) -> bool:
    """Do what `isinstance` does, except that it would evaluate a lazy proxy."""
    return issubclass(type(value), kinds)


def _hash(value: Any, note: Callable[[Any], None] = lambda code: None) -> str:
    """Return a hash of a value that is equal in all processes; `note` gets the classes and functions in it."""
    left = 10 * _SAMPLE

    def describe(value: Any, depth: int) -> Any:
        nonlocal left
        left -= 1
        if depth > _DEPTH or left < 0:
            return None
        if _is(value, FunctionType):
            value = inspect.unwrap(value, stop=lambda wrapper: not _is_added_in_run(wrapper))
        note(value if _is(value, FunctionType | type) else type(value))
        return _describe(value, partial(describe, depth=depth + 1))

    try:
        return hashlib.blake2b(repr(describe(value, 0)).encode(errors="replace"), digest_size=8).hexdigest()
    except Exception:  # of an unusual object, which the run may never use
        return ""


def _is_added_in_run(wrapper: Any) -> bool:
    """Return whether a function is one of those that training wraps around methods of datasets and optimizers."""
    return str(getattr(wrapper, "__globals__", {}).get("__name__")).startswith(("rolecall.learn.", "torch.optim."))


def _describe(value: Any, inner: Callable[[Any], Any]) -> Any:
    kind = type(value)
    if kind in (type(None), bool, int, float):
        return value
    if kind is str or _is(value, PurePath):
        text = str(value)
        return "a path" if text.startswith(os.sep) else (len(text), text[: 10 * _SAMPLE])  # it differs in a container
    if kind is bytes:
        return len(value), value[: 10 * _SAMPLE]
    if _is(value, type | Enum):
        return value.name if _is(value, Enum) else value.__qualname__
    if kind is FunctionType:  # not its bytecode, which pytest rewrites and releases of Python change
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        held = [inner(each) for each in (value.__defaults__, value.__kwdefaults__, *cells)]
        return (value.__code__.co_firstlineno, held) if own_file(str(value.__module__)) else value.__qualname__
    if _is(value, _DICTS | set | frozenset):
        return len(value), [inner(item) for item in _sample_items(value)]
    if (parts := _list_parts(value)) is not None:
        return len(parts), [inner(part) for part in parts[:_SAMPLE]]
    return "missing" if value is _MISSING else _sample_array(value) or kind.__qualname__


def _sample_items(value: Any) -> list[Any]:
    """Return some items of a dict or a set, whatever their order: that of a set differs between processes."""
    if len(value) > 100 * _SAMPLE or not all(type(key) in (str, int) for key in value):
        return list(islice(value.items(), _SAMPLE)) if _is(value, _DICTS) else []
    keys = sorted(value, key=repr)[:_SAMPLE]
    return [(key, value[key]) for key in keys] if _is(value, _DICTS) else keys


def _list_parts(value: Any) -> Sequence[Any] | None:
    """Return what a sequence, a wrapper, a module of torch or a record with slots consists of."""
    kind, torch = type(value), sys.modules.get("torch")
    if _is(value, list | tuple):
        return cast("Sequence[Any]", value)
    if torch is not None and _is(value, torch.nn.Module):
        return list(islice(value.parameters(), 10))
    for wrapper, attributes in _WRAPPERS:
        if _is(value, wrapper):
            return [getattr(value, name) for name in attributes]
    fields = getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", None)
    return [getattr(value, name) for name in fields] if fields and not kind.__dictoffset__ else None


def _sample_array(value: Any) -> tuple[Any, ...] | None:
    """Return the shape and some values of an array or a tensor, without copying a view."""
    torch, numpy = sys.modules.get("torch"), sys.modules.get("numpy")
    if torch is not None and _is(value, torch.Tensor):
        at = torch.arange(0, value.numel(), value.numel() // _SAMPLE + 1, device=value.device)
        return tuple(value.shape), value.detach().take(at).tolist()
    if numpy is not None and _is(value, numpy.ndarray | numpy.generic) and not value.dtype.hasobject:
        return value.shape, numpy.asarray(value).flat[:: value.size // _SAMPLE + 1].tobytes()[: 16 * _SAMPLE]
    return None
