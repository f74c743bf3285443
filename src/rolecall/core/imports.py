"""Import optional packages, and tell one that is missing from one that is broken."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager

from rolecall.core.errors import MissingDependency, summary_of


@contextmanager
def require_package(package: str, *, needed_for: str, extra: str) -> Iterator[None]:
    """Guard the import statements of an optional package.

    Raises:
        MissingDependency: the package is not installed, or it does not load; the message says which, and why.
    """
    try:
        yield
    except Exception as cause:  # a mismatch of versions may raise anything
        if importlib.util.find_spec(package) is None:
            raise MissingDependency(package, needed_for=needed_for, extra=extra) from None
        message = (
            f"{needed_for} needs {package}, which is installed but does not load ({summary_of(cause)}). "
            "Reinstall or upgrade it; `pip check` lists versions that conflict."
        )
        raise MissingDependency.rebuilt(message, {"what": package, "extra": extra}) from cause
