"""The scheduler of virtual time: it runs what is ready, then moves time to the next timer.

Timers and message arrivals wait in one queue, ordered by time, then by the order in which they were added. A world of
thousands of nodes has tens of thousands of messages under way, and a heap of that size is slow: each comparison on the
way down is a cache miss. So the queue has a bucket for each millisecond, and sorts only the earliest.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextvars import Context
from heapq import heapify, heappop, heappush
from math import inf
from typing import Any, Final, TypeAlias

from rolecall.core.context import HERE
from rolecall.core.randomness import lend
from rolecall.sim.loop.tasks import Arrange, Endless, Stuck, task_of

# --------------------------------------------------------------------------------------------------------------- queue

Kind: TypeAlias = int
ARRIVAL: Final = 0
DAEMON_ARRIVAL: Final = 1  # daemons are odd: they do not keep the world alive
TIMER: Final = 2
DAEMON_TIMER: Final = 3

Entry: TypeAlias = tuple[float, int, Any, Kind]
"""Time, serial number, timer or `Delivery`, and kind."""

_BUCKETS_PER_S: Final = 1_000.0
_FAR_S: Final = 1e12  # all later entries share a bucket
_PRUNE: Final = 1_000


class Timers:
    """The queue of timers, which can be cancelled, and arrivals, which cannot."""

    __slots__ = ("_cancelled", "_due", "_key", "_keys", "_later", "_number", "_ordered", "foreground", "next_s", "size")

    def __init__(self) -> None:
        self.next_s = inf
        """Time of the next entry, cancelled or not."""
        self.foreground = 0
        """Number of entries that are not daemons'."""
        self.size = 0
        """Number of entries, some of which may have been cancelled."""
        self._number = self._cancelled = 0
        self._due: list[Entry] = []  # the earliest bucket, the first entry last; empty only if the queue is
        self._key = 0  # of that bucket
        self._later: dict[int, list[Entry]] = {}
        self._keys: list[int] = []  # of later buckets; a heap
        self._ordered: set[int] = set()  # later buckets that are sorted, since they were the earliest once

    def add(self, when_s: float, what: Any, kind: Kind) -> None:
        """Add an entry after all others of the same time."""
        self._number += 1
        self.size += 1
        if not kind & 1:
            self.foreground += 1
        entry: Entry = (when_s, self._number, what, kind)
        key = int(min(when_s, _FAR_S) * _BUCKETS_PER_S)
        if not self._due:
            self._due, self._key = [entry], key
        elif key == self._key:
            self._due.insert(bisect_left(self._due, -when_s, key=lambda other: -other[0]), entry)
        elif key < self._key:
            self._later[self._key] = self._due
            self._ordered.add(self._key)
            heappush(self._keys, self._key)
            self._due, self._key = [entry], key
        else:
            self._add_later(key, entry)
        if when_s < self.next_s:
            self.next_s = when_s

    def _add_later(self, key: int, entry: Entry) -> None:
        bucket = self._later.get(key)
        if bucket is None:
            self._later[key] = [entry]
            heappush(self._keys, key)
            return
        bucket.append(entry)
        self._ordered.discard(key)

    def one_arrives(self, now_s: float) -> bool:
        """Return whether the only entry that is due now is an arrival."""
        due = self._due
        return due[-1][3] < TIMER and self.next_s == now_s and (len(due) < 2 or due[-2][0] > now_s)

    def pop(self) -> Entry:
        """Remove and return the next entry, which may be a cancelled timer."""
        entry = self._due.pop()
        self.size -= 1
        if _is_cancelled(entry):
            self._cancelled -= 1
        elif not entry[3] & 1:
            self.foreground -= 1
        self._next_bucket()
        return entry

    def _next_bucket(self) -> None:
        if not self._due and self._keys:
            self._key = heappop(self._keys)
            self._due = self._later.pop(self._key)
            if self._key in self._ordered:
                self._ordered.remove(self._key)
            elif len(self._due) > 1:
                self._due.sort(reverse=True)
        self.next_s = self._due[-1][0] if self._due else inf

    def cancelled(self, kind: Kind) -> None:
        """Count a timer as cancelled; cancelled timers are removed when they are many."""
        if not kind & 1:
            self.foreground -= 1
        self._cancelled += 1
        if self._cancelled > _PRUNE and self._cancelled > self.size // 4:
            self._prune()

    def skip_cancelled(self) -> None:
        """Remove cancelled timers up to the next entry that is not."""
        while self._due and _is_cancelled(self._due[-1]):
            self.pop()

    def pending(self) -> list[Any]:
        """Return all timers and arrivals that are not cancelled, in no order."""
        entries = [*self._due, *(entry for bucket in self._later.values() for entry in bucket)]
        return [entry[2] for entry in entries if not _is_cancelled(entry)]

    def _prune(self) -> None:
        self._due = _without_cancelled(self._due)
        self._later = {key: kept for key, bucket in self._later.items() if (kept := _without_cancelled(bucket))}
        self._keys = list(self._later)
        heapify(self._keys)
        self._ordered &= self._later.keys()
        self.size -= self._cancelled
        self._cancelled = 0
        self._next_bucket()


