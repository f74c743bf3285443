"""SCAFFOLD (Karimireddy et al. 2020, algorithm 1 with option II): federated averaging whose clients do not drift apart.

The gradients of a client lead to what is best for its own data. So it adds `c - c_i` to each: the mean gradient of all
clients without its own, as both were in its last round. The paper has each client keep its c_i; here the server keeps
what the client has sent, so that neither a client that is made anew nor an update that is lost puts the mean wrong.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base import Coordinator, Trainer
from rolecall.architectures.base.options import without_privacy
from rolecall.architectures.base.workloads import AnyData, AnyModel, AnyRole
from rolecall.core.errors import WrongType
from rolecall.core.tensors import Tensors
from rolecall.learn import ResumableModel, Update

__all__ = ("ControlledCoordinator", "ControlledTrainer", "Variate", "Variates", "app", "differences")


class Variate(msgspec.Struct, frozen=True):
    """The control variate of a client: the mean gradient of its last round, and how many samples that is of."""

    gradient: Tensors
    samples: int


class Variates(msgspec.Struct):
    """The control variates of all clients that have trained."""

    of: dict[rc.RoleId, Variate] = {}


class ControlledTrainer(Trainer):
    """Trains with something added to its gradients; the `extra` of its update is their mean without that."""

    model: ResumableModel = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - nobody sets it

    @rc.task
    async def train_controlled(self, params: Tensors, round: int, control: Tensors) -> Update:
        self.control = control
        try:
            return await self.train(params, round)
        finally:
            self.control = None


class ControlledCoordinator(Coordinator):
    """Gives each client the difference between the mean gradient of all and its own."""

    trainers: rc.Group[ControlledTrainer] = rc.many()  # pyright: ignore[reportIncompatibleVariableOverride]
    variates = rc.State(Variates)

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Update]:
        there = {who: found for who, found in self.variates.of.items() if who in self.trainers}
        controls = await self.compute(differences, there, chosen, params.only("trained"), cost=0)
        called = self.trainers.only(self._drop_departed(chosen))
        return await self.call_round(called, ControlledTrainer.train_controlled, params, round, controls)

    def fault(self, sent: Update, like: Tensors) -> str | None:
        try:
            sent.extra.require_spec(like.only("trained").spec, "its control variate")
        except WrongType as error:
            return str(error)
        return None

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        self.variates.of |= {who: Variate(update.extra, update.samples) for who, update in sent.items()}
        return await super().merged(sent, params)


def differences(
    variates: Mapping[rc.RoleId, Variate], clients: Iterable[rc.RoleId], like: Tensors
) -> dict[rc.RoleId, Tensors]:
    """Return for each client the mean of all variates, by samples, less its own; zeros for one that has none yet."""
    nothing, known = like * 0, variates.values()
    if not known:
        return dict.fromkeys(clients, nothing)
    mean = Tensors.mean([variate.gradient for variate in known], [variate.samples for variate in known])
    return {who: mean - variates[who].gradient if who in variates else nothing for who in clients}


def app(model: AnyModel, data: AnyData, *, trainer: AnyRole = ControlledTrainer, **options: Any) -> rc.App:
    """Build an application; `options` are those of `fedavg.app`, the model is a `ResumableModel`, as torch's are."""
    plain = fedavg.app(model, data, trainer=trainer, **without_privacy("scaffold", options))
    return structs.replace(rc.replace(plain, "server/coordinator", ControlledCoordinator), name="scaffold")
