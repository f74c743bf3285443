"""The parameter server for gradients, which makes the steps of the model's optimizer."""

from __future__ import annotations

from functools import partial
from typing import ClassVar, cast

import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import merging, warn_once
from rolecall.architectures.base.server.combining import SamplingServer
from rolecall.architectures.base.server.parameter_server import ParameterServer, blend_statistics
from rolecall.architectures.base.server.worker import Job, Push
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.architectures.base.transforming import has_transforms, transform_change
from rolecall.core.errors import ConfigError
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensors import Tensors
from rolecall.learn.model import scale_step
from rolecall.learn.transforms import Stage


class GradientMean:
    """The weighted mean of gradients that arrive one at a time, in the memory of two.

    The sum is in float64, so the order of arrival does not change a result in float32.
    """

    def __init__(self) -> None:
        self._held: list[tuple[Tensors, float]] = []  # up to two need no sum, which is as large as they are
        self._sum: RunningMean | None = None
        self._buffers = RunningMean()
        self.has_weight = False

    def add(self, values: Tensors, buffers: Tensors, weight: float) -> None:
        """Add a gradient, and the running statistics that came with it."""
        self._buffers.add(buffers, weight)
        self.has_weight |= bool(weight)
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
    receives = "gradient"
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server", "on_result")

    lr: learn.LearningRate = options.LR

    async def _prepare(self) -> None:
        await super()._prepare()
        self._mean = GradientMean()
        self._stalenesses: list[int] = []
        self._samples = 0

    def weigh(self, update: Push) -> float:
        """Return the weight of a gradient relative to the others of its step; `on_update` can scale the gradient."""
        return 1.0

    def scale_lr(self, gradients: int) -> float:
        """Return the learning rate multiplier for a step along the mean of this many gradients."""
        return min(1.0, gradients / len(self.clocks))

    def fault(self, sent: Push, like: Tensors) -> str | None:
        return None if sent.values else "it has no gradient"

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        await self._add_gradient(worker, update)
        self._stalenesses.append(staleness)
        self._samples += update.samples

    async def finish_round(self) -> None:
        await self._step_if_due()
        await self._collect_model()

    async def _send_jobs(self, jobs: dict[rc.RoleId, Job]) -> None:
        await self._step_if_due()
        await super()._send_jobs(jobs)

    async def _prepare_assignment(self) -> None:
        await self._step_if_due()

    async def _call_after_job(self) -> None:
        version = self.version
        await self.after_job()
        if self.version != version and self._stalenesses:
            text = "`after_job` changes the model before the step along the last gradient. %s."
            warn_once(self, None, text, "To act after steps, override `finish_round` or, without shards, `set_model`")

    async def _step_if_due(self) -> None:
        if stalenesses := self._stalenesses:
            self._stalenesses = []
            has_rule = getattr(self, "builder_rule", None) is not None
            if (has_rule or len(stalenesses) == 1) and has_own_hook(type(self), "weigh"):
                case = "a rule" if has_rule else "a step along a single gradient"
                warn_once(self, None, "`weigh` has no effect on %s. Scale gradients in `on_update`.", case)
            lr = learn.lr_at(self.lr, self.state.round + 1)
            await self._step(lr, max(stalenesses), self.scale_lr(len(stalenesses)))

    async def _add_gradient(self, worker: rc.RoleId, update: Push) -> None:
        await merging(self, update.values, self._mean.add, update.values, update.buffers, self.weigh(update))

    def _needs_whole_gradients(self) -> bool:
        """Return whether the server does more than average gradients, which shards could do part by part."""
        has_hook = has_own_hook(type(self), "on_update", "weigh", "fault")
        return has_hook or has_transforms(self, "on_server") or has_transforms(self, "on_result")

    async def _combine_gradients(self) -> tuple[Tensors, Tensors] | None:
        """Return the gradient and the statistics for the next step, or None to skip it."""
        mean, self._mean = self._mean, GradientMean()
        return await merging(self, self.params, mean.result) if mean.has_weight else None

    async def _step(self, lr: float, staleness: int, scale: float) -> None:
        samples, self._samples, round = self._samples, 0, self.state.round + 1
        if combined := await self._combine_gradients():
            values = await transform_change(
                self, "on_result", combined[0], round=round, samples=samples, is_gradient=True, step=self.version
            )
            await self._apply_gradient(values, combined[1], lr, staleness, scale)

    async def _apply_gradient(self, values: Tensors, buffers: Tensors, lr: float, staleness: int, scale: float) -> None:
        gradient = await merging(self, self.params, make_gradient, self.params, values, buffers, staleness)
        model = cast(learn.Differentiable, self.model)
        step = partial(learn.apply_gradient, model, self.params, gradient, memory=self.stepping.memory)
        found = await self.compute(scale_step, model, step, self.params, lr, scale)
        self.stepping.memory = found.memory
        self.set_model(found.update.params)


class BarrierServer(GradientServer, SamplingServer):
    """Base class of servers that can wait for all gradients of a step, and then combine them by a `rule`.

    At a barrier, a `fraction` of the workers is drawn for each step, and a round is that step.
    """

    builder_rule: learn.Rule | None = rc.element(optional=True)

    def _has_barrier(self) -> bool:
        return True

    def _selects_for_steps(self) -> bool:
        return self._given_fraction < 1 and self._has_barrier()

    def _admits_within_rounds(self) -> bool:
        return not self._has_barrier() and super()._admits_within_rounds()

    def scale_lr(self, gradients: int) -> float:
        return 1.0 if self._selects_for_steps() else super().scale_lr(gradients)

    async def _prepare(self) -> None:
        await super()._prepare()
        self._held: dict[rc.RoleId, Push] = {}
        if self.builder_rule is not None and not self._has_barrier():
            raise ConfigError("rule", f"{self.id} has no barrier at which gradients meet", hint="Give staleness=0")

    async def _begin_round(self) -> None:
        await super()._begin_round()
        if self._selects_for_steps():
            self._workers_in_round = self.count_combined(len(self.clocks))

    def _needs_whole_gradients(self) -> bool:
        return self.builder_rule is not None or super()._needs_whole_gradients()

    async def _add_gradient(self, worker: rc.RoleId, update: Push) -> None:
        if self.builder_rule is None:
            return await super()._add_gradient(worker, update)
        self._held[worker] = update

    async def _combine_gradients(self) -> tuple[Tensors, Tensors] | None:
        if self.builder_rule is None:
            return await super()._combine_gradients()
        pushes, self._held = [self._held[who] for who in sorted(self._held)], {}
        updates = [learn.Update(p.values.replace(p.buffers), p.samples, p.loss, p.metrics) for p in pushes]
        found = await self._apply_rule(self.builder_rule, updates, self.count_combined(len(self.progress.clocks)))
        if found is None:
            return None
        buffers = found.select({name: name for name in pushes[0].buffers})
        return found.replace(buffers * 0), buffers


def make_gradient(params: Tensors, values: Tensors, buffers: Tensors, staleness: int) -> learn.Gradient:
    """Return the argument of `apply_gradient`, with statistics that are blended with the model's."""
    return learn.Gradient(values, 1, None, blend_statistics(params, buffers, staleness))
