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
from typing import ClassVar, Unpack

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.useless_options import warn_of_long_period, warn_of_no_effect
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import NO_COMMON_MODEL, NO_RULE
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.training.local import list_user_objectives
from rolecall.architectures.cosgd import CooperativeWorker
from rolecall.architectures.dpsgd import MIXING, DPSGDNode, DPSGDState, assemble_mixing
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors

__all__ = ("GlobalAverageSchedule", "PGAWorker", "app")

_LOSS = "gossip-pga loss"  # no module has a tensor of this name
_LONGEST_PERIOD = 2**31  # a loss near 0 would give an integer that no message or checkpoint can hold


class GlobalAverageSchedule(msgspec.Struct, frozen=True):
    """The round (from 1) of the next global average, the period H before it, and `F_init`."""

    due: int
    period: int
    initial_loss: float | None = None


class PGAState(DPSGDState):
    """A peer's state, and the adaptive schedule from the first global average on."""

    schedule: GlobalAverageSchedule | None = None


class PGAWorker(CatchUpPeer, CooperativeWorker, DPSGDNode):
    """Gossips in each round, and averages with all workers every `period` rounds; logs each adapted `period`."""

    state = rc.State(PGAState)
    # In a global average, no node receives single models.
    transform_stages: ClassVar[tuple[str, ...]] = ("on_client",)
    _has_other_averages = True
    _common_options = ("period", "adaptive", "warmup")

    period: int = rc.option(6, "H, the rounds between two global averages; with `adaptive`, its first value", minimum=1)
    adaptive: bool = rc.option(False, "let the period grow as the training loss falls")
    warmup: int = rc.option(
        0, "the rounds for which an adaptive period is fixed, while `F_init` is measured", minimum=0
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.warmup and not self.adaptive:
            problem = f"warmup is {self.warmup}, but the period is fixed"
            raise ConfigError("gossip-pga", problem, hint="Give adaptive=True too")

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
        if loss is None and not all(each.needs_labels for each in list_user_objectives(self)):
            loss = math.nan  # the batch had no labels
        if loss is None:
            hint = "Return the loss from the train= function, or remove adaptive"
            raise ConfigError(f"{self.id}: adaptive", "the period follows the loss, which is not measured", hint=hint)
        # One all-reduce carries the model and the loss, so that all workers in it compute the same period.
        weighted = np.array([loss, 1.0] if math.isfinite(loss) else [0.0, 0.0])  # a discarded step has the weight 0
        mine = await merging(self, params, lambda: params | Tensors({_LOSS: weighted}))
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
                period = math.ceil(min(initial / loss * self.period, _LONGEST_PERIOD))
        return GlobalAverageSchedule(round + period, period, initial)


def _assemble(build: Build) -> rc.App:
    warn_of_long_period(build.name, build["rounds"], "global average", period=build["period"])
    warn_of_long_period(build.name, build["rounds"], "adaptation of the period", warmup=build["warmup"])
    if build["period"] == 1 and not build["adaptive"]:
        for name in filter(build.is_changed, ("topology", "sharing", "upload")):
            warn_of_no_effect(build.name, f"{name}=", "every round is a global average", "Raise period")
    return assemble_mixing(build, {"worker": {"members": "node*/worker"}})


GOSSIP_PGA = MIXING.variant(
    "gossip-pga", _assemble, trainer=PGAWorker, defaults={"topology": "ring"}, refuses=NO_RULE | NO_COMMON_MODEL
)


@GOSSIP_PGA.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.GossipPGA]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does.

    Global averages are never compressed, and wait `period` times as long as `deadline_s`.
    """
    return GOSSIP_PGA.build(model, data, given)
