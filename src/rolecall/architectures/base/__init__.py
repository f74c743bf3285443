"""Roles that architectures share: trainers, aggregators, coordinators, selectors and testers."""

from __future__ import annotations

from rolecall.app.hardware import with_hardware
from rolecall.architectures.base.collectives.all_reduce import AllReduceAggregator, PartialSum
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.collectives.elastic import ElasticAllReduce, GroupAverage
from rolecall.architectures.base.collectives.gradients import SharedStepPeer
from rolecall.architectures.base.collectives.parts import PackedValues, PartReducer, TensorPart, make_dense_codec
from rolecall.architectures.base.families.elements import made_model, own_data, validated_shard
from rolecall.architectures.base.families.peers import peers_app
from rolecall.architectures.base.families.servers import parameter_server_app
from rolecall.architectures.base.peers.catching_up import CommonModel, RejoiningReplica
from rolecall.architectures.base.peers.changing_graphs import ChangingGraph, make_graph
from rolecall.architectures.base.peers.exchange import PeerCaller, RoundExchange
from rolecall.architectures.base.peers.matchmaking import JoinRequest, Matchmaker, Roster
from rolecall.architectures.base.peers.peer import GraphPeer, Peer
from rolecall.architectures.base.peers.replicas import LocalTraining, PeerState, Replica
from rolecall.architectures.base.peers.sharing import SharingPeer, make_optional_sharing
from rolecall.architectures.base.privacy.building import with_privacy
from rolecall.architectures.base.privacy.rounds import PrivateRounds, PrivateTraining, SecretSampling
from rolecall.architectures.base.privacy.secure_sum import SecureTraining
from rolecall.architectures.base.rounds.aggregators import (
    CollectiveAggregator,
    CumulativeAggregator,
    GradientAggregator,
    LayeredCollectiveAggregator,
    UpdateAggregator,
)
from rolecall.architectures.base.rounds.compression import (
    CompressingClient,
    CompressingRelay,
    CompressingServer,
    make_model_codec,
    with_codecs,
)
from rolecall.architectures.base.rounds.coordinators import (
    ClientCoordinator,
    Coordinator,
    FederationState,
    GradientCoordinator,
    RoundCoordinator,
)
from rolecall.architectures.base.rounds.min_clients import (
    ClientMinimum,
    LeafMinimumGuard,
    MinimumGuard,
    make_client_minimum,
)
from rolecall.architectures.base.rounds.personal import PersonalCoordinator
from rolecall.architectures.base.rounds.selectors import (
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
from rolecall.architectures.base.rounds.trees import HeadReport, TreeHead, TreeKeeper, derive_deadline
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.architectures.base.server.parameter_server import ParameterServer, blend_statistics
from rolecall.architectures.base.server.shards import ParameterShard, ShardClient, ShardCoordinator
from rolecall.architectures.base.server.testers import BackgroundClientTester
from rolecall.architectures.base.server.worker import Job, Push, PushWorker
from rolecall.architectures.base.stoppers import EarlyStopper, PeerEarlyStopper
from rolecall.architectures.base.tolerance import RoundHooks, Tolerant
from rolecall.architectures.base.training.budget import steps_within
from rolecall.architectures.base.training.local import Minimizing
from rolecall.architectures.base.training.testers import (
    Attacker,
    ClientTester,
    ClientValidator,
    DataReport,
    DataReporter,
    HeldOutTester,
    LeafTester,
    LeafValidator,
    Monitor,
    OnDemandValidator,
    PeriodicTests,
    Stalled,
    Tester,
    invert,
    limit_tests,
    make_test_interval,
)
from rolecall.architectures.base.training.trainers import (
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
from rolecall.architectures.base.transforming import Transforming

__all__ = (
    "AllReduceAggregator",
    "Attacker",
    "BackgroundClientTester",
    "CatchUpPeer",
    "ChangingGraph",
    "ClientConfigurator",
    "ClientCoordinator",
    "ClientMinimum",
    "ClientSelector",
    "ClientTester",
    "ClientValidator",
    "Clocks",
    "CollectiveAggregator",
    "CommonModel",
    "CompressingClient",
    "CompressingRelay",
    "CompressingServer",
    "ContinuousTrainer",
    "Coordinator",
    "CumulativeAggregator",
    "CyclicSelector",
    "DataReport",
    "DataReporter",
    "EarlyStopper",
    "ElasticAllReduce",
    "EpochsByData",
    "FastestSelector",
    "FederationState",
    "GradientAggregator",
    "GradientCoordinator",
    "GradientServer",
    "GradientTrainer",
    "GraphPeer",
    "GroupAverage",
    "HeadReport",
    "HeldOutTester",
    "Job",
    "JoinRequest",
    "LayeredCollectiveAggregator",
    "LayeredPlannedTrainer",
    "LeafMinimumGuard",
    "LeafTester",
    "LeafValidator",
    "Learner",
    "LocalTester",
    "LocalTraining",
    "LossSelector",
    "Matchmaker",
    "Minimizing",
    "MinimumGuard",
    "Monitor",
    "OnDemandValidator",
    "Organizer",
    "PackedValues",
    "ParameterServer",
    "ParameterShard",
    "PartReducer",
    "PartialSum",
    "Peer",
    "PeerCaller",
    "PeerEarlyStopper",
    "PeerState",
    "PerClientSettings",
    "PeriodicTests",
    "PersonalCoordinator",
    "PlannedTrainer",
    "PrivateRounds",
    "PrivateTraining",
    "Push",
    "PushWorker",
    "RandomSelector",
    "RejoiningReplica",
    "Replica",
    "Roster",
    "RoundCoordinator",
    "RoundExchange",
    "RoundHooks",
    "SecretSampling",
    "SecureTraining",
    "ShardClient",
    "ShardCoordinator",
    "SharedStepPeer",
    "SharingPeer",
    "Stalled",
    "TensorPart",
    "Tester",
    "Tolerant",
    "Trainer",
    "TrainingReport",
    "TrainingTimeProber",
    "Transforming",
    "TreeHead",
    "TreeKeeper",
    "UpdateAggregator",
    "Worker",
    "WorkerStatus",
    "balanced",
    "blend_statistics",
    "derive_deadline",
    "invert",
    "limit_tests",
    "made_model",
    "make_client_minimum",
    "make_dense_codec",
    "make_graph",
    "make_model_codec",
    "make_optional_sharing",
    "make_test_interval",
    "own_data",
    "parameter_server_app",
    "peers_app",
    "steps_within",
    "validated_shard",
    "with_codecs",
    "with_hardware",
    "with_privacy",
)
