"""The object tables in snapshots, and the classes and functions that they may name.

Restoring a snapshot creates objects of the classes that it names, and a snapshot may come from a file. So a name is
looked up only in modules that are already imported, and is accepted only if it is the user's own or a known data type.
"""

from __future__ import annotations

import enum
import importlib
import random
import sys
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any, Final

import msgspec
import numpy as np

from rolecall.core.files import name_module, script_name
from rolecall.core.groups import Group
from rolecall.core.ids import RoleId
from rolecall.core.role import Role
from rolecall.core.tensors import Tensors
from rolecall.core.tracebacks import is_users
from rolecall.wire.serialization.extensions import is_torch
from rolecall.wire.serialization.inspection import fingerprint
from rolecall.wire.serialization.objects import HARMLESS, NotPortable, ObjectPacker, describe_object, name_in_torch

PART: Final = "@part:"
"""The prefix of the name of an object that the restored role has built by itself."""
LOCAL: Final = "@local:"
"""The prefix of the name of an object that cannot leave this process."""
_LIVE_MODULES: Final = ("rolecall.runtime.", "asyncio.", "anyio.", "threading.", "logging.")
_MUTABLE: Final = ("list", "dict", "set", "array", "tensor", "gradient", "object", "called")


class SnapshotPacker(ObjectPacker):
    """The table of one value; `parts` are the paths, by id, of the objects that it only refers to."""

    def __init__(self, value: Any, parts: Mapping[int, str], local: list[Any] | None = None) -> None:
        super().__init__()
        self._parts = parts
        self.local = [] if local is None else local
        """The objects that cannot leave this process."""
        self.problems: list[NotPortable] = []
        """Why they cannot."""
        self.named: dict[str, Any] = {}
        """The classes and functions in the table, except for those that every node accepts."""
        self.used_parts: set[str] = set()
        try:
            self.reference(value, inline=False)
        except RecursionError:
            problem = NotPortable(f"{describe_object(value)} is nested too deeply")
            self.table, self.seen = [["name", self._keep_local(value, problem)]], {}

    def compute_digest(self) -> bytes:
        """Return a checksum that changes when the value does."""
        return fingerprint([self.table, [id(each) for each in self.local]])

    def list_mutable(self) -> set[int]:
        """Return the ids of the objects in the table that can be changed."""
        return {key for key, (index, _) in self.seen.items() if self.table[index][0] in _MUTABLE}

    def entry_of(self, value: Any) -> list[Any]:
        if id(value) in self._parts:
            self.used_parts.add(self._parts[id(value)])
            return ["name", PART + self._parts[id(value)]]
        try:
            if isinstance(value, Role | Group) or f"{type(value).__module__}.".startswith(_LIVE_MODULES):
                raise NotPortable(f"{describe_object(value)} belongs to this process")
            entry = super().entry_of(value)
        except NotPortable as problem:
            return ["name", self._keep_local(value, problem)]
        if is_torch(value) and not value.is_cpu:
            entry = [*entry[:5], entry[5] if len(entry) > 5 else {}, str(value.device)]
        if is_torch(value) and value.is_leaf and value.grad is not None:
            return ["gradient", entry, self.reference(value.grad.to_dense())]
        return entry

    def reduce(self, value: Any) -> Any:
        if isinstance(value, np.random.Generator):  # numpy rebuilds these three with functions
            return type(value), (value.bit_generator,)
        if isinstance(value, np.random.BitGenerator):
            return type(value), (), value.state
        if isinstance(value, np.random.RandomState):
            return type(value), (), value.get_state(legacy=False)
        return super().reduce(value)

    def name_of(self, value: Any) -> str:
        module, qualname = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
        name = f"{name_module(str(module))}:{qualname}"
        if _look_up(name) != value:
            name = name_in_torch(value) or ""
        if not name:
            hint = "Define it at the top level of a module"
            return self._keep_local(value, NotPortable(f"{describe_object(value)} cannot be imported by name", hint))
        if name not in HARMLESS and not _is_data_type(value):
            self.named[name] = value
        return name

    def _keep_local(self, value: Any, problem: NotPortable) -> str:
        self.problems.append(NotPortable(str(problem), problem.hint))  # its traceback would keep elements in memory
        self.local.append(value)
        return f"{LOCAL}{len(self.local) - 1}"


def is_plain(value: Any) -> bool:
    """Return whether a value is a tree of lists, dicts, numbers and arrays, which messages carry without loss."""
    seen, todo = set[int](), [value]
    while todo:
        item = todo.pop()
        if item is None or type(item) in (bool, int, float, str, bytes, Tensors):
            continue
        if id(item) in seen:
            return False
        seen.add(id(item))
        if type(item) in (list, dict):
            todo += [*item, *item.values()] if type(item) is dict else item
        elif type(item) is not np.ndarray and not (is_torch(item) and not item.requires_grad):
            return False
    return True


def find_trusted(name: str, role_class: type[Role]) -> Any:
    """Return the class or function of a name in a snapshot; raise `ValueError` if it is unknown or not accepted."""
    package = name.partition(":")[0].partition(".")[0]
    if package in ("torch", "numpy"):
        importlib.import_module("torch" if package == "torch" else "numpy.random")
    found = _look_up(name)
    if found is None:
        raise ValueError(f"it needs {name}, which is not imported. Import it in the module of the role")
    if not is_trusted(found, role_class):
        raise ValueError(f"it names {name}, which is neither your own code nor a known data type")
    return found


def is_trusted(value: Any, role_class: type[Role]) -> bool:
    """Return whether a snapshot of a role may name a class or function."""
    if _is_data_type(value):
        return True
    module = getattr(value, "__module__", None)
    if not isinstance(module, str) or not isinstance(getattr(value, "__qualname__", None), str):
        return False
    package = module.partition(".")[0]
    if package == "rolecall":
        return isinstance(value, type) and (is_dataclass(value) or issubclass(value, msgspec.Struct | enum.Enum))
    if package in {base.__module__.partition(".")[0] for base in role_class.__mro__ if issubclass(base, Role)}:
        return True
    file = getattr(sys.modules.get(module), "__file__", None)
    return module == "__main__" or (file is not None and is_users(file))


def _is_data_type(value: Any) -> bool:
    """Return whether it is one of the random generators, or of torch's layers, optimizers and schedulers."""
    if value is RoleId or value is random.Random or value is np.random.Generator or value is np.random.RandomState:
        return True
    module = str(getattr(value, "__module__", ""))
    if isinstance(value, type) and module.startswith("numpy.random."):
        return issubclass(value, np.random.BitGenerator)
    if "torch" not in (module.partition(".")[0], type(value).__module__):
        return False
    torch = importlib.import_module("torch")  # waits if another thread is still importing it
    if isinstance(value, torch.dtype) or any(value is kind for kind in (torch.Generator, torch.device, torch.Size)):
        return True
    if isinstance(value, type):
        bases = torch.nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler
        return module.startswith(("torch.nn.", "torch.optim.")) and issubclass(value, bases)
    activations = torch.relu, torch.tanh, torch.sigmoid, torch.nn.functional.gelu
    return module == "torch.nn.functional" or any(value is function for function in activations)


def _look_up(name: str) -> Any:
    """Return the object of a name `module:QualName` without importing anything, or None."""
    module, _, qualname = name.partition(":")
    first, *rest = qualname.split(".")
    for candidate in ("__main__", module) if module == script_name() else (module,):
        found = getattr(sys.modules.get(candidate), "__dict__", {}).get(first)
        for part in rest:
            found = getattr(found, part, None) if isinstance(found, type) else None
        if found is not None:
            return found
    return None
