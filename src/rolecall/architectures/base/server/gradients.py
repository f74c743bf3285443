"""The parameter server for gradients, which makes the steps of the model's optimizer."""

from __future__ import annotations

from functools import partial
from typing import cast

import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.server.parameter_server import ParameterServer, blend_statistics
from rolecall.architectures.base.server.worker import Job, Push
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensors import Tensors

__all__ = ("GradientServer",)


class GradientMean:
    """The weighted mean of gradients that arrive one at a time, in the memory of two.

    The sum is in float64, so the order of arrival does not change a result in float32.
    """

    def __init__(self) -> None:
        self._held: list[tuple[Tensors, float]] = []  # up to two need no sum, which is as large as they are
        self._sum: RunningMean | None = None
        self._buffers = RunningMean()

    def add(self, values: Tensors, buffers: Tensors, weight: float) -> None:
        """Add a gradient, and the running statistics that came with it."""
        self._buffers.add(buffers, weight)
        self._held.append((values, weight))
        if self._sum is not None or len(self._held) > 2:
            self._sum = self._sum or RunningMean()
            while self._held:
                self._sum.add(*self._held.pop(0))

    def result(self) -> tuple[Tensors, Tensors]:
        """Return the mean gradient and the mean statistics."""
        if self._sum is not None:
            return self._sum.result(), self._buffers.result()
        values, weights = zip(*self._held, strict=True)
        return Tensors.mean(values, weights, dtype="float32"), self._buffers.result()  # a + b is b + a

    def gradient_for(self, params: Tensors, staleness: int) -> learn.Gradient:
        """Return the mean as the argument of `apply_gradient`, with statistics that are blended with the model's."""
        values, buffers = self.result()
        return learn.Gradient(values, 1, None, blend_statistics(params, buffers, staleness))


class OptimizerMemory(msgspec.Struct):
    """The state of the model's optimizer."""

    memory: Tensors | None = None


class GradientServer(ParameterServer, takes="rounds lr quorum deadline_s"):
    """Applies the workers' gradients with the model's optimizer; subclasses override `may_start` to make workers wait.

    Gradients are added to a running mean, which is applied when a worker is about to pull the model or the round ends.
    With n workers, the mean of k gradients gets `k / n` of the learning rate. With SGD, each gradient therefore moves
    the model by `lr / n * g` whenever it arrives, and a barrier gives exactly one step along the mean gradient.
    """

    stepping = rc.State(OptimizerMemory)

    lr: learn.LearningRate = options.LR

    def __post_init__(self) -> None:
        super().__post_init__()
        self._mean = GradientMean()
        self._stalenesses: list[int] = []

    def weigh(self, update: Push) -> float:
        """Return the weight of a gradient in the mean."""
        return 1.0

    def scale_lr(self, gradients: int) -> float:
        """Return the learning rate multiplier for a step along the mean of this many gradients."""
        return min(1.0, gradients / len(self.clocks))

    def fault(self, sent: Push, like: Tensors) -> str | None:
        return None if sent.values else "it has no gradient"

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        await self._add_gradient(worker, update)
        self._stalenesses.append(staleness)

    async def finish_round(self) -> None:
        await self._step_if_due()

    async def _send_jobs(self, jobs: dict[rc.RoleId, Job]) -> None:
        await self._step_if_due()
        await super()._send_jobs(jobs)

    async def _step_if_due(self) -> None:
        if stalenesses := self._stalenesses:
            self._stalenesses = []
            lr = learn.lr_at(self.lr, self.state.round + 1) * self.scale_lr(len(stalenesses))
            await self._step(lr, max(stalenesses))

    async def _add_gradient(self, worker: rc.RoleId, update: Push) -> None:
        await merging(self, update.values, self._mean.add, update.values, update.buffers, self.weigh(update))

    async def _step(self, lr: float, staleness: int) -> None:
        gradient = await merging(self, self.params, self._mean.gradient_for, self.params, staleness)
        self._mean = GradientMean()
        step = partial(learn.apply_gradient, lr=lr, memory=self.stepping.memory)
        found = await self.compute(step, cast(learn.Differentiable, self.model), self.params, gradient)
        self.stepping.memory = found.memory
        self.set_model(found.update.params)
