"""FedDyn (Acar et al. 2021, algorithm 1): federated learning with dynamic regularization.

A client adds a linear and a quadratic term to its loss, so that its optimum agrees with the global one once the rounds
converge. The linear term is built from the sum of its earlier changes, and the server adds the mean of these sums over
all clients to the mean model. All clients have the same weight, as in the paper.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Unpack, cast

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Coordinator, Trainer
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.seams import with_algorithm_objective
from rolecall.architectures.base.host import merging, warn_once
from rolecall.architectures.base.rounds.compression import UplinkState
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.architectures.base.training.local import list_user_objectives
from rolecall.architectures.base.training.model_needs import warn_of_clipping
from rolecall.core.tensor_casts import cast_to_float32, cast_to_spec
from rolecall.core.tensors import Tensors
from rolecall.learn import Objective, ObjectiveContext, Update, WeightedMean
from rolecall.learn.codecs import ErrorFeedback, Lossless, Uncompressed
from rolecall.learn.model import NO_TENSORS, STATE
from rolecall.learn.part_names import read_objectives

if TYPE_CHECKING:
    from torch import nn

__all__ = ("ConfirmingClient", "DynamicCoordinator", "DynamicRegularizer", "app")

logger = logging.getLogger(__name__)
_SUM = "feddyn.changes"
_ALTERED = "feddyn: if %s= alters updates, the model converges to a wrong point. %s."
_STALE = "feddyn: %s was last merged in round %d. While it fails, its sum of changes biases the model."
_STALE_AFTER_SELECTIONS = 10


class DynamicRegularizer(Objective):
    """The client's part of FedDyn: adds `alpha * (w - w_received + the sum of its earlier changes)` to gradients."""

    alpha: float = rc.option(0.1, "the weight of the regularizer", above=0)
    _state_key = _SUM
    least_steps = 1
    is_additive = True

    def adjust_gradients(self, parameters: Mapping[str, nn.Parameter], context: ObjectiveContext) -> None:
        changes = context.state.get(_SUM, {})
        for name, start in context.received_parameters.items():
            if name in parameters and (gradient := parameters[name].grad) is not None:
                gradient += self.alpha * (parameters[name] - start + changes.get(name, 0))

    def on_end(self, net: nn.Module, context: ObjectiveContext) -> None:
        changes, parameters = context.state.setdefault(_SUM, {}), dict(net.named_parameters(remove_duplicate=False))
        for name, start in context.received_parameters.items():
            change = parameters[name].detach().to(start) - start
            changes[name] = changes.get(name, 0) + (change.float() if change.element_size() < 4 else change)


class Changes(msgspec.Struct):
    """A sum of changes, each client's last round in it, and the number of clients; `params` says it is no model."""

    params: None = None
    total: Tensors | None = None
    last: dict[rc.RoleId, int] = {}
    clients: int = 0
    pending: int = 0
    """On a client, the round of the change that awaits confirmation, which may arrive after a migration."""
    codec: Tensors | None = None
    """On a client whose change awaits confirmation, the earlier state of its upload codec."""


class ConfirmingClient(rc.Extension, Trainer):
    """Extends a trainer, whose sum then includes only the changes that the server has merged."""

    own_sum = rc.State(Changes)
    _common_options = ("algorithm_objective.alpha",)
    _has_trained = False

    @contextmanager
    def busy(self) -> Generator[None]:
        self.training.memory = self._select_memory(is_sum=False) | (self.own_sum.total or NO_TENSORS) or None
        self._has_trained = True
        _refuse_second_regularizer(objectives := list_user_objectives(self))
        warn_of_clipping("feddyn", self.model, objectives)
        if isinstance(uplink := getattr(self, "uplink", None), UplinkState):  # a residual is a part of the changes
            if self.own_sum.codec is not None:
                uplink.codec = self.own_sum.codec or None
            self.own_sum.codec = uplink.codec or NO_TENSORS
        with super().busy():
            yield
        self.own_sum.pending = self.round

    @rc.service
    async def confirm_change(self, round: int, earlier: int) -> bool:
        """Keep the change of a round, and return whether the sums agree: the server merged round `earlier` before."""
        before, total = self.own_sum, self._select_memory(is_sum=True)
        if not (self._has_trained or before.pending == round) or earlier not in (0, before.last.get(self.id)):
            return False
        if before.total and not earlier:  # the server has begun a new sum
            total = total - before.total
            if before.codec and "residual" in before.codec:
                uplink, names = cast(Any, self).uplink, {"residual": "residual"}
                uplink.codec = uplink.codec.replace(uplink.codec.select(names) - before.codec.select(names))
        self.own_sum, self._has_trained = Changes(total=total, last={self.id: round}), False
        return True

    def _select_memory(self, *, is_sum: bool) -> Tensors:
        memory = self.training.memory or NO_TENSORS
        return memory.select({name: name for name in memory if name.startswith(f"{STATE}{_SUM}/") == is_sum})


