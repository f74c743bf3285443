"""Models, datasets, partitioning and averaging. Importing it does not import torch."""

from __future__ import annotations

from rolecall.core.randomness import seed_for
from rolecall.core.running_mean import RunningMean
from rolecall.learn.adapters.jax_model import JaxModel
from rolecall.learn.adapters.keras_model import KerasModel
from rolecall.learn.adapters.sklearn_model import SklearnModel
from rolecall.learn.benchmark_models import CelebaCNN, FemnistCNN, MatrixFactorization, RedditLSTM, ShakespeareLSTM
from rolecall.learn.data.access import data_path
from rolecall.learn.data.classes import renumber_classes
from rolecall.learn.data.dataset import ArrayDataset, Dataset, as_float
from rolecall.learn.data.items import ItemDataset, dataset_of
from rolecall.learn.data.leaf import read_leaf
from rolecall.learn.data.loading import DatasetInfo, datasets, load, register, shard, test_set
from rolecall.learn.data.movielens import read_movielens
from rolecall.learn.data.partitioning import Partition, partition
from rolecall.learn.data.preprocessing import Preprocessing
from rolecall.learn.data.site_tables import SiteTable, read_site_table
from rolecall.learn.data.tables import Tables, read_tables, table_shard, table_test_set
from rolecall.learn.data.views import batches, hold_out, label_histogram, mapped, sample
from rolecall.learn.merging import (
    Bulyan,
    FedAdagrad,
    FedAdam,
    FedAvgM,
    FedYogi,
    InvalidUpdate,
    Krum,
    Median,
    OptimizerState,
    Rule,
    ServerOptimizer,
    TrimmedMean,
    WeightedMean,
    discount,
    mean_gradient,
    split_updates,
    validate_updates,
    weighted_mean,
)
from rolecall.learn.metrics import mean_metrics, metrics_spread, weighted_metrics
from rolecall.learn.model import (
    Differentiable,
    Gradient,
    LearningRate,
    Model,
    Parametric,
    Predictable,
    Proximal,
    ProximalModel,
    Resumable,
    ResumableModel,
    Scorable,
    Score,
    Trainable,
    Trained,
    TrainingContext,
    Update,
    apply_gradient,
    gradient_at,
    lr_at,
    personal,
    stop_if_cancelled,
    train,
)
from rolecall.learn.models import CNN, MLP, LeNet5, LogisticRegression, ResNet8
from rolecall.learn.objectives import Objective, ObjectiveContext, ProximalTerm
from rolecall.learn.plans import (
    DEFAULT_BATCH_SIZE,
    FULL_BATCH_SIZE,
    EarlyStop,
    FixedPlan,
    PlanStep,
    StepResult,
    TrainingPlan,
)
from rolecall.learn.pytorch.model import TorchModel
from rolecall.learn.stopping import EarlyStopping
from rolecall.learn.transforms import ClipNorm, Scale, SignFlip, Transform, TransformContext

__all__ = (
    "CNN",
    "DEFAULT_BATCH_SIZE",
    "FULL_BATCH_SIZE",
    "MLP",
    "ArrayDataset",
    "Bulyan",
    "CelebaCNN",
    "ClipNorm",
    "Dataset",
    "DatasetInfo",
    "Differentiable",
    "EarlyStop",
    "EarlyStopping",
    "FedAdagrad",
    "FedAdam",
    "FedAvgM",
    "FedYogi",
    "FemnistCNN",
    "FixedPlan",
    "Gradient",
    "InvalidUpdate",
    "ItemDataset",
    "JaxModel",
    "KerasModel",
    "Krum",
    "LeNet5",
    "LearningRate",
    "LogisticRegression",
    "MatrixFactorization",
    "Median",
    "Model",
    "Objective",
    "ObjectiveContext",
    "OptimizerState",
    "Parametric",
    "Partition",
    "PlanStep",
    "Predictable",
    "Preprocessing",
    "Proximal",
    "ProximalModel",
    "ProximalTerm",
    "RedditLSTM",
    "ResNet8",
    "Resumable",
    "ResumableModel",
    "Rule",
    "RunningMean",
    "Scale",
    "Scorable",
    "Score",
    "ServerOptimizer",
    "ShakespeareLSTM",
    "SignFlip",
    "SiteTable",
    "SklearnModel",
    "StepResult",
    "Tables",
    "TorchModel",
    "Trainable",
    "Trained",
    "TrainingContext",
    "TrainingPlan",
    "Transform",
    "TransformContext",
    "TrimmedMean",
    "Update",
    "WeightedMean",
    "apply_gradient",
    "as_float",
    "batches",
    "data_path",
    "dataset_of",
    "datasets",
    "discount",
    "gradient_at",
    "hold_out",
    "label_histogram",
    "load",
    "lr_at",
    "mapped",
    "mean_gradient",
    "mean_metrics",
    "metrics_spread",
    "partition",
    "personal",
    "read_leaf",
    "read_movielens",
    "read_site_table",
    "read_tables",
    "register",
    "renumber_classes",
    "sample",
    "seed_for",
    "shard",
    "split_updates",
    "stop_if_cancelled",
    "table_shard",
    "table_test_set",
    "test_set",
    "train",
    "validate_updates",
    "weighted_mean",
    "weighted_metrics",
)
