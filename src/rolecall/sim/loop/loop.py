"""An event loop in virtual time, and `rc.simulate`, which runs a coroutine on one.

When no callback is ready, time moves to the next timer at once. All the rest is asyncio's own.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import Any, Final, NoReturn, TypeVar
from weakref import WeakSet

from rolecall.core.anyio_internals import patch_anyio, run_inline
from rolecall.core.context import HERE, context_of, set_library
from rolecall.core.errors import ConfigError
from rolecall.core.python_internals import list_missing_loop_parts
from rolecall.core.randomness import PrivateRandom
from rolecall.core.scalars import python_number
from rolecall.runtime.hosting.event_loop import run_aside
from rolecall.runtime.messaging.failures import is_bug
from rolecall.sim.loop.scheduler import DAEMON_TIMER, TIMER, Scheduler
from rolecall.sim.loop.tasks import (
    THREADS,
    Endless,
    NumberingLoop,
    SerialTask,
    Stuck,
    Threads,
    arrangement,
    refuse,
    waiting_tasks,
)
from rolecall.wire.link.timers import DAEMON

T = TypeVar("T")
INSTANT_STEPS: Final = 5_000_000


class NodeClock:
    """A clock that is `offset_s` ahead of the world's, and runs at `rate` from `since_s` on."""

    def __init__(self, offset_s: float = 0.0, rate: float = 1.0, since_s: float = 0.0) -> None:
        self._shown_s, self._rate, self._since_s = since_s + offset_s, rate, since_s

    def shown(self, world_s: float) -> float:
        """Convert a time of the world to a time of this clock."""
        return self._shown_s + (world_s - self._since_s) * self._rate

    def world(self, shown_s: float) -> float:
        """Convert a time of this clock to a time of the world."""
        return self._since_s + (shown_s - self._shown_s) / self._rate


class _DaemonTimer(asyncio.TimerHandle):
    """A timer that does not keep the world alive."""

    __slots__ = ()


