"""Demos of personalized federated learning."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

_TRAINING = {"rounds": 30, "fraction": 0.5, "epochs": 3, "batch_size": 16, "lr": 0.2}

DEMOS: dict[str, Demo] = {
    "ditto": Demo(
        "Ditto: each client also trains a personal model, which stays close to the global one",
        "ditto",
        {**_TRAINING, "lam": 0.1},
        {"clients": 10},
    ),
    "fedrep": Demo(
        "FedRep: clients share the body of a network, and each keeps its own head",
        "fedrep",
        {**_TRAINING, "head_epochs": 3},
        {"clients": 10},
    ),
    "ifca": Demo(
        "IFCA: the server keeps several models, and each client trains the one that fits its data best",
        "ifca",
        {**_TRAINING, "clusters": 3},
        {"clients": 10},
    ),
    "local-only": Demo("the local-only baseline: each client trains alone", "local_only", _TRAINING, {"clients": 10}),
}
