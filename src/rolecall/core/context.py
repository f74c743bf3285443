"""The context of running code: its node, the call it handles, its deadline, and its worker thread."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar
from enum import IntEnum
from functools import partial
from typing import Any, Protocol, Self, TypeVar, cast

import anyio
from anyio import from_thread

from rolecall.core.errors import DeadlineExceeded, LifecycleError
from rolecall.core.ids import RoleId
from rolecall.core.scalars import python_number

try:
    from sniffio import current_async_library_cvar as _library
except ImportError:  # anyio takes any event loop for one of asyncio's then
    _library = ContextVar("rolecall_library", default=None)


HERE: ContextVar[str | None] = ContextVar("rolecall_here", default=None)
"""The name of the node; tasks and timers take it over from who makes them."""


def context_of(node: str | None) -> Context:
    """Return a context that has nothing in it but which node it belongs to, if any."""
    context = Context()
    context.run(HERE.set, node)
    context.run(set_library)
    return context


def set_library(name: str | None = "asyncio") -> None:
    """Tell anyio which library runs the event loop, for callbacks made in this context from now on.

    Where the package sniffio is installed, anyio asks that, and it recognises asyncio within tasks alone.
    """
    _library.set(name)


# ------------------------------------------------------------------------------------------------------------- context


class Handling(Protocol):
    """The call, task, stream or event that the current handler serves."""

    parent: Handling | None

    @property
    def caller(self) -> RoleId:
        """Who sent it."""

    @property
    def label(self) -> str:
        """The channel served, as `client1/trainer.train`."""

    @property
    def key(self) -> str:
        """Identity of the call among all calls of the run; it ends with ` ` and `label`."""

    def report(self, progress: Any) -> None:
        """Pass a progress report to whoever started the task."""


CURRENT: ContextVar[Handling | None] = ContextVar("rolecall_handling", default=None)


def caller() -> RoleId:
    """Return the id of the role whose message the current handler serves.

    Raises:
        LifecycleError: outside a handler (in `main` or `setup`).
    """
    handling = CURRENT.get()
    if handling is None:
        raise LifecycleError("rc.caller() was used outside a handler: only a handler has a caller.")
    return handling.caller


def progress(report: Any) -> None:
    """Report a task's progress to the `TaskHandle` of the role that started it.

    The report has the type given as the task's `progress=`. This never waits; a slow reader gets the newest reports.

    Raises:
        LifecycleError: outside a task's handler.
        WrongType: the report is not of the declared type.
    """
    handling = CURRENT.get()
    if handling is None:
        raise LifecycleError("rc.progress() was used outside a task's handler.")
    handling.report(report)


def chain(handling: Handling | None) -> Iterator[Handling]:
    """Yield the calls that wait for the one being handled, innermost first."""
    while handling is not None:
        yield handling
        handling = handling.parent


class RemoteHandling:
    """A call on another node, in the chain of calls that led to one here."""

    __slots__ = ("key", "parent")

    def __init__(self, key: str, parent: Handling | None) -> None:
        self.key, self.parent = key, parent

    @classmethod
    def of(cls, keys: Sequence[str]) -> RemoteHandling | None:
        """Return the call that led to a message, which came with the keys of all that wait for it."""
        parent: RemoteHandling | None = None
        for key in reversed(keys):
            parent = cls(key, parent)
        return parent

    @property
    def label(self) -> str:
        """The channel served."""
        return self.key.partition(" ")[2]

    @property
    def caller(self) -> RoleId:
        """The role that serves it, on whose behalf there are calls here."""
        return RoleId(self.label.rpartition(".")[0])

    def report(self, progress: Any) -> None:
        """Do nothing: it reports where it runs."""


# ----------------------------------------------------------------------------------------------------------- deadlines

_CUT: ContextVar[list[str] | None] = ContextVar("rolecall_cut", default=None)


@contextmanager
def deadline(seconds: float) -> Iterator[anyio.CancelScope]:
    """Limit the time of a block: `with rc.deadline(5): await self.server.read(clock)`.

    This is `anyio.fail_after` with a more informative error. The deadline of any anyio cancel scope is sent with the
    calls inside it, and inherited by the calls that their handlers make.

    Raises:
        DeadlineExceeded: the time ran out. The error names the channels that had not replied.
    """
    cut: list[str] = []
    token = _CUT.set(cut)
    try:
        with anyio.move_on_after(seconds) as scope:
            yield scope
    finally:
        _CUT.reset(token)
    if scope.cancelled_caught:
        waited = ", ".join(dict.fromkeys(cut)) or "the awaited operation"
        raise DeadlineExceeded(waited, seconds, "It has been cancelled")


def note_cut(channel: str) -> None:
    """Record that a call of `channel` was abandoned before its answer arrived."""
    cut = _CUT.get()
    if cut is not None:
        cut.append(channel)


# ------------------------------------------------------------------------------------------------------ worker threads

T = TypeVar("T")


IS_CANCELLED: ContextVar[Callable[[], bool]] = ContextVar("rolecall_is_cancelled", default=lambda: False)
"""In a function given to `compute`: tells whether asyncio has cancelled the task that waits for it."""


def stop_if_cancelled() -> None:
    """Stop this worker thread if its caller was cancelled; outside a worker thread, do nothing.

    Call it between batches, since a thread cannot be interrupted from outside.
    """
    if IS_CANCELLED.get()():
        raise asyncio.CancelledError
    try:
        from_thread.check_cancelled()
    except RuntimeError:  # not a worker thread of anyio
        pass


class Priority(IntEnum):
    """How soon a function given to `compute` starts, in real time."""

    NORMAL = 0
    """After those that were given before it."""
    NEXT = 1
    """Gets the next free thread of the normal ones, because its caller holds much memory while it waits."""
    FIRST = 2
    """Before the normal ones: it frees memory, such as an update that is added to a sum."""
    EXCLUSIVE = 3
    """As `FIRST`, and no normal function starts meanwhile: results arrive faster than they are consumed."""


PRIORITY: ContextVar[Priority] = ContextVar("rolecall_priority", default=Priority.NORMAL)


@contextmanager
def prioritized(priority: Priority) -> Iterator[None]:
    """Raise the priority of the computations that the current task starts inside the block."""
    token = PRIORITY.set(max(priority, PRIORITY.get()))
    try:
        yield
    finally:
        PRIORITY.reset(token)


class _Cost(float):
    """A number that keeps its unit in sums and multiples; a plain number would count as samples."""

    __slots__ = ()
    __array_priority__ = 1.0  # a number of numpy on the left leaves the arithmetic to this class

    def _like(self, value: float) -> Self:
        return type(self)(value)

    def _apply(self, op: Callable[[Any, Any], Any], other: Any) -> Any:
        result = op(float(self), float(other) if isinstance(other, _Cost) else python_number(other))
        if isinstance(other, _Cost):
            is_sum = op in (operator.add, operator.sub)
            if is_sum and type(other) is not type(self):
                raise TypeError("Flops and Batches cannot be added. Call compute() for each.")
            if not is_sum or getattr(self, "size", None) != getattr(other, "size", None):
                return result
        return self._like(result) if isinstance(result, float) else result

    def __add__(self, other: float) -> Self:
        return cast(Self, self._apply(operator.add, other))

    def __sub__(self, other: float) -> Self:
        return cast(Self, self._apply(operator.sub, other))

    def __mul__(self, other: float) -> Self:
        return cast(Self, self._apply(operator.mul, other))

    def __truediv__(self, other: float) -> float:
        return cast(float, self._apply(operator.truediv, other))

    __radd__, __rmul__ = __add__, __mul__


class Flops(_Cost):
    """A cost in floating-point operations: `compute(fn, cost=Flops(2e9))`; a plain number counts samples."""

    __slots__ = ()


class Batches(_Cost):
    """The cost of training on `samples` samples in batches of `size`: `compute(fn, cost=Batches(1000, 8))`.

    Each step has an overhead, so small batches take longer. As a number, it is the count of samples.
    """

    __slots__ = ("size",)
    size: int

    def __new__(cls, samples: float, size: int) -> Self:
        """Raise `ValueError` if there are samples, and `size` is below 1."""
        if samples and not size >= 1:
            raise ValueError(f"The batch size of a cost is {size}; give 1 or more.")
        made = super().__new__(cls, samples)
        made.size = size
        return made

    def __getnewargs__(self) -> tuple[Any, ...]:
        return float(self), self.size  # a total in a role's state is copied

    def _like(self, value: float) -> Self:
        return type(self)(value, self.size) if self.size >= 1 else cast(Self, value)


class Computation(partial[T]):
    """A function of this package that only computes: it may run on the event loop as well as in a thread.

    It calls no code of users, waits for nothing and uses no event loop.
    """


class Batchable(partial[T]):
    """A call that may be computed in one pass with those that other roles of the process make at the same time.

    `together` takes such calls and returns the result of each, or None for a call that has to be made by itself.
    """

    together: Callable[[Sequence[Batchable[T]]], Sequence[T | None]]
