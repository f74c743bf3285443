"""Peers that hold the same model, because all make the same optimizer step with an all-reduced gradient."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.collectives_elastic import ElasticAllReduce
from rolecall.architectures.base.matchmaking import PATIENCE
from rolecall.architectures.base.peers import Common
from rolecall.architectures.base.replicas import Peer, PeerState
from rolecall.architectures.base.tolerance import merging
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import Dataset, Gradient, apply_gradient, lr_at
from rolecall.learn.model import LOCAL, NO_TENSORS

__all__ = ("CommonModel", "SharedStepPeer", "SharedStepState")


class SharedStepState(PeerState):
    """A peer's state, the number of its next batch, and the round up to which it has downloaded the model."""

    batches: int = 0
    downloaded_round: int = 0


class CommonModel(msgspec.Struct, frozen=True):
    """The model and the optimizer's state after a number of rounds."""

    round: int
    params: Tensors
    memory: Tensors


class SharedStepPeer(ElasticAllReduce, Peer):
    """Makes the same optimizer step as all other peers in each round; subclasses say what each contributes.

    A peer that has missed a step, because it was late or has restarted, downloads the model and the optimizer's state
    from one that is ahead. It logs the round that it skips to as the metric `caught_up`.
    """

    replicas: rc.Group[SharedStepPeer] = rc.many("members")
    state = rc.State(SharedStepState)
    _changed: anyio.Event | None = None

    @abstractmethod
    async def contribute(self, params: Tensors, round: int) -> tuple[Tensors, float]:
        """Return this peer's gradient for a round and its weight, as soon as the all-reduce is to start."""

    def scale_lr(self, weights: Mapping[rc.RoleId, float]) -> float:
        """Return the factor for the learning rate, given the weights in the mean gradient."""
        return 1.0

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        # Skipped rounds still pass a safe point each, because a checkpoint waits for equally many at all peers.
        if round < self.state.downloaded_round:
            return params
        gradient, weight = await self.contribute(params, round)
        average = await self.average_with_group(gradient, round, weight=weight)
        if average is None:
            return await self._catch_up(params, round)
        if not any(average.weights.values()):
            return params
        lr = lr_at(self.lr, round + 1) * self.scale_lr(average.weights)
        mean = Gradient(average.values, 1, None, average.values.only("statistics", "counter"))
        step = partial(apply_gradient, self.model, params, mean, lr=lr, memory=self.state.memory)
        stepped = await self.compute(step, cost=0)
        self.state.memory = stepped.memory
        return stepped.update.params

    async def compute_next_gradient(self, params: Tensors) -> tuple[Tensors, int]:
        """Return the gradient of the peer's next batch, with the buffers that it left, and the size of the batch."""
        gradient = await self.gradient(params, self.state.batches)
        values = await merging(self, params, gradient.values.replace, gradient.buffers)
        self.state.batches += 1
        return values, gradient.samples

    def _batch_settings(self, data: Dataset, round: int) -> dict[str, Any]:
        # `gradient` takes the number of the batch for the round, but here a round has any number of batches.
        return super()._batch_settings(data, self.state.round)

    async def report_round(self, round: int, params: Tensors) -> None:
        self.notify()
        await super().report_round(round, params)

    def notify(self) -> None:
        """Wake the tasks in `wait_until`, after a change of the state."""
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on the state, which is checked after each round and each `notify`."""
        while not condition():
            self._changed = self._changed or anyio.Event()
            await self._changed.wait()

    async def _catch_up(self, params: Tensors, round: int) -> Tensors:
        deadline_s = None if self.deadline_s is None else PATIENCE * self.deadline_s
        for _ in range(len(self.replicas)):  # a source may be lost between the two calls
            others = self.replicas.others.within(quorum=0, enough=1, deadline_s=deadline_s)
            ahead = await others.call(SharedStepPeer.wait_for_round, round + 1)
            for found in (await others.only(list(ahead)[:1]).call(SharedStepPeer.send_model)).values():
                self.state.downloaded_round = found.round
                self.state.memory = found.memory | _select(self.state.memory, is_personal=True)
                self.log(round=round + 1, caught_up=found.round)
                return found.params
            if not self.replicas.others:
                return params
        problem = f"{self.id} has missed round {round + 1}, and no peer sent the model within {deadline_s} s"
        raise CallerError(f"{problem}. Raise deadline_s.")

    @rc.service(concurrent=True, allow="replicas")
    async def wait_for_round(self, round: int) -> None:
        """Return when this peer has the model after a round, from 1."""
        await self.wait_until(lambda: self.state.round >= round)

    @rc.service(concurrent=True, allow="replicas")
    async def send_model(self) -> CommonModel:
        """Return the newest model and the optimizer's state, without personal layers."""
        round = max(self.state.round, self.state.downloaded_round)
        return CommonModel(round, self.params, _select(self.state.memory, is_personal=False))


def _select(memory: Tensors | None, *, is_personal: bool) -> Tensors:
    memory = memory or NO_TENSORS
    return memory.select({name: name for name in memory if name.startswith(LOCAL) == is_personal})


def refuse_local_steps(builder: str, common: Common) -> None:
    """Raise `ConfigError` where a builder that averages gradients was given several local steps."""
    if (local_steps := common.get("local_steps", 1)) != 1:
        problem = f"local_steps is {local_steps}, but all workers make each step together"
        raise ConfigError(builder, problem, hint="Leave it out, or use moshpit or prsgd for local steps")
