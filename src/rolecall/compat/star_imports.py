"""Deprecated names for `from rolecall import *`, without making them members of `__all__`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable
from types import ModuleType
from typing import Any, Self

quiet: set[tuple[str, str]] = set()
"""The module and name that a star import is about to read. It does not warn: the program may never use the name."""


class StarNames(tuple[str, ...]):
    """An `__all__` with more names past its end: a star import reads by index until `IndexError`, others iterate."""

    module: ModuleType
    extra: list[str]
    deprecated: frozenset[str]
    submodules: frozenset[str]

    @classmethod
    def of(cls, module: ModuleType, deprecated: Iterable[str], submodules: Iterable[str], binds_all: bool) -> Self:
        """Return the `__all__` of a module; for one that has none, the classes and functions that it defines."""
        visible = {name: value for name, value in vars(module).items() if not name.startswith("_")}
        declared = vars(module).get("__all__")
        own = [name for name, value in visible.items() if getattr(value, "__module__", None) == module.__name__]
        names = cls(own if declared is None else declared)
        names.module = module
        names.submodules = frozenset(submodules)
        names.deprecated = names.submodules.union(deprecated)
        names.extra = [*(visible if declared is None or binds_all else ()), *sorted(names.deprecated)]
        return names

    def __getitem__(self, index: Any) -> Any:
        if not isinstance(index, int) or index < len(self):
            return super().__getitem__(index)
        name = self.extra[index - len(self)]
        if name not in self.deprecated:
            return name
        if name in sys._getframe(1).f_globals:  # a program of the second release has its own `Node` or `Status`
            return self[0]
        if name in self.submodules:
            importlib.import_module(f"{self.module.__name__}.{name}")
        elif name not in vars(self.module):
            quiet.add((self.module.__name__, name))
        return name

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (tuple(self),)