def _is_cancelled(entry: Entry) -> bool:
    return entry[3] >= TIMER and bool(entry[2]._cancelled)


def _without_cancelled(bucket: list[Entry]) -> list[Entry]:
    return [entry for entry in bucket if not _is_cancelled(entry)]


# --------------------------------------------------------------------------------------------------- garbage collection

_STEPS: Final = 20_000
_MULTIPLES: Final = (1, 20, 400)
"""Interval of each generation, in multiples of the interval of the youngest."""
_STEPS_EACH: Final = 10
"""Minimal interval for each pending timer and message: collected sooner, most young objects are still alive."""


class Collector:
    """Collects garbage after fixed numbers of steps, so that finalizers run at the same steps in every run."""

    def __init__(self) -> None:
        self._next = [_STEPS * times for times in _MULTIPLES]
        self.due = self._next[0]
        """Number of steps after which to call `collect`."""

    def collect(self, steps: int, pending: int) -> None:
        """Collect the oldest generation that is due after `steps` steps, with so many `pending` queue entries."""
        due = max(generation for generation, at in enumerate(self._next) if steps >= at)
        gc.collect(due)
        interval = max(_STEPS, _STEPS_EACH * pending)
        for generation in range(due + 1):
            self._next[generation] = steps + interval * _MULTIPLES[generation]
        self.due = self._next[0]


# ----------------------------------------------------------------------------------------------------------- scheduler

STUCK_AFTER_S: Final = 60.0
"""Virtual time without a task step, and with daemon timers only, after which the world counts as stuck."""
_RECENT: Final = 1_000


class Delivery:
    """A callback that is scheduled again and again without a timer object for each time."""

    __slots__ = ("_context", "_daemon_context")

    def __init__(self, contexts: tuple[Context, Context]) -> None:
        self._context, self._daemon_context = contexts

    def context(self, kind: Kind) -> Context:
        """Return the context to call `arrive` in."""
        return self._daemon_context if kind == DAEMON_ARRIVAL else self._context

    def arrive(self) -> None:
        """Handle one arrival."""
        raise NotImplementedError


