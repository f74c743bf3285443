"""Federated averaging (McMahan et al. 2017, algorithm 1).

In each round, selected trainers train the global model on their own data. The mean of their models, weighted by
samples, is the next global model. Each responsibility is a separate role, so a variant replaces only one of them. The
roles are defined in `rolecall.architectures.base` and re-exported here.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base import (
    Attacker,
    ClientConfigurator,
    ClientCoordinator,
    ClientSelector,
    ClientTester,
    CollectiveAggregator,
    ContinuousTrainer,
    Coordinator,
    CumulativeAggregator,
    CyclicSelector,
    DataReport,
    DataReporter,
    EpochsByData,
    FastestSelector,
    FederationState,
    GradientAggregator,
    GradientTrainer,
    LayeredCollectiveAggregator,
    LayeredPlannedTrainer,
    LeafTester,
    Learner,
    LocalTester,
    LossSelector,
    Monitor,
    Organizer,
    PerClientSettings,
    PlannedTrainer,
    RandomSelector,
    RoundCoordinator,
    RoundHooks,
    Stalled,
    Tester,
    Tolerant,
    Trainer,
    TrainingReport,
    TrainingTimeProber,
    UpdateAggregator,
    Worker,
    WorkerStatus,
    invert,
)
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.rounds import ROUNDS

__all__ = (
    "Aggregator",
    "Attacker",
    "ClientConfigurator",
    "ClientCoordinator",
    "ClientSelector",
    "ClientTester",
    "CollectiveAggregator",
    "ContinuousTrainer",
    "Coordinator",
    "CumulativeAggregator",
    "CyclicSelector",
    "DataReport",
    "DataReporter",
    "EpochsByData",
    "FastestSelector",
    "FederationState",
    "GradientAggregator",
    "GradientTrainer",
    "LayeredCollectiveAggregator",
    "LayeredPlannedTrainer",
    "LeafTester",
    "Learner",
    "LocalTester",
    "LossSelector",
    "Monitor",
    "Organizer",
    "PerClientSettings",
    "PlannedTrainer",
    "RandomSelector",
    "RoundCoordinator",
    "RoundHooks",
    "Stalled",
    "Tester",
    "Tolerant",
    "Trainer",
    "TrainingReport",
    "TrainingTimeProber",
    "UpdateAggregator",
    "Worker",
    "WorkerStatus",
    "app",
    "invert",
)

Aggregator = CollectiveAggregator
FEDAVG = ROUNDS.variant("fedavg")


@FEDAVG.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedAvg]) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Plain options, such as `lr` and `fraction`, become parameters of the application, which `--set` overrides.

    Args:
        model: an `nn.Module`, its class, or any `rolecall.learn.Model`.
        data: one dataset per client; or a single dataset, or its name, which `partition` splits among `clients`.
    """
    return FEDAVG.build(model, data, given)
