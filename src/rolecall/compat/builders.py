"""Adapters for the functions that build applications."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import structs

import rolecall as rc
from rolecall.architectures import allreduce
from rolecall.core.errors import ConfigError
from rolecall.learn import Dataset, shard


def at_least_one(who: str, **settings: int) -> None:
    """Raise `ConfigError`, which names `who` and the setting, for one below 1: nothing would be done."""
    for name, value in settings.items():
        if value < 1:
            raise ConfigError(who, f"{name} is {value}", hint="Give 1 or more")


def ring_app(model: Any, data: Any, **common: Any) -> rc.App:
    """Implement `ring_allreduce.app`."""
    return allreduce.app(model, data, kind="ring", **common)


def butterfly_app(model: Any, data: Any, **common: Any) -> rc.App:
    """Implement `butterfly_allreduce.app`."""
    return allreduce.app(model, data, kind="butterfly", **common)


def tree_app(model: Any, data: Any, **common: Any) -> rc.App:
    """Implement `tree_allreduce.app`."""
    return allreduce.app(model, data, kind="tree", **common)


def allreduce_app(name: str, aggregator: type[rc.Role], model: Any, data: Any, common: Mapping[str, Any]) -> rc.App:
    """Build an application whose workers sum with this all-reduce role."""
    return structs.replace(allreduce.app(model, data, aggregator=aggregator, **common), name=name)


def client_data(data: str | Dataset | Sequence[Dataset], partition: str, clients: int | None) -> list[rc.ElementSpec]:
    """Return the data element of each client."""
    if isinstance(data, Sequence) and not isinstance(data, str):
        if clients is not None and clients != len(data):
            raise ConfigError("data", f"found {len(data)} data sets for {clients} clients", hint="Give one for each")
        return [rc.ElementSpec(value=part) for part in data]
    count = 10 if clients is None else clients
    at_least_one("data", clients=count)
    shared = {"dataset": data, "partition": partition, "of": count}
    return [rc.ElementSpec(factory=shard, options={**shared, "index": index}) for index in range(count)]


def federation(
    name: str, server: Mapping[str, rc.RoleSpec], trainers: Sequence[rc.RoleSpec], rounds: int, seed: int | None
) -> rc.App:
    """Return an application with a node `server` and a node for each trainer."""
    clients = {f"client{number}": {"trainer": spec} for number, spec in enumerate(trainers, 1)}
    return rc.App(
        name=name,
        parameters={"rounds": rounds},
        nodes={"server": rc.NodeSpec(), f"client[1-{len(trainers)}]": rc.NodeSpec()},
        roles={"server": server, **clients},
        relationships={"server": {"trainers": "client*/trainer"}},
        start="server/coordinator.run",
        seed=seed,
    )
