"""Demos of parameter servers."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "ps": Demo(
        "a parameter server (BSP): one step along the mean gradient when all workers have pushed",
        "ps",
        {"rounds": 60, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "asp": Demo(
        "an asynchronous parameter server: a step for each gradient, and no worker waits",
        "asp",
        {"rounds": 60, "batch_size": 32, "lr": 0.03},
        {"clients": 10},
    ),
    "ssp": Demo(
        "stale synchronous parallel: no worker gets more than three steps ahead of the slowest",
        "ssp",
        {"rounds": 60, "staleness": 3, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "ebsp": Demo(
        "elastic BSP: the server places each barrier where the workers will wait least",
        "ebsp",
        {"rounds": 60, "lookahead": 15, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "pdp": Demo(
        "proactive data parallel: workers accumulate gradients until the server asks for them",
        "pdp",
        {"rounds": 60, "samples": 128, "batch_size": 32, "lr": 0.3},
        {"clients": 10, "devices": "edge"},
    ),
    "apdp": Demo(
        "asynchronous PDP: workers keep accumulating while the server takes its step",
        "apdp",
        {"rounds": 60, "samples": 128, "batch_size": 32, "lr": 0.3},
        {"clients": 10, "devices": "edge"},
    ),
}
