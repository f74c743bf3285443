"""SCAFFOLD (Karimireddy et al. 2020, algorithm 1 with option II): federated averaging that corrects client drift.

A client's gradients point toward the optimum of its own data, so it adds `c - c_i` to each: the mean gradient of all
clients minus its own, both as of its last round. In the paper each client stores its c_i. Here the server stores what
each client sent, so that neither a restarted client nor a lost update corrupts the mean.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Unpack

import msgspec

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Coordinator, Trainer
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.architectures.base.training.local import list_user_objectives
from rolecall.architectures.base.training.model_needs import CORRECTIONS, ModelNeed, warn_of_clipping
from rolecall.core.errors import WrongType
from rolecall.core.tensors import Tensors
from rolecall.learn import ResumableModel, Update

__all__ = ("ControlledCoordinator", "ControlledTrainer", "Variate", "Variates", "app", "differences")

_MOST_FAILURES = 3


class Variate(msgspec.Struct, frozen=True):
    """The control variate of a client: the mean gradient of its last round, and the number of samples behind it."""

    gradient: Tensors
    samples: int


class Variates(msgspec.Struct):
    """The control variates of all clients that have trained."""

    of: dict[rc.RoleId, Variate] = {}
    failures: dict[rc.RoleId, int] = {}
    """How often in a row some of them have failed."""
    patience: dict[rc.RoleId, int] = {}
    """The failures in a row that cost a client its variate. It doubles each time, or a flaky one would never settle."""
    missed: dict[rc.RoleId, float] = {}
    """For each of them that is away, how often it would have been selected meanwhile, on average."""


class ControlledTrainer(Trainer):
    """Adds a correction to its gradients; the `extra` of its update is the mean of the uncorrected gradients."""

    model: ResumableModel = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - nobody sets it

    def _list_model_needs(self) -> list[ModelNeed]:
        return [CORRECTIONS]

    @rc.task
    async def train_controlled(self, params: Tensors, round: int, control: Tensors) -> Update:
        warn_of_clipping("scaffold", self.model, list_user_objectives(self))
        self.control = control
        try:
            return await self.train(params, round)
        finally:
            self.control = None


class ControlledCoordinator(Coordinator):
    """Sends each client the mean gradient of all clients minus its own."""

    trainers: rc.Group[ControlledTrainer] = rc.many()  # pyright: ignore[reportIncompatibleVariableOverride]
    variates = rc.State(Variates)
    needs = ("all_updates", "client_reports")
    _had_updates = False

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Update]:
        if self._had_updates and not self.variates.of and has_own_hook(type(self), "merged"):
            warn_once(self, None, "the last round's control variates were not stored. Let `merged` call super().")
        there = {who: found for who, found in self.variates.of.items() if who in self.trainers}
        controls = await self.compute(differences, there, chosen, params.only("trained"), cost=0)
        called = self.trainers.only(self._drop_departed(chosen))
        return await self.call_round(called, ControlledTrainer.train_controlled, params, round, controls)

    def _close_round(self, good: Mapping[rc.RoleId, Any], failures: dict[rc.RoleId, Exception], round: int) -> None:
        """Forget the variate of a client that keeps failing or is away; an outdated one misleads all the others."""
        super()._close_round(good, failures, round)
        self._had_updates = bool(good)
        counts, patience = self.variates.failures, self.variates.patience
        for who in good:
            counts.pop(who, None)
        for who in failures.keys() & self.variates.of.keys():
            counts[who] = counts.get(who, 0) + 1
            if counts[who] == patience.get(who, _MOST_FAILURES):
                patience[who] = 2 * counts.pop(who)
                del self.variates.of[who]
        chance, before = (len(good) + len(failures)) / max(1, len(self.trainers)), self.variates.missed
        self.variates.missed = {
            who: before.get(who, 0) + chance for who in self.variates.of if who not in self.trainers
        }
        for who in (who for who, turns in self.variates.missed.items() if turns >= _MOST_FAILURES):
            del self.variates.of[who]

    def fault(self, sent: Update, like: Tensors) -> str | None:
        try:
            _select_variate(sent, like).require_spec(like.only("trained").spec, "its control variate")
        except WrongType as error:
            return str(error)
        return None

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        self.variates.of |= {who: Variate(_select_variate(each, params), each.samples) for who, each in sent.items()}
        return await super().merged(sent, params)


def _select_variate(update: Update, params: Tensors) -> Tensors:
    """Return an update's `extra` without the tensors that a subclass has added, which are not named like parameters."""
    names = {name: name for name in update.extra if name in params}
    return update.extra if len(names) == len(update.extra) else update.extra.select(names)


def differences(
    variates: Mapping[rc.RoleId, Variate], clients: Iterable[rc.RoleId], like: Tensors
) -> dict[rc.RoleId, Tensors]:
    """Return for each client the sample-weighted mean of all variates minus its own, or zeros if it has none yet."""
    nothing, known = like * 0, variates.values()
    if not known:
        return dict.fromkeys(clients, nothing)
    mean = Tensors.mean([variate.gradient for variate in known], [variate.samples for variate in known])
    return {who: mean - variates[who].gradient if who in variates else nothing for who in clients}


def _assemble(build: Build) -> rc.App:
    if build["rule"] is not None and getattr(build["rule"], "weighting", None) != "samples":
        logging.getLogger(__name__).warning(
            "scaffold: rule= does not apply to the control variates. Their mean by samples enters every client's "
            "steps, so one faulty client can spoil all. For a robust or unweighted mean, use fedavg or fedprox."
        )
    return fedavg.assemble_variant(build)


SCAFFOLD = fedavg.FEDAVG.variant(
    "scaffold", _assemble, coordinator=ControlledCoordinator, trainer=ControlledTrainer, refuses=fedavg.WITHOUT_PRIVACY
)


@SCAFFOLD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Scaffold]) -> rc.App:
    """Build an application as `fedavg.app` does. The model must be a `ResumableModel` or a torch module."""
    return SCAFFOLD.build(model, data, given)
