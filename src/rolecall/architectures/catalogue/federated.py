"""Demos of synchronous federated learning."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "fedavg": Demo(
        "federated averaging: ten clients with non-IID partitions of the digits learn one model",
        "fedavg",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "fedprox": Demo(
        "FedProx: federated averaging whose clients stay close to the global model",
        "fedprox",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "mu": 0.1, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "scaffold": Demo(
        "SCAFFOLD: federated averaging with control variates that correct client drift",
        "scaffold",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "fednova": Demo(
        "FedNova: federated averaging that normalizes each update by its number of local steps",
        "fednova",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "qfedavg": Demo(
        "q-FedAvg: federated averaging that gives more weight to the clients with a high loss",
        "qfedavg",
        {"rounds": 40, "fraction": 0.5, "epochs": 3, "q": 0.01, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "moon": Demo(
        "MOON: federated averaging whose clients keep their representations close to the global model's",
        "moon",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "mu": 1.0, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "feddyn": Demo(
        "FedDyn: clients regularize their loss so that their optima agree with the global one",
        "feddyn",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "alpha": 0.1, "batch_size": 16, "lr": 0.2},
        {"clients": 10},
    ),
    "fedsgd": Demo(
        "FedSGD: clients send gradients, and the server applies them",
        "fedsgd",
        {"rounds": 200, "fraction": 1.0, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "hfl": Demo(
        "hierarchical federated learning: devices in cells, cells below a macro cell",
        "hfl",
        {"rounds": 60, "steps": 4, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "etree": Demo(
        "E-Tree learning: a tree of device clusters, which is rebuilt during training",
        "etree",
        {"rounds": 20, "organize_every": 5, "epochs": 2, "batch_size": 16, "lr": 0.2},
        {"nodes": 10},
    ),
}
