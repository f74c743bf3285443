"""The rows of the failure matrix for architectures with a server or a hierarchy."""

from __future__ import annotations

import rolecall as rc
from rolecall.learn import MLP

from .failure_cells import Case, decay

_EPOCHS = {"rounds": 14, "epochs": 1, "batch_size": 64, "lr": 1.5, "deadline_s": 1.0}
_ALL_CLIENTS = _EPOCHS | {"fraction": 1.0}
_PERSONAL = _ALL_CLIENTS | {"test": "digits", "batch_size": 32, "lr": 0.8, "deadline_s": 2.0}
_GRADIENTS = {"rounds": 26, "batch_size": 128, "lr": 2.0, "deadline_s": 0.6}

CASES: dict[str, Case] = {
    "fedavg": Case(_ALL_CLIENTS),
    "fedprox": Case(_ALL_CLIENTS | {"mu": 0.01}),
    "scaffold": Case(_ALL_CLIENTS),
    "fednova": Case(_ALL_CLIENTS),
    "qfedavg": Case(_ALL_CLIENTS),
    "ditto": Case(_PERSONAL),
    "fedrep": Case(_PERSONAL | {"head_epochs": 1, "lr": decay(0.8, 14)}, model=rc.ElementSpec(MLP)),
    "ifca": Case(_PERSONAL | {"clusters": 2}),
    # Nothing averages out an epoch's last batch of one sample: at a constant rate, there is no plateau.
    "local-only": Case(_PERSONAL | {"lr": decay(0.8, 14)}, least_accuracy=0.85),
    "moon": Case(_ALL_CLIENTS),
    "feddyn": Case(_ALL_CLIENTS),
    "fedsgd": Case(_GRADIENTS),
    "diloco": Case({"rounds": 14, "local_steps": 3, "batch_size": 64, "lr": decay(0.05, 14), "deadline_s": 1.0}),
    "hfl": Case(_GRADIENTS | {"rounds": 14, "steps": 2}, "device2", "macro"),
    "etree": Case(_EPOCHS | {"rounds": 9, "organize_every": 3}, "node2", "node1"),
    "ps": Case(_GRADIENTS),
    "asp": Case(_GRADIENTS | {"lr": decay(0.5, 26)}),
    "ssp": Case(_GRADIENTS | {"lr": decay(2.5, 26)}),
    "ebsp": Case(_GRADIENTS),
    "pdp": Case(_GRADIENTS | {"samples": 384}),
    "apdp": Case(_GRADIENTS | {"samples": 384}),
    "fedasync": Case(_EPOCHS),
    "fedbuff": Case(_EPOCHS | {"buffer_size": 3, "lr": 1.0}),
    "fedat": Case(_EPOCHS | {"mu": 0.01}),
    "hermes": Case(_EPOCHS | {"lr": decay(2.0, 14)}),
    "fedavg-compressed": Case(_ALL_CLIENTS | {"upload": "ef(topk(0.3))", "download": "ef(topk(0.3))"}, demo="fedavg"),
    "hfl-cell": Case(_GRADIENTS | {"rounds": 14, "steps": 2}, "device5", "cell2", demo="hfl"),
    "etree-head": Case(_EPOCHS | {"rounds": 9, "organize_every": None}, "node4", "node1", demo="etree"),
    "ps-shard": Case(_GRADIENTS | {"shards": 2}, coordinator="shard2", demo="ps"),
}
