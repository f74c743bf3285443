"""RNA, randomized non-blocking all-reduce (Yang, Rang and Cheng 2020).

Workers compute gradients while they communicate. In each round a few random workers are probed, and the first of them
with a gradient starts a partial all-reduce, in which workers without one contribute nothing. With Q the contributors
among n workers, all take the step `x <- x - lr * (|Q| / n) * mean_{i in Q} g_i`. A gradient that is late for its round
goes into the worker's next contribution.

This implementation is based on the paper's abstract and on secondary descriptions. We assumed that:

- the probed workers come from the common seed, so that no controller is needed;
- a worker computes at most one gradient for each version of the model;
- the gradients that a worker has cached are averaged with the weights `1 / (1 + staleness)`.

The paper's second level, a parameter server between groups of similar speed, is not included.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Unpack

import anyio

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.collectives.gradients import SharedStepPeer, SharedStepState, run_with_background
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import GROUPS, NO_LOCAL_STEPS, GroupCodec, OuterOptimizer
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.matchmaking import POLL_S
from rolecall.core.tensors import Tensors

__all__ = ("RNAState", "RNAWorker", "app")


class RNAState(SharedStepState):
    """A peer's state, and its gradients.

    Attributes:
        cached: the gradients that it has not contributed yet, keyed by the model version (its round).
        last_version: the version of its newest gradient.
        last_contribution: the last round, from 0, whose all-reduce it has entered.
    """

    cached: dict[int, Tensors] = {}
    last_version: int = -1
    last_contribution: int = -1


class RNAWorker(SharedStepPeer, takes="rounds batch_size lr test_every deadline_s probes"):
    """Computes gradients in the background, and joins an all-reduce when one of `probes` random workers has one."""

    workers: rc.Group[RNAWorker] = rc.many("members")
    state = rc.State(RNAState)

    deadline_s: float | None = 30.0
    probes: int = rc.option(
        2, "how many random workers may start an all-reduce; more give shorter rounds with fewer gradients", minimum=1
    )

    async def main(self) -> None:
        await run_with_background(super().main, self._compute_gradients)

    async def _compute_gradients(self) -> None:
        state = self.state

        def has_new_model() -> bool:
            return state.last_version < state.round < self.rounds and state.round >= state.downloaded_round

        while True:
            await self.wait_until(has_new_model)
            version = state.round
            gradient, _ = await self.compute_next_gradient(self.params)
            if version >= state.downloaded_round:
                state.cached[version] = gradient
            state.last_version = version
            self.wake_waiters()

    async def contribute(self, params: Tensors, round: int) -> tuple[Tensors, float]:
        await self._wait_for_initiator(round)
        cached = self.state.cached
        self.state.cached = {}
        self.state.last_contribution = round
        self.wake_waiters()
        if not cached:
            return params, 0.0  # with weight zero only its layout counts
        weights = [1 / (1 + round - version) for version in cached]
        return await merging(self, params, Tensors.mean, list(cached.values()), weights), 1.0

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(found)
        self.state.cached = {}  # the gradients of a model that it has left behind would count in full

    def scale_lr(self, weights: Mapping[rc.RoleId, float]) -> float:
        return sum(weights.values()) / len(weights)

    async def _wait_for_initiator(self, round: int) -> None:
        """Wait until a probed worker has a gradient. If they are lost or pass the deadline, any worker will do."""
        workers = self.workers
        ranks = self.common_rng("probes", round).permutation(len(workers))[: self.probes]
        probed = workers.only(workers.ids[int(rank)] for rank in ranks)
        with anyio.move_on_after(self.deadline_s or math.inf):
            if await self._probe(probed, round):
                return
        await self._probe(self.workers, round)

    async def _probe(self, workers: rc.Group[RNAWorker], round: int) -> bool:
        while replies := await workers.within(quorum=0, enough=1).call(RNAWorker.wait_for_gradient, round):
            if any(replies.values()):
                return True
        return False

    @rc.service(concurrent=True, allow="workers")
    async def wait_for_gradient(self, round: int) -> bool:
        """Return whether this worker can start the all-reduce of a round, or has entered it; wait briefly for that."""

        def is_ready() -> bool:
            entered = max(self.state.last_contribution, self.state.round - 1)
            return entered >= round or (entered == round - 1 and bool(self.state.cached))

        with anyio.move_on_after(POLL_S):  # a call that waits for long would keep the role from migrating
            await self.wait_until(is_ready)
        return is_ready()


RNA = GROUPS.variant(
    "rna",
    trainer=RNAWorker,
    settings=[GroupCodec, OuterOptimizer],
    defaults={"rounds": 100, "lr": 0.5},
    refuses=NO_LOCAL_STEPS,
)


@RNA.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.RNA]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does. A round is one step."""
    return RNA.build(model, data, given)
