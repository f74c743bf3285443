"""Warnings that are not always logged: those that roles would repeat, and those that are false in a comparison."""

from __future__ import annotations

import logging
import threading
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

logger = logging.getLogger(__name__)
_REMEMBERED: Final = 256
_lock = threading.Lock()
_logged: dict[str, None] = {}
_is_compared: Final = ContextVar("is_compared", default=False)


def warn_once(message: str, key: str | None = None) -> None:
    """Log a warning, unless this process has logged it already, or another one with the same `key`.

    When `rc.run` ends, each can be logged again.
    """
    with _lock:  # two training threads could both find it missing
        is_new = _logged.pop(key or message, True)
        _logged[key or message] = None
        if len(_logged) > _REMEMBERED:
            del _logged[next(iter(_logged))]
    if is_new:
        logger.warning("%s", message)


def forget_warnings() -> None:
    """Let each warning be logged once more."""
    with _lock:
        _logged.clear()


@contextmanager
def building_for_comparison() -> Generator[None]:
    """Mark the applications that are built within the block as contenders of a comparison."""
    token = _is_compared.set(True)
    try:
        yield
    finally:
        _is_compared.reset(token)


def warn_unless_compared(source: logging.Logger, text: str, *args: object) -> None:
    """Log a warning about an application's tests or hardware, unless a comparison provides these for all contenders."""
    if not _is_compared.get():
        source.warning(text, *args)
