"""Gossip-PGA, gossip SGD with periodic global averaging (Chen et al. 2021).

After its step, a worker mixes with its neighbours, as in D-PSGD (adapt-then-combine). Every H rounds it takes the mean
of all workers instead, which removes the disagreement that a sparse graph leaves.

With `adaptive` (Gossip-AGA), H grows as the loss falls: `H = ceil(F_init / F * H_init)`. The rule was not checked
against the authors' code, and we assumed the following. F is the mean over the workers of the training loss in the
round of a global average. `F_init` starts as the first F, and moves halfway to each new F during the warm-up. A
loss that is not positive leaves H unchanged.
"""

from __future__ import annotations

import math
from typing import Unpack

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import check_at_least, warn_of_long_period, warn_of_no_effect
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import refer_to_training
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.changing_graphs import AnyTopology
from rolecall.architectures.base.peers.sharing import AnySharing
from rolecall.architectures.cosgd import CooperativeWorker
from rolecall.architectures.dpsgd import AdaptThenCombine, DPSGDState, mixing_app
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate

__all__ = ("GlobalAverageSchedule", "PGAWorker", "app")

_LOSS = "gossip-pga loss"  # no module has a tensor of this name


class GlobalAverageSchedule(msgspec.Struct, frozen=True):
    """The round (from 1) of the next global average, the period H before it, and `F_init`."""

    due: int
    period: int
    initial_loss: float | None = None


class PGAState(DPSGDState):
    """A peer's state, and the adaptive schedule from the first global average on."""

    schedule: GlobalAverageSchedule | None = None


class PGAWorker(CatchUpPeer, CooperativeWorker, AdaptThenCombine):
    """Gossips in each round, and averages with all workers every `period` rounds; logs each adapted `period`."""

    state = rc.State(PGAState)

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = None,
        period: int = 6,
        adaptive: bool = False,
        warmup: int = 0,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every, deadline_s)
        _check_schedule(period, adaptive, warmup)
        self.period = period
        self.adaptive = adaptive
        self.warmup = warmup

    async def mix(self, params: Tensors, round: int) -> Tensors:
        if self.adaptive and round + 1 >= self.schedule.due:
            return await self._average_and_adapt(params, round)
        if not self.adaptive and (round + 1) % self.period == 0:
            return await self.average_or_catch_up(params, round)
        return await self.mix_with_neighbours(params, round)

    @property
    def schedule(self) -> GlobalAverageSchedule:
        """When this worker expects the next global average."""
        return self.state.schedule or GlobalAverageSchedule(self.period, self.period)

    def group_deadline_s(self) -> float | None:
        # Each gossip round since the last global average may have delayed a slow worker's neighbours by a deadline.
        return None if self.deadline_s is None else self.schedule.period * self.deadline_s

    def describe_model(self) -> CommonModel:
        return msgspec.structs.replace(super().describe_model(), extra=msgspec.to_builtins(self.state.schedule))

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(found)
        if found.extra is not None:
            self.state.schedule = msgspec.convert(found.extra, GlobalAverageSchedule)

    async def _average_and_adapt(self, params: Tensors, round: int) -> Tensors:
        loss = self.unreported[-1].loss
        if loss is None:
            hint = "Return the loss from the train= function, or remove adaptive"
            raise ConfigError(f"{self.id}: adaptive", "the period follows the loss, which is not measured", hint=hint)
        # One all-reduce carries the model and the loss, so that all workers in it compute the same period.
        mine = await merging(self, params, _append_loss, params, loss)
        average = await self.average_with_group(mine, round)
        if average is None:
            return await self.catch_up(params, round)
        mean = await merging(self, params, average.values.select, {name: name for name in params})
        total, measured = average.values[_LOSS].tolist()
        self.state.schedule = self.adapt(self.schedule, total / measured if measured else 0.0, round + 1)
        self.log(round=round + 1, period=self.state.schedule.period)
        return mean

    def adapt(self, schedule: GlobalAverageSchedule, loss: float, round: int) -> GlobalAverageSchedule:
        """Return the schedule after the global average of a round (from 1) in which the mean loss was `loss`."""
        period, initial = schedule.period, schedule.initial_loss
        if loss > 0:
            if initial is None:
                initial = loss
            elif round <= self.warmup:
                initial = (initial + loss) / 2
            else:
                period = math.ceil(initial / loss * self.period)
        return GlobalAverageSchedule(round + period, period, initial)


def _append_loss(params: Tensors, loss: float) -> Tensors:
    """Return the model with the loss and its weight, which is 0 for the loss of a step that was discarded."""
    return params | Tensors({_LOSS: np.array([loss, 1.0] if math.isfinite(loss) else [0.0, 0.0])})


def _check_schedule(period: int, adaptive: bool, warmup: int) -> None:
    check_at_least("gossip-pga", 1, period=period)
    check_at_least("gossip-pga", 0, warmup=warmup)
    if warmup and not adaptive:
        raise ConfigError("gossip-pga", f"warmup is {warmup}, but the period is fixed", hint="Give adaptive=True too")


def app(
    model: AnyModel,
    data: AnyData,
    *,
    period: int = 6,
    adaptive: bool = False,
    warmup: int = 0,
    topology: AnyTopology = "ring",
    sharing: AnySharing = None,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model, data, topology, epochs, keep_optimizer, common: as for `dpsgd.app`.
        period: H, the number of rounds between two global averages; with `adaptive`, its initial value.
        adaptive: let the period grow as the training loss falls.
        warmup: the number of rounds for which an adaptive period stays fixed, while `F_init` is measured.
        sharing: what neighbours send each other, as for `dpsgd.app`. Global averages are always exact.
        deadline_s: how long a round waits for neighbours; a global average waits H times as long.
    """
    _check_schedule(period, adaptive, warmup)
    rounds = common.get("rounds", 100)
    warn_of_long_period("gossip-pga", rounds, "global average", period=period)
    warn_of_long_period("gossip-pga", rounds, "adaptation of the period", warmup=warmup)
    if period == 1 and not adaptive:
        for name, value, default in ("topology", topology, "ring"), ("sharing", sharing, None):
            if value != default:
                warn_of_no_effect("gossip-pga", f"{name}=", "every round is a global average", "Raise period")
    parameters = BuilderParameters("gossip-pga", rounds=100, lr=0.3)
    return mixing_app(
        PGAWorker,
        model,
        data,
        common,
        parameters,
        topology=topology,
        deadline_s=deadline_s,
        sharing=sharing,
        options=parameters.refer(period=period, adaptive=adaptive, warmup=warmup),
        elements=refer_to_training(epochs, keep_optimizer, common, parameters),
        related={"worker": {"members": "node*/worker"}},
    )
