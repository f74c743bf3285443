"""EASGD, elastic averaging SGD (Zhang, Choromanska and LeCun 2015), as an instance of cooperative SGD.

The workers are never set to a common model. Every `tau` rounds, each moves toward a center variable z, and z toward
them: `x_i <- x_i - alpha (x_i - z)`, `z <- z + alpha sum_i (x_i - z)`. This is the synchronous algorithm, in its
adapt-then-combine variant: `x_i` is the model after the round's step, whereas the paper uses the one before it.
"""

from __future__ import annotations

from typing import Unpack

from msgspec import structs

import rolecall as rc
from rolecall.architectures import cosgd
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.peers.replicas import LocalTraining
from rolecall.architectures.base.peers.sharing import AnySharing
from rolecall.architectures.base.training.testers import Tester
from rolecall.core.errors import ConfigError
from rolecall.core.records import Loggable
from rolecall.core.scores import RUN_MODEL

__all__ = ("CenterVariable", "app")

CENTER = "center/worker"
BETA = 0.9
"""The paper's `n * alpha`, the rate at which the center moves toward the mean of the workers."""


class CenterVariable(cosgd.AuxiliaryVariable):
    """The model z, which is the result of the run. Its scores are those of the run."""

    holds_run_model = True

    def log(self, **values: Loggable) -> None:
        is_score = Tester in type(self).__mro__ and ("accuracy" in values or "stopping_score" in values)
        super().log(**values, **({RUN_MODEL: True} if is_score else {}))

    def _count_model_updates(self, round: int) -> int:
        return round // self.tau

    async def setup(self) -> None:
        if isinstance(self.weights, int | float):  # `--set` may have changed it
            _check_alpha(self.weights, len(self.neighbours))
        if 0 < self.rounds < self.tau:
            text = "rounds=%d is less than tau=%d, so the center stays the initial model. Raise rounds, or lower tau"
            self.logger.warning(text, self.rounds, self.tau)
        await super().setup()


def _check_alpha(alpha: float, workers: int) -> None:
    if not 0 < alpha * workers <= 1 + 1e-9:
        hint = f"With {workers} workers it must be above 0 and at most 1/{workers}, so that z stays a mean of models"
        raise ConfigError("easgd", f"alpha is {alpha}", hint=hint)


def app(
    model: AnyModel,
    data: AnyData,
    *,
    tau: int = 4,
    alpha: float | None = None,
    sharing: AnySharing = None,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data. Its model is the center's, on the node `center`.

    Args:
        model, data, sharing, epochs, keep_optimizer, deadline_s, common: as for `dpsgd.app`.
        tau: the number of rounds between two exchanges with the center.
        alpha: the moving rate, at most 1/n for n workers; by default 0.9/n.
    """
    training = LocalTraining(epochs, keep_optimizer)
    of_workers = cosgd.omit_server_network(common)
    built = cosgd.build_workers("easgd", model, data, of_workers, tau, None, sharing, training, deadline_s)
    workers = len(cosgd.list_workers(built))
    alpha = BETA / workers if alpha is None else alpha
    _check_alpha(alpha, workers)
    parameters = BuilderParameters("easgd")
    weights = parameters.refer(alpha=alpha)["alpha"]
    built = structs.replace(built, parameters={**built.parameters, **parameters.values})
    built = rc.replace(built, "node*/worker", weights=weights)
    built = cosgd.add_auxiliary(built, "center", CenterVariable, {"weights": weights}, model, common)
    built = cosgd.connect(built, {"node*/worker": CENTER, CENTER: "node*/worker"})
    return built if getattr(model, "has_personal_layers", False) is True else structs.replace(built, model=CENTER)
