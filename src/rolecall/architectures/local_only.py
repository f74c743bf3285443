"""The local-only baseline: each client trains its own model on its own data, and no model is sent.

The server only selects clients and averages their scores, so rounds, data and tests are those of federated averaging.
The model of the run stays the initial one; the results are in `History.models`.
"""

from __future__ import annotations

from typing import ClassVar, Unpack

from msgspec import structs

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.rounds.personal import PersonalCoordinator, PersonalTrainer
from rolecall.architectures.fedavg import FEDAVG
from rolecall.core.tensors import Tensors
from rolecall.learn import PlanStep, Update
from rolecall.learn.model import NO_TENSORS

__all__ = ("LocalOnlyCoordinator", "LocalOnlyTrainer", "app")


class LocalOnlyTrainer(PersonalTrainer):
    """Continues to train its own model, and returns only the number of samples and the metrics."""

    tests_on_client: ClassVar[bool] = True

    def personal(self, params: Tensors) -> Tensors:
        return super().personal(self.own.params or self.model.parameters())

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        update = await super().fitted(self.own.params or self.model.parameters(), step, seed)
        await self.keep(update.params)
        return structs.replace(update, params=NO_TENSORS)


class LocalOnlyCoordinator(PersonalCoordinator):
    """Runs rounds without a model."""

    _keeps_initial_model: ClassVar[bool] = True  # a resumed run gives it to the clients that have not trained yet

    async def round(self, round: int, params: Tensors) -> Tensors:
        await super().round(round, NO_TENSORS)
        return params

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        return params


_UNUSED = ("upload", "download", "rule", "optimizer", "aggregator", "secure", "privacy", "transforms")
LOCAL_ONLY = FEDAVG.variant(
    "local-only",
    coordinator=LocalOnlyCoordinator,
    trainer=LocalOnlyTrainer,
    refuses=dict.fromkeys(_UNUSED, "no model or update is sent. Remove it"),
)


@LOCAL_ONLY.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.LocalOnly]) -> rc.App:
    """Build an application as `fedavg.app` does. With `test`, `accuracy` is the mean over the clients' models."""
    return LOCAL_ONLY.build(model, data, given)
