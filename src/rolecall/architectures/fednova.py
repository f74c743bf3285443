"""FedNova (Wang et al. 2020, equation 6, for clients that train by SGD): averaging with unequal numbers of steps.

A client with more data takes more steps per epoch and moves further, so federated averaging gives it more influence
than its samples warrant. FedNova divides each client's update by its number of steps, and scales it by the mean number
of steps.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Unpack

import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Coordinator, Trainer
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.core.notices import warn_once
from rolecall.core.tensors import Tensors
from rolecall.learn import ClipNorm, PlanStep, Update, mean_metrics

__all__ = ("CountingTrainer", "NormalizingCoordinator", "app", "normalized")


class CountingTrainer(Trainer):
    """Reports its number of local steps as the metric `steps` of its update.

    Where several optimizers have made fewer steps for some tensors, `extra` has their numbers as `steps/NAME`.
    """

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        update = await super().fitted(params, step, seed)
        if not (steps := self.steps_made or update.metrics.get("steps")):
            size = getattr(self.model, "_choose_step_size", min)(len(self.data), step.batch_size)
            steps = self._given_local_steps or step.epochs * math.ceil(len(self.data) / size)
            is_own = getattr(self.model, "has_own_training", False)
            may_skip = is_own or getattr(self.model, "_is_lightning", False)
            if may_skip and update.params.only("trained") == params.only("trained"):
                steps = 0  # its loop has skipped them all, as a GradScaler can
            elif is_own:
                warn_once("fednova sees no optimizer, and counts one step for each batch. Return `steps` as a metric.")
        fewer = Tensors({f"steps/{name}": np.array([count]) for name, count in self._layer_steps.items()})
        extra = update.extra | fewer if fewer else update.extra
        return structs.replace(update, metrics={**update.metrics, "steps": steps}, extra=extra)


class NormalizingCoordinator(Coordinator):
    """Aggregates the updates as if all clients had taken the same number of steps."""

    needs = ("all_updates", "client_reports")

    def fault(self, sent: Update, like: Tensors) -> str | None:
        steps = sent.metrics.get("steps", 0)
        counts = (count for name, count in sent.extra.items() if name.startswith("steps/"))
        if any(count.shape != (1,) or count[0] < 1 for count in counts):
            return "its `extra` has a number of steps that is not one number >= 1"
        is_valid = 1 <= steps < math.inf or sent.metrics.get("steps") == 0
        return None if is_valid else f"its metric `steps` is {steps}, expected a finite number >= 1"

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        return await super().merged(await self.compute(normalized, sent, params, cost=0), params)


def normalized(sent: Mapping[rc.RoleId, Update], params: Tensors) -> dict[rc.RoleId, Update]:
    """Return the updates as if each client had taken the mean number of steps from `params`, in its own direction."""
    start, mean = params.only("trained"), mean_metrics(sent.values())["steps"]
    uneven = (name for name in start if any(f"steps/{name}" in each.extra for each in sent.values()))
    total = sum(each.samples for each in sent.values())
    means = {name: sum(_count_steps(each, name) * each.samples for each in sent.values()) / total for name in uneven}
    found = dict[rc.RoleId, Update]()
    for who, update in sent.items():
        change = update.params.only("trained") - start
        scaled = change * _scale_to(mean, update.metrics["steps"])
        for name, own_mean in means.items():
            scaled = scaled.replace(change.select({name: name}) * _scale_to(own_mean, _count_steps(update, name)))
        found[who] = structs.replace(update, params=update.params.replace(start + scaled))
    return found


def _scale_to(mean: float, steps: float) -> float:
    return mean / steps if steps else 1.0  # without a step, a change is a codec's residual or a transform's


def _count_steps(update: Update, name: str) -> float:
    return float(update.extra[f"steps/{name}"][0]) if f"steps/{name}" in update.extra else update.metrics["steps"]


def _assemble(build: Build) -> rc.App:
    warn = logging.getLogger(__name__).warning
    if build["rule"] is not None and getattr(build["rule"], "weighting", None) != "samples":
        warn("fednova: rule= does not apply to the mean number of steps, so one large client can set the step's length")
    if any(isinstance(each, ClipNorm) and each.on != "result" for each in build["transforms"]):
        warn("fednova rescales the updates after ClipNorm, so they can exceed its limit. Clip with on='result' too.")
    return fedavg.assemble_variant(build)


FEDNOVA = fedavg.FEDAVG.variant(
    "fednova", _assemble, coordinator=NormalizingCoordinator, trainer=CountingTrainer, refuses=fedavg.WITHOUT_PRIVACY
)


@FEDNOVA.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedNova]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does."""
    return FEDNOVA.build(model, data, given)
