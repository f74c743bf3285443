"""DiLoCo, distributed low-communication training (Douillard et al. 2023), as a preset of federated averaging.

From a common model `w`, each worker takes H steps of AdamW, whose moments it keeps from round to round. The server
takes `D = mean(w - w_i)` as the gradient of SGD with Nesterov momentum: `m = 0.9 m + D`, `w -= 0.7 (D + 0.9 m)`.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

import anyio
import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base import Trainer
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.building.ranges import check_positive
from rolecall.architectures.base.families.elements import AnyData, AnyModel, AnyRole
from rolecall.architectures.base.host import merging
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import (
    DEFAULT_BATCH_SIZE,
    FedAvgM,
    LearningRate,
    Model,
    OptimizerState,
    TorchModel,
    Update,
    WeightedMean,
    lr_at,
)
from rolecall.learn.model import LOCAL, NO_TENSORS, resolve_batch_size, training

__all__ = ("InnerTrainer", "OuterNesterov", "app")

LOCAL_STEPS = 500
INNER_LR = 4e-4
OUTER_LR = 0.7
OUTER_MOMENTUM = 0.9


class InnerState(msgspec.Struct):
    """The state of the inner optimizer. It is apart from the trainer's `memory`, which must fit the element `model`."""

    optimizer: Tensors = NO_TENSORS


class InnerTrainer(Trainer):
    """Takes `local_steps` steps per round, and keeps its batch order and optimizer state between rounds.

    A `TorchModel` for which no optimizer was chosen is trained with AdamW.
    """

    inner = rc.State(InnerState)

    def __init__(
        self, local_steps: int = LOCAL_STEPS, batch_size: int = DEFAULT_BATCH_SIZE, lr: LearningRate = INNER_LR
    ) -> None:
        check_ranges(self, local_steps=local_steps)
        super().__init__(batch_size=batch_size, lr=lr)
        self.local_steps = local_steps

    @cached_property
    def _inner_model(self) -> Model:
        return self.model.with_default_optimizer("adamw") if isinstance(self.model, TorchModel) else self.model

    @rc.task
    async def train(self, params: Tensors, round: int) -> Update:
        began_s = anyio.current_time()
        batch_size = resolve_batch_size(self.data, self.batch_size)
        train = training(
            self._inner_model,
            params,
            self.data,
            steps=range((round - 1) * self.local_steps, round * self.local_steps),
            batch_size=batch_size,
            lr=lr_at(self.lr, round),
            seed=self.seed("batches"),
            round=round,
            keep_optimizer=True,
            memory=await merging(
                self, params, Tensors.__or__, self.inner.optimizer, self.training.memory or NO_TENSORS
            ),
        )
        size = min(batch_size, len(self.data))
        with self.busy():
            found = await self.compute(train, cost=rc.Batches(self.local_steps * size, size))
        if await merging(self, found.memory, found.memory.isfinite):  # else one bad batch would spoil all later rounds
            self.inner.optimizer, personal = await merging(self, found.memory, _split_memory, found.memory)
            self.training.memory = personal or None
        await self.report(round, found.update.samples, found.update.loss, began_s, found.update.metrics)
        return found.update


def _split_memory(memory: Tensors) -> tuple[Tensors, Tensors]:
    """Return the state of the optimizer, and the personal layers."""
    personal = {name: name for name in memory if name.startswith(LOCAL)}
    if not personal:
        return memory, NO_TENSORS
    return memory.select({name: name for name in memory if name not in personal}), memory.select(personal)


class OuterNesterov(FedAvgM):
    """Nesterov momentum on the server: with `d = mean - w`, `m = beta m + d` and `w = w + lr (d + beta m)`."""

    def __init__(self, lr: float = OUTER_LR, beta: float = OUTER_MOMENTUM) -> None:
        check_positive("diloco", outer_lr=lr)
        if not 0 <= beta < 1:
            raise ConfigError("diloco", f"outer_momentum is {beta}", hint="It must be at least 0 and below 1")
        super().__init__(lr, beta)

    def _step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]:
        change = mean - params
        momentum = change if state.momentum is None else state.momentum * self.beta + change
        return params + (change + momentum * self.beta) * self.lr, OptimizerState(state.steps + 1, momentum)


def app(
    model: AnyModel,
    data: AnyData,
    *,
    local_steps: int = LOCAL_STEPS,
    lr: LearningRate = INNER_LR,
    outer_lr: float = OUTER_LR,
    outer_momentum: float = OUTER_MOMENTUM,
    trainer: AnyRole = InnerTrainer,
    **options: Any,
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`. A torch module is trained with AdamW, unless its `TorchModel` has another optimizer.
        data: one dataset per worker; or a single dataset, or its name.
        local_steps: H, the inner steps of a round.
        lr: the learning rate of the inner optimizer, or a function of the round.
        outer_lr: the learning rate of the outer optimizer.
        outer_momentum: its Nesterov momentum.
        trainer: a role that replaces `InnerTrainer`.
        options: those of `fedavg.app`, except for `epochs` and `keep_optimizer`. `optimizer` replaces the outer
            optimizer, `rule` the unweighted mean.
    """
    OuterNesterov(outer_lr, outer_momentum)  # refuses invalid values before the run
    for name in ("epochs", "keep_optimizer"):
        if name in options:
            problem = f"{name} has no effect: a round is local_steps steps, and the optimizer is always kept"
            raise ConfigError("diloco", problem, hint=f"Remove {name}")
    has_own_outer = options.get("optimizer") is not None
    if has_own_outer and (outer_lr, outer_momentum) != (OUTER_LR, OUTER_MOMENTUM):
        raise ConfigError("diloco", "optimizer= overrides outer_lr and outer_momentum", hint="Remove one of them")
    if isinstance(trainer, rc.RoleSpec) and "local_steps" in trainer.options and local_steps != LOCAL_STEPS:
        hint = "Give each setting in one place"
        raise ConfigError("local_steps", "the RoleSpec of the trainer overrides it", hint=hint)
    built = fedavg.app(model, data, lr=lr, trainer=trainer, **options)
    parameters = BuilderParameters("diloco")
    inner = {} if "local_steps" in getattr(trainer, "options", ()) else parameters.refer(local_steps=local_steps)
    outer = {} if has_own_outer else parameters.refer(outer_lr=outer_lr, outer_momentum=outer_momentum)
    built = structs.replace(built, name="diloco", parameters={**built.parameters, **parameters.values})
    if options.get("rule") is None:  # given by its class, since an application file cannot hold an object
        equal = rc.ElementSpec(WeightedMean, options={"weighting": "equal"})
        built = rc.replace(built, "server/aggregator", rule=equal)
    if outer:
        element = rc.ElementSpec(OuterNesterov, options={"lr": outer["outer_lr"], "beta": outer["outer_momentum"]})
        built = rc.replace(built, "server/aggregator", optimizer=element)
    return rc.replace(built, "client*/trainer", **inner)
