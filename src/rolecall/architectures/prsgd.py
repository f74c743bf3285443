"""PR-SGD, parallel restarted SGD (Yu, Yang and Zhu 2019), also known as local SGD.

In each round, every worker takes local steps from the common model, and all continue from the unweighted mean of the
results. This is cooperative SGD with uniform mixing, computed by an all-reduce, in its adapt-then-combine variant. With
a time budget, each worker takes as many steps as fit in it, which is the paper's variant for heterogeneous workers.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import check_positive
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.collectives.parts import refer_to_codec
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import peers_app, refer_to_training
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.training.budget import steps_within
from rolecall.architectures.cosgd import CooperativeWorker
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate
from rolecall.learn.codecs import Codec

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

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = LOCAL_STEPS,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = None,
        budget_s: float | None = None,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every, deadline_s)
        self.budget_s = budget_s

    async def setup(self) -> None:
        _check_budget(type(self).__name__, self.budget_s, self.local_training.epochs)
        await super().setup()

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        if self.local_training.epochs is not None:
            return await super().run_local_steps(params, round)
        if self.budget_s is None:
            return await self._run_next(self.local_steps, params, round)
        first = self.state.steps
        for _ in steps_within(self.budget_s, self.local_steps):
            params = await self._run_next(1, params, round)
        self.log(round=round + 1, steps=self.state.steps - first)
        return params

    async def _run_next(self, steps: int, params: Tensors, round: int) -> Tensors:
        trained = await self.run_steps(params, round, range(self.state.steps, self.state.steps + steps))
        self.state.steps += steps
        return trained

    async def mix(self, params: Tensors, round: int) -> Tensors:
        return await self.average_or_catch_up(params, round)


def _check_budget(who: str, budget_s: float | None, epochs: int | None) -> None:
    check_positive(who, budget_s=budget_s)
    if budget_s is not None and epochs is not None:
        raise ConfigError(who, f"epochs={epochs} contradicts budget_s={budget_s}", hint="Give one of them")


def app(
    model: AnyModel,
    data: AnyData,
    *,
    budget_s: float | None = None,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    codec: Codec | str | None = None,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model, data, epochs, keep_optimizer: as for `dpsgd.app`.
        budget_s: the seconds for which each worker trains in a round, on its own clock; None for a fixed number of
            steps. Simulated nodes need `devices`, without which a step takes no time.
        codec: a dense codec for the models, such as `"half"`. Changes below its precision are lost.
        deadline_s: how long an average waits for late workers, or None for no limit.
        common: see `rolecall.architectures.base.peers.peer.Common`. `local_steps` is the number of steps between two
            averages (8 by default); with a budget it is their maximum (1000 by default).
    """
    _check_budget("prsgd", budget_s, epochs)
    local_steps = LOCAL_STEPS if budget_s is None else MAX_STEPS
    parameters = BuilderParameters("prsgd", rounds=30, lr=0.3, local_steps=local_steps if epochs is None else 1)
    return peers_app(
        "prsgd",
        RestartedWorker,
        model,
        data,
        common,
        options=parameters.refer(budget_s=budget_s, deadline_s=deadline_s),
        elements=refer_to_codec(codec, parameters) | refer_to_training(epochs, keep_optimizer, common, parameters),
        related={"worker": {"members": "node*/worker"}},
        parameters=parameters,
    )
