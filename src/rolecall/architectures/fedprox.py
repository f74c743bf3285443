"""FedProx (Li et al. 2020, algorithm 2): federated averaging that keeps clients close to the global model.

Each client adds `mu / 2 * ||w - w_t||^2` to its loss, which limits drift over many local epochs on non-IID data. With
`mu=0` this is federated averaging. Only the trainer differs.
"""

from __future__ import annotations

from typing import Any

from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base import Trainer
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.families.elements import AnyData, AnyModel, AnyRole
from rolecall.core.errors import ConfigError
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate, ProximalModel

__all__ = ("ProximalTrainer", "app")


class ProximalTrainer(Trainer):
    """Trains with a proximal term of weight `mu`, which keeps the model close to the one it received."""

    model: ProximalModel = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - nobody sets it

    def __init__(
        self,
        mu: float = 0.1,
        epochs: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        keep_optimizer: bool = False,
    ) -> None:
        check_ranges(self, mu=mu)
        super().__init__(epochs, batch_size, lr, keep_optimizer)
        self.mu = mu


def app(
    model: AnyModel, data: AnyData, *, mu: float = 0.1, trainer: AnyRole = ProximalTrainer, **options: Any
) -> rc.App:
    """Build an application with the options of `fedavg.app`. The model must be a `ProximalModel` or a torch module."""
    plain = structs.replace(fedavg.app(model, data, trainer=trainer, **options), name="fedprox")
    if isinstance(trainer, rc.RoleSpec) and "mu" in trainer.options:
        if mu not in (0.1, trainer.options["mu"]):
            raise ConfigError("mu", "the RoleSpec of the trainer overrides it", hint="Give each setting in one place")
        return plain
    parameters = BuilderParameters("fedprox")
    own = parameters.refer(mu=mu)
    plain = structs.replace(plain, parameters={**plain.parameters, **parameters.values})
    return rc.replace(plain, "client*/trainer", **own)