class VirtualLoop(NumberingLoop):
    """Runs tasks in virtual time, which begins at 0; `simulate` documents the arguments."""

    is_virtual = True  # for `is_virtual_time`
    _closed = True  # until `__init__` has succeeded: after a wrong argument there is nothing to close

    def __init__(
        self, seed: int = 0, *, order: str = "shuffled", threads: Threads = "refuse", instant_steps: int = INSTANT_STEPS
    ) -> None:
        arrange = arrangement(order, seed)
        if missing := list_missing_loop_parts():
            problem = f"simulations do not support this release (asyncio has no {', '.join(missing)})"
            hint = "Use an earlier Python, or a later release of rolecall. The other engines run with it"
            raise ConfigError(f"Python {sys.version.split()[0]}", problem, hint=hint)
        patch_anyio(NumberingLoop, refuse)
        self.tracebacks: dict[str, str] = {}
        """The tracebacks of the errors that nodes have sent, by the keys that were sent in their place."""
        super().__init__()
        self.seed, self.threads = seed, threads
        self.explain: list[Callable[[], Sequence[str]]] = []
        """Functions that return lines about waiting calls and handlers, for `Stuck`."""
        self.network: Any = None
        """Implements `create_server`, `create_connection` and `getaddrinfo`."""
        self.scheduler = Scheduler(self, arrange, instant_steps, self._waiting)
        self.on_bug: Callable[[Exception], None] | None = None
        """See `report_bugs`."""
        self._tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._clocks: dict[str | None, NodeClock] = {}
        self._contexts: dict[str, Context] = {}
        self._shared: dict[str, tuple[Context, Context]] = {}

    # ------------------------------------------------------------------------------------------ time

    def time(self) -> float:
        """Return the time by the clock of the running node; see `now_s`."""
        if self._clocks and (clock := self._clocks.get(HERE.get())) is not None:
            return clock.shown(self.scheduler.now_s)
        return self.scheduler.now_s

    def now_s(self) -> float:
        """Return the time of the world, in seconds since it began."""
        return self.scheduler.now_s

    def skew(self, node: str, offset_s: float, rate: float = 1.0) -> None:
        """Set the clock of a node forward (or back), and let it run at another rate from now on."""
        now_s, clock = self.scheduler.now_s, self._clocks.get(node, NodeClock())
        self._clocks[node] = NodeClock(clock.shown(now_s) - now_s + offset_s, rate, now_s)

    # ------------------------------------------------------------------------------------------ scheduling

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Call back after a delay by the clock of the running node."""
        return self.call_at(self.time() + float(delay), callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Call back when the clock of the running node shows `when`."""
        self._check_closed()  # type: ignore[attr-defined]
        clock = self._clocks.get(HERE.get()) if self._clocks else None
        return self._schedule(when if clock is None else clock.world(when), when, callback, args, context)

    def at(self, when_s: float, node: str | None, callback: Callable[..., Any], *args: Any) -> asyncio.TimerHandle:
        """Call back at a time of the world, in the context of a node or of none."""
        return self._schedule(when_s, when_s, callback, args, self.context(node))

    def context(self, node: str | None) -> Context:
        """Return a new context of a node, or of none; a daemon's if the running code is a daemon."""
        made = context_of(None) if node is None else self._context(node)
        if DAEMON.get():
            made.run(DAEMON.set, True)
        return made

    def _context(self, node: str) -> Context:
        if node not in self._contexts:
            self._contexts[node] = context_of(node)
        return self._contexts[node].copy()

    def contexts(self, node: str) -> tuple[Context, Context]:
        """Return the two contexts that all arrivals at a node share, the second for daemons."""
        found = self._shared.get(node)
        if found is None:
            found = self._shared[node] = (self._context(node), self._context(node))
            found[1].run(DAEMON.set, True)
        return found

    def release(self, node: str) -> None:
        """Free the contexts of a node; they are made again on use."""
        self._contexts.pop(node, None)
        self._shared.pop(node, None)

    def _schedule(
        self, when_s: float, shown_s: float, callback: Callable[..., Any], args: Sequence[Any], context: Context | None
    ) -> asyncio.TimerHandle:
        is_daemon = DAEMON.get()
        timer = (_DaemonTimer if is_daemon else asyncio.TimerHandle)(shown_s, callback, args, self, context)
        if when_s != inf:  # the timer of `anyio.sleep_forever` never goes off, and keeps nothing alive
            timer._scheduled = True  # type: ignore[attr-defined]
            self.scheduler.timers.add(when_s, timer, DAEMON_TIMER if is_daemon else TIMER)
        return timer

    def _timer_handle_cancelled(self, timer: asyncio.TimerHandle) -> None:
        if timer._scheduled:  # type: ignore[attr-defined]
            timer._scheduled = False  # type: ignore[attr-defined]
            timer._context = Context()  # type: ignore[attr-defined]  # it stays queued, and would keep a call's model
            self.scheduler.timers.cancelled(DAEMON_TIMER if type(timer) is _DaemonTimer else TIMER)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, **options: Any
    ) -> asyncio.Task[Any]:
        """Start a task that hashes by its serial number."""
        self._check_closed()  # type: ignore[attr-defined]
        task = SerialTask(coro, loop=self, name=name, **options)
        if self.on_bug is not None:
            self._tasks.add(task)
        return task

    def report_bugs(self, listener: Callable[[Exception], None]) -> Callable[[], None]:
        """Pass on the errors of callbacks, and of tasks that nothing awaits; return the function that ends this."""

        def end() -> None:
            for task in sorted(self._tasks, key=hash):  # asyncio reports one only once nothing refers to it
                if task._log_traceback:
                    self.call_exception_handler({"message": f"{task.get_name()} failed", "exception": task.exception()})
            self.on_bug = before

        before, self.on_bug = self.on_bug, listener
        return end

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Log an error that nothing has caught; see also `report_bugs`."""
        if self.on_bug is not None and is_bug(error := context.get("exception")):
            self.on_bug(error)
        else:
            super().call_exception_handler(context)

    def _run_once(self) -> None:
        self.scheduler.turn()

    def _waiting(self) -> list[str]:
        return [*(line for explain in self.explain for line in explain()), *waiting_tasks(self)]

    def _write_to_self(self) -> None:
        """Do nothing: the loop never sleeps, and so need not be woken."""

    # ------------------------------------------------------------------------------------------ threads and network

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> Any:
        """Run a function in this thread if it is one of this package, or threads are `inline`; else refuse."""
        if self.threads != "inline" and not str(func.__module__).startswith("rolecall."):
            refuse("a worker thread", "Use `await self.compute(...)`, or simulate with threads='inline'")
        future = self.create_future()
        try:
            future.set_result(run_inline(partial(func, *args)))
        except Exception as error:
            future.set_exception(error)
        return future

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Return the address of a simulated node."""
        return self._require_network("a DNS lookup").addresses(host, port)

    async def getnameinfo(self, sockaddr: Any, flags: int = 0) -> Any:
        """Return host and port as they are."""
        return sockaddr[:2]

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        """Connect to a simulated node."""
        _refuse_sockets(options)
        return await self._require_network("a connection").connect(protocol_factory, host, port)

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        """Listen on a simulated node."""
        _refuse_sockets(options)
        return self._require_network("a server").listen(protocol_factory, host, port)

    def _require_network(self, what: str) -> Any:
        if self.network is None:
            refuse(what, "There is no network here: use `rc.simulation(..., transport='bytes')`")
        return self.network


def _refuse_sockets(options: dict[str, Any]) -> None:
    if options.get("sock") is not None:
        refuse("a socket")
    if options.get("ssl"):
        refuse("TLS", "Simulated links are not encrypted")


