"""The first release's adaptive timeout. Links now have the fixed `heartbeat_timeout_s`."""

from __future__ import annotations

from collections import deque
from statistics import median


class Suspicion:
    """Watches the gaps between a peer's signs of life; times are seconds of one monotonic clock.

    A silence is suspicious if it exceeds the median of the last `window` gaps by `k` times their median absolute
    deviation, which counts as at least `floor_s`. That limit stays between `minimum_s` and `maximum_s`.
    """

    __slots__ = ("_gaps_s", "_heard_s", "floor_s", "k", "maximum_s", "minimum_s")

    def __init__(
        self, minimum_s: float = 0.5, maximum_s: float = 3.0, k: float = 6.0, floor_s: float = 0.05, window: int = 64
    ) -> None:
        if not (0 < minimum_s <= maximum_s and k >= 0 and floor_s >= 0 and window >= 1):
            given = f"{minimum_s=}, {maximum_s=}, {k=}, {floor_s=}, {window=}"
            hint = "give 0 < minimum_s <= maximum_s, no negative numbers, and a window of 1 or more"
            raise ValueError(f"Suspicion({given}): {hint}")
        self.minimum_s, self.maximum_s, self.k, self.floor_s = minimum_s, maximum_s, k, floor_s
        self._gaps_s = deque[float](maxlen=window)
        self._heard_s: float | None = None

    def beat(self, now_s: float) -> None:
        """Record a sign of life; the first one starts the watch."""
        if self._heard_s is not None:
            self._gaps_s.append(max(now_s - self._heard_s, 0.0))
        self._heard_s = now_s

    def excuse(self, stall_s: float) -> None:
        """Do not count a silence of `stall_s`, during which this process was not listening."""
        if self._heard_s is not None:
            self._heard_s += stall_s

    def deadline_s(self, now_s: float) -> float:
        """Return how long a silence may be, and start the watch at `now_s` if it has not started."""
        if self._heard_s is None:
            self._heard_s = now_s
        if not self._gaps_s:
            return self.maximum_s
        middle = median(self._gaps_s)
        deviation = median(abs(gap - middle) for gap in self._gaps_s)
        return min(max(middle + self.k * max(deviation, self.floor_s), self.minimum_s), self.maximum_s)

    def suspects(self, now_s: float) -> bool:
        """Return whether the peer has been silent for too long."""
        allowed_s = self.deadline_s(now_s)
        return self._heard_s is not None and now_s - self._heard_s > allowed_s
