"""SCAFFOLD, FedNova and q-FedAvg, which correct what non-IID data and unequal numbers of steps do to FedAvg."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg, fednova, qfedavg, scaffold
from rolecall.learn import ArrayDataset, LogisticRegression, PlanStep, TorchModel, Update
from tests.architectures.references import serial_federated as serial
from tests.architectures.small import shares


def data(shards: list[tuple[Any, Any]]) -> list[ArrayDataset]:
    """Return data sets that clients train on as a whole: they bring what they test on."""
    return [ArrayDataset(x, y, 3, held_out=ArrayDataset(x, y, 3)) for x, y in shards]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("architecture", "reference"), [(scaffold, serial.scaffold), (fednova, serial.fednova), (qfedavg, serial.qfedavg)]
)
def test_it_computes_what_the_paper_says(architecture: Any, reference: Any, net: Any, shards: Any) -> None:
    options = {"rounds": 5, "epochs": 2, "lr": 0.3, "seed": 7}
    app = architecture.app(net, data(shards), fraction=0.5, batch_size=5, **options)
    found = rc.run_sync(app, verify_messages=True).final
    assert found is not None
    for name, expected in reference(net, shards, count=2, size=5, **options).items():
        np.testing.assert_allclose(found[name], expected, rtol=0, atol=1e-12, err_msg=name)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("architecture", "partition"), [(scaffold, "shards(1)"), (fednova, "dirichlet(0.1)")])
def test_on_non_iid_data_it_learns_more_than_federated_averaging(architecture: Any, partition: str) -> None:
    options: Any = {"clients": 5, "partition": partition, "rounds": 3, "epochs": 5, "lr": 0.2, "seed": 1}
    plain, better = (
        rc.run_sync(module.app(LogisticRegression, "digits", **options), engine="sim").curve("accuracy")
        for module in (fedavg, architecture)
    )
    assert better[-1][1] > plain[-1][1] + 0.03


def test_fednova_counts_the_steps_that_were_made() -> None:
    import torch
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    def train(module: Any, loader: Any, context: Any) -> None:
        optimizer = torch.optim.SGD(module.parameters(), lr=context.lr)
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()

    def counted(model: TorchModel, client: Any) -> object:
        history = rc.run_sync(fednova.app(model, [client], rounds=1, test=client))
        return history.last("train_steps", role="client1/trainer")

    items = TensorDataset(torch.randn(33, 4), torch.arange(33) % 2)
    assert counted(TorchModel(nn.Linear(4, 2), train=train), DataLoader(items, batch_size=8)) == 5  # not of 32 samples
    assert counted(TorchModel(nn.BatchNorm1d(4)), items) == 1  # the last sample goes to the batch before
    assert counted(TorchModel(nn.Linear(4, 2), accumulate=2), items) == 1


def adamw() -> TorchModel:
    from torch import nn

    return TorchModel(nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 3)), optimizer="adamw")


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.parametrize("architecture", [scaffold, fednova])
def test_every_engine_gives_the_same_bits_with_any_optimizer(architecture: Any) -> None:
    app = architecture.app(adamw(), shares(3), rounds=3, lr=0.01, batch_size=4, keep_optimizer=True, seed=3)
    digests = {engine: rc.run_sync(app, engine=engine).digest for engine in ("local", "processes", "sim")}
    assert len(set(digests.values())) == 1, digests


class Bare(scaffold.ControlledTrainer, fednova.CountingTrainer):
    """Says nothing beside its model in the second round."""

    async def fitted(self, params: rc.Tensors, step: PlanStep, seed: int) -> Update:
        update = await super().fitted(params, step, seed)
        is_second = seed == self.seed("fit", 2)
        return structs.replace(update, metrics={}, extra=rc.Tensors({})) if is_second else update


@pytest.mark.parametrize(
    ("architecture", "why"), [(scaffold, "variate: expected 6 tensors, found 0"), (fednova, "its metric `steps` is 0")]
)
def test_a_client_that_does_not_say_what_is_needed_is_left_out(architecture: Any, why: str) -> None:
    app = rc.replace(architecture.app(adamw(), shares(3), rounds=3, batch_size=4, seed=3), "client2/trainer", Bare)
    history = rc.run_sync(app)
    assert [count for _, count in history.curve("failures")] == [0, 1, 0]
    assert history.last("left_out") == "client2/trainer"
    assert re.search(why, str(history.last("why")))


def test_a_model_that_cannot_take_control_variates_is_refused_at_once() -> None:
    class Plain:
        def parameters(self) -> rc.Tensors: ...
        def load(self, params: rc.Tensors) -> None: ...
        def fit(self, params: rc.Tensors, data: object, **options: Any) -> Update: ...
        def evaluate(self, params: rc.Tensors, data: object) -> None: ...

    with pytest.raises(
        rc.errors.ElementError, match=r"Plain is not a ResumableModel: it has no (train|apply_gradient)"
    ):
        rc.run_sync(scaffold.app(Plain, shares(1)))
