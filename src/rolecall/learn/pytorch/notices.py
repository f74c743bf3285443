"""Warnings about a module or its data, which all clients of a process would repeat in each round."""

from __future__ import annotations

import logging
from functools import lru_cache

logger = logging.getLogger(__name__)


@lru_cache(maxsize=256)
def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it already."""
    logger.warning("%s", message)
