"""Demos of architectures that adapt the work to each device."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {
    "hermes": Demo(
        "Hermes: workers train on shards from a data server, and push only after an unusually good round",
        "hermes",
        {"rounds": 16, "batch_size": 16, "lr": 0.3},
        {"clients": 10, "partition": "iid"},
    )
}
