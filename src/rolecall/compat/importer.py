"""An import hook that serves old module paths, and adds their aliases to today's modules."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from rolecall.compat.members import resolve
from rolecall.compat.star_imports import StarNames, quiet
from rolecall.compat.table import MEMBERS, MODULES_WITHOUT_ALL, MOVED_MODULES, NAMES, REMOVED_PACKAGES, STAR_MODULES
from rolecall.core.deprecation import warn_deprecated

_ALIASED = {*NAMES, *MEMBERS, *REMOVED_PACKAGES, *STAR_MODULES, *MODULES_WITHOUT_ALL, *MOVED_MODULES}


def install() -> None:
    """Add the aliases of the modules that are imported already, and those of the others as they are imported."""
    if _Finder in sys.meta_path:
        return
    sys.meta_path.insert(0, _Finder)
    for name in _ALIASED & sys.modules.keys():
        _add_aliases(sys.modules[name])


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _ALIASED:
            return None
        for finder in sys.meta_path:
            spec = None if finder is _Finder else finder.find_spec(name, path, target)
            # Without a loader it is a directory that only has the bytecode of an earlier installation.
            if spec is not None and spec.loader is not None:
                spec.loader = _AliasingLoader(spec.loader)  # type: ignore[assignment]
                return spec
        if name in MEMBERS:
            return None
        return ModuleSpec(name, _RemovedModuleLoader(), is_package=name in REMOVED_PACKAGES)  # type: ignore[arg-type]


class _AliasingLoader:
    """Runs a module with its own loader, then adds its aliases."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _add_aliases(module)


class _RemovedModuleLoader:
    """Makes a module that has nothing but aliases."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: Any) -> None:
        module.__all__ = tuple(NAMES.get(module.__name__, ()))
        _add_aliases(module)
        package, _, name = module.__name__.rpartition(".")
        if name in getattr(sys.modules[package], "__all__", ()):
            sys.modules[package].__class__ = _PackageKeepingExports


class _PackageKeepingExports(ModuleType):
    """Keeps the function `rolecall.learn.partition` when Python binds the old module of that name to its package."""

    def __setattr__(self, name: str, value: Any) -> None:
        if not isinstance(getattr(value, "__loader__", None), _RemovedModuleLoader) or name not in vars(self):
            super().__setattr__(name, value)


def _add_aliases(module: ModuleType) -> None:
    for member in MEMBERS.get(module.__name__, ()):
        member.add_to(module)
    names = NAMES.get(module.__name__, {})
    submodules = STAR_MODULES.get(module.__name__, "").split()
    binds_all = module.__name__ in MODULES_WITHOUT_ALL
    if (names or submodules or binds_all) and not isinstance(module.__loader__, _RemovedModuleLoader):
        vars(module)["__all__"] = StarNames.of(module, names, submodules, binds_all)
    successors = MOVED_MODULES.get(module.__name__, ())
    if not names and not successors:
        return
    fallback = vars(module).get("__getattr__")

    def get_alias(name: str) -> Any:
        if name in names:
            target, replacement = names[name]
            if (module.__name__, name) in quiet:
                quiet.discard((module.__name__, name))
            else:
                warn_deprecated(f"{module.__name__}.{name}", f"use {replacement.replace(':', '.')}")
            return resolve(target)
        for successor in () if name.startswith("__") else successors:
            found = vars(importlib.import_module(successor)).get(name)
            if found is not None and not isinstance(found, ModuleType):
                warn_deprecated(f"{module.__name__}.{name}", f"use {successor}.{name}")
                return found
        if fallback is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return fallback(name)

    vars(module)["__getattr__"] = get_alias
