"""Demos of asynchronous federated learning."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "fedasync": Demo(
        "FedAsync: the server merges each client's model as it arrives, discounted by its staleness",
        "fedasync",
        {"rounds": 30, "mixing": 0.4, "epochs": 2, "batch_size": 32, "lr": 0.4},
        {"clients": 10},
    ),
    "fedbuff": Demo(
        "FedBuff: clients train at their own pace, and the server takes a step every few updates",
        "fedbuff",
        {"rounds": 20, "buffer_size": 5, "epochs": 2, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "fedat": Demo(
        "FedAT: tiers of similarly fast clients run synchronous rounds, and report asynchronously",
        "fedat",
        {"rounds": 24, "tiers": 3, "mu": 0.1, "epochs": 2, "batch_size": 32, "lr": 0.4},
        {"clients": 10},
    ),
}
