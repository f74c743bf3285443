"""Ditto (Li et al. 2021, algorithm 2): federated averaging, and beside it a personal model for each client.

A selected client trains the global model `w` as usual. It also trains its personal model `v`, which is never sent, with
`lam / 2 * ||v - w||^2` added to the loss. With `lam=0` it trains alone, and a large `lam` keeps `v` close to `w`.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel, has_personal_layers
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.rounds.personal import PersonalCoordinator, PersonalTrainer
from rolecall.architectures.base.training.model_needs import CORRECTIONS, ModelNeed
from rolecall.architectures.fedavg import FEDAVG
from rolecall.core.context import Priority, prioritized
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import PlanStep, Update

__all__ = ("DittoTrainer", "app")


class DittoTrainer(PersonalTrainer):
    """Trains the global model, and then its personal model, which starts as the first model that it receives."""

    lam: float = rc.option(0.1, "the weight of the term that pulls a personal model toward the global one", minimum=0)
    personal_epochs: int = rc.option(1, "the epochs of a personal model in each round", minimum=1)

    def _list_model_needs(self) -> list[ModelNeed]:
        return [CORRECTIONS._replace(hint="Give lam=0, or use fedavg")] if self.lam else super()._list_model_needs()

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        update = await super().fitted(params, step, seed)
        own = self.own.params or params
        # `mu` pulls toward the model that training starts from; the constant `control` moves that point to `params`.
        control = await merging(self, own, lambda: (own.only("trained") - params.only("trained")) * self.lam)
        pull = {"mu": self.lam, "control": control} if self.lam else {}
        with prioritized(Priority.NEXT):  # else all clients would wait with `update` and `control` in memory
            found = await self.train_extra(own, step, self.personal_epochs, self.own.own_memory, **pull)
        await self.keep(found.update.params, found.memory)
        return update


DITTO = FEDAVG.variant("ditto", coordinator=PersonalCoordinator, trainer=DittoTrainer)


@DITTO.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Ditto]) -> rc.App:
    """Build an application as `fedavg.app` does. `client_accuracy` is that of the personal models."""
    if has_personal_layers(model):
        raise ConfigError("ditto", "each client has a whole personal model", hint="Remove local= from the model")
    return DITTO.build(model, data, given)
