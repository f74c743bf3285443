"""Progress reports between nodes. On a slow line the newest replace older ones, so they never delay a result much."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from rolecall.runtime.messaging.invocation import PROGRESS_REPORTS, Reports
from rolecall.wire import Segment

WINDOW_BYTES: Final = 2**20
"""The bytes of reports that may be on their way to a reader; as many again are kept while those are."""
NO_READER: Final = 1
"""The window of a call without a handle: only its first and its last report are sent."""


def measure_report(segments: Sequence[Segment]) -> int:
    """Return the bytes for which a report counts at both ends."""
    return sum(map(len, segments))


class RemoteReports(Reports):
    """Progress reports that go to the node that started the task, within a `window` of bytes; 0 means no limit.

    `encode` returns None for a report that cannot travel, and `send` returns whether the link had room.
    """

    def __init__(
        self, window: int, encode: Callable[[Any], Sequence[Segment] | None], send: Callable[[Sequence[Segment]], bool]
    ) -> None:
        super().__init__()
        self._window, self._encode, self._send = window, encode, send
        self._held: deque[Sequence[Segment]] = deque()
        self._held_bytes = self._sent_bytes = 0

    def add(self, report: Any) -> None:
        if self.closed or (segments := self._encode(report)) is None:
            return
        self._held.append(segments)
        self._held_bytes += measure_report(segments)
        self.grant(0)
        while len(self._held) > 1 and (self._held_bytes > self._window or len(self._held) > PROGRESS_REPORTS):
            self._held_bytes -= measure_report(self._held.popleft())

    def grant(self, size: int) -> None:
        """Note that so many bytes have arrived, and send what the window then allows."""
        self._sent_bytes -= size
        while self._held and (self.closed or not self._window or self._sent_bytes < self._window):
            segments = self._held.popleft()
            self._held_bytes -= measure_report(segments)
            self._sent_bytes += measure_report(segments) if self._send(segments) else 0

    def close(self) -> None:
        super().close()
        self.grant(0)
