"""PR-SGD, parallel restarted SGD (Yu, Yang and Zhu 2019), also known as local SGD.

In each round, every worker takes local steps from the common model, and all continue from the unweighted mean of the
results. This is cooperative SGD with uniform mixing, computed by an all-reduce, in its adapt-then-combine variant. With
a time budget, each worker takes as many steps as fit in it, which is the paper's variant for heterogeneous workers.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar, Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.collectives.gradients import apply_outer_optimizer, transform_mean
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import GROUPS, GroupCodec, OuterOptimizer, assemble_groups
from rolecall.architectures.base.families.peers import TrainingSettings
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.training.budget import steps_within
from rolecall.architectures.cosgd import CooperativeWorker
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors

__all__ = ("RestartedWorker", "app")

LOCAL_STEPS = 8
MAX_STEPS = 1000
"""The default of `local_steps` with a time budget, where it is only a limit."""


class RestartedState(PeerState):
    """A peer's state, and the number of its next batch."""

    steps: int = 0


class RestartedWorker(CatchUpPeer, CooperativeWorker):
    """Takes `local_steps` steps, or as many of them as fit in `budget_s` seconds, and then averages with all others.

    With a budget, it logs the steps of each round as the metric `steps`.
    """

    state = rc.State(RestartedState)
    transform_stages: ClassVar = ("on_client", "on_result")

    local_steps: int = LOCAL_STEPS
    budget_s: float | None = rc.option(
        None,
        "the seconds for which each worker trains in a round; `local_steps` is then a limit, 1000 by default. "
        "Simulated nodes need `devices`, without which a step takes no time",
        above=0,
    )

    async def setup(self) -> None:
        _check_budget(type(self).__name__, self.budget_s, self.local_training.epochs)
        await super().setup()

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        if self.local_training.epochs is not None:
            return await super().run_local_steps(params, round)
        if self.budget_s is None:
            return await self._run_next(self.local_steps, params, round)
        return await self._train_stepwise(partial(self._run_within, self.budget_s), params, round)

    async def _run_within(self, budget_s: float, params: Tensors, round: int) -> Tensors:
        first = self.state.steps
        for _ in steps_within(budget_s, self.local_steps):
            params = await self._run_next(1, params, round)
        self.log(round=round + 1, steps=self.state.steps - first)
        return params

    async def _run_next(self, steps: int, params: Tensors, round: int) -> Tensors:
        trained = await self.run_steps(params, round, range(self.state.steps, self.state.steps + steps))
        self.state.steps += steps
        return trained

    async def mix(self, params: Tensors, round: int) -> Tensors:
        mean = await self.average_or_catch_up(params, round)
        if mean is self.params:  # it has downloaded the result
            return mean
        return await apply_outer_optimizer(self, self.params, await transform_mean(self, mean, self.params))


def _check_budget(who: str, budget_s: float | None, epochs: int | None) -> None:
    if budget_s is not None and epochs is not None:
        raise ConfigError(who, f"epochs={epochs} contradicts budget_s={budget_s}", hint="Give one of them")


def _assemble(build: Build) -> rc.App:
    _check_budget(build.name, build["budget_s"], build["epochs"])
    if build["budget_s"] is not None or build["epochs"] is not None:
        build.defaults["local_steps"] = MAX_STEPS if build["epochs"] is None else 1
    return assemble_groups(build)


PRSGD = GROUPS.variant(
    "prsgd",
    _assemble,
    trainer=RestartedWorker,
    settings=[TrainingSettings, GroupCodec, OuterOptimizer],
    defaults={"rounds": 30, "lr": 0.3, "local_steps": LOCAL_STEPS},
)


@PRSGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.PRSGD]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does."""
    return PRSGD.build(model, data, given)
