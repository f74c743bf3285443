"""FedSGD (McMahan et al. 2017, section 2): clients send gradients, and the server takes the optimizer step.

In each round, the selected clients compute the gradient of one batch at the global model. The server applies their
mean, weighted by samples, with the model's optimizer. With SGD, all clients and full batches, this is gradient descent
on all data.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base import ClientCoordinator, GradientAggregator, GradientTrainer
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel, model_element
from rolecall.architectures.base.families.rounds import ROUNDS, assemble_rounds
from rolecall.architectures.base.tolerance import UPDATE_HOOKS, ask_optional, overrides
from rolecall.core.tensors import Tensors
from rolecall.learn import FULL_BATCH_SIZE, Gradient

__all__ = ("GradientCoordinator", "app")


class GradientCoordinator(ClientCoordinator[Gradient]):
    """Collects gradients from the selected clients; the aggregator applies their mean.

    Gradients are added to a running mean as they arrive, and released, unless a subclass of the coordinator or of the
    aggregator overrides a method that receives them.
    """

    aggregator: GradientAggregator = rc.one()
    trainers: rc.Group[GradientTrainer] = rc.many()

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Gradient]:
        return await self.call_round(self.trainers.only(chosen), GradientTrainer.gradient, params, round)

    async def merged(self, sent: dict[rc.RoleId, Gradient], params: Tensors) -> Tensors:
        return await self.aggregator.apply(sent, params, self.state.round + 1)

    async def _train_round(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Tensors:
        needs_all = overrides(self, GradientCoordinator, ("ask", "merged", *UPDATE_HOOKS))
        accepts_mean = not needs_all and await ask_optional(lambda: self.aggregator.accepts_mean())
        chosen = self._drop_departed(chosen)
        if not accepts_mean:
            return await super()._train_round(chosen, round, params)
        call = self.call_round(self.trainers.only(chosen), GradientTrainer.gradient, params, round)
        with self._skipping_empty_round(round):
            mean, sent = await self.average_gradients(call, params, round)
            params = await self.merged({self.id: mean}, params)
            self.log_means(round, "train", sent.values(), clients=len(sent))
        return params


def _assemble(build: Build) -> rc.App:
    return assemble_rounds(build, {"model": model_element(build.model)})


FEDSGD = ROUNDS.variant(
    "fedsgd",
    _assemble,
    coordinator=GradientCoordinator,
    trainer=GradientTrainer,
    aggregator=GradientAggregator,
    defaults={"rounds": 100, "batch_size": FULL_BATCH_SIZE},
    refuses=dict.fromkeys(("rule", "optimizer", "secure", "privacy"), "its clients send gradients. Use fedavg"),
)


@FEDSGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedSGD]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does.

    `batch_size` is the number of samples per gradient, or None for all of a client's data. It defaults to that of the
    `DataLoader` that provides the data, or else to all data. `lr` is the server's learning rate.
    """
    return FEDSGD.build(model, data, given)
