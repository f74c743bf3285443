"""Every use of the standard library's private parts, except those of the simulator's own event loop (`sim/loop`)."""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import logging
import random
import subprocess
import sys
import threading
import types
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

# -------------------------------------------------------------------------------------------------------------- typing


def is_runtime_protocol(cls: object) -> bool:
    """Return whether a protocol is marked `@runtime_checkable`."""
    return bool(getattr(cls, "_is_runtime_protocol", False))


# ------------------------------------------------------------------------------------------------------------- imports


def is_imported(name: str) -> bool:
    """Return whether the import of a module has finished, without waiting for a thread that is importing it."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    return spec is not None and not getattr(spec, "_initializing", False)


def resolve_lazy(value: Any) -> Any:
    """Return what a `lazy import` of Python 3.15 stands for, as read from a namespace; any other value as it is."""
    if type(value) is getattr(types, "LazyImportType", None):
        with suppress(Exception):  # the code that uses it reports that
            return value.resolve()
    return value


# -------------------------------------------------------------------------------------------------------------- random

_SHARED: Any = getattr(random, "_inst", None)
_TWISTER_BYTES = random.Random.__mro__[1].__basicsize__ - object.__basicsize__
_TWISTER = None
if sys.implementation.name == "cpython" and _SHARED is not None and _TWISTER_BYTES > 4 * 624:
    _TWISTER = (ctypes.c_char * _TWISTER_BYTES).from_address(id(_SHARED) + object.__basicsize__)


def mark_random_state() -> object:
    """Return a value that changes with `random.getstate()`, in a thirtieth of its time: the object's own memory."""
    return random.getstate() if _TWISTER is None else (_TWISTER.raw, _SHARED.gauss_next)


# ------------------------------------------------------------------------------------------------------------- asyncio


def get_awaited_future(task: Any) -> Any:
    """Return the future that a task waits for, or None; raise `AttributeError` in an unknown release."""
    return task._fut_waiter


def get_gathered(future: Any) -> Sequence[Any]:
    """Return the futures that a future of `asyncio.gather` waits for; none for any other future."""
    return getattr(future, "_children", ())


def is_shield(future: Any) -> bool:
    """Return whether a future is one that `asyncio.shield` has returned."""
    callbacks = getattr(future, "_callbacks", None) or ()
    return any(getattr(callback, "__qualname__", "").startswith("shield.") for callback, _ in callbacks)


def count_callbacks(future: Any) -> int:
    """Return the number of a future's callbacks; raise `AttributeError` in an unknown release."""
    return len(future._callbacks or ())


def list_missing_loop_parts() -> list[str]:
    """Return the private parts of asyncio that the simulator's event loop needs, and this Python lacks."""
    needed = {
        asyncio.BaseEventLoop: ("_check_closed", "_run_once", "_timer_handle_cancelled", "_write_to_self"),
        asyncio.TimerHandle: ("_callback", "_cancelled", "_context", "_run", "_scheduled"),
    }
    return [f"{cls.__name__}.{name}" for cls, names in needed.items() for name in names if not hasattr(cls, name)]


# ----------------------------------------------------------------------------------------------------------- processes


def list_interpreter_flags() -> list[str]:
    """Return the command-line flags that start another interpreter with the settings of this one."""
    flags: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return flags


def forget_exit_handlers() -> None:
    """Drop the exit handlers that a forked process has inherited, except those of the standard library."""
    atexit._clear()
    atexit.register(logging.shutdown)
    if "multiprocessing.util" in sys.modules:
        atexit.register(sys.modules["multiprocessing.util"]._exit_function)
    finalize: Any = weakref.finalize
    for finalizer in list(finalize._registry):
        finalizer.atexit = False
    atexit.register(finalize._exitfunc)
    finalize._registered_with_atexit = True


def list_exit_steps() -> list[Callable[[], object]]:
    """Return the steps with which Python ends a process: wait for threads, then call the exit handlers."""
    return [threading._shutdown, atexit._run_exitfuncs]  # type: ignore[attr-defined]
