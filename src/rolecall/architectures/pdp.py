"""Proactive data parallel, PDP (Zhao, Zhou and Gao 2021): the server decides when to update, so stragglers do less.

Workers accumulate gradients on the model that they pulled. When the server asks, each pushes its mean gradient g_i
over c_i samples and waits, and the server applies `w -= lr * sum(c_i g_i) / sum(c_i)`.

Only the paper's abstract was available, so these are assumptions: the server asks when the workers have reported
`samples` samples in total, or after `period_s`; neither is tuned during the run; a worker first finishes its batch.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import ClassVar, Unpack

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.building.parameters import check_ranges
from rolecall.architectures.base.building.ranges import check_count
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import parameter_server_app
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.gradients import GradientMean, GradientServer
from rolecall.architectures.base.server.worker import Job, Push, PushWorker
from rolecall.architectures.base.training.trainers import TrainingReport, Worker
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate, Update
from rolecall.learn.metrics import mean_metrics
from rolecall.learn.model import NO_TENSORS

__all__ = ("AccumulatingWorker", "ProactiveServer", "app")


class BatchCounter(msgspec.Struct):
    """How many batches a worker has read."""

    batches: int = 0


class AccumulatingWorker(PushWorker):
    """Accumulates gradients until the server asks for them, or until it alone has processed `samples` samples.

    It logs each push with the metrics `first_batch`, `batches`, and `stale_batches` (computed on the previous model).
    """

    counter = rc.State(BatchCounter)

    def __init__(self, samples: int = 256, batch_size: int = DEFAULT_BATCH_SIZE, lr: LearningRate = 0.1) -> None:
        super().__init__(batch_size=batch_size, lr=lr)
        self.samples = samples
        self._turn = anyio.Lock()
        self._round = 0  # of the latest job
        self._requested = 0
        self._last: tuple[Tensors, Job] | None = None
        self._reset(0)

    async def compute_push(self, params: Tensors, job: Job) -> Push:
        self._round = job.round
        async with self._turn:
            if self._sum_round != job.round:
                self._reset(job.round)
            stale = len(self._batches)
            try:
                await self._add_batch(params, job)
                while self._requested != job.round and self._summed < self.samples:
                    await self._add_batch(params, job)
            except BaseException:  # also the cancellation at a deadline
                self.counter.batches += 1  # so that a bad batch is not tried again
                self._reset(0)
                raise
            values, buffers = await merging(self, params, self._mean.result)
            push = Push(
                values=values, buffers=buffers, samples=self._summed, loss=mean_metrics(self._batches).get("loss")
            )
            batches = len(self._batches)
            self.log(round=job.round, first_batch=self.counter.batches - batches, batches=batches, stale_batches=stale)
            self._reset(job.round + 1)
            self._last = params, job
        return push

    @rc.task(concurrent=True)
    async def request_push(self, round: int, keep_training: bool) -> None:
        """End the job of a round after its current batch; with `keep_training`, accumulate until the next job."""
        if round >= self._round:
            self._requested = round
        async with self._turn:
            if not keep_training or self._last is None or self._last[1].round != round:
                return
            while self._round == round and self._summed < self.samples:
                await self._add_batch(*self._last)

    async def _add_batch(self, params: Tensors, job: Job) -> None:
        began_s = anyio.current_time()
        gradient = await self.compute_gradient(params, job, self.counter.batches)
        await merging(self, params, self._mean.add, gradient.values, gradient.buffers, gradient.samples)
        self.counter.batches += 1
        self._summed += gradient.samples
        self._batches.append(Update(NO_TENSORS, gradient.samples, gradient.loss))
        await self.report(self._sum_round, gradient.samples, gradient.loss, began_s)

    def _reset(self, round: int) -> None:
        """Begin the sum that is pushed in a round."""
        self._sum_round = round
        self._mean = GradientMean()
        self._summed = 0
        self._batches: list[Update] = []


class ProactiveServer(GradientServer):
    """Asks all workers for their gradients once they have processed `samples` samples in total, or after `period_s`."""

    accumulators: rc.Group[AccumulatingWorker] = rc.many("trainers")
    workers_keep_training: ClassVar[bool] = False

    def __init__(
        self,
        rounds: int,
        samples: int = 256,
        period_s: float | None = None,
        lr: LearningRate = 0.1,
        quorum: int | float = 0.5,
        deadline_s: float | None = None,
    ) -> None:
        super().__init__(rounds, lr, quorum, deadline_s)
        check_ranges(self, samples=samples, period_s=period_s)
        self.samples = samples
        self.period_s = period_s
        self._reported = Counter[int]()  # samples by round
        self._has_enough = anyio.Event()

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return self.jobs_done == 0

    def weigh(self, update: Push) -> float:
        return update.samples

    @accumulators.on(Worker.trained)
    async def count_samples(self, worker: rc.RoleId, report: TrainingReport) -> None:
        """Count a batch toward the round in which it will be pushed."""
        if report.round > self.state.round:
            self._reported[report.round] += report.samples
        if self._reported[self.state.round + 1] >= self.samples:
            self._has_enough.set()

    async def _send_jobs(self, jobs: dict[rc.RoleId, Job]) -> None:
        await super()._send_jobs(jobs)
        self._reported.pop(self.state.round, None)
        self._has_enough = anyio.Event()
        self.run_in_background(self._request_pushes, self.state.round + 1, list(jobs))

    async def _request_pushes(self, round: int, workers: list[rc.RoleId]) -> None:
        with anyio.move_on_after(math.inf if self.period_s is None else self.period_s):
            await self._has_enough.wait()
        present = self.accumulators.only(worker for worker in workers if worker in self.accumulators)
        keep_training = self.workers_keep_training and round < self.rounds
        asked = present.within(quorum=0, deadline_s=self.deadline_s)  # a failure shows in the worker's job
        await asked.call(AccumulatingWorker.request_push, round, keep_training)


def app(
    model: AnyModel,
    data: AnyData,
    *,
    samples: int = 256,
    period_s: float | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    shards: int = 1,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build an application for `rc.run` from a model and data; options as for `ps.app`. A round is one update.

    Args:
        samples: the server asks for the gradients when the workers have reported this many samples in total. On
            simulated nodes without `devices`, batches take no time, and every worker reads this many.
        period_s: the maximum time in seconds before it asks.
    """
    return build("pdp", ProactiveServer, model, data, samples, period_s, batch_size, shards, common)


def build(
    name: str,
    server: type[ProactiveServer],
    model: AnyModel,
    data: AnyData,
    samples: int,
    period_s: float | None,
    batch_size: int,
    shards: int,
    common: ServerSettings,
) -> rc.App:
    """Build the application of PDP or APDP."""
    check_count(name, 1, samples=samples)
    return parameter_server_app(
        name,
        server,
        model,
        data,
        common,
        server_options={"samples": samples, "period_s": period_s},
        worker=AccumulatingWorker,
        worker_options={"samples": samples},
        pushes="gradient",
        batch_size=batch_size,
        shards=shards,
    )
