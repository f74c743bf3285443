"""Demos of periodic averaging."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "prsgd": Demo(
        "PR-SGD (local SGD): workers take several local steps, then all average their models",
        "prsgd",
        {"rounds": 24, "local_steps": 6, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "cosgd": Demo(
        "cooperative SGD: workers mix their models with their neighbours every few steps",
        "cosgd",
        {"rounds": 120, "tau": 2, "batch_size": 32, "lr": 0.4},
        {"clients": 10},
    ),
    "easgd": Demo(
        "EASGD: every few steps, the workers and a center model move toward each other",
        "easgd",
        {"rounds": 120, "tau": 1, "local_steps": 2, "batch_size": 32, "lr": 0.4},
        {"clients": 10},
    ),
    "selsync": Demo(
        "SelSync: workers average only after steps in which a gradient has changed significantly",
        "selsync",
        {"rounds": 80, "delta": 0.1, "batch_size": 32, "lr": 0.3},
        {"clients": 10},
    ),
    "gossip-pga": Demo(
        "Gossip-PGA: workers gossip on a ring, and all average every few steps",
        "gossip_pga",
        {"rounds": 96, "period": 6, "batch_size": 32, "lr": 0.4},
        {"clients": 10},
    ),
    "diloco": Demo(
        "DiLoCo: many steps of AdamW on each worker, then one of Nesterov momentum on the server",
        "diloco",
        {"rounds": 20, "local_steps": 5, "batch_size": 32, "lr": 0.01},
        {"clients": 10},
    ),
}
