"""FedRep (Collins et al. 2021, algorithm 1): clients share the body of a network, and each keeps its own head.

A selected client first trains only its head on the body that it has received, and then only the body, which the server
averages. The head is the model's personal layers (`local=`), or else its last layer, which must produce the outputs.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, ClassVar, Unpack

from msgspec import structs

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel, has_personal_layers, model_element
from rolecall.architectures.base.rounds.personal import PersonalCoordinator, PersonalTrainer
from rolecall.architectures.base.training.local import may_keep_memory
from rolecall.architectures.base.training.model_needs import OBJECTIVES, ModelNeed
from rolecall.architectures.fedavg import FEDAVG, assemble_variant
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import Objective, ObjectiveContext, PlanStep, TorchModel, Update, personal
from rolecall.learn.model import select_state, split_memory

__all__ = ("FedRepTrainer", "app", "keep_head_personal")


class Freeze(Objective):
    """Freezes some parameters. If the user's training loop unfreezes them, their gradients are dropped."""

    names: Collection[str]
    is_additive = True  # it adds nothing for the weights that move
    _only_drops_gradients = True

    def on_start(self, net: Any, context: ObjectiveContext) -> None:
        for name, parameter in net.named_parameters():
            if parameter.requires_grad and name in self.names:
                parameter.register_post_accumulate_grad_hook(_zero_gradient)  # or the loop would clip with it
                parameter.requires_grad = False

    def adjust_gradients(self, parameters: Mapping[str, Any], context: ObjectiveContext) -> None:
        for name in parameters.keys() & self.names:
            parameters[name].grad = None


def _zero_gradient(parameter: Any) -> None:
    if parameter.grad is not None:
        parameter.grad.zero_()


class FedRepTrainer(PersonalTrainer):
    """Trains the head for `head_epochs`, and then the body for `epochs` or `local_steps`."""

    tests_on_client: ClassVar[bool] = True

    head_epochs: int = rc.option(5, "the epochs of the head in each round, before the body is trained", minimum=1)

    def _list_model_needs(self) -> list[ModelNeed]:
        return [OBJECTIVES._replace(problem="is not a torch model, so it has no head to keep personal")]

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        if not has_personal_layers(self.model):
            raise ConfigError("fedrep", "the model has no head", hint="Name it, as in TorchModel(Net, local='fc.*')")
        # The head and the body have an optimizer and a `context.state` each, and share the personal layers.
        layers, of_body = _split_layers(self.training.memory)
        memory = layers | self.own.own_memory if self.own.own_memory else layers
        found = await self.train_extra(params, step, self.head_epochs, memory, objective=[Freeze(set(params))])
        if await may_keep_memory(self, found, self.round):
            layers, self.own.own_memory = _split_layers(found.memory)
            self.training.memory = layers | of_body
        self._phase_objective = Freeze(personal(params, found.memory).keys() - params.keys())
        del found  # a copy of the body, which every client would hold while it waits for a thread
        return await super().fitted(params, step, seed)


def _split_layers(memory: Tensors | None) -> tuple[Tensors, Tensors]:
    """Return the personal layers of a memory, and the rest."""
    (own, optimizer), state = split_memory(memory), select_state(memory)
    return own.select({name: name for name in own if name not in state}), optimizer | state


def keep_head_personal(model: Any) -> Any:
    """Return a model whose last layer is personal, unless it has personal layers already."""
    return model.with_personal_head() if isinstance(model, TorchModel) else model


def _assemble(build: Build) -> rc.App:
    if not has_personal_layers(build.model) and (element := model_element(build.model)).initialize is None:
        build.model = structs.replace(element, initialize=keep_head_personal)
    return assemble_variant(build)


FEDREP = FEDAVG.variant("fedrep", _assemble, coordinator=PersonalCoordinator, trainer=FedRepTrainer)


@FEDREP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedRep]) -> rc.App:
    """Build an application as `fedavg.app` does. With `test`, `accuracy` is the mean over the clients' models."""
    return FEDREP.build(model, data, given)