_REFUSED: Final = {
    "a socket": (
        "sock_recv", "sock_recv_into", "sock_recvfrom", "sock_recvfrom_into", "sock_sendall", "sock_sendto",
        "sock_connect", "sock_accept", "sock_sendfile", "connect_accepted_socket",
    ),
    "a file sent over a socket": ("sendfile",),
    "TLS": ("start_tls",),
    "a Unix socket": ("create_unix_connection", "create_unix_server"),
    "a datagram socket": ("create_datagram_endpoint",),
    "a pipe of the operating system": ("connect_read_pipe", "connect_write_pipe"),
    "a subprocess": ("subprocess_exec", "subprocess_shell"),
    "a file descriptor": ("add_reader", "remove_reader", "add_writer", "remove_writer"),
    "a signal": ("add_signal_handler", "remove_signal_handler"),
    "worker threads": ("set_default_executor",),
}  # fmt: skip
"""Methods of event loops that have no meaning in virtual time, by what they provide."""


def _refusal(method: str, what: str) -> Callable[..., Any]:
    def refused(self: VirtualLoop, *args: Any, **options: Any) -> NoReturn:
        refuse(what)

    async def refused_when_awaited(self: VirtualLoop, *args: Any, **options: Any) -> NoReturn:
        refuse(what)

    is_async = inspect.iscoroutinefunction(getattr(asyncio.AbstractEventLoop, method))
    return refused_when_awaited if is_async else refused


for _what, _methods in _REFUSED.items():
    for _method in _methods:
        setattr(VirtualLoop, _method, _refusal(_method, _what))


# ------------------------------------------------------------------------------------------------------------ simulate


def simulate(
    main: Callable[[], Coroutine[Any, Any, T]],
    *,
    seed: int = 0,
    order: str = "shuffled",
    threads: Threads = "refuse",
    instant_steps: int = INSTANT_STEPS,
) -> T:
    """Run `main()` on a new event loop in virtual time, and return its result, as `asyncio.run` does.

    Time advances only when no task is ready, and then jumps: an hour's sleep takes no time. The same seed gives the
    same run, unless the run reads the real time, `id()`, or the order of a set of strings. The generators of `random`,
    `numpy.random` and torch are seeded for this run alone, whatever else runs in this process.

    Args:
        main: called without arguments.
        seed: chooses the order in which tasks that are ready at once take their steps. It also replaces the seed of the
            application in each `rc.simulation` that is given none.
        order: `fifo`, as on a real loop; `shuffled`, uniformly; or `adversarial`, where some tasks are always late.
        threads: `refuse` work for worker threads, or run it `inline`.
        instant_steps: the limit of steps at one instant.

    Raises:
        Stuck: no event can happen any more; the message lists the waiting tasks.
        Endless: the limit of steps at one instant is exceeded.
        NotSimulated: a task asked for a thread, a socket, a subprocess or a signal.
    """
    if threads not in THREADS:
        expected = " or ".join(map(repr, THREADS))
        raise ConfigError("rc.simulate", f"threads is {threads!r}", hint=f"Give {expected}")
    run = partial(_run, seed=python_number(seed), order=order, threads=threads, instant_steps=instant_steps)
    return run(main) if asyncio._get_running_loop() is None else run_aside(run, main)


def virtual_loop() -> VirtualLoop | None:
    """Return the running loop if it is one in virtual time."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, VirtualLoop) else None


def _run(main: Callable[[], Coroutine[Any, Any, T]], seed: int, order: str, threads: Threads, instant_steps: int) -> T:
    loop = VirtualLoop(seed, order=order, threads=threads, instant_steps=instant_steps)
    with PrivateRandom(seed).drawing(), _without_automatic_collection():
        try:
            context = copy_context()
            context.run(set_library)
            task: asyncio.Task[T] = loop.create_task(main(), name="main", context=context)
            return loop.run_until_complete(task)
        finally:
            try:
                _cancel_all(loop)
            finally:
                loop.close()


def _cancel_all(loop: VirtualLoop) -> None:
    """Cancel the remaining tasks, as `asyncio.run` does; tasks that do not end then are abandoned."""
    tasks = [task for task in asyncio.all_tasks(loop) if not task.done()]
    for task in sorted(tasks, key=hash):
        task.cancel()
    try:
        if tasks:
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        loop.run_until_complete(loop.shutdown_asyncgens())
    except Stuck, Endless:
        pass
    for task in tasks:
        if task.get_name() != "main" and task.done() and not task.cancelled() and task.exception() is not None:
            message = "unhandled exception at the end of a simulation"
            loop.call_exception_handler({"message": message, "exception": task.exception(), "task": task})


_collection_lock = threading.Lock()
_collection = {"simulations": 0, "enabled": True}


@contextmanager
def _without_automatic_collection() -> Iterator[None]:
    """Disable automatic garbage collection while a simulation runs in this process; see `Collector`."""
    with _collection_lock:
        if not _collection["simulations"]:
            _collection["enabled"] = gc.isenabled()
            gc.disable()
        _collection["simulations"] += 1
    try:
        yield
    finally:
        with _collection_lock:
            _collection["simulations"] -= 1
            if not _collection["simulations"] and _collection["enabled"]:
                gc.enable()
