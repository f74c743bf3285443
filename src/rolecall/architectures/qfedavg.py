"""q-FedAvg (Li, Sanjabi, Beirami and Smith 2020, algorithm 2): federated averaging that favours clients with high loss.

With F_k the loss of the received model on client k and `g_k = (w - w_k) / lr`, the server takes the step
`w <- w - sum F_k^q g_k / sum (q F_k^(q-1) |g_k|^2 + F_k^q / lr)`. With `q=0` this is the plain mean of the models.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Unpack

from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Coordinator, Trainer
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.needs import find_needs
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.core.notices import warn_once
from rolecall.core.tensors import Tensors
from rolecall.learn import PlanStep, Update, weighted_mean
from rolecall.learn.model import computation, follows_lr

__all__ = ("FairCoordinator", "LossReportingTrainer", "app", "fair_step")

_TINY_LOSS = 1e-10  # as in the authors' code, so that a loss of 0 can be raised to q - 1


class LossReportingTrainer(Trainer):
    """Adds two metrics to its update: `initial_loss`, the training loss of the received model, and `lr`."""

    _has_checked_lr = False

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        evaluate = computation(self.model.evaluate, self.model, self.data)
        score = await self.compute(evaluate, self.personal(params), self.data, cost=len(self.data) / 3)
        update = await super().fitted(params, step, seed)
        if not self._has_checked_lr and not await self.compute(follows_lr, self.model, cost=0):
            problem = "its step assumes the builder's lr, while the model's optimizer trains at a rate of its own"
            warn_once(f"qfedavg: {problem}. Unless you have, give that rate as lr= too.")
        if not self._has_checked_lr and getattr(self.model, "_sums_loss", False):
            warn_once("qfedavg: its step assumes a mean loss, and is far too short for a sum. Use reduction='mean'.")
        self._has_checked_lr = True
        return structs.replace(update, metrics={**update.metrics, "initial_loss": score.loss, "lr": step.lr})


class FairCoordinator(Coordinator, takes="rounds q quorum deadline_s"):
    """Aggregates the updates with the q-FedAvg step."""

    needs = ("all_updates", "client_reports")
    q: float = rc.option(1.0, "the exponent of the losses; a larger one favours clients with a high loss", minimum=0)

    def fault(self, sent: Update, like: Tensors) -> str | None:
        loss, lr = (sent.metrics.get(name, math.nan) for name in ("initial_loss", "lr"))
        if 0 <= loss < math.inf and 0 <= lr < math.inf:
            return None
        return f"its metrics `initial_loss` and `lr` are {loss} and {lr}, but q-FedAvg needs two finite numbers >= 0"

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        model = await self.compute(fair_step, list(sent.values()), params, self.q, cost=0)
        return await super().merged({self.id: Update(model, sum(update.samples for update in sent.values()))}, params)


def fair_step(updates: Sequence[Update], params: Tensors, q: float) -> Tensors:
    """Return the model after one step from `params`; running statistics are averaged by samples."""
    start = params.only("trained")
    models = [update.params.only("trained") for update in updates]
    losses = [update.metrics["initial_loss"] + _TINY_LOSS for update in updates]
    weights = [(loss / max(losses)) ** q for loss in losses]  # the common factor cancels, and could overflow
    rates = [update.metrics["lr"] for update in updates]
    # Multiplied by lr, the step is a weighted mean in which the curvature terms are the weight of the old model.
    curvature = sum(
        q * weight * model.distance(start) ** 2 / (loss * lr)
        for model, weight, loss, lr in zip(models, weights, losses, rates, strict=True)
        if lr > 0
    )
    return weighted_mean(updates).replace(Tensors.mean([start, *models], [curvature, *weights]))


def _assemble(build: Build) -> rc.App:
    if who := find_needs(build.role_class("aggregator")).get("all_updates"):
        problem = f"{who} needs each client's update, but gets one that is already merged"
        warn_once(f"qfedavg: {problem}. Override `merged` of FairCoordinator, or declare needs = ().")
    return fedavg.assemble_variant(build)


QFEDAVG = fedavg.FEDAVG.variant(
    "qfedavg",
    _assemble,
    coordinator=FairCoordinator,
    trainer=LossReportingTrainer,
    refuses={**fedavg.WITHOUT_PRIVACY, "rule": "q-FedAvg has its own aggregation rule. Remove rule="},
)


@QFEDAVG.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.QFedAvg]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does."""
    return QFEDAVG.build(model, data, given)
