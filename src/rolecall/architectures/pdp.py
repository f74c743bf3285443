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
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import GRADIENT_SERVERS
from rolecall.architectures.base.host import merging, takes_calls
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.gradients import BarrierServer, GradientMean
from rolecall.architectures.base.server.worker import Job, Push, PushWorker
from rolecall.architectures.base.training.trainers import TrainingReport, Worker
from rolecall.core.options import option
from rolecall.core.tensors import Tensors
from rolecall.learn import Update
from rolecall.learn.metrics import mean_metrics
from rolecall.learn.model import NO_TENSORS

__all__ = ("AccumulatingWorker", "ProactiveServer", "app")

_SAMPLES = option(256, "the server asks for the gradients once the workers have read this many in total", minimum=1)


class BatchCounter(msgspec.Struct):
    """How many batches a worker has read."""

    batches: int = 0


class AccumulatingWorker(PushWorker, takes="samples batch_size lr"):
    """Accumulates gradients until the server asks for them, or until it alone has processed `samples` samples.

    It logs each push with the metrics `first_batch`, `batches`, and `stale_batches` (computed on the previous model).
    """

    counter = rc.State(BatchCounter)

    samples: int = _SAMPLES

    def __post_init__(self) -> None:
        super().__post_init__()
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
                while self._requested != job.round and self._may_add():
                    await self._add_batch(params, job)
            except BaseException:  # also the cancellation at a deadline
                self.counter.batches += 1  # so that a bad batch is not tried again
                self._reset(0)
                raise
            values, buffers = await merging(self, params, self._mean.result)
            batches, loss = len(self._batches), mean_metrics(self._batches).get("loss")
            push = Push(values=values, buffers=buffers, samples=self._summed, loss=loss)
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
            while self._round == round and self._may_add():
                await self._add_batch(*self._last)

    def _may_add(self) -> bool:
        """Return whether the sum may grow; during a pause or a move, the call that would end it cannot arrive."""
        return self._summed < self.samples and takes_calls(self)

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


class ProactiveServer(BarrierServer, takes="rounds samples period_s lr quorum deadline_s fraction"):
    """Asks all workers for their gradients once they have processed `samples` samples in total, or after `period_s`."""

    accumulators: rc.Group[AccumulatingWorker] = rc.many("trainers")
    workers_keep_training: ClassVar[bool] = False

    samples: int = _SAMPLES
    period_s: float | None = option(None, "the longest time before it asks", minimum=0)

    def __post_init__(self) -> None:
        super().__post_init__()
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


PDP = GRADIENT_SERVERS.variant("pdp", coordinator=ProactiveServer, trainer=AccumulatingWorker, refuses={"rule": None})


@PDP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.PDP]) -> rc.App:
    """Build an application from a model and data, as `ps.app` does. A round is one update.

    On simulated nodes without `devices`, batches take no time, and every worker reads `samples` samples.
    """
    return PDP.build(model, data, given)
