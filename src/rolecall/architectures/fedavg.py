"""Federated averaging (McMahan et al. 2017, algorithm 1).

In each round, selected trainers train the global model on their own data. The mean of their models, weighted by
samples, is the next global model. Each responsibility is a separate role, so a variant replaces only one of them. The
roles are defined in `rolecall.architectures.base` and re-exported here.
"""

from __future__ import annotations

import rolecall as rc
from rolecall.architectures.base import (
    Attacker,
    ClientConfigurator,
    ClientCoordinator,
    ClientSelector,
    ClientTester,
    CollectiveAggregator,
    ContinuousTrainer,
    Coordinator,
    CumulativeAggregator,
    CyclicSelector,
    DataReport,
    DataReporter,
    EpochsByData,
    FastestSelector,
    FederationState,
    GradientAggregator,
    GradientTrainer,
    LayeredCollectiveAggregator,
    LayeredPlannedTrainer,
    LeafTester,
    Learner,
    LocalTester,
    LossSelector,
    Monitor,
    Organizer,
    PerClientSettings,
    PlannedTrainer,
    RandomSelector,
    RoundCoordinator,
    RoundHooks,
    Stalled,
    Tester,
    Tolerant,
    Trainer,
    TrainingReport,
    TrainingTimeProber,
    UpdateAggregator,
    Worker,
    WorkerStatus,
    invert,
)
from rolecall.architectures.base.building.parameters import BuilderParameters, require_kept_optimizer
from rolecall.architectures.base.building.workloads import (
    AnyData,
    AnyModel,
    AnyRole,
    AnyTest,
    Devices,
    Federated,
    Networks,
    coordinator,
    federated_data,
    federation,
    instance,
    model_element,
    refer_to_batch_size,
    server_optimizer,
)
from rolecall.architectures.base.privacy.building import AnyPrivacy, AnySecure, with_privacy
from rolecall.architectures.base.rounds.compression import AnyCodec, with_codecs
from rolecall.learn import DEFAULT_BATCH_SIZE, EarlyStopping, LearningRate, Partition, Rule, ServerOptimizer

__all__ = (
    "Aggregator",
    "Attacker",
    "ClientConfigurator",
    "ClientCoordinator",
    "ClientSelector",
    "ClientTester",
    "CollectiveAggregator",
    "ContinuousTrainer",
    "Coordinator",
    "CumulativeAggregator",
    "CyclicSelector",
    "DataReport",
    "DataReporter",
    "EpochsByData",
    "FastestSelector",
    "FederationState",
    "GradientAggregator",
    "GradientTrainer",
    "LayeredCollectiveAggregator",
    "LayeredPlannedTrainer",
    "LeafTester",
    "Learner",
    "LocalTester",
    "LossSelector",
    "Monitor",
    "Organizer",
    "PerClientSettings",
    "PlannedTrainer",
    "RandomSelector",
    "RoundCoordinator",
    "RoundHooks",
    "Stalled",
    "Tester",
    "Tolerant",
    "Trainer",
    "TrainingReport",
    "TrainingTimeProber",
    "UpdateAggregator",
    "Worker",
    "WorkerStatus",
    "app",
    "invert",
)

Aggregator = CollectiveAggregator


