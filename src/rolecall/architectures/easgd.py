"""EASGD, elastic averaging SGD (Zhang, Choromanska and LeCun 2015), as an instance of cooperative SGD.

The workers are never set to a common model. Every `tau` rounds, each moves toward a center variable z, and z toward
them: `x_i <- x_i - alpha (x_i - z)`, `z <- z + alpha sum_i (x_i - z)`. This is the synchronous algorithm, in its
adapt-then-combine variant: `x_i` is the model after the round's step, whereas the paper uses the one before it.
"""

from __future__ import annotations

import logging
from typing import Unpack

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.architectures import cosgd, keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel, has_personal_layers, may_hold_out
from rolecall.architectures.base.families.peers import prepare_peers
from rolecall.architectures.base.training.testers import Tester
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_unless_compared
from rolecall.core.options import Configurable
from rolecall.core.records import Loggable
from rolecall.core.scores import NO_PROGRESS, RUN_MODEL

__all__ = ("CenterVariable", "app")

logger = logging.getLogger(__name__)
CENTER = "center/worker"
BETA = 0.9
"""The paper's `n * alpha`, the rate at which the center moves toward the mean of the workers."""


class CenterVariable(cosgd.AuxiliaryVariable):
    """The model z, which gives the result and the scores of the run, unless the model has personal layers."""

    holds_run_model = True

    def log(self, **values: Loggable) -> None:
        is_score = Tester in type(self).__mro__ and (
            "accuracy" in values or "loss" in values or "stopping_score" in values
        )
        super().log(**values, **({RUN_MODEL: True} if is_score or NO_PROGRESS in values else {}))

    def _count_model_updates(self, round: int) -> int:
        return round // self.tau

    async def setup(self) -> None:
        if isinstance(self.weights, int | float):  # `--set` may have changed it
            _check_alpha(self.weights, len(self.neighbours) or 1)  # resumed workers may join later
        if 0 < self.rounds < self.tau:
            text = "rounds=%d is less than tau=%d, so the center stays the initial model. Raise rounds, or lower tau"
            self.logger.warning(text, self.rounds, self.tau)
        await super().setup()


def _check_alpha(alpha: float, workers: int) -> None:
    if not 0 < alpha * workers <= 1 + 1e-9:
        hint = f"With {workers} workers it must be above 0 and at most 1/{workers}, so that z stays a mean of models"
        raise ConfigError("easgd", f"alpha is {alpha}", hint=hint)


class _Elasticity(Configurable):
    alpha: float | None = rc.option(None, "the moving rate, at most 1/n for n workers; by default 0.9/n")


def _assemble(build: Build) -> rc.App:
    workload = prepare_peers(build)
    alpha = BETA / workload.clients if build["alpha"] is None else build["alpha"]
    _check_alpha(alpha, workload.clients)
    if not workload.test and may_hold_out(workload.data) and not has_personal_layers(build.model):
        text = "easgd: the center is not tested, and held-out scores are of the workers' models. Give test="
        warn_unless_compared(logger, text)
    weights = build.parameters.refer(alpha=alpha)["alpha"]
    center = {"center": rc.RoleSpec(CenterVariable, {"weights": weights})}
    app = cosgd.assemble_weighted(build, workload, weights, center, {"node*/worker": CENTER, CENTER: "node*/worker"})
    return app if has_personal_layers(build.model) else structs.replace(app, model=CENTER)


EASGD = cosgd.COSGD.variant(
    "easgd",
    _assemble,
    settings=[_Elasticity],
    fixed={"weights": UNSET, "auxiliary": UNSET},
    refuses={
        "topology": "its graph is a star around the center. Use cosgd",
        "rule": "the models move toward each other by `alpha`, and are never replaced by a combination. Use cosgd",
        "secure": "a worker's only neighbour is the center, so a sum would hide nothing. Use cosgd",
    },
)


@EASGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.EASGD]) -> rc.App:
    """Build an application as `dpsgd.app` does. Unless layers are personal, the result is `center`'s."""
    return EASGD.build(model, data, given)
