"""FedProx (Li et al. 2020, algorithm 2): federated averaging that keeps clients close to the global model.

Each client adds `mu / 2 * ||w - w_t||^2` to its loss, which limits drift over many local epochs on non-IID data. With
`mu=0` this is federated averaging. Only the trainer differs.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import fedavg, keywords
from rolecall.architectures.base import Trainer
from rolecall.architectures.base.building import options
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.core.options import with_default
from rolecall.learn import ProximalModel

__all__ = ("ProximalTrainer", "app")


class ProximalTrainer(Trainer, takes="mu epochs batch_size lr keep_optimizer local_steps"):
    """Trains with a proximal term of weight `mu`, which keeps the model close to the one it received."""

    model: ProximalModel = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - nobody sets it

    mu: float = with_default(options.MU, 0.1)


FEDPROX = fedavg.FEDAVG.variant("fedprox", trainer=ProximalTrainer)


@FEDPROX.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedProx]) -> rc.App:
    """Build an application as `fedavg.app` does. The model must be a `ProximalModel` or a torch module."""
    return FEDPROX.build(model, data, given)
