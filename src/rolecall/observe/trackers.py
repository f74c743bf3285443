"""Send the metrics of a run to trackers, without letting a slow or dead one hold up the run.

A metric has the name of its role before its own, such as `server/coordinator/accuracy`, and is numbered by its round.
"""

from __future__ import annotations

import logging
import math
import queue
import re
import secrets
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import Any, Protocol, TypeVar

import anyio
import anyio.to_thread

from rolecall.app.spec import App
from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.privacy_account import is_epsilon_correction
from rolecall.core.records import Metric, Observer, Record
from rolecall.observe.curve import clock_of
from rolecall.observe.events import Status
from rolecall.observe.tracker_clients import TRACKERS, TrackedValues, Tracker


class _Result(Protocol):
    @property
    def status(self) -> str: ...


T = TypeVar("T", bound=_Result)
logger = logging.getLogger(__name__)

_METRICS_WAITING = 1_000_000
"""How many metrics may wait for a tracker; more are dropped."""
_POLL_S = 0.1
_GRACE_S = 2.0
"""How long the end of a run still waits for its trackers after a request to stop."""


async def tracked(
    app: App,
    places: Mapping[str, str | Path | None],
    run: Callable[[list[Observer]], Coroutine[Any, Any, T]],
    is_stopped: Callable[[], bool],
) -> T:
    """Await a run whose metrics go to the trackers that have a place, such as `{"wandb": "my-project"}`.

    If `is_stopped` becomes true only after the run, the wait for the trackers ends, so that the results can be saved.

    Raises:
        MissingDependency: the library of a tracker is not installed, or does not load.
        ConfigError: a tracker refuses the run.
    """
    wanted = {kind: str(place) for kind, place in places.items() if place is not None}
    if not wanted:
        return await run([])
    name = f"{datetime.now():%Y%m%d-%H%M%S}-{app.name}-{secrets.token_hex(3)}"  # many may begin at once
    feeds: list[_Feed] = []
    status: Status = "aborted"
    try:
        for kind, place in wanted.items():
            feeds.append(_Feed(kind, place, await anyio.to_thread.run_sync(TRACKERS[kind], place)))
            await anyio.to_thread.run_sync(feeds[-1].begin, name, app)
        result = await run([*feeds])
        status = "stopped" if result.status == "stopped" and app.until != "stopped" else "ok"
        return result
    except Exception:
        status = "failed"
        raise
    finally:
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(_close_all, feeds, status, (lambda: False) if is_stopped() else is_stopped)


def _close_all(feeds: list[_Feed], status: Status, is_stopped: Callable[[], bool]) -> None:
    stopped_s = math.inf

    def is_overdue() -> bool:
        nonlocal stopped_s
        if is_stopped():
            stopped_s = min(stopped_s, time.monotonic())
        return time.monotonic() > stopped_s + _GRACE_S

    for feed in feeds:
        feed.end(status)
    for feed in feeds:
        feed.wait(is_overdue)


