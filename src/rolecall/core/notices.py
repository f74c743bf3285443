"""Warnings that all roles of a process would otherwise repeat in each round."""

from __future__ import annotations

import logging
import threading
from typing import Final

logger = logging.getLogger(__name__)
_REMEMBERED: Final = 256
_lock = threading.Lock()
_logged: dict[str, None] = {}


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
