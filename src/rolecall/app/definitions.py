"""Finds what differs between the user's modules in this process and in a worker, which imports them again.

Classes and functions are sent by name. So a worker misses what `main()` has assigned to a global or a class, and draws
again what a module draws when it is imported. The conductor lists what the application's code reads, with a hash of
each value, and the worker looks the same paths up.
"""

from __future__ import annotations

import dis
import hashlib
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from rolecall.app.importing import own_file, references
from rolecall.core.channels import Channel
from rolecall.core.files import script_name
from rolecall.core.notices import warn_once

_TORCH_SETTINGS: Final = {
    "torch:set_default_dtype": ("get_default_dtype", "torch.float32"),
    "torch:set_float32_matmul_precision": ("get_float32_matmul_precision", "highest"),
    "torch:use_deterministic_algorithms": ("are_deterministic_algorithms_enabled", "False"),
}
"""The function that reads each, and its default."""
_SAMPLE: Final = 1_000
"""How many items of a container, or values of an array, count."""
_DEPTH: Final = 4
_PATHS_LIMIT: Final = 2_000
_MISSING: Final = object()
_first_use: Final[dict[Path, tuple[object, int]]] = {}


def hash_definitions(tree: dict[str, Any]) -> dict[str, str]:
    """Return a hash for each value that the user's code in an application reads, by a path such as `train:args.lr`."""
    walk, names = _Walk(), dict.fromkeys(name for _, name in references(tree) if ":" in name)
    own = [name for name in names if own_file(name.partition(":")[0]) is not None]
    for name in own:
        walk.read(name, _look_up(name))
    for path, (_, default) in _TORCH_SETTINGS.items() if "torch" in sys.modules else ():
        if (value := _look_up(path)) != default:
            walk.read(path, value)
    hashes = walk.finish()
    for module in sorted({path.partition(":")[0] for path in hashes}):
        _warn_if_edited(module)
    return hashes


def list_differences(expected: Mapping[str, str]) -> list[str]:
    """Return the paths whose values have another hash in this process, in the modules that it has imported."""
    values = {path: _look_up(path) for path in expected if _find_module(path.partition(":")[0]) is not None}
    caches = {path for path, value in values.items() if type(value) in (dict, list, set) and not value}
    return [path for path, value in values.items() if path not in caches and _hash(value) != expected[path]]


def _warn_if_edited(name: str) -> None:
    """Warn if the file of a module has changed since a run of this process first used the module."""
    with suppress(OSError):
        if (file := own_file(name)) is not None:
            spec, changed_ns = getattr(_find_module(name), "__spec__", None), file.stat().st_mtime_ns
            if file not in _first_use or _first_use[file][0] is not spec:  # a reload makes a new one
                _first_use[file] = spec, changed_ns
            elif _first_use[file][1] != changed_ns:
                warn_once(
                    f"{file.name} has changed since this process imported it, and workers import the new version."
                )


def _find_module(name: str) -> ModuleType | None:
    return sys.modules.get("__main__" if name == script_name() else name)


def _look_up(path: str) -> Any:
    """Return the value at a path, without running a property."""
    module, _, attributes = path.partition(":")
    value: Any = _find_module(module)
    if path in _TORCH_SETTINGS:
        with suppress(RuntimeError):  # the precision has been set for single backends
            return str(getattr(value, _TORCH_SETTINGS[path][0])())
    for name in attributes.split("."):
        value = _MISSING if value is _MISSING else inspect.getattr_static(value, name, _MISSING)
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
        if path in self._hashes or path in self._holders or len(self._hashes) + len(self._holders) >= _PATHS_LIMIT:
            return
        if isinstance(value, ModuleType):
            if own_file(value.__name__) is not None:
                self._holders[f"{_name_module(value.__name__)}:"] = value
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
                for name in sorted(self._named & vars(holder).keys()):
                    self.read(prefix + name, vars(holder)[name])
        last = {path: path.replace(":", ".").rpartition(".")[2] for path in self._hashes}
        return {path: found for path, found in self._hashes.items() if last[path] not in self._written}

    def _note(self, code: Any) -> None:
        if id(code) not in self._seen and own_file(str(code.__module__)) is not None:
            self._seen.add(id(code))
            self._waiting.append(code)

    def _follow_class(self, class_: type) -> None:
        for base in class_.__bases__:
            self._note(base)
        path = f"{_name_module(class_.__module__)}:{class_.__qualname__}"
        is_named = _look_up(path) is class_
        if is_named:
            self._holders[f"{path}."] = class_
        for name, value in list(vars(class_).items()):
            if is_named and (not name.startswith("_") or isinstance(value, FunctionType)):  # libraries cache in others
                self.read(f"{path}.{name}", value)
            else:
                _hash(value, self._note)

    def _follow_function(self, function: FunctionType) -> None:
        module = _name_module(str(function.__globals__.get("__name__")))
        is_own = own_file(module) is not None  # a library's decorator only takes the name of the user's function
        for before, step in pairwise(_list_instructions(function.__code__)) if is_own else ():
            if step.opname == "STORE_GLOBAL" or (step.opname == "STORE_ATTR" and not before.argrepr.endswith("self")):
                self._written.add(step.argval)
            elif step.opname in ("LOAD_ATTR", "LOAD_METHOD") and not step.argval.startswith("__"):
                self._named.add(step.argval)
            elif step.opname == "LOAD_GLOBAL" and step.argval in function.__globals__ and step.argval[:2] != "__":
                self.read(f"{module}:{step.argval}", function.__globals__[step.argval])


