"""The latest load of each node, from the file that the resource monitor writes."""

from __future__ import annotations

from pathlib import Path

import msgspec

LOAD_FILE = "load.jsonl"
_TAIL_BYTES = 8 << 20  # enough for one sample of each of 10,000 nodes


class LatestLoad(msgspec.Struct):
    """What the page shows of a sample: `cpu` and `pressure` are fractions of the node's cores and of its time."""

    time_s: float
    node: str
    cpu: float | None = None
    pressure: float | None = None
    memory_bytes: float | None = None


class LoadIndex:
    """Follows the load file of a run directory, which exists only if the run was monitored."""

    def __init__(self, directory: Path) -> None:
        self.latest: dict[str, LatestLoad] = {}
        self.problems: list[str] = []
        self._path = directory / LOAD_FILE
        self._offset = 0

    def refresh(self) -> bool:
        """Read the new complete lines, but only the end of a long file; return whether there were any."""
        try:
            with self._path.open("rb") as file:
                tail = file.seek(0, 2) - _TAIL_BYTES
                file.seek(max(self._offset, tail))
                if tail > self._offset:
                    file.readline()
                *lines, rest = file.read().split(b"\n")
                self._offset = file.tell() - len(rest)
        except FileNotFoundError:
            return False
        except OSError as error:
            self.problems = [f"{LOAD_FILE} cannot be read: {error.strerror}."]
            return False
        for line in filter(bytes.strip, lines):
            try:
                sample = msgspec.json.decode(line, type=LatestLoad)
                self.latest[sample.node] = sample
            except ValueError, RecursionError:
                self.problems = [f"{LOAD_FILE} is damaged. Damaged lines are skipped."]
        return bool(lines)
