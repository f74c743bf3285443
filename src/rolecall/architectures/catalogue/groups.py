"""Demos of all-reduce in fixed and changing groups."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "ring-allreduce": Demo(
        "synchronous SGD without a server: chunks of the gradients travel round a ring",
        "allreduce",
        {"rounds": 60, "batch_size": 32, "lr": 0.5},
        {"kind": "ring", "nodes": 10},
    ),
    "butterfly-allreduce": Demo(
        "synchronous SGD without a server: members swap halves of the gradients, pair after pair",
        "allreduce",
        {"rounds": 60, "batch_size": 32, "lr": 0.5},
        {"kind": "butterfly", "nodes": 10},
    ),
    "tree-allreduce": Demo(
        "synchronous SGD without a server: gradients are summed up a tree, and the sum comes down",
        "allreduce",
        {"rounds": 60, "batch_size": 32, "lr": 0.5},
        {"kind": "tree", "nodes": 10},
    ),
    "wagma": Demo(
        "WAGMA-SGD: nodes average in changing groups, without waiting for the slow among them",
        "wagma",
        {"rounds": 150, "size": 4, "tau": 10, "batch_size": 32, "lr": 0.3},
        {"nodes": 10},
    ),
}
