"""The keywords of the builders that are not declared as an `Architecture` yet."""

from __future__ import annotations

from typing import Any, TypedDict


class Settings(TypedDict, total=False):
    """Options that every builder takes."""

    clients: Any
    devices: Any
    network: Any
    server_network: Any
    test_every: Any
    rounds: Any
    lr: Any
    test: Any
    partition: Any
    seed: Any
    early_stopping: Any
    trainer: Any
    aggregator: Any
    selector: Any


class Federated(Settings, total=False):
    """Options of the builders with a server."""

    quorum: Any
    deadline_s: Any
    min_clients: Any
    min_clients_wait_s: Any


class ServerSettings(Federated, total=False):
    """Options of the builders with a parameter server."""

    upload: Any
    download: Any


class Common(Settings, total=False):
    """Options of the builders without a server."""

    local_steps: Any
    batch_size: Any
    nodes: Any
