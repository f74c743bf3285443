"""Progress reports between nodes. On a slow line the newest replace older ones, so they never delay a result much."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final

from rolecall.core.notices import warn_once
from rolecall.runtime.messaging.invocation import PROGRESS_REPORTS, Reports
from rolecall.wire import Segment

WINDOW_BYTES: Final = 2**20
"""The bytes of reports that may be on their way to a reader. On a slow line, at most as many again are queued."""
SLOW_TICKS: Final = 8
TICK_S: Final = 0.125
"""A line is slow once reports have been queued for so many ticks, which a blocked event loop does not use up."""
NO_READER: Final = 1
"""The window of a call without a handle: only its first and its last report are sent."""


def measure_report(segments: Sequence[Segment]) -> int:
    """Return the bytes for which a report counts at both ends."""
    return sum(map(len, segments))


class RemoteReports(Reports):
    """Progress reports that go to the node that started the task, within a `window` of bytes; 0 means no limit.

    `encode` returns None for a report that cannot be serialized, and `send` returns whether the link had room.
    """

    def __init__(
        self, label: str, window: int, encode: Callable[[Any], Sequence[Segment] | None],
        send: Callable[[Sequence[Segment]], bool],
    ) -> None:  # fmt: skip
        super().__init__()
        self._label, self._window, self._encode, self._send = label, window, encode, send
        self._held: deque[Sequence[Segment]] = deque()
        self._held_bytes = self._sent_bytes = self._ticks = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, report: Any) -> None:
        if self.closed or (segments := self._encode(report)) is None:
            return
        self._held.append(segments)
        self._held_bytes += measure_report(segments)
        self.grant(0)

    def grant(self, size: int) -> None:
        """Note that so many bytes have arrived, and send what the window then allows."""
        self._sent_bytes -= size
        self._drop_oldest()
        while self._held and (self.closed or not self._window or self._sent_bytes < self._window):
            segments = self._held.popleft()
            self._held_bytes -= measure_report(segments)
            self._sent_bytes += measure_report(segments) if self._send(segments) else 0
        if not self._held:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._ticks = None, 0
        elif self._timer is None and self._ticks < SLOW_TICKS:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer, self._ticks = None, self._ticks + 1
        self.grant(0)

    def _drop_oldest(self) -> None:
        is_read = self._window != NO_READER
        most_bytes = inf if is_read and self._ticks < SLOW_TICKS else self._window
        while len(self._held) > 1 and (self._held_bytes > most_bytes or len(self._held) > PROGRESS_REPORTS):
            self._held_bytes -= measure_report(self._held.popleft())
            if is_read:
                text = f"{self._label} reports progress faster than the line carries it, so older reports are dropped"
                warn_once(f"{text}. Use a stream for values that must all arrive.", "dropped progress reports")

    def close(self) -> None:
        super().close()
        self.grant(0)
