"""Demos of all-reduce in fixed and changing groups."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "ring-allreduce": Demo(
        "synchronous SGD without a server: chunks of the gradients are passed around a ring",
        "allreduce",
        {"rounds": 60, "batch_size": 32, "lr": 0.5},
        {"kind": "ring", "clients": 10},
    ),
    "butterfly-allreduce": Demo(
        "synchronous SGD without a server: pairs of workers exchange halves of the gradients",
        "allreduce",
        {"rounds": 60, "batch_size": 32, "lr": 0.5},
        {"kind": "butterfly", "clients": 10},
    ),
    "tree-allreduce": Demo(
        "synchronous SGD without a server: gradients are reduced up a tree, and the sum is broadcast",
        "allreduce",
        {"rounds": 60, "batch_size": 32, "lr": 0.5},
        {"kind": "tree", "clients": 10},
    ),
    "wagma": Demo(
        "WAGMA-SGD: nodes average in changing groups, without waiting for stragglers",
        "wagma",
        {"rounds": 150, "size": 4, "tau": 10, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "moshpit": Demo(
        "Moshpit SGD: nodes average in groups along the axes of a grid; groups re-form after failures",
        "moshpit",
        {"rounds": 30, "local_steps": 4, "group_size": 4, "averages": 3, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "dedloc": Demo(
        "DeDLOC: peers accumulate one large batch at their own pace, and take the same step with it",
        "dedloc",
        {"rounds": 70, "target_batch_size": 128, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "rna": Demo(
        "RNA: a randomly probed worker starts a partial all-reduce, without waiting for stragglers",
        "rna",
        {"rounds": 130, "probes": 2, "batch_size": 32, "lr": 0.3},
        {"clients": 10, "devices": [1, 1, 1, 1, 0.5]},
    ),
    "edgegossip": Demo(
        "EdgeGossip: gossip in which slow devices train only on their most useful samples",
        "edgegossip",
        {"rounds": 80, "budget_s": 0.3, "period_s": 0.35, "groups": 6, "fanout": 4, "batch_size": 32, "lr": 0.3},
        {"clients": 10, "devices": [1, 0.5]},
    ),
}
