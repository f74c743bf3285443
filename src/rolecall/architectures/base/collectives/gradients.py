"""Peers that hold the same model, because all make the same step with the result of an all-reduce."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, ClassVar

import anyio
import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.host import adopt_content, copy_content, merging, resume_optimizer
from rolecall.architectures.base.peers.catching_up import CommonModel, RejoiningReplica
from rolecall.architectures.base.peers.replicas import PeerState, Replica
from rolecall.architectures.base.training.model_needs import GRADIENTS, ModelNeed
from rolecall.architectures.base.transforming import Transforming, TransformState, has_transforms, transform_change
from rolecall.core.errors import ConfigError
from rolecall.core.role import OptionalState
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, OptimizerState, ServerOptimizer, apply_gradient, lr_at
from rolecall.learn.merging import step_trained
from rolecall.learn.model import scale_step

_Routine = Callable[[], Coroutine[Any, Any, None]]


class SharedStepState(PeerState):
    """A peer's state, and the number of its next batch."""

    batches: int = 0


class SharedStepPeer(CatchUpPeer):
    """Takes the same optimizer step as all other peers in each round; subclasses define `contribute`.

    A peer that has missed a step, because it was late or has restarted, downloads the model and the optimizer state
    from one that is ahead. It logs the round that it skips to as the metric `caught_up`.
    """

    state = rc.State(SharedStepState)
    shares_optimizer = True
    _common_options = ("lr",)
    _needs_common_model = True
    transform_stages: ClassVar[tuple[str, ...]] = ("on_client", "on_result")

    def _list_model_needs(self) -> list[ModelNeed]:
        return [GRADIENTS]

    @abstractmethod
    async def contribute(self, params: Tensors, round: int) -> tuple[Tensors, float]:
        """Return this peer's gradient for a round and its weight, as soon as the all-reduce is to start."""

    def scale_lr(self, weights: Mapping[rc.RoleId, float]) -> float:
        """Return the factor for the learning rate, given the weights in the mean gradient."""
        return 1.0

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        gradient, weight = await self.contribute(params, round)
        average = await self.average_with_group(gradient, round, weight=weight)
        if average is None:
            return await self.catch_up(params, round)
        if not any(average.weights.values()):
            return params
        lr, scale = lr_at(self.lr, round + 1), self.scale_lr(average.weights)
        params, self.state.memory = await step_along(self, params, average.values, lr, scale)
        return params

    async def compute_next_gradient(self, params: Tensors) -> tuple[Tensors, int]:
        """Return the next finite gradient with the updated buffers, and the size of its batch."""
        while (gradient := await self.try_gradient(params, self.state.batches)) is None:
            self.state.batches += 1
        values = await merging(self, params, join_buffers, params, gradient)
        self.state.batches += 1
        return values, gradient.samples


async def run_with_background(work: _Routine, background: _Routine) -> None:
    """Run `work`, and `background` until that has ended. An error of either is raised as it is, not in a group."""
    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(background)
            await work()
            tasks.cancel_scope.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors.exceptions[0].__cause__


class CommonState(msgspec.Struct):
    """The state of the outer optimizer and of the transforms `on_result`; `params` says that it is no model."""

    params: None = None
    optimizer: OptimizerState = OptimizerState()
    transforms: TransformState = msgspec.field(default_factory=TransformState)
    has_stepped: bool = False
    optimizer_class: str = ""


class CommonStepping(rc.Extension, RejoiningReplica):
    """Extends workers that hold one model: keeps the state of `optimizer=` and `on_result` identical on all of them.

    The state advances only when a round ends, since a step can be aborted, and is downloaded with the model.
    """

    outer_optimizer: ServerOptimizer | None = rc.element(optional=True)
    common_state = OptionalState(CommonState)
    _needs_common_model = True
    next_common_state: CommonState | None = None
    content_before_step: list[Array] | None = None
    """The outer optimizer's own state before a step of the current round."""

    async def finish_round(self, params: Tensors) -> None:
        is_needed = self.outer_optimizer is not None or has_transforms(self, "on_result")
        if is_needed and not (self.next_common_state or self.common_state).has_stepped and params is not self.params:
            problem = "an override bypasses `optimizer=` and the transforms `on_result`"
            raise ConfigError(self.id, problem, hint="Call the overridden method with super(), or remove them")
        self.common_state, self.next_common_state = self.next_common_state or self.common_state, None
        self.content_before_step = None
        await super().finish_round(params)

    def describe_model(self) -> CommonModel:
        found = super().describe_model()
        content = self.content_before_step
        content = copy_content(self.outer_optimizer) if content is None else content
        return structs.replace(found, extra=[found.extra, self.common_state, *content])

    async def adopt_model(self, found: CommonModel) -> None:
        extra, common, *content = found.extra
        self.common_state, self.next_common_state = msgspec.convert(common, CommonState), None
        self.content_before_step = None
        if self.common_state.has_stepped:
            adopt_content(self, self.outer_optimizer, content)
        await super().adopt_model(structs.replace(found, extra=extra))


def join_buffers(params: Tensors, gradient: Gradient) -> Tensors:
    """Return a gradient's values with the new statistics and counters; those that it lacks are as in `params`."""
    untrained = (entry.name for entry in params.spec if entry.part in ("statistics", "counter"))
    kept = {name: name for name in untrained if name in gradient.values and name not in gradient.buffers}
    return (gradient.values.replace(params.select(kept)) if kept else gradient.values).replace(gradient.buffers)


async def step_along(
    role: Replica, params: Tensors, mean: Tensors, lr: float, scale: float = 1.0
) -> tuple[Tensors, Tensors | None]:
    """Return the model and the optimizer's memory after a step along the mean of all gradients and buffers."""
    mean = await transform_mean(role, mean)
    gradient = Gradient(mean, 1, None, mean.only("statistics", "counter"))
    step = partial(apply_gradient, role.model, params, gradient, memory=role.state.memory)
    stepped = await role.compute(scale_step, role.model, step, params, lr, scale, cost=0)
    return await apply_outer_optimizer(role, params, stepped.update.params), stepped.memory


async def transform_mean(role: Replica, mean: Tensors, start: Tensors | None = None) -> Tensors:
    """Return the mean gradient, or the mean of the models trained from `start`, after the transforms `on_result`."""
    if isinstance(role, CommonStepping) and isinstance(role, Transforming):
        _copy_result_state(role.common_state.transforms, role.transform_state)
    known: dict[str, Any] = {"round": role.state.round + 1, "samples": 0, "is_gradient": start is None}
    return await transform_change(role, "on_result", mean, start, **known)


async def apply_outer_optimizer(role: Replica, start: Tensors, result: Tensors) -> Tensors:
    """Return the next model, given the common model before a round and the round's result."""
    if isinstance(role, CommonStepping):
        following = structs.replace(role.common_state, transforms=TransformState(), has_stepped=True)
        state = resume_optimizer(role, following, following.optimizer)
        if role.outer_optimizer is not None:
            if role.content_before_step is None:
                role.content_before_step = await merging(role, start, copy_content, role.outer_optimizer)
            result, state = await merging(role, start, step_trained, role.outer_optimizer, start, result, state)
        if isinstance(role, Transforming):
            _copy_result_state(role.transform_state, following.transforms)
        role.next_common_state = structs.replace(following, optimizer=state)
    return result


def _copy_result_state(source: TransformState, target: TransformState) -> None:
    for key in {*source.tensors, *target.tensors}:
        if key.endswith("on_result"):
            target.tensors[key], target.numbers[key] = source.tensors.get(key, {}), source.numbers.get(key, {})
