"""Demos of peers in a graph."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "gossip": Demo(
        "gossip learning: nodes push models to neighbours and merge by age; no node waits for another",
        "gossip",
        {"rounds": 150, "fanout": 4, "period_s": 0.03, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "dpsgd": Demo(
        "D-PSGD: every node averages with its neighbours in a graph in each round",
        "dpsgd",
        {"rounds": 100, "batch_size": 32, "lr": 0.5},
        {"adapt_first": True, "clients": 10},
    ),
    "epidemic": Demo(
        "Epidemic Learning: every round, nodes average over a new random regular graph",
        "epidemic",
        {"rounds": 80, "fanout": 4, "batch_size": 32, "lr": 0.5},
        {"mode": "oracle", "clients": 10},
    ),
    "epidemic-local": Demo(
        "Epidemic Learning without a common graph: every node sends to a few others at random",
        "epidemic",
        {"rounds": 100, "fanout": 4, "batch_size": 32, "lr": 0.5},
        {"mode": "local", "clients": 10},
    ),
    "epidemic-timeout": Demo(
        "Epidemic Learning without waiting: nodes send at random, and average what arrives within a fixed time",
        "epidemic",
        {"rounds": 120, "fanout": 4, "listen_s": 0.03, "batch_size": 32, "lr": 0.4},
        {"mode": "timeout", "clients": 10},
    ),
    "adpsgd": Demo(
        "AD-PSGD: nodes average in pairs while they compute; a busy node refuses requests",
        "adpsgd",
        {"rounds": 200, "tries": 4, "batch_size": 32, "lr": 0.5},
        {"clients": 10},
    ),
}
