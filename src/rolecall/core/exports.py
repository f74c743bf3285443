"""The public API: which modules belong to it, exports that load on first use, and the public path of an object."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

PUBLIC_MODULES: Final = (
    "rolecall",
    "rolecall.architectures",
    "rolecall.architectures.base",
    "rolecall.architectures.hermes",
    "rolecall.cli",
    "rolecall.comparing",
    "rolecall.config",
    "rolecall.control",
    "rolecall.engines.placement",
    "rolecall.errors",
    "rolecall.learn",
    "rolecall.learn.codecs",
    "rolecall.learn.models",
    "rolecall.learn.privacy",
    "rolecall.learn.sharing",
    "rolecall.sim",
    "rolecall.testing",
    "rolecall.types",
    "rolecall.wire",
)
"""The modules whose `__all__` is public, as is that of each architecture, such as `rolecall.architectures.fedavg`."""


def lazy_exports(package: str, names: Mapping[str, Sequence[str]]) -> Callable[[str], Any]:
    """Return a `__getattr__` for a package that imports each of `names`, listed by module, on first use.

    Importing any module runs the `__init__` of its package, so eager exports would slow down every command.
    """
    modules = {name: module for module, exported in names.items() for name in exported}

    def load(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = getattr(importlib.import_module(modules[name]), name)
        setattr(sys.modules[package], name, value)
        return value

    return load


def public_path(path: str) -> str:
    """Return the shortest public `module:name` for an internal one; any other text is returned unchanged.

    `rolecall.learn.data.loading:shard` becomes `rolecall.learn:shard`. Files that store the public path keep loading
    when internal modules move.
    """
    module, _, qualname = path.partition(":")
    name = qualname.partition(".")[0]
    if module in PUBLIC_MODULES or module not in sys.modules:
        return path
    value = vars(sys.modules[module]).get(name)
    if value is None:
        return path
    for public in PUBLIC_MODULES:
        if module.startswith(f"{public}."):
            package = sys.modules[public]
            if name in package.__all__ and getattr(package, name) is value:
                return f"{public}:{qualname}"
    return path
