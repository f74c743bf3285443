"""DiLoCo, distributed low-communication training (Douillard et al. 2023), as a preset of federated averaging.

From a common model `w`, each worker takes H steps of AdamW, whose moments it keeps from round to round. The server
takes `D = mean(w - w_i)` as the gradient of SGD with Nesterov momentum: `m = 0.9 m + D`, `w -= 0.7 (D + 0.9 m)`.
"""

from __future__ import annotations

import dataclasses
from functools import cached_property
from typing import Unpack

import msgspec

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Trainer
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.training.local import may_keep_memory
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, check_values, with_default
from rolecall.core.tensors import Tensors
from rolecall.learn import FedAvgM, JaxModel, Model, OptimizerState, PlanStep, TorchModel, Update, WeightedMean
from rolecall.learn.model import LOCAL, NO_TENSORS

__all__ = ("InnerTrainer", "OuterNesterov", "app")

_OUTER_LR = rc.option(0.7, "the learning rate of the outer optimizer", above=0)
_OUTER_MOMENTUM = rc.option(0.9, "its Nesterov momentum", minimum=0, below=1)


class InnerState(msgspec.Struct):
    """The state of the inner optimizer. It is apart from the trainer's `memory`, which must fit the element `model`."""

    optimizer: Tensors = NO_TENSORS


class InnerTrainer(Trainer, takes="local_steps batch_size lr epochs keep_optimizer"):
    """Takes `local_steps` steps per round, and keeps its batch order and optimizer state between rounds.

    A `TorchModel` or `JaxModel` for which no optimizer was chosen is trained with AdamW.
    """

    inner = rc.State(InnerState)

    local_steps: int | None = with_default(
        options.LOCAL_STEPS, 500, "H, the inner steps of a round, unless `epochs` is given"
    )
    lr = 4e-4
    keep_optimizer = True

    @cached_property
    def _inner_model(self) -> Model:
        if isinstance(self.model, JaxModel):
            return self.model._default_to_adam()  # pyright: ignore[reportPrivateUsage]
        return self.model.with_default_optimizer("adamw") if isinstance(self.model, TorchModel) else self.model

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        self._given_local_steps = self.local_steps  # a subclass may change it during the run
        memory = await merging(self, params, Tensors.__or__, self.inner.optimizer, self.training.memory or NO_TENSORS)
        found = await self._train_model(self._inner_model, params, step, seed, memory)
        if await may_keep_memory(self, found, self.round):
            self.inner.optimizer, personal = await merging(self, found.memory, _split_memory, found.memory)
            self.training.memory = personal or None
        return found.update


def _split_memory(memory: Tensors) -> tuple[Tensors, Tensors]:
    """Return the state of the optimizer, and the personal layers."""
    personal = {name: name for name in memory if name.startswith(LOCAL)}
    if not personal:
        return memory, NO_TENSORS
    return memory.select({name: name for name in memory if name not in personal}), memory.select(personal)


class OuterNesterov(FedAvgM):
    """Nesterov momentum on the server: with `d = mean - w`, `m = beta m + d` and `w = w + lr (d + beta m)`."""

    def __init__(self, lr: float = _OUTER_LR.default, beta: float = _OUTER_MOMENTUM.default) -> None:
        check_values("diloco", _OUTER_LR, outer_lr=lr)
        check_values("diloco", _OUTER_MOMENTUM, outer_momentum=beta)
        super().__init__(lr, beta)

    def _step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]:
        change = mean - params
        momentum = change if state.momentum is None else state.momentum * self.beta + change
        return params + (change + momentum * self.beta) * self.lr, OptimizerState(state.steps + 1, momentum)


class OuterSettings(Configurable):
    """The keywords for `OuterNesterov`."""

    outer_lr: float = _OUTER_LR
    outer_momentum: float = _OUTER_MOMENTUM


def _assemble(build: Build) -> rc.App:
    if build.is_changed("epochs"):
        build.defaults["local_steps"] = None
    build.defaults["keep_optimizer"] = None  # a model that cannot keep it is refused only if the caller asks for that
    elements = {"rule": rc.ElementSpec(WeightedMean, options={"weighting": "equal"})}
    if build["optimizer"] is None:
        lr, beta = build.refer("outer_lr", "outer_momentum").values()
        elements["optimizer"] = rc.ElementSpec(OuterNesterov, options={"lr": lr, "beta": beta})
    elif build.is_changed("outer_lr") or build.is_changed("outer_momentum"):
        raise ConfigError("diloco", "optimizer= overrides outer_lr and outer_momentum", hint="Remove one of them")
    return fedavg.assemble_variant(build, elements)


DILOCO = dataclasses.replace(
    fedavg.FEDAVG.variant(
        "diloco", _assemble, trainer=InnerTrainer, settings=[OuterSettings], defaults={"epochs": None}
    ),
    on_request={*fedavg.FEDAVG.on_request, "epochs", "keep_optimizer"} - {"local_steps"},
)


@DILOCO.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.DiLoCo]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does.

    A torch module is trained with AdamW, unless its `TorchModel` has another optimizer; `lr` is that of this inner
    optimizer. `optimizer` replaces the outer optimizer, and `rule` the unweighted mean.
    """
    return DILOCO.build(model, data, given)
