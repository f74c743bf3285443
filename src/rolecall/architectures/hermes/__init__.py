"""Hermes (Basani et al. 2024): asynchronous training on heterogeneous devices, with few pushes.

Each worker trains its own model on shards from a data server, and pushes it only when its held-out loss is
unusually low. The server averages it with the global model, each weighted by the inverse of its loss. A worker whose
rounds are much slower or faster than the others' gets a different shard size and batch size.

We depart from the authors' code in these points. A cumulative gradient is the change of the model since the start, so
any optimizer works. Losses are measured on a validation set, never on the test data. The allocation is solved in
closed form with a relative tolerance, and ignores each worker's first round.
"""

from __future__ import annotations

from rolecall.architectures.hermes.allocation import AllocationState, Allocator, RoundTiming, WorkerLoad, is_outlier
from rolecall.architectures.hermes.builder import app
from rolecall.architectures.hermes.data import DataServer, read_pool, read_validation
from rolecall.architectures.hermes.gate import GateState, PushGate, z_score
from rolecall.architectures.hermes.server import HermesServer, weigh_push
from rolecall.architectures.hermes.worker import HermesWorker

__all__ = (
    "AllocationState",
    "Allocator",
    "DataServer",
    "GateState",
    "HermesServer",
    "HermesWorker",
    "PushGate",
    "RoundTiming",
    "WorkerLoad",
    "app",
    "is_outlier",
    "read_pool",
    "read_validation",
    "weigh_push",
    "z_score",
)
