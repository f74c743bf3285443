"""The event loop of nodes: uvloop's where it is installed, with signal handlers and a watchdog.

The signal handlers are those of one process: a child of `multiprocessing` would otherwise take SIGTERM for a wish to
stop the run, and live on, while `terminate()`, `Pool` and the program's exit wait for its end. Its signals would even
reach the wakeup descriptor of the parent's event loop.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from types import FrameType, TracebackType
from typing import Any, Final, Self, TypeVar, TypeVarTuple

import anyio
import msgspec

from rolecall.core.context import set_library
from rolecall.core.errors import Aborted
from rolecall.core.files import open_standard_streams
from rolecall.core.randomness import lent
from rolecall.runtime.hosting.terminal import discard_closed_terminal
from rolecall.runtime.messaging.failures import of_a_task

# ----------------------------------------------------------------------------------------------------- signal handlers

_replaced: Final[list[tuple[int, Callable[..., Any], Any]]] = []
"""The signals that are handled here: each with its handler and the one before."""


@contextmanager
def handled(handlers: Mapping[int, Callable[..., Any]]) -> Iterator[None]:
    """Handle signals in this process; in those that it forks, they do what they did before.

    Does nothing outside of the main thread, since Python has no signal handlers there.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    entered = [(number, handler, signal.signal(number, handler)) for number, handler in handlers.items()]
    _replaced.extend(entered)
    try:
        yield
    finally:
        for number, handler, before in entered:
            _replaced.remove((number, handler, before))
            signal.signal(number, before)


def _forget_in_child() -> None:
    """Leave the event loop and its signal handlers to the parent."""
    signal.set_wakeup_fd(-1)
    asyncio._set_running_loop(None)
    for number, handler, before in reversed(_replaced):
        if signal.getsignal(number) == handler:
            signal.signal(number, before)
    _replaced.clear()
    current = signal.getsignal(signal.SIGINT)
    if getattr(getattr(current, "func", None), "__name__", "") == "_on_sigint":  # of `asyncio.Runner`
        signal.signal(signal.SIGINT, signal.default_int_handler)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_in_child)


# ---------------------------------------------------------------------------------------------------------- event loop

_BEGIN_S = 1.0
"""How long a thread may take to begin."""
_PYTHON_THRESHOLD: Final = 10

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class ProgramExit(SystemExit):
    """An engine ends the program; unlike the `sys.exit()` of a role, this is not an error."""


