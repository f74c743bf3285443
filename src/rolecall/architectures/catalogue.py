"""The demos of the packaged architectures. Reading them imports no architecture."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Demo(NamedTuple):
    """A catalogue entry: an architecture's one-line description, its module, and its options for the digits demo.

    `parameters` can be overridden by name; `fixed` options cannot.
    """

    shows: str
    module: str
    parameters: Mapping[str, Any]
    fixed: Mapping[str, Any]


def _demo(shows: str, parameters: Mapping[str, Any], module: str = "", **fixed: Any) -> Demo:
    """Return a demo with ten clients. Without `module`, the module has the name of the demo."""
    return Demo(shows, module, parameters, {**fixed, "clients": 10})


_FEDERATED = {"rounds": 30, "fraction": 0.5, "epochs": 3, "batch_size": 16, "lr": 0.2}
_ALLREDUCE = {"rounds": 60, "batch_size": 32, "lr": 0.5}
_DEMOS = {
    # Synchronous federated learning
    "fedavg": _demo(
        "federated averaging: ten clients with non-IID partitions of the digits learn one model", _FEDERATED
    ),
    "fedprox": _demo(
        "FedProx: federated averaging whose clients stay close to the global model",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "mu": 0.1, "batch_size": 16, "lr": 0.2},
    ),
    "scaffold": _demo("SCAFFOLD: federated averaging with control variates that correct client drift", _FEDERATED),
    "fednova": _demo(
        "FedNova: federated averaging that normalizes each update by its number of local steps", _FEDERATED
    ),
    "qfedavg": _demo(
        "q-FedAvg: federated averaging that gives more weight to the clients with a high loss",
        {"rounds": 40, "fraction": 0.5, "epochs": 3, "q": 0.01, "batch_size": 16, "lr": 0.2},
    ),
    "moon": _demo(
        "MOON: federated averaging whose clients keep their representations close to the global model's",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "mu": 1.0, "batch_size": 16, "lr": 0.2},
    ),
    "feddyn": _demo(
        "FedDyn: clients regularize their loss so that their optima agree with the global one",
        {"rounds": 30, "fraction": 0.5, "epochs": 3, "alpha": 0.1, "batch_size": 16, "lr": 0.2},
    ),
    "fedsgd": _demo(
        "FedSGD: clients send gradients, and the server applies them",
        {"rounds": 200, "fraction": 1.0, "batch_size": 32, "lr": 0.3},
    ),
    "hfl": _demo(
        "hierarchical federated learning: devices in cells, cells below a macro cell",
        {"rounds": 60, "steps": 4, "batch_size": 32, "lr": 0.3},
    ),
    "etree": Demo(
        "E-Tree learning: a tree of device clusters, which is rebuilt during training",
        "etree",
        {"rounds": 20, "organize_every": 5, "epochs": 2, "batch_size": 16, "lr": 0.2},
        {"nodes": 10},
    ),
    # Personalized federated learning
    "ditto": _demo(
        "Ditto: each client also trains a personal model, which stays close to the global one",
        {**_FEDERATED, "lam": 0.1},
    ),
    "fedrep": _demo(
        "FedRep: clients share the body of a network, and each keeps its own head", {**_FEDERATED, "head_epochs": 3}
    ),
    "ifca": _demo(
        "IFCA: the server keeps several models, and each client trains the one that fits its data best",
        {**_FEDERATED, "clusters": 3},
    ),
    "local-only": _demo("the local-only baseline: each client trains alone", _FEDERATED),
    # Parameter servers
    "ps": _demo(
        "a parameter server (BSP): one step along the mean gradient when all workers have pushed",
        {"rounds": 60, "batch_size": 32, "lr": 0.3},
    ),
    "asp": _demo(
        "an asynchronous parameter server: a step for each gradient, and no worker waits",
        {"rounds": 60, "batch_size": 32, "lr": 0.03},
    ),
    "ssp": _demo(
        "stale synchronous parallel: no worker gets more than three steps ahead of the slowest",
        {"rounds": 60, "staleness": 3, "batch_size": 32, "lr": 0.3},
    ),
    "ebsp": _demo(
        "elastic BSP: the server places each barrier where the workers will wait least",
        {"rounds": 60, "lookahead": 15, "batch_size": 32, "lr": 0.3},
    ),
    "pdp": _demo(
        "proactive data parallel: workers accumulate gradients until the server asks for them",
        {"rounds": 60, "samples": 128, "batch_size": 32, "lr": 0.3},
        devices="edge",
    ),
    "apdp": _demo(
        "asynchronous PDP: workers keep accumulating while the server takes its step",
        {"rounds": 60, "samples": 128, "batch_size": 32, "lr": 0.3},
        devices="edge",
    ),
    # Asynchronous federated learning
    "fedasync": _demo(
        "FedAsync: the server merges each client's model as it arrives, discounted by its staleness",
        {"rounds": 30, "mixing": 0.4, "epochs": 2, "batch_size": 32, "lr": 0.4},
    ),
    "fedbuff": _demo(
        "FedBuff: clients train at their own pace, and the server takes a step every few updates",
        {"rounds": 20, "buffer_size": 5, "epochs": 2, "batch_size": 32, "lr": 0.3},
    ),
    "fedat": _demo(
        "FedAT: tiers of similarly fast clients run synchronous rounds, and report asynchronously",
        {"rounds": 24, "tiers": 3, "mu": 0.1, "epochs": 2, "batch_size": 32, "lr": 0.4},
    ),
    "hermes": _demo(
        "Hermes: workers train on shards from a data server, and push only after an unusually good round",
        {"rounds": 16, "batch_size": 16, "lr": 0.3},
        partition="iid",
    ),
    # Peers in a graph
    "gossip": _demo(
        "gossip learning: nodes push models to neighbours and merge by age; no node waits for another",
        {"rounds": 150, "fanout": 4, "period_s": 0.03, "batch_size": 32, "lr": 0.3},
    ),
    "dpsgd": _demo(
        "D-PSGD: every node averages with its neighbours in a graph in each round",
        {"rounds": 100, "batch_size": 32, "lr": 0.5},
        adapt_first=True,
    ),
    "epidemic": _demo(
        "Epidemic Learning: every round, nodes average over a new random regular graph",
        {"rounds": 80, "fanout": 4, "batch_size": 32, "lr": 0.5},
        mode="oracle",
    ),
    "epidemic-local": _demo(
        "Epidemic Learning without a common graph: every node sends to a few others at random",
        {"rounds": 100, "fanout": 4, "batch_size": 32, "lr": 0.5},
        module="epidemic",
        mode="local",
    ),
    "epidemic-timeout": _demo(
        "Epidemic Learning without waiting: nodes send at random, and average what arrives within a fixed time",
        {"rounds": 120, "fanout": 4, "listen_s": 0.03, "batch_size": 32, "lr": 0.4},
        module="epidemic",
        mode="timeout",
    ),
    "adpsgd": _demo(
        "AD-PSGD: nodes average in pairs while they compute; a busy node refuses requests",
        {"rounds": 200, "tries": 4, "batch_size": 32, "lr": 0.5},
    ),
    # Periodic averaging
    "prsgd": _demo(
        "PR-SGD (local SGD): workers take several local steps, then all average their models",
        {"rounds": 24, "local_steps": 6, "batch_size": 32, "lr": 0.3},
    ),
    "cosgd": _demo(
        "cooperative SGD: workers mix their models with their neighbours every few steps",
        {"rounds": 120, "tau": 2, "batch_size": 32, "lr": 0.4},
    ),
    "easgd": _demo(
        "EASGD: every few steps, the workers and a center model move toward each other",
        {"rounds": 120, "tau": 1, "local_steps": 2, "batch_size": 32, "lr": 0.4},
    ),
    "selsync": _demo(
        "SelSync: workers average only after steps in which a gradient has changed significantly",
        {"rounds": 80, "delta": 0.1, "batch_size": 32, "lr": 0.3},
    ),
    "gossip-pga": _demo(
        "Gossip-PGA: workers gossip on a ring, and all average every few steps",
        {"rounds": 96, "period": 6, "batch_size": 32, "lr": 0.4},
    ),
    "diloco": _demo(
        "DiLoCo: many steps of AdamW on each worker, then one of Nesterov momentum on the server",
        {"rounds": 20, "local_steps": 5, "batch_size": 32, "lr": 0.01},
    ),
    # All-reduce in fixed and changing groups
    "ring-allreduce": _demo(
        "synchronous SGD without a server: chunks of the gradients are passed around a ring",
        _ALLREDUCE,
        module="allreduce",
        kind="ring",
    ),
    "butterfly-allreduce": _demo(
        "synchronous SGD without a server: pairs of workers exchange halves of the gradients",
        _ALLREDUCE,
        module="allreduce",
        kind="butterfly",
    ),
    "tree-allreduce": _demo(
        "synchronous SGD without a server: gradients are reduced up a tree, and the sum is broadcast",
        _ALLREDUCE,
        module="allreduce",
        kind="tree",
    ),
    "wagma": _demo(
        "WAGMA-SGD: nodes average in changing groups, without waiting for stragglers",
        {"rounds": 150, "size": 4, "tau": 10, "batch_size": 32, "lr": 0.3},
    ),
    "moshpit": _demo(
        "Moshpit SGD: nodes average in groups along the axes of a grid; groups re-form after failures",
        {"rounds": 30, "local_steps": 4, "group_size": 4, "averages": 3, "batch_size": 32, "lr": 0.3},
    ),
    "dedloc": _demo(
        "DeDLOC: peers accumulate one large batch at their own pace, and take the same step with it",
        {"rounds": 70, "target_batch_size": 128, "batch_size": 32, "lr": 0.3},
    ),
    "rna": _demo(
        "RNA: a randomly probed worker starts a partial all-reduce, without waiting for stragglers",
        {"rounds": 130, "probes": 2, "batch_size": 32, "lr": 0.3},
        devices=[1, 1, 1, 1, 0.5],
    ),
    "edgegossip": _demo(
        "EdgeGossip: gossip in which slow devices train only on their most useful samples",
        {"rounds": 80, "budget_s": 0.3, "period_s": 0.35, "groups": 6, "fanout": 4, "batch_size": 32, "lr": 0.3},
        devices=[1, 0.5],
    ),
}
CATALOGUE = {name: demo._replace(module=demo.module or name.replace("-", "_")) for name, demo in _DEMOS.items()}
"""The architectures that learn the digits with `rolecall demo NAME`, and that `rolecall compare` sets side by side."""