def _name_module(name: str) -> str:
    return (script_name() or name) if name == "__main__" else name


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


def _hash(value: Any, note: Callable[[Any], None] = lambda code: None) -> str:
    """Return a hash of a value that is equal in all processes; `note` gets the classes and functions in it."""
    left = 100 * _SAMPLE

    def describe(value: Any, depth: int) -> Any:
        nonlocal left
        left -= 1
        if depth > _DEPTH or left < 0:
            return None
        inner = partial(describe, depth=depth + 1)
        if isinstance(value, FunctionType) or inspect.isclass(value):
            note(value)
        else:
            note(type(value))
        return _describe(value, inner)

    try:
        return hashlib.blake2b(repr(describe(value, 0)).encode(errors="replace"), digest_size=8).hexdigest()
    except Exception:  # of a lazy or a broken object, which the run may never use
        return ""


def _describe(value: Any, inner: Callable[[Any], Any]) -> Any:
    kind, torch, numpy = type(value), sys.modules.get("torch"), sys.modules.get("numpy")
    if kind in (type(None), bool, int, float, bytes, str):
        return "a path" if kind is str and value.startswith(os.sep) else value  # which differs in a container
    if inspect.isclass(value):
        return value.__qualname__
    if kind is FunctionType:  # not its bytecode, which pytest rewrites and releases of Python change
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        held = [inner(each) for each in (value.__defaults__, value.__kwdefaults__, *cells)]
        return (value.__code__.co_firstlineno, held) if own_file(str(value.__module__)) else value.__qualname__
    if isinstance(value, partial):
        return [inner(part) for part in (value.func, value.args, value.keywords)]
    for wrapper, attribute in ((Channel, "handler"), (staticmethod | classmethod, "__func__"), (property, "fget")):
        if isinstance(value, wrapper):
            return inner(getattr(value, attribute))
    if isinstance(value, list | tuple):
        return len(value), [inner(item) for item in value[:_SAMPLE]]
    if isinstance(value, dict | set | frozenset):  # the order of a set differs between processes
        items = value.items() if isinstance(value, dict) else value
        is_plain = all(type(key) in (str, int) for key in islice(value, 100 * _SAMPLE))
        chosen = sorted(items, key=_first)[:_SAMPLE] if is_plain or len(value) <= _SAMPLE else []
        return len(value), sorted(repr(inner(item)) for item in chosen)
    if torch is not None and isinstance(value, torch.nn.Module):
        return [inner(tensor) for tensor in islice(value.parameters(), 10)]
    if torch is not None and isinstance(value, torch.Tensor):
        return tuple(value.shape), value.detach().reshape(-1)[:: value.numel() // _SAMPLE + 1].tolist()
    if numpy is not None and isinstance(value, numpy.ndarray | numpy.generic) and value.dtype != object:
        return value.shape, numpy.asarray(value).flat[:: value.size // _SAMPLE + 1].tolist()
    if (wrapped := inspect.getattr_static(value, "__wrapped__", None)) is not None:
        return inner(wrapped)
    return "missing" if value is _MISSING else kind.__qualname__


def _first(item: Any) -> str:
    return str(item[0] if type(item) is tuple and item else item)
