"""FedDyn (Acar et al. 2021, algorithm 1): federated learning with dynamic regularization.

A client adds a linear and a quadratic term to its loss, so that its optimum agrees with the global one once the rounds
converge. The linear term is built from the sum of its earlier changes, and the server adds the mean of these sums over
all clients to the mean model. All clients have the same weight, as in the paper.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Unpack

import msgspec

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Coordinator
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.seams import with_algorithm_objective
from rolecall.architectures.base.host import merging
from rolecall.core.options import Configurable
from rolecall.core.tensors import Tensors
from rolecall.learn import Objective, ObjectiveContext, Update, WeightedMean

if TYPE_CHECKING:
    from torch import nn

__all__ = ("DynamicCoordinator", "DynamicRegularizer", "app")


class DynamicRegularizer(Objective):
    """The client's part of FedDyn: adds `alpha * (w - w_received + the sum of its earlier changes)` to gradients."""

    alpha: float = rc.option(0.01, above=0)
    least_steps = 1

    def adjust_gradients(self, parameters: Mapping[str, nn.Parameter], context: ObjectiveContext) -> None:
        changes = context.state.get("changes", {})
        for name, start in context.received_parameters.items():
            if name in parameters and (gradient := parameters[name].grad) is not None:
                gradient += self.alpha * (parameters[name] - start + changes.get(name, 0))

    def on_end(self, net: nn.Module, context: ObjectiveContext) -> None:
        changes = context.state.setdefault("changes", {})
        for name, start in context.received_parameters.items():
            changes[name] = changes.get(name, 0) + (net.get_parameter(name).detach().to(start) - start)


class Changes(msgspec.Struct):
    """The sum of all changes that the server has merged, and the number of clients; `params` says it is no model."""

    params: None = None
    total: Tensors | None = None
    clients: int = 0


class DynamicCoordinator(Coordinator):
    """Adds to the mean model the sum of all changes so far, divided by the number of all clients."""

    needs = ()
    changes = rc.State(Changes)
    _replies = 0

    def _close_round(self, good: Mapping[rc.RoleId, Any], failures: dict[rc.RoleId, Exception], round: int) -> None:
        super()._close_round(good, failures, round)
        self._replies = len(good)  # `merged` may get only their mean
        self.changes.clients = max(self.changes.clients, len({*self.trainers, *good, *failures}))

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        return await merging(self, params, self._correct, await super().merged(sent, params), params)

    def _correct(self, mean: Tensors, params: Tensors) -> Tensors:
        total = (mean.only("trained") - params.only("trained")) * self._replies
        self.changes.total = total = total if self.changes.total is None else total + self.changes.total
        return mean.replace(mean.only("trained") + total / self.changes.clients)


class FedDynSettings(Configurable):
    """The keywords of the objective."""

    alpha: float = rc.option(0.01, "the weight of the regularizer", above=0)


def _assemble(build: Build) -> rc.App:
    plain = fedavg.assemble_variant(build, {"rule": rc.ElementSpec(value=WeightedMean("equal"))})
    return with_algorithm_objective(build, plain, DynamicRegularizer, "alpha")


_REFUSES = {
    "optimizer": "its server step must mirror the clients' regularizers. Use fedavg for a server optimizer",
    "privacy": "its server must know the clients' exact changes, which clipping and noise alter. Use fedavg or fedprox",
}
FEDDYN = fedavg.FEDAVG.variant(
    "feddyn", _assemble, coordinator=DynamicCoordinator, settings=[FedDynSettings], refuses=_REFUSES
)


@FEDDYN.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedDyn]) -> rc.App:
    """Build an application as `fedavg.app` does. The model must be a torch module."""
    return FEDDYN.build(model, data, given)
