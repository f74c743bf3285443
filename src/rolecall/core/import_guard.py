"""The check of each import by name, in a process that runs the applications of others.

A node checks the names that it sees in an application before it deploys. This guard also covers the names that reach
an import in another way, such as in the text of an argument.
"""

from __future__ import annotations

from collections.abc import Callable

_guard: Callable[[str], None] | None = None


def set_import_guard(guard: Callable[[str], None] | None) -> None:
    """Set the function that `check_import` calls in this process."""
    global _guard
    _guard = guard


def check_import(name: str) -> None:
    """Raise `ConfigError` if applications may not use `module:QualName` here. Call it before importing the module."""
    if _guard is not None:
        _guard(name)
