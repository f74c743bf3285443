"""Warnings about a module or its data, which all clients of a process would repeat in each round."""

from __future__ import annotations

import logging
import threading
from functools import lru_cache

logger = logging.getLogger(__name__)
_lock = threading.Lock()


def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it already."""
    with _lock:  # two training threads could both miss the cache
        _warn(message)


def forget_warnings() -> None:
    """Let each warning be logged once more."""
    _warn.cache_clear()


@lru_cache(maxsize=256)
def _warn(message: str) -> None:
    logger.warning("%s", message)
