"""FedSGD (McMahan et al. 2017, section 2): clients send gradients, and the server takes the optimizer step.

In each round, the selected clients compute the gradient of one batch at the global model. The server applies their
mean, weighted by samples, with the model's optimizer. With SGD, all clients and full batches, this is gradient descent
on all data.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base import GradientAggregator, GradientTrainer
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel, model_element
from rolecall.architectures.base.families.rounds import ROUNDS, assemble_rounds
from rolecall.architectures.base.rounds.coordinators import GradientCoordinator
from rolecall.learn import FULL_BATCH_SIZE

__all__ = ("GradientCoordinator", "app")


def _assemble(build: Build) -> rc.App:
    return assemble_rounds(build, {"model": model_element(build.model, build.data)})


FEDSGD = ROUNDS.variant(
    "fedsgd",
    _assemble,
    coordinator=GradientCoordinator,
    trainer=GradientTrainer,
    aggregator=GradientAggregator,
    defaults={"rounds": 100, "batch_size": FULL_BATCH_SIZE},
    refuses={
        **dict.fromkeys(("epochs", "local_steps"), "a client sends one gradient and takes no step. Use fedavg"),
        "keep_optimizer": "its clients have no optimizer, and the server always keeps its own. Remove it",
        "optimizer": "its server runs the model's optimizer. Choose that one, as in TorchModel(net, optimizer=...)",
        **dict.fromkeys(
            ("secure", "privacy"),
            "masks and noise are implemented for updates, not for gradients. Use fedavg with local_steps=1",
        ),
    },
)


@FEDSGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedSGD]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does.

    `batch_size` is the number of samples per gradient, or None for all of a client's data. It defaults to that of the
    `DataLoader` that provides the data, or else to all data. `lr` is the server's learning rate.
    `rule` combines the gradients.
    """
    return FEDSGD.build(model, data, given)
