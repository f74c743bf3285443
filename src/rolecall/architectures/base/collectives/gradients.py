"""Peers that hold the same model, because all make the same optimizer step with an all-reduced gradient."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import Dataset, Gradient, apply_gradient, lr_at

__all__ = ("SharedStepPeer", "SharedStepState")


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
        lr = lr_at(self.lr, round + 1) * self.scale_lr(average.weights)
        mean = Gradient(average.values, 1, None, average.values.only("statistics", "counter"))
        step = partial(apply_gradient, self.model, params, mean, lr=lr, memory=self.state.memory)
        stepped = await self.compute(step, cost=0)
        self.state.memory = stepped.memory
        return stepped.update.params

    async def compute_next_gradient(self, params: Tensors) -> tuple[Tensors, int]:
        """Return the next finite gradient with the updated buffers, and the size of its batch."""
        while (gradient := await self.try_gradient(params, self.state.batches)) is None:
            self.state.batches += 1
        values = await merging(self, params, gradient.values.replace, gradient.buffers)
        self.state.batches += 1
        return values, gradient.samples

    def _batch_settings(self, data: Dataset, round: int) -> dict[str, Any]:
        # `gradient` takes the number of the batch for the round, but here a round has any number of batches.
        return super()._batch_settings(data, self.state.round)


def refuse_local_steps(builder: str, common: Common) -> None:
    """Raise `ConfigError` where a builder that averages gradients was given several local steps."""
    if (local_steps := common.get("local_steps", 1)) != 1:
        problem = f"local_steps is {local_steps}, but all workers take each step together"
        raise ConfigError(builder, problem, hint="Remove it, or use moshpit or prsgd for local steps")