class Scheduler:
    """Runs the callbacks of a virtual loop, and moves its time.

    Args:
        loop: its `_ready` holds the ready callbacks, as in every loop of asyncio; it is told of errors.
        arrange: orders the task steps that are ready at once, if not None.
        instant_steps: the limit of steps at one instant.
        waiting: returns lines that describe the waiting tasks, for `Stuck`.
    """

    __slots__ = (
        "_arrange", "_collector", "_held", "_idle_s", "_idle_steps", "_instant_began", "_instant_steps", "_loop",
        "_ready", "_recent", "_task_steps", "_waiting", "now_s", "on_advance", "steps", "timers",
    )  # fmt: skip

    def __init__(
        self, loop: Any, arrange: Arrange | None, instant_steps: int, waiting: Callable[[], list[str]]
    ) -> None:
        self._loop, self._arrange, self._waiting = loop, arrange, waiting
        self._ready: deque[asyncio.Handle] = loop._ready
        self.now_s = 0.0
        """The time of the world, in seconds since it began."""
        self.steps = 0
        """Number of callbacks and task steps that have run."""
        self.timers = Timers()
        self.on_advance: list[Callable[[], None]] = []
        """Called each time before time moves."""
        self._instant_steps, self._instant_began = instant_steps, 0
        self._recent: deque[asyncio.Handle] = deque(maxlen=_RECENT)
        self._task_steps = self._idle_steps = 0
        self._idle_s = 0.0
        self._held: dict[str | None, list[asyncio.Handle]] = {}
        self._collector = Collector()

    def pause(self, node: str) -> None:
        """Hold back all callbacks of a node until `resume`."""
        self._held.setdefault(node, [])

    def is_paused(self, node: str) -> bool:
        """Return whether the callbacks of a node are held back."""
        return node in self._held

    def resume(self, node: str) -> None:
        """Run the callbacks that were held back, in order, and end the pause."""
        self._ready.extend(self._held.pop(node, ()))

    def resume_all(self) -> None:
        """End all pauses."""
        for node in list(self._held):
            self._ready.extend(self._held.pop(node))

    # ------------------------------------------------------------------------------------------ running

    def turn(self) -> None:
        """Run the ready callbacks; if there are none, move time to the next timer first."""
        ready, timers = self._ready, self.timers
        while not ready and not self._loop._stopping:
            self._advance()
            if ready or self._held or not timers.one_arrives(self.now_s):
                break
            self._arrive()
            self._check_instant()
        if timers.next_s <= self.now_s:
            self._take_due()
        if len(ready) == 1:  # the most frequent case where latencies differ
            self._run_one(ready.popleft())
        elif ready:
            self._run_all(ready)
        self._check_instant()

    def _arrive(self) -> None:
        """Run the only callback of this instant, an arrival, without a handle."""
        _, _, what, kind = self.timers.pop()
        target: Delivery = what
        self.steps += 1
        try:
            target.context(kind).run(target.arrive)
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as error:
            told = {"message": f"something failed as it arrived: {target!r}", "exception": error}
            self._loop.call_exception_handler(told)

    def _run_one(self, handle: asyncio.Handle) -> None:
        if not handle._cancelled:
            self._task_steps += task_of(handle) is not None
            self._run(handle)

    def _run_all(self, ready: deque[asyncio.Handle]) -> None:
        batch = deque(self._arranged([ready.popleft() for _ in range(len(ready))]))
        try:
            while batch:
                handle = batch.popleft()
                if not handle._cancelled:
                    self._run(handle)
        finally:
            ready.extendleft(reversed(batch))

    def _run(self, handle: asyncio.Handle) -> None:
        if self._held and (node := handle._context.get(HERE)) in self._held:  # type: ignore[attr-defined]
            self._held[node].append(handle)
            return
        self.steps += 1
        if self.steps - self._instant_began > self._instant_steps - _RECENT:
            self._recent.append(handle)
        handle._run()

    def _arranged(self, batch: list[asyncio.Handle]) -> list[asyncio.Handle]:
        """Return the callbacks with each contiguous run of task steps in the order that the seed chooses.

        Callbacks of connections keep their place: no real event loop swaps them, and protocols rely on that.
        """
        if self._arrange is None or len(batch) < 2:
            for handle in batch:
                self._task_steps += task_of(handle) is not None
            return batch
        arranged: list[asyncio.Handle] = []
        for is_step, run in itertools.groupby(batch, key=lambda handle: task_of(handle) is not None):
            steps = list(run)
            if is_step:
                self._task_steps += len(steps)
                self._arrange(steps)
            arranged += steps
        return arranged

    def _take_due(self) -> None:
        while self.timers.next_s <= self.now_s:
            _, _, what, kind = self.timers.pop()
            if kind < TIMER:
                target: Delivery = what
                self._ready.append(asyncio.Handle(target.arrive, (), self._loop, target.context(kind)))
            elif not what._cancelled:
                what._scheduled = False
                self._ready.append(what)

    def _advance(self) -> None:
        """Move time to the next timer; raise `Stuck` if there is none, or only daemons' for long."""
        timers = self.timers
        if self.steps >= self._collector.due:
            self._collector.collect(self.steps, timers.size)
        lend()  # the random generators, to other simulations and threads of this process
        for listener in self.on_advance:
            listener()
        if self._ready:
            return
        timers.skip_cancelled()
        if timers.foreground or self._idle_steps != self._task_steps:
            self._idle_steps, self._idle_s = self._task_steps, self.now_s
        if not timers.size or self.now_s - self._idle_s > STUCK_AFTER_S:
            raise Stuck(self._idle_s, self._waiting())
        if timers.next_s > self.now_s:
            self.now_s = float(timers.next_s)  # a number of numpy would spread to all times, which messages cannot hold
            self._instant_began = self.steps

    def _check_instant(self) -> None:
        """Raise `Endless` if this instant has had too many steps."""
        steps = self.steps - self._instant_began
        if steps > self._instant_steps:
            self._instant_began = self.steps
            raise Endless(self.now_s, steps, self._busiest())

    def _busiest(self) -> Sequence[str]:
        tasks = Counter(task.get_name() for handle in self._recent if (task := task_of(handle)) is not None)
        return [name for name, _ in tasks.most_common(3)]