class DynamicCoordinator(Coordinator):
    """Adds to the mean model the sum of all changes so far, divided by the number of all clients."""

    needs = ()
    changes = rc.State(Changes)
    confirming: rc.Group[ConfirmingClient] = rc.many("trainers")
    _replied: tuple[rc.RoleId, ...] = ()

    def _close_round(self, good: Mapping[rc.RoleId, Any], failures: dict[rc.RoleId, Exception], round: int) -> None:
        super()._close_round(good, failures, round)
        self._replied = tuple(good)  # `merged` may get only their mean
        self.changes.clients = max(self.changes.clients, len({*self.trainers, *self.changes.last, *good, *failures}))
        chances = (len(good) + len(failures)) / max(1, self.changes.clients)  # of a client in a round
        for who in failures:
            if (round - (last := self.changes.last.get(who, round))) * chances >= _STALE_AFTER_SELECTIONS:
                warn_once(self, "stale", _STALE, who, last)
        if not isinstance(getattr(self, "upload_codec", None), ErrorFeedback | Lossless | Uncompressed | None):
            warn_once(self, "upload", _ALTERED, "upload", "Wrap a lossy codec in error feedback: ef(...)")

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        mean, last, round = await super().merged(sent, params), self.changes.last, self.state.round + 1
        asked = self.confirming.only(self._drop_departed([*self._replied])).within(quorum=0, deadline_s=self.deadline_s)
        agree = await asked.call_each(lambda who: ConfirmingClient.confirm_change.bind(round, last.get(who, 0)))
        if not all(agree.values()):  # a lost sum cannot be subtracted, since the server knows only the total
            text = "round %d: a client has lost its sum of changes or missed a confirmation, so all sums begin again"
            self.logger.warning(text, round)
            self.changes = Changes(clients=self.changes.clients)
            return mean
        last.update(dict.fromkeys(self._replied, round))
        return await merging(self, params, self._correct, mean, params)

    def _correct(self, mean: Tensors, params: Tensors) -> Tensors:
        trained = cast_to_float32(mean.only("trained"))
        total = (trained - cast_to_float32(params.only("trained"))) * len(self._replied)
        # No client would counteract the correction of a layer that all have frozen, so it would drift without bound.
        rounding = len(self._replied) ** 2 * np.finfo(np.float64).eps  # of the mean of equal values
        is_idle = {name: (abs(change) <= rounding * abs(trained[name])).all() for name, change in total.items()}
        idle = mean.select({name: name for name in total if is_idle[name]})
        self.changes.total = total = (
            total if self.changes.total is None else total + cast_to_float32(self.changes.total)
        )
        corrected = cast_to_spec(trained + total / self.changes.clients, mean.only("trained").spec)
        return mean.replace(corrected.replace(idle) if idle else corrected)


def _refuse_second_regularizer(objectives: Iterable[Objective]) -> None:
    if any(isinstance(each, DynamicRegularizer) for each in objectives):
        problem = "feddyn already has a DynamicRegularizer, and a second one would count each change twice"
        raise rc.errors.ConfigError("objective", problem, hint="Remove it, and give alpha=")


def _assemble(build: Build) -> rc.App:
    _refuse_second_regularizer(read_objectives(build["objective"]))
    plain = fedavg.assemble_variant(build, {"rule": rc.ElementSpec(WeightedMean, options={"weighting": "equal"})})
    for word in filter(build.get, ("transforms", "rule")):
        logger.warning(_ALTERED, word, "Remove it, or use fedprox")
    if has_own_hook(build.role_class("aggregator"), "merged", "aggregate"):
        logger.warning(_ALTERED, "aggregator", "Use fedprox for that")
    return with_algorithm_objective(build, plain, DynamicRegularizer, extensions=[ConfirmingClient])


_REFUSES = {
    "optimizer": "its server step must mirror the clients' regularizers. Use fedavg for a server optimizer",
    "privacy": "its server must know the clients' exact changes, which clipping and noise alter. Use fedavg or fedprox",
}
FEDDYN = fedavg.FEDAVG.variant(
    "feddyn", _assemble, coordinator=DynamicCoordinator, settings=[DynamicRegularizer], refuses=_REFUSES
)


@FEDDYN.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedDyn]) -> rc.App:
    """Build an application as `fedavg.app` does. The model must be a torch module."""
    return FEDDYN.build(model, data, given)
