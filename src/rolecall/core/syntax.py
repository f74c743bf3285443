"""Parses Python source in any thread."""

from __future__ import annotations

import ast
import threading
from contextlib import suppress
from typing import Any, Final, Literal

_RETRIES: Final = 4
_PARSING: Final = threading.RLock()


def parse_source(source: str | bytes, mode: Literal["exec", "eval"] = "exec") -> Any:
    """Return the tree of `ast.parse`.

    Before Python 3.11.8, all calls of that share one depth counter, and overlapping ones raise `SystemError`. Our own
    calls take turns; those of other code, such as `inspect` and `traceback`, can still interfere and cause a retry.
    """
    with _PARSING:
        for _ in range(_RETRIES):
            with suppress(SystemError):
                return ast.parse(source, mode=mode)
        return ast.parse(source, mode=mode)
