"""Deprecation warnings that point at the user's line."""

from __future__ import annotations

import importlib
import sys
import threading
import warnings
from types import FrameType
from typing import Any, Final

_LIBRARIES: Final = frozenset({"rolecall", "anyio", "click", "typer", "uvloop"})


def warn_deprecated(old: str, advice: str) -> None:
    """Warn that `old` is deprecated; `advice` names the replacement, as in "use `overrides`"."""
    here = sys._getframe(1)
    # An application is loaded in a worker thread, while the line that started the run waits in the main thread.
    frame = _user_frame(here) or _user_frame(sys._current_frames().get(threading.main_thread().ident or 0)) or here
    warnings.warn_explicit(
        f"{old} is deprecated: {advice}",
        DeprecationWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        module=frame.f_globals.get("__name__", "<unknown>"),
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


def load_adapter(path: str) -> Any:
    """Return the function `module:name` of `rolecall.compat` that implements a deprecated behavior."""
    module, _, name = path.partition(":")
    return getattr(importlib.import_module(f"rolecall.compat.{module}"), name)


def _user_frame(frame: FrameType | None) -> FrameType | None:
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _LIBRARIES and package not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return frame
