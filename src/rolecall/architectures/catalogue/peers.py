"""Demos of peers in a graph."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "gossip": Demo(
        "gossip learning: nodes push models to neighbours and merge by age; nobody waits for anybody",
        "gossip",
        {"rounds": 150, "fanout": 4, "period_s": 0.03, "batch_size": 32, "lr": 0.3},
        {"nodes": 10},
    ),
    "dpsgd": Demo(
        "D-PSGD: every node averages with its neighbours in a graph in each round",
        "dpsgd",
        {"rounds": 100, "batch_size": 32, "lr": 0.5},
        {"adapt_first": True, "nodes": 10},
    ),
    "adpsgd": Demo(
        "AD-PSGD: nodes average in pairs while they compute; who is busy refuses",
        "adpsgd",
        {"rounds": 200, "tries": 4, "batch_size": 32, "lr": 0.5},
        {"nodes": 10},
    ),
}
