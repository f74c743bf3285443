"""What a parameter server knows about its workers: a few numbers for each, and no tensors."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

import rolecall as rc


class Clocks(Mapping[rc.RoleId, int]):
    """The number of jobs that each active worker has finished. Excluded workers are not in it.

    Args:
        counts: the clocks of all workers, including excluded ones. They are role state, and updated in place.
    """

    def __init__(self, counts: dict[rc.RoleId, int]) -> None:
        self._counts = counts
        self._idle: dict[rc.RoleId, None] = {}
        self._busy: dict[rc.RoleId, None] = {}
        self._workers_at = Counter[int]()
        self._slowest: int | None = None

    def __getitem__(self, worker: rc.RoleId) -> int:
        if worker not in self._idle and worker not in self._busy:
            raise KeyError(worker)
        return self._counts[worker]

    def __contains__(self, worker: object) -> bool:
        return worker in self._idle or worker in self._busy

    def __iter__(self) -> Iterator[rc.RoleId]:
        return iter((*self._busy, *self._idle))

    def __len__(self) -> int:
        return len(self._idle) + len(self._busy)

    @property
    def slowest(self) -> int:
        """The lowest clock."""
        if self._slowest is None:
            self._slowest = min(self._workers_at, default=0)
        return self._slowest

    @property
    def busy(self) -> Collection[rc.RoleId]:
        """The workers that have a job."""
        return self._busy.keys()

    @property
    def idle(self) -> Collection[rc.RoleId]:
        """The workers without a job, longest idle first."""
        return self._idle.keys()

    def admit(self, worker: rc.RoleId, at_least: int = 0) -> None:
        """Add an idle worker, and raise its clock to `at_least`."""
        clock = max(self._counts.get(worker, 0), at_least)
        self._counts[worker] = clock
        self._idle[worker] = None
        self._workers_at[clock] += 1
        self._slowest = None

    def remove(self, worker: rc.RoleId) -> None:
        """Remove a worker."""
        clock = self[worker]
        self._idle.pop(worker, None)
        self._busy.pop(worker, None)
        self._workers_at[clock] -= 1
        if not self._workers_at[clock]:
            del self._workers_at[clock]
        self._slowest = None

    def start(self, worker: rc.RoleId) -> None:
        """Mark an idle worker as busy."""
        del self._idle[worker]
        self._busy[worker] = None

    def finish(self, worker: rc.RoleId) -> None:
        """Mark a worker as idle, and advance its clock."""
        clock = self[worker]
        self.remove(worker)
        self.admit(worker, clock + 1)
