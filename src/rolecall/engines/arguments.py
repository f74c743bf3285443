"""Checks the arguments of `rc.run` before anything starts, and adapts a stop event of another thread."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from numbers import Integral, Real
from typing import Any, Final, Protocol

import anyio

from rolecall.app.resolution import Deployment
from rolecall.app.spec import App
from rolecall.core.errors import ConfigError
from rolecall.core.records import Observer

POLL_S: Final = 0.05
"""How often an event of another thread or process is looked at."""


class StopEvent(Protocol):
    """An event of anyio, asyncio, threading or multiprocessing."""

    def is_set(self) -> bool: ...

    def set(self) -> None: ...


def _is_path(value: Any) -> bool:
    return isinstance(value, str | os.PathLike)


def _is_text(value: Any) -> bool:
    return isinstance(value, str)


def _is_function(value: Any) -> bool:
    """Return whether a call does the work; a coroutine would never be awaited."""
    return callable(value) and not any(map(inspect.iscoroutinefunction, (value, type(value).__call__)))


def _is_number(kind: type) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, kind) and not isinstance(value, bool)


def _is_event(value: Any) -> bool:
    return not isinstance(value, type) and all(hasattr(value, name) for name in ("is_set", "set", "wait"))


_EXPECTED: Final[dict[str, tuple[Callable[[Any], bool], str]]] = {
    "app": (
        lambda value: isinstance(value, App | Deployment) or _is_path(value),
        "an `rc.App`, such as `fedavg.app(...)` returns, or the path of its file",
    ),
    "engine": (_is_text, 'the name of an engine, such as "local"'),
    "overrides": (_is_text, 'a list of texts, such as ["rounds=3"]'),
    "observers": (_is_function, "a list of functions that take a record and are not `async`"),
    "verify_messages": (lambda value: value in (True, False), "True or False"),
    "heartbeat_timeout_s": (_is_number(Real), "a number of seconds"),
    "stop": (_is_event, "an `Event` of threading, multiprocessing, asyncio or anyio"),
    "states": (_is_text, 'a list of patterns, such as ["client*/trainer"]'),
    "on_control": (_is_function, "a function that takes the control handle and is not `async`"),
    "checkpoints": (_is_path, "the path of a directory"),
    "checkpoint_every": (_is_number(Integral), "a whole number of rounds"),
    "resume": (_is_path, '"last", "best", "failed" or a path'),
    "tensorboard": (_is_path, "the path of a directory"),
    "mlflow": (_is_path, 'an address, such as "sqlite:///mlflow.db"'),
    "wandb": (_is_text, "the name of a project"),
    "monitor": (lambda value: _is_path(value) or _is_function(value), "a path, or a function that is not `async`"),
    "min_nodes": (lambda value: _is_number(Integral)(value) and value >= 1, "a whole number of nodes, 1 or more"),
    "wait_for_nodes_s": (lambda value: _is_number(Real)(value) and value >= 0, "a number of seconds, 0 or more"),
    "run_dir": (_is_path, "the path of a directory"),
    "trace": (_is_path, "the path of a directory"),
}


def check_arguments(**given: Any) -> None:
    """Raise `ConfigError` for an argument of the wrong kind; None stands for the default."""
    for name, value in given.items():
        if (value is not None or name in ("app", "engine")) and not _EXPECTED[name][0](value):
            raise _wrong(name, value)


def check_list(name: str, value: Any) -> list[Any]:
    """Return an argument that is one item or several as a list; raise `ConfigError` if it has other items."""
    fits = _EXPECTED[name][0]
    if fits(value):
        return [value]
    if not isinstance(value, Iterable) or isinstance(value, Mapping):
        raise _wrong(name, value)
    items = list(value)
    for item in items:
        if not fits(item):
            raise _wrong(name, item)
    return items


def _wrong(name: str, value: Any) -> ConfigError:
    return ConfigError(name, f"found {value!r:.80}, expected {_EXPECTED[name][1]}")


@contextmanager
def follow_stop(given: Any, observers: list[Observer]) -> Iterator[anyio.Event]:
    """Yield an event that can be awaited, and is set when the given one is.

    An event of threading or multiprocessing is polled, and also read after the `observers`, which may have set it.
    """
    if given is None or inspect.iscoroutinefunction(given.wait):
        yield given or anyio.Event()
        return
    stop, loop = anyio.Event(), asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def look(_record: object = None) -> None:
        if given.is_set():
            stop.set()

    def poll() -> None:
        nonlocal timer
        look()
        timer = loop.call_later(POLL_S, poll)

    look()
    timer = loop.call_later(POLL_S, poll)
    if observers:
        observers.append(look)
    try:
        yield stop
    finally:
        timer.cancel()