def run_on_loop(function: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
    """Run a coroutine function of the runtime on a new event loop, and return its result; see `anyio.run`."""
    results: list[T] = []
    exits: list[ProgramExit] = []

    async def main() -> None:
        try:
            results.append(await function(*args))  # a task keeps its result, and reference cycles keep the task
        except ProgramExit as error:
            exits.append(error)

    open_standard_streams()
    with of_a_task(), _collecting_less():
        anyio.run(main, backend_options={"use_uvloop": has_uvloop()})
    if exits:
        raise exits.pop()
    return results.pop()


@contextmanager
def _collecting_less() -> Iterator[None]:
    """Make full garbage collections rarer, unless the program has set their threshold; young objects are unaffected.

    Each visits all objects of torch and of every open node, which takes as long as hundreds of small jobs.
    """
    young, middle, old = gc.get_threshold()
    if old != _PYTHON_THRESHOLD:
        yield
        return
    gc.set_threshold(young, middle, 10 * old)
    try:
        yield
    finally:
        if gc.get_threshold() == (young, middle, 10 * old):
            gc.set_threshold(young, middle, old)


def is_virtual_time() -> bool:
    """Return whether the running event loop is a simulation's, without importing the simulator."""
    return getattr(asyncio._get_running_loop(), "is_virtual", False)


def get_reporting_clock() -> Callable[[], float]:
    """Return the clock of metrics and other records. A simulated skew does not move it, since they are sorted by it."""
    loop = asyncio.get_running_loop()
    return getattr(loop, "now_s", loop.time)


def has_uvloop() -> bool:
    """Return whether uvloop is installed and loads."""
    try:
        import uvloop  # noqa: F401
    except ImportError:
        return False
    return True


def run_aside(
    start: Callable[[Callable[[], Coroutine[Any, Any, T]]], T], main: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    """Return `start(main)`, which runs a coroutine function on a loop of its own, from within a loop that runs already.

    That happens in another thread, while this one waits, as in the cell of a notebook. Ctrl-C cancels it, and is raised
    here when it has ended; a second Ctrl-C at once, though what a role computes may go on in the background.
    """
    interrupted = threading.Event()
    cancels: list[Callable[[], object]] = []

    async def cancellable() -> T:
        task = asyncio.current_task()
        assert task is not None
        cancels.append(partial(asyncio.get_running_loop().call_soon_threadsafe, task.cancel))
        if interrupted.is_set():
            task.cancel()
        return await main()

    def run() -> None:
        begun.set()
        try:
            result.set_result(copied.run(start, cancellable))
        except BaseException as error:
            result.set_exception(error)

    result, copied, begun = Future[T](), copy_context(), threading.Event()
    copied.run(set_library, None)  # there is no event loop yet in the other thread
    thread = threading.Thread(target=run, name="rolecall-run", daemon=True)
    try:
        thread.start()
        with lent():  # within a simulation, this thread is one that draws
            return result.result()
    except KeyboardInterrupt:
        interrupted.set()
        for cancel in cancels:
            with suppress(RuntimeError):  # it has just ended
                cancel()
        if begun.wait(_BEGIN_S):  # else it was interrupted before there was a thread
            thread.join()
        raise


# ---------------------------------------------------------------------------------------------------------- interrupts

_ABORT_S: Final = 2.0
"""How long an aborted run may take to end before its process is ended."""
_HANGUP: Final[int | None] = getattr(signal, "SIGHUP", None)


def list_stop_signals() -> list[int]:
    """Return the signals that stop a command gracefully. SIGHUP stays ignored under `nohup`."""
    hangup = [] if _HANGUP is None or signal.getsignal(_HANGUP) == signal.SIG_IGN else [_HANGUP]
    return [signal.SIGINT, signal.SIGTERM, *hangup]


class Interrupts(AbstractContextManager["Interrupts"]):
    """Handle signals during a run: the first stops it in good order, the second aborts it.

    Use it as a context manager around the whole event loop, in the main thread; in another thread it changes nothing.
    `notice` gets a message about the first signal. With `last_words`, which gets the exit code, the process ends 2 s
    after the second signal even if the run does not, as when a handler blocks the event loop; without it, a third
    signal raises KeyboardInterrupt.

    These are signal handlers of Python, not of the event loop, since a handler may block that.
    """

    def __init__(
        self,
        notice: Callable[[str], object],
        last_words: Callable[[int], None] | None = None,
        *,
        signals: Iterable[int] | None = None,
        stop: anyio.Event | None = None,
    ) -> None:
        self._notice, self._last_words, self._stop = notice, last_words, stop
        self._handled = handled(dict.fromkeys(list_stop_signals() if signals is None else signals, self._received))
        self._loop: asyncio.AbstractEventLoop | None = None
        self._scope: anyio.CancelScope | None = None
        self._stopping = False
        self._signal: int | None = None
        self._timer: threading.Timer | None = None
        self._announcer = threading.Thread(target=self._announce, name="rolecall-signal", daemon=True)

    def __enter__(self) -> Interrupts:
        self._handled.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._handled.__exit__(None, None, None)
        if self._timer is not None:
            self._timer.cancel()
        if self._announcer.is_alive():
            self._announcer.join(_ABORT_S)

    async def run(self, body: Callable[[anyio.Event], Awaitable[T]]) -> T:
        """Await `body(stop)`, where `stop` is set by the first signal; raise `Aborted` after the second."""
        self._stop = self._stop or anyio.Event()
        self._loop = asyncio.get_running_loop()
        with anyio.CancelScope() as self._scope:
            if self._stopping:
                self._stop.set()
            return await body(self._stop)
        raise Aborted(self._signal or signal.SIGINT)

    def stop(self) -> None:
        """Stop the run in good order; from any thread, at any time, any number of times."""
        self._stopping = True
        if self._loop is not None and self._stop is not None:
            self._soon(self._loop, self._stop.set)

    def _received(self, number: int, frame: FrameType | None) -> None:
        if number == _HANGUP:
            discard_closed_terminal()
            if self._signal is not None:  # the shell and the kernel each send one, and neither asks to abort
                return
        if self._loop is None:
            raise Aborted(number)  # nothing runs yet that could be stopped
        first, self._signal = self._signal is None, number
        if first:
            self.stop()
            self._announcer.start()  # the interrupted code may hold a lock that printing needs
        elif self._last_words is None and self._scope is not None and self._scope.cancel_called:
            raise KeyboardInterrupt
        else:
            self._abort(self._loop, Aborted(number).exit_code)

    def _announce(self) -> None:
        with suppress(OSError):  # the same signal may have ended the reader of a pipe
            self._notice("Stopping gracefully; interrupt again to abort.")

    def _abort(self, loop: asyncio.AbstractEventLoop, exit_code: int) -> None:
        if self._last_words is not None and self._timer is None:
            self._timer = threading.Timer(_ABORT_S, self._end, [exit_code])
            self._timer.daemon = True
            self._timer.start()
        if self._scope is not None:
            self._soon(loop, self._scope.cancel)

    def _end(self, exit_code: int) -> None:
        try:
            if self._last_words is not None:
                self._last_words(exit_code)
        finally:
            os._exit(exit_code)

    @staticmethod
    def _soon(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop has closed: the run is over
            loop.call_soon_threadsafe(function)


# ------------------------------------------------------------------------------------------------------------- watchdog


BLOCKED_S = 0.5
LONG_S = 5.0
_LIBRARIES: Final = frozenset(
    {
        "rolecall",
        "anyio",
        "sniffio",
        "grpclib",
        "h2",
        "hpack",
        "hyperframe",
        "betterproto",
        "msgspec",
        "numpy",
        "torch",
        "rich",
    }
)


class Blockage(msgspec.Struct, frozen=True):
    """The loop stood still: in which task (named after its channel), where in the code, how long so far."""

    task: str
    place: str
    blocked_s: float

    def __str__(self) -> str:
        return (
            f"blocks the event loop for more than {self.blocked_s:.2f} s at {self.place}. Await instead, or "
            "run the work in a "
            "thread with `await self.compute(...)`."
        )


class Watchdog:
    """Watches the running loop from a thread of its own while it is entered.

    Args:
        tell: called on the loop, once it moves again, with each blockage.
        blocked_s: how long the loop may stand still.
        long_s: how long until the thread writes a blockage that goes on to standard error, since the loop, which all
            records pass through, may never move again; None where somebody else says so.
    """

    def __init__(
        self, tell: Callable[[Blockage], None], blocked_s: float = BLOCKED_S, *, long_s: float | None = LONG_S
    ) -> None:
        self._tell, self._blocked_s, self._long_s = tell, blocked_s, long_s
        self._stop = threading.Event()
        self._beat_s = 0.0

    def __enter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._beat_s = time.monotonic()
        self._timer = self._loop.call_soon(self._beat)
        self._thread = threading.Thread(target=self._watch, name="rolecall-watchdog", daemon=True)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._timer.cancel()
        self._stop.set()
        self._thread.join(timeout=2 * self._blocked_s)

    def _beat(self) -> None:
        self._beat_s = time.monotonic()
        self._timer = self._loop.call_later(self._blocked_s / 4, self._beat)

    def _watch(self) -> None:
        reported_s = logged_s = 0.0
        while not self._stop.wait(self._blocked_s / 4):
            beat_s = self._beat_s
            still_s = time.monotonic() - beat_s
            if beat_s != reported_s and still_s > self._blocked_s:
                reported_s = beat_s
                if (blockage := self._blockage(self._blocked_s)) is not None:
                    self._loop.call_soon_threadsafe(self._tell, blockage)
            if self._long_s is not None and beat_s != logged_s and still_s > self._long_s:
                logged_s = beat_s
                if (blockage := self._blockage(self._long_s)) is not None:
                    sys.stderr.write(f"warning: {blockage.task} {blockage}\n")

    def _blockage(self, blocked_s: float) -> Blockage | None:
        task = asyncio.current_task(self._loop)
        frame = sys._current_frames().get(self._loop_thread)
        if task is None or frame is None or not _runs_user_code(task, frame):
            return None  # the runtime is busy with many roles, or the machine with other programs
        return Blockage(task.get_name(), _place(frame), blocked_s)


def _runs_user_code(task: asyncio.Task[Any], innermost: FrameType) -> bool:
    """Return whether a frame of the running task belongs to neither Python, rolecall nor a library that it uses.

    An import by one of these does not count, whatever it loads: it happens once, and users cannot move it to a thread.
    """
    outermost = getattr(task.get_coro(), "cr_frame", None)
    has_user_frame = is_importing = False
    for frame, _ in traceback.walk_stack(innermost):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if is_importing and package in _LIBRARIES:
            return False
        is_importing = package == "importlib"
        has_user_frame |= package not in _LIBRARIES and package not in sys.stdlib_module_names
        if frame is outermost:
            break
    return has_user_frame


def _place(frame: FrameType) -> str:
    """Return where the innermost code outside the standard library and installed packages is."""
    stack = traceback.extract_stack(frame)
    own = [f for f in stack if "site-packages" not in f.filename and "/lib/python" not in f.filename]
    innermost = (own or list(stack))[-1]
    return f"{innermost.filename}:{innermost.lineno} in {innermost.name}"