class _Feed:
    """An observer that feeds one tracker from a thread of its own, which is abandoned if the tracker hangs."""

    def __init__(self, kind: str, place: str, tracker: Tracker) -> None:
        self._kind = kind
        self._label = f"{kind}={re.sub(r'(?<=://)[^/]*@', '', place)}"  # without a user and a password
        self._tracker = tracker
        self._steps = _Steps()
        self._waiting: queue.SimpleQueue[tuple[Metric, float] | None] = queue.SimpleQueue()
        self._begun = threading.Event()
        self._ended = threading.Event()
        self._refusal: Exception | None = None
        self._busy_since_s: float | None = None
        """Since when the tracker has had work to do and has finished none."""
        self._is_failing = False
        self._is_abandoned = False
        self._dropped = self._refused_values = 0
        self._status: Status = "aborted"

    def begin(self, name: str, app: App) -> None:
        """Create the run in the tracker; raise `ConfigError` if it refuses, and warn if it does not answer."""
        self._busy_since_s = time.monotonic()
        threading.Thread(target=self._work, args=(name, app), name=f"rolecall-{self._kind}", daemon=True).start()
        if not self._wait_for(self._begun):
            logger.warning("%s does not answer; the run starts, and its metrics are sent when it does", self._label)
        elif (refusal := self._refusal) is not None:
            self._refusal = None
            raise ConfigError(self._label, f"it refused to create a run: {summary_of(refusal)}") from refusal

    def __call__(self, record: Record) -> None:
        """Queue a metric; never blocks."""
        if not isinstance(record, Metric) or self._ended.is_set():
            return
        if self._waiting.qsize() < _METRICS_WAITING:
            self._waiting.put((record, time.time()))
        else:
            self._dropped += 1

    def end(self, status: Status) -> None:
        """End the run in the tracker, after the metrics that are waiting."""
        self._status = status
        self._waiting.put(None)

    def wait(self, is_overdue: Callable[[], bool]) -> None:
        """Wait until the tracker has all metrics, as long as it makes progress; log what it misses."""
        if self._wait_for(self._ended, is_overdue):
            if self._refusal is not None:
                logger.error("%s received no metrics: %s", self._label, summary_of(self._refusal))
        elif is_overdue():
            logger.error("%s may lack the last metrics, since the run was stopped while it waited", self._label)
        else:
            self._is_abandoned = True
            logger.error("%s does not answer, and has not received all metrics. Is the server running?", self._label)
        if self._refused_values:
            logger.error("%s may lack %d or more of the run's values", self._label, self._refused_values)
        if self._dropped:
            logger.error("%s was too slow, so %d metrics were dropped", self._label, self._dropped)

    def _wait_for(self, event: threading.Event, is_overdue: Callable[[], bool] = lambda: False) -> bool:
        """Return whether the event was set before the tracker had been stuck for too long."""
        patience_s = self._tracker.patience_s
        while not event.wait(_POLL_S):
            since_s = self._busy_since_s
            if is_overdue() or (patience_s is not None and since_s and time.monotonic() - since_s > patience_s):
                return False
        return True

    def _work(self, name: str, app: App) -> None:
        try:
            try:
                self._tracker.begin(name, app)
            except Exception as error:  # each library has its own
                self._refusal = error
                return
            finally:
                self._busy_since_s = None
                self._begun.set()
            batch: list[TrackedValues] = []
            while not self._is_abandoned and (item := self._waiting.get()) is not None:
                if len(values := self._steps.convert(*item)):
                    batch.append(values)
                if batch and (self._waiting.empty() or sum(map(len, batch)) >= self._tracker.batch_values):
                    self._send(batch)
                    batch = []
            if batch and not self._is_abandoned:
                self._send(batch)
            self._busy_since_s = time.monotonic()
            self._tracker.close(self._status)
        except Exception as error:  # the run is over, and its result counts more
            logger.error("%s did not receive all metrics: %s", self._label, summary_of(error))
        finally:
            self._ended.set()

    def _send(self, batch: list[TrackedValues]) -> None:
        """Give metrics to the tracker; of several errors in a row, the first is logged."""
        self._busy_since_s = self._busy_since_s or time.monotonic()
        try:
            self._tracker.log(batch)
        except Exception as error:  # each library has its own
            if len(batch) > 1:  # one refused value must not cost the others
                for values in takewhile(lambda _: not self._is_abandoned, batch):
                    self._send([values])
                return
            if not self._is_failing:
                logger.warning("%s is missing metrics of %s: %s", self._kind, batch[0].role, summary_of(error))
            self._refused_values += len(batch[0])
            self._is_failing = True
        else:
            self._is_failing = False
        if not self._is_failing or self._waiting.empty():
            self._busy_since_s = None


class _Steps:
    """Numbers metrics for the trackers whose steps are whole numbers.

    A whole round or step is taken as it is. From the first fractional one on, a role's steps are counted, and the exact
    value is logged as a metric of its own. Metrics without a round are numbered by the milliseconds of the run,
    but a corrected epsilon takes the place of the last one.
    """

    def __init__(self) -> None:
        self._last: dict[tuple[str, str], tuple[float, int]] = {}
        self._counted: set[tuple[str, str]] = set()
        self._private_rounds: dict[str, int] = {}

    def convert(self, metric: Metric, wall_time_s: float) -> TrackedValues:
        """Return a metric under the names and at the step that it has in trackers."""
        if (round_ := self._private_rounds.get(metric.role)) is not None and is_epsilon_correction(metric.values):
            metric = Metric(metric.time_s, metric.role, {**metric.values, "round": round_})
        elif "epsilon" in metric.values and isinstance(logged := metric.values.get("round"), int):
            self._private_rounds[metric.role] = max(logged, self._private_rounds.get(metric.role, 0))
        clock = clock_of(metric.values)
        axis = (str(metric.role), clock)
        position: Any = metric.time_s if clock == "time_s" else metric.values[clock]
        last_position, last_step = self._last.get(axis, (None, -1))
        if clock == "time_s":
            step = max(round(position * 1000), last_step + 1)
        elif axis not in self._counted and position == int(position) and abs(position) < 2**63:
            step = int(position)
        else:
            self._counted.add(axis)
            step = last_step if position == last_position else last_step + 1
        self._last[axis] = (position, step)
        named = {
            f"{metric.role}/{name}": value
            for name, value in metric.values.items()
            if name != clock or clock == "time_s" or axis in self._counted
        }
        numbers = {name: float(value) for name, value in named.items() if not isinstance(value, str)}
        texts = {name: value for name, value in named.items() if isinstance(value, str)}
        return TrackedValues(metric.role, numbers, texts, position, step, wall_time_s)
