"""Tasks of a virtual loop: reproducible hashes, the order of ready steps, and worker threads that run inline.

asyncio and anyio keep tasks and cancel scopes in sets, and cancel by iterating over them. Objects hash by address,
which differs from run to run; here both hash by serial number, so that the same seed cancels in the same order.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from types import CodeType
from typing import Any, Final, Literal, NoReturn, TypeAlias, get_args

from rolecall.core.context import HERE
from rolecall.core.errors import CallerError, ConfigError, RolecallError, nearest

# ------------------------------------------------------------------------------------------------------ serial numbers


class NumberingLoop(asyncio.BaseEventLoop):
    """An event loop that gives serial numbers to its tasks and cancel scopes."""

    def __init__(self) -> None:
        super().__init__()
        self.serials: Iterator[int] = itertools.count(1)


class SerialTask(asyncio.Task[Any]):
    """A task that hashes by its serial number."""

    __slots__ = ("priority", "serial")

    def __init__(self, coro: Any, *, loop: NumberingLoop, name: str | None = None, **options: Any) -> None:
        self.serial = next(loop.serials)
        self.priority = -1.0
        super().__init__(coro, loop=loop, name=name or f"task {self.serial}", **options)

    def __hash__(self) -> int:
        return self.serial

    def __eq__(self, other: object) -> bool:
        return self is other


# -------------------------------------------------------------------------------------------------------------- order

ORDERS: Final = ("fifo", "shuffled", "adversarial")
Arrange: TypeAlias = Callable[[list[asyncio.Handle]], None]

_CHANGE_PROBABILITY: Final = 0.02
"""Probability that a task gets a new priority at a step, in the order `adversarial`."""


def arrangement(order: str, seed: int) -> Arrange | None:
    """Return the function that orders ready task steps in place; None for `fifo`, which keeps their order.

    `shuffled` draws every order with the same probability. `adversarial` gives tasks priorities that change rarely,
    so that some are always late (Burckhardt et al., "A randomized scheduler with probabilistic guarantees of finding
    bugs", 2010).
    """
    if order not in ORDERS:
        raise ConfigError("order", f"there is no order {order!r}.{nearest(order, ORDERS)}", hint=", ".join(ORDERS))
    if order == "fifo":
        return None
    rng = random.Random(f"rolecall order {seed}")
    if order == "shuffled":
        return rng.shuffle

    def priority(handle: asyncio.Handle) -> float:
        task = task_of(handle)
        if not isinstance(task, SerialTask):
            return 0.5
        if task.priority < 0 or rng.random() < _CHANGE_PROBABILITY:
            task.priority = rng.random()
        return task.priority

    return lambda steps: steps.sort(key=priority)


def task_of(handle: asyncio.Handle) -> asyncio.Task[object] | None:
    """Return the task if a handle is a task step, None for any other callback."""
    owner = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
    return owner if isinstance(owner, asyncio.Task) else None


# -------------------------------------------------------------------------------------------------------------- threads

Threads: TypeAlias = Literal["refuse", "inline"]
THREADS: Final = get_args(Threads)

_OUTSIDE: Final = (
    "/asyncio/",
    "/anyio/",
    "/rolecall/sim/",
    "/anyio_internals.py",
    "/concurrent/",
    "/threading.py",
    "<frozen",
)
_REAL: Final = "Run it on a real engine, or move it into an element that the simulation replaces"


def refuse(what: str, hint: str = _REAL) -> NoReturn:
    """Raise `NotSimulated`, naming the running task, its node, and its innermost line outside of libraries."""
    task, node = asyncio.current_task(), HERE.get()
    frame = sys._getframe(1)
    while frame.f_back is not None and any(part in frame.f_code.co_filename for part in _OUTSIDE):
        frame = frame.f_back
    name = task.get_name() if task is not None else "a callback"
    on = f" on node {node}" if node is not None else ""
    line = f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
    raise NotSimulated(what, f"{name}{on} ({line})", hint)


# --------------------------------------------------------------------------------------------------------------- errors


class Stuck(RolecallError):
    """Raised when no event can ever happen again and the run is not over; `waiting` describes the waiting tasks."""

    def __init__(self, time_s: float, waiting: Sequence[str]) -> None:
        lines = "".join(f"\n  {line}" for line in waiting) or "\n  (no task is left)"
        super().__init__(f"At {time_s:.6g} s nothing can happen any more, and the run is not over. Waiting:{lines}")
        self.time_s, self.waiting = time_s, list(waiting)


class Endless(RolecallError):
    """Raised when the steps at one instant exceed the limit, so that time would never move."""

    def __init__(self, time_s: float, steps: int, busiest: Sequence[str]) -> None:
        super().__init__(
            f"{steps:,} steps were taken at {time_s:.6g} s and time has not moved: a task is looping "
            f"without waiting. Busiest at the end: {', '.join(busiest) or 'callbacks of no task'}."
        )
        self.time_s = time_s


class NotSimulated(CallerError):
    """Raised for threads, subprocesses, sockets and signals, which do not exist in virtual time."""

    def __init__(self, what: str, task: str, hint: str) -> None:
        super().__init__(f"{task} asks for {what}, which is not available in a simulation. {hint}.")


# ------------------------------------------------------------------------------------------------------- waiting tasks

_LINES: Final = 50
_OURS: Final = ("core", "wire", "runtime", "app", "engines", "testing", "sim")
_LIBRARY: Final = ("/asyncio/", "/anyio/", "/grpclib/", *(f"/rolecall/{package}/" for package in _OURS))


def waiting_tasks(loop: asyncio.AbstractEventLoop) -> list[str]:
    """Return a line for each task that waits in the user's code, or for every task if there is none."""
    found = sorted(
        ((task, _innermost(task.get_coro())) for task in asyncio.all_tasks(loop) if not task.done()),
        key=lambda entry: getattr(entry[0], "serial", 0),
    )
    own = [entry for entry in found if not _is_library(entry[1][0])] or found
    lines = [f"{task.get_name()}: in {code.co_name} ({code.co_filename}:{line})" for task, (code, line) in own]
    more = len(lines) - _LINES
    return lines[:_LINES] + ([f"and {more} more"] if more > 0 else [])


def _innermost(coro: Any) -> tuple[CodeType, int]:
    """Return the innermost line of a waiting coroutine that is not in a library, or else the innermost line."""
    found: list[tuple[CodeType, int]] = []
    while coro is not None:
        frame = getattr(coro, "cr_frame", None) or getattr(coro, "gi_frame", None) or getattr(coro, "ag_frame", None)
        if frame is None:
            break
        found.append((frame.f_code, frame.f_lineno))
        coro = getattr(coro, "cr_await", None) or getattr(coro, "gi_yieldfrom", None) or getattr(coro, "ag_await", None)
    own = [place for place in found if not _is_library(place[0])]
    return (own or found or [(_innermost.__code__, 0)])[-1]


def _is_library(code: CodeType) -> bool:
    return any(part in code.co_filename for part in _LIBRARY)
