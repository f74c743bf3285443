"""Roles that architectures share: trainers, aggregators, coordinators, and the small ones around them."""

from __future__ import annotations

from rolecall.architectures.base.aggregators import (
    CollectiveAggregator,
    CumulativeAggregator,
    GradientAggregator,
    LayeredCollectiveAggregator,
    UpdateAggregator,
)
from rolecall.architectures.base.coordinators import ClientCoordinator, Coordinator, FederationState, RoundCoordinator
from rolecall.architectures.base.selectors import (
    ClientConfigurator,
    ClientSelector,
    CyclicSelector,
    EpochsByData,
    FastestSelector,
    LossSelector,
    Organizer,
    PerClientSettings,
    RandomSelector,
    TrainingTimeProber,
    balanced,
)
from rolecall.architectures.base.testers import (
    Attacker,
    ClientTester,
    DataReport,
    DataReporter,
    LeafTester,
    Monitor,
    Stalled,
    Tester,
    invert,
)
from rolecall.architectures.base.tolerance import RoundHooks, Tolerant
from rolecall.architectures.base.trainers import (
    ContinuousTrainer,
    GradientTrainer,
    LayeredPlannedTrainer,
    Learner,
    LocalTester,
    PlannedTrainer,
    Trainer,
    TrainingReport,
    Worker,
    WorkerStatus,
)
from rolecall.architectures.base.workloads import made_model, own_data

# isort: split
# These import the roles above through this package.
from rolecall.architectures.base.peers import AllReduceAggregator, PartialSum, Peer, PeerState, Replica

__all__ = (
    "AllReduceAggregator",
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
    "PartialSum",
    "Peer",
    "PeerState",
    "PerClientSettings",
    "PlannedTrainer",
    "RandomSelector",
    "Replica",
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
    "balanced",
    "invert",
    "made_model",
    "own_data",
)
