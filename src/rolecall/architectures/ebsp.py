"""Elastic BSP (Zhao et al. 2019): the next barrier is placed where the workers are predicted to wait least.

At a barrier, the server predicts the finish times of each worker's next `lookahead` jobs from the duration of its last
one, and ZipLine picks one finish time per worker. Until then, a worker pushes and pulls without waiting. With n
workers, each gradient moves the model by `lr / n * g`, so a lookahead of 1 is BSP.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Sequence
from typing import Unpack

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import GRADIENT_SERVERS
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.architectures.base.server.worker import Job, Push

__all__ = ("ElasticServer", "app", "zipline")

_ROUNDING = 1e-9  # equal spreads must not differ by the rounding of the clock


def zipline(durations: Sequence[float], lookahead: int) -> list[int]:
    """Return how many jobs each worker runs, from 1 to `lookahead`, so that their finish times are closest together.

    The predicted times are swept in order, keeping the latest of each worker. Ties go to the earliest barrier.
    """
    jobs = [1] * len(durations)
    held = [(duration, worker) for worker, duration in enumerate(durations)]
    heapq.heapify(held)
    latest = max(durations, default=0.0)
    best, least = jobs.copy(), math.inf
    while held:
        earliest, worker = held[0]
        if latest - earliest < least - _ROUNDING * latest:
            best, least = jobs.copy(), latest - earliest
        if jobs[worker] == lookahead:
            break
        jobs[worker] += 1
        end = jobs[worker] * durations[worker]
        heapq.heapreplace(held, (end, worker))
        latest = max(latest, end)
    return best


class BarrierPlan(msgspec.Struct):
    """For each worker, the seconds of its last job, transfers included, and its clock at the next barrier."""

    durations: dict[rc.RoleId, float] = {}
    stops: dict[rc.RoleId, int] = {}


class ElasticServer(GradientServer, takes="rounds lookahead lr quorum deadline_s"):
    """Plans each barrier with `zipline`, and logs the plan as the metrics `planned` (a worker) and `jobs`."""

    plan = rc.State(BarrierPlan)

    lookahead: int = rc.option(15, "the most jobs that a worker runs between two barriers; 1 gives `ps`", minimum=1)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._started_s: dict[rc.RoleId, float] = {}

    async def _prepare(self) -> None:
        await super()._prepare()
        for worker, stop in self.plan.stops.items():  # the run may have resumed with a lower `lookahead`
            self.plan.stops[worker] = min(stop, self.progress.clocks.get(worker, 0) + self.lookahead)

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return clocks[worker] < self.plan.stops.get(worker, 0)

    def candidates(self) -> Iterable[rc.RoleId]:
        idle = list(self.clocks.idle)
        if not self.clocks.busy and not any(self.may_start(worker, self.clocks) for worker in idle):
            self._plan_barrier(sorted(idle))
        return idle

    def assign(self, worker: rc.RoleId) -> Job:
        self._started_s[worker] = anyio.current_time()
        return super().assign(worker)

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        self.plan.durations[worker] = anyio.current_time() - self._started_s[worker]
        await super().on_update(worker, update, staleness)

    def _plan_barrier(self, workers: list[rc.RoleId]) -> None:
        """Plan from the measured durations; a worker that has none yet does one job."""
        timed = [worker for worker in workers if worker in self.plan.durations]
        chosen = zipline([self.plan.durations[worker] for worker in timed], self.lookahead)
        jobs = dict.fromkeys(workers, 1) | dict(zip(timed, chosen, strict=True))
        self.plan.stops = {worker: self.clocks[worker] + count for worker, count in jobs.items()}
        for worker, count in jobs.items():
            self.log(round=self.state.round + 1, planned=worker, jobs=count)


EBSP = GRADIENT_SERVERS.variant(
    "ebsp",
    coordinator=ElasticServer,
    refuses={"fraction": "it places each barrier by the finish times of all workers, so none can sit out. Use ssp"},
)


@EBSP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.EBSP]) -> rc.App:
    """Build an application from a model and data, as `ps.app` does."""
    return EBSP.build(model, data, given)
