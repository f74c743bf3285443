"""The last log lines of a run or a node, as the control service sends them."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Final

from rolecall.core.ids import is_pattern, matches
from rolecall.core.records import Audited, DeadLetter, LogLine, Metric, Record, StatusChange
from rolecall.engines.node.output import LEVELS

KEPT_LINES: Final = 2_000


class LogBuffer:
    """Keeps the last records of a run or node, and lets any number of readers follow; `record` is an observer.

    A reader that is slower than the records come misses the oldest, and gets a line with their number.
    """

    def __init__(self, kept: int = KEPT_LINES, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._kept: deque[tuple[float, Record]] = deque(maxlen=kept)
        self._count = 0
        self._news = asyncio.Event()

    def record(self, record: Record) -> None:
        """Keep a record; only on the event loop."""
        self._kept.append((self._clock(), record))
        self._count += 1
        self._news.set()

    async def read(
        self, source: str = "", level: str = "info", *, past: int = 100, follow: bool = False
    ) -> AsyncIterator[LogLine]:
        """Yield the last `past` lines, and with `follow` all later ones; their time is in seconds since 1970.

        `source` selects the lines of a role, of the roles that match a pattern, or of a whole node; `level` is the
        least level.
        """

        def selected(lines: Iterable[tuple[float, Record]]) -> Iterator[LogLine]:
            return (line for line in itertools.starmap(_line, lines) if line.level in levels and _is_of(line, source))

        levels = LEVELS[LEVELS.index(level) :]
        seen = self._count
        for line in deque(selected(self._kept), maxlen=past):
            yield line
        while follow:
            while self._count == seen:
                self._news.clear()
                await self._news.wait()
            first = self._count - len(self._kept)
            lost, fresh = first - seen, list(itertools.islice(self._kept, max(seen - first, 0), None))
            seen = self._count
            if lost > 0:
                yield LogLine(
                    self._clock(), "warning", "log", f"{lost:,} lines were skipped because they arrived too fast"
                )
            for line in selected(fresh):
                yield line


def _is_of(line: LogLine, wanted: str) -> bool:
    if not wanted or line.source == wanted:
        return True
    source = line.source if "/" in wanted else line.source.partition("/")[0]
    return source == wanted or (is_pattern(wanted) and matches(wanted, source))


def _line(time_s: float, record: Record) -> LogLine:
    match record:
        case LogLine():
            return LogLine(time_s, record.level, record.source, record.text)
        case Metric():
            return LogLine(time_s, "info", record.role, " ".join(f"{k}={_short(v)}" for k, v in record.values.items()))
        case StatusChange():
            return LogLine(time_s, "info", record.role, f"is {record.status}")
        case DeadLetter():
            text = f"dead letter: {record.kind} to {record.role}.{record.channel}: {record.reason}"
            return LogLine(time_s, "warning", record.role, text)
        case Audited():
            facts = "".join(f" {name}={value}" for name, value in record.facts.items())
            return LogLine(time_s, "debug", record.node, f"audit: {record.what}{facts}")


def _short(value: object) -> str:
    return f"{value:.6g}" if isinstance(value, float) else str(value)
