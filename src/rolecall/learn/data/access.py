"""What the packaged readers may open at a site, and what their errors may say there."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rolecall.core.context import HERE
from rolecall.core.disclosure import disclose
from rolecall.core.errors import DataError, RolecallError
from rolecall.core.site_policy import get_site_policy

__all__ = ("data_path",)


def data_path(name: str | os.PathLike[str], default: str | os.PathLike[str] | None = None) -> Path:
    """Return the path that `rolecall node --data NAME=PATH` has given a name; `NAME/a/b` is a path inside it.

    Without `--data`, return `default`, or else the name itself as a path.

    Raises:
        DataError: the node has no data of this name, or the path leads outside them.
    """
    named = get_site_policy().data
    if not named:
        return Path(name if default is None else default).expanduser()
    path = Path(name)
    if path.parts and path.parts[0] in named:
        path = Path(named[path.parts[0]], *path.parts[1:])
    elif not path.is_absolute():
        hint = f"Ask for {', '.join(map(repr, named))}, or start the node with --data NAME=PATH for it"
        raise disclose(DataError(name, "the node has no data of this name", hint))
    require_allowed(path)
    return path


def require_allowed(path: Path) -> None:
    """Raise `DataError` if the node has `--data`, and a path or its target is outside them.

    The error is the same whether or not the path exists, and does not repeat it: a pattern may have found it.
    """
    if not (roots := get_site_policy().data.values()):
        return
    if any(path.is_relative_to(root) and ".." not in path.relative_to(root).parts for root in roots):
        target = Path(os.path.realpath(path))
        if any(target.is_relative_to(os.path.realpath(root)) for root in roots):
            return
    hint = "Ask for data by name, without '..'. The target of a symbolic link needs a --data of its own"
    raise disclose(DataError("--data", "a path leads outside the data that the node offers", hint))


def hides_values() -> bool:
    """Return whether this code runs on a node, whose errors and warnings are sent to the conductor."""
    return HERE.get() is not None or get_site_policy().is_site


def reveal(text: object, otherwise: str = "") -> str:
    """Return a part of a message that shows the content of a file; on a node, return `otherwise`."""
    return otherwise if hides_values() else str(text)


def quote(value: object, otherwise: str = "the value") -> str:
    """Return a value of a file for a message; on a node, return `otherwise`."""
    return reveal(repr(value[:60] if isinstance(value, str) else value), otherwise)


@contextmanager
def hiding_causes(reader: str) -> Iterator[None]:
    """On a node, drop the text of other libraries' errors, which may quote what they could not parse."""
    try:
        yield
    except Exception as error:
        if not hides_values() or isinstance(error, MemoryError):
            raise
        if isinstance(error, RolecallError):
            error.__cause__ = error.__context__ = None
            raise
        hint = "Read them at the site, outside a run, to see the whole error"
        raise DataError(reader, f"the data cannot be read ({type(error).__name__})", hint) from None