def app(
    model: AnyModel,
    data: AnyData,
    *,
    rounds: int = 30,
    fraction: float = 1.0,
    epochs: int = 1,
    batch_size: int = DEFAULT_BATCH_SIZE,
    lr: LearningRate = 0.1,
    keep_optimizer: bool = False,
    test: AnyTest | None = None,
    test_every: int = 1,
    clients: int | None = None,
    devices: Devices | None = None,
    network: Networks | None = None,
    server_network: str | None = None,
    partition: Partition = "iid",
    quorum: int | float = 0.5,
    deadline_s: float | None = None,
    min_clients: int | float | None = None,
    min_clients_wait_s: float = 0.0,
    rule: Rule | None = None,
    optimizer: ServerOptimizer | None = None,
    upload: AnyCodec | None = None,
    download: AnyCodec | None = None,
    secure: AnySecure = None,
    privacy: AnyPrivacy = None,
    trainer: AnyRole | None = None,
    aggregator: AnyRole | None = None,
    selector: AnyRole | None = None,
    early_stopping: EarlyStopping | int | None = None,
    seed: int | None = None,
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Plain options, such as `lr` and `fraction`, become parameters of the application, which `--set` overrides.

    Args:
        model: an `nn.Module`, its class, or any `rolecall.learn.Model`.
        data: one dataset per client; or a single dataset, or its name, which `partition` splits among `clients` (10
            by default).
        test: the data on which the global model is tested after each round; by default the test split of a named
            dataset. Without either, every client holds out a fifth of its data, on which `client_accuracy` and
            `client_loss` are measured. Data that clients hold out themselves is always used for testing too. A list
            or a dict has several datasets, each with its own metrics.
        test_every: the number of rounds from one test to the next; the last round is always tested.
        devices, network: the clients' hardware on the engine `sim`: a profile, a mix, or a list with an entry for each
            client. A device can also be a relative speed: `devices=[1, 1, 0.2]`.
        server_network: the server's network profile; `lan` by default.
        batch_size: by default that of the `DataLoader` that provides the data, or else 32.
        lr: the learning rate, or a function of the round: `lambda round: 0.1 * 0.99**round`.
        keep_optimizer: keep each client's optimizer state between rounds instead of resetting it.
        fraction: the fraction of clients that are selected to train in a round.
        quorum: how many of the selected clients must succeed in a round: a fraction (0.8), or an int for a count.
            Clients that fail are excluded from the round.
        deadline_s: how long a round waits for the selected clients; None for no limit.
        min_clients: the run fails with `TooFewClients` when fewer clients are alive at the start of a round: a count,
            or a float for a fraction of all clients. The error's `history` has the rounds so far.
        min_clients_wait_s: how long such a round first waits for clients to return or join.
        rule: the aggregation rule, such as `Median()`; by default the mean weighted by samples.
        optimizer: the server optimizer, such as `FedAdam()`; by default the aggregate becomes the next model.
        upload, download: codecs for the clients' updates and for the server's model, such as `Half()` or
            `"ef(topk(0.1))"`; see `rolecall.learn.codecs`.
        secure: `SecureSum()` or `"secagg"`: the server learns only the sum of the updates.
        privacy: differential privacy for each client: `CentralDP(1.0)`, `LocalDP(1.0)`, or a string such as
            `"central(1.0, clip=0.5)"`; see `rolecall.learn.privacy`.
        early_stopping: ends the run when its test results no longer improve: an `EarlyStopping`, or an int for its
            patience.
        trainer, aggregator, selector: roles that replace `Trainer`, `Aggregator` and `RandomSelector`: a class, or a
            `RoleSpec` with its options and elements. They receive those of the options above that you set, such as
            `lr`.
    """
    if keep_optimizer:
        require_kept_optimizer(model)
    common: Federated = {"partition": partition, "test": test, "seed": seed, "early_stopping": early_stopping}
    common |= {"trainer": trainer, "aggregator": aggregator, "selector": selector}
    common |= {"devices": devices, "network": network, "server_network": server_network, "test_every": test_every}
    common |= {"min_clients": min_clients, "min_clients_wait_s": min_clients_wait_s}
    parameters = BuilderParameters("fedavg")
    share, count, tested = federated_data(model, data, clients, common, parameters)
    given = {"rule": instance("rule", rule), "optimizer": server_optimizer(optimizer)}
    elements = {name: rc.ElementSpec(value=value) for name, value in given.items() if value is not None}
    of_rounds = parameters.refer(rounds=rounds, quorum=quorum, deadline_s=deadline_s)
    server = {
        "coordinator": coordinator(Coordinator, of_rounds, model, tested),
        "selector": rc.RoleSpec(RandomSelector, parameters.refer(fraction=fraction)),
        "aggregator": rc.RoleSpec(Aggregator, elements=elements),
    }
    own = parameters.refer(epochs=epochs) | refer_to_batch_size(batch_size, share, parameters)
    own |= parameters.refer(lr=lr, keep_optimizer=keep_optimizer)
    client = rc.RoleSpec(Trainer, own, {"model": model_element(model), "data": share})
    plain = federation("fedavg", server, client, count, rounds, common, parameters)
    return with_privacy(with_codecs(plain, upload, download), secure=secure, privacy=privacy)
