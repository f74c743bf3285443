"""MOON (Li, He and Song 2021, algorithm 1): federated averaging with a model-contrastive loss.

A client pulls its representation of each sample toward that of the global model, and away from that of its own model of
its previous round. Only the objective differs from FedAvg, and any builder takes it: `objective=moon.Contrastive()`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Unpack

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.seams import with_algorithm_objective
from rolecall.core.notices import warn_once
from rolecall.learn import Objective, ObjectiveContext

if TYPE_CHECKING:
    from torch import Tensor, nn

__all__ = ("Contrastive", "app")


class Contrastive(Objective):
    """MOON's loss, with the options of `app`. It is 0 in a client's first round, which has no previous model."""

    mu: float = rc.option(1.0, "the weight of the contrastive loss", minimum=0)
    temperature: float = rc.option(0.5, "the temperature of the contrastive loss", above=0)
    head: str | None = rc.option(None, "the layer whose input is the representation; by default the output layer")
    _state_key = "moon.previous"

    def on_start(self, net: nn.Module, context: ObjectiveContext) -> None:
        from rolecall.learn.pytorch.heads import HeadWatch

        watch = vars(context)[f"head {self.head}"] = HeadWatch(net, self.head)  # it lasts for this training only
        context._before_penalties.append(watch.keep_pass)  # pyright: ignore[reportPrivateUsage]

    def penalty(self, net: nn.Module, inputs: Any, outputs: Any, context: ObjectiveContext) -> Tensor | None:
        import torch

        watch = vars(context)[f"head {self.head}"]
        own = watch.read_input(outputs)
        if (previous := context.load_model(self._state_key)) is None:
            return None
        others = [watch.compute_input(model, inputs) for model in (context.received, previous)]
        if not own.requires_grad:
            cure = "Add a hidden layer, or give head=. If the head is in a checkpoint(), set use_reentrant=False"
            warn_once(f"MOON has no effect: no trained layer precedes the head. {cure}.")
            return None
        masks = watch.list_masks(inputs, context.targets, context._ignored_label)  # pyright: ignore[reportPrivateUsage]
        own, *others = (watch.flatten(each, masks) for each in (own, *others))
        similarities = torch.stack([torch.cosine_similarity(own, other) for other in others])
        return -self.mu * (similarities / self.temperature).log_softmax(0)[0].mean()

    def on_end(self, net: nn.Module, context: ObjectiveContext) -> None:
        context.keep_model(self._state_key, net)


def _assemble(build: Build) -> rc.App:
    return with_algorithm_objective(build, fedavg.assemble_variant(build), Contrastive)


MOON = fedavg.FEDAVG.variant("moon", _assemble, settings=[Contrastive])


@MOON.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Moon]) -> rc.App:
    """Build an application as `fedavg.app` does. The model must be a torch module with a hidden layer."""
    return MOON.build(model, data, given)
