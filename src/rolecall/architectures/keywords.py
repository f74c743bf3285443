"""The keywords of each builder, for type checkers; `python -m tests.architectures.generated` writes this file."""

# ruff: noqa: D101

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rolecall.app.hardware import Devices, Networks
    from rolecall.architectures.base.building.elements import AnyRole, AnyTest
    from rolecall.architectures.base.privacy.building import AnyPrivacy, AnySecure
    from rolecall.architectures.base.rounds.compression import AnyCodec
    from rolecall.learn import EarlyStopping, LearningRate, Partition, Rule, ServerOptimizer


class Common(TypedDict, total=False):
    rounds: int
    lr: LearningRate
    quorum: int | float
    deadline_s: float | None
    clients: int | None
    partition: Partition
    test: AnyTest | None
    test_every: int
    early_stopping: EarlyStopping | int | None
    devices: Devices | None
    network: Networks | None
    server_network: str | None
    seed: int | None
    coordinator: AnyRole | None
    trainer: AnyRole | None
    min_clients: int | float | None
    min_clients_wait_s: float
    upload: AnyCodec | None
    download: AnyCodec | None


class Rounds(Common, total=False):
    aggregator: AnyRole | None


class Servers(Common, total=False):
    discount: str
    discount_a: float
    discount_b: int
    max_staleness: int | None
    concurrency: int | None
    epochs: int
    local_steps: int | None
    batch_size: int
    mu: float
    keep_optimizer: bool


class FedSGD(Rounds, total=False):
    batch_size: int | None
    fraction: float
    selector: AnyRole | None


class HFL(FedSGD, total=False):
    steps: int
    rule: Rule | None
    optimizer: ServerOptimizer | None
    cells: int


class ETree(Rounds, total=False):
    organize_every: int | None
    epochs: int
    batch_size: int
    keep_optimizer: bool
    steps: Sequence[int]
    clusters: Sequence[int]
    relocate: bool
    nodes: int | None


class FedAvg(Rounds, total=False):
    epochs: int
    batch_size: int
    keep_optimizer: bool
    fraction: float
    selector: AnyRole | None
    secure: AnySecure
    privacy: AnyPrivacy
    rule: Rule | None
    optimizer: ServerOptimizer | None


class FedAsync(Servers, total=False):
    mixing: float
    halve_at: Sequence[int]


class FedBuff(Servers, total=False):
    buffer_size: int
    server_lr: float
    distinct: bool
    optimizer: ServerOptimizer | None
