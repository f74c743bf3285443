"""The optimizer and the statistics that a model brings count in every architecture, as they would in one loop."""

from __future__ import annotations

from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, fedsgd, gossip, hfl, wagma
from rolecall.learn import ArrayDataset, TorchModel, train
from tests.architectures.kinds import butterfly_allreduce, ring_allreduce, tree_allreduce
from tests.architectures.references import serial
from tests.architectures.small import SEED, shares

LR = 0.05


def normalised() -> nn.Module:
    """Return a network with batch normalisation, the same each time."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        inputs, classes = serial.INPUTS, serial.CLASSES
        return nn.Sequential(
            nn.Linear(inputs, 5, bias=False), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, classes)
        ).double()


def model(**options: Any) -> TorchModel:
    return TorchModel(normalised(), **options)


def final(app: rc.App, role: str = "worker") -> rc.Tensors:
    """Return the model of the first node that holds one."""
    states = rc.run_sync(app, engine="sim").states
    return next(states[who].params for who in sorted(states) if who.endswith(f"/{role}"))  # type: ignore[no-any-return]


@pytest.mark.sample(4)
@pytest.mark.parametrize("module", [gossip, dpsgd, adpsgd, wagma, ring_allreduce, butterfly_allreduce, tree_allreduce])
@pytest.mark.parametrize("options", [{"optimizer": "adamw"}, {"momentum": 0.9, "weight_decay": 0.01}])
def test_a_node_alone_trains_as_one_loop_does(module: ModuleType, options: dict[str, Any]) -> None:
    rounds, [data] = 9, shares(1)
    app = module.app(model(**options), [data], rounds=rounds, batch_size=2, lr=LR, seed=SEED)
    holder = "aggregator" if module is adpsgd else "worker"
    seed = serial.seed_for(SEED, "node1/worker", "batches", 0)
    alone = model(**options)
    steps: dict[str, Any] = {"steps": range(rounds), "batch_size": 2, "lr": LR, "seed": seed}
    expected = train(alone, alone.parameters(), data, **steps).update.params
    found = final(app, holder)
    assert found.allclose(expected, rtol=1e-9, atol=1e-12)
    assert found["1.num_batches_tracked"] == rounds


def in_one_place(parts: list[ArrayDataset], steps: int) -> dict[str, Any]:
    """Make steps of AdamW along the mean of the gradients of whole parts; statistics are the mean of theirs."""
    module = normalised()
    optimizer = torch.optim.AdamW(module.parameters(), lr=LR)
    for _ in range(steps):
        optimizer.zero_grad()
        before = {name: value.clone() for name, value in module.named_buffers()}
        after: list[dict[str, Any]] = []
        for part in parts:
            for name, value in module.named_buffers():
                value.copy_(before[name])
            loss = nn.functional.cross_entropy(module(torch.tensor(part.x)), torch.tensor(part.y))
            (loss / len(parts)).backward()  # type: ignore[no-untyped-call]
            after.append({name: value.clone() for name, value in module.named_buffers()})
        for name, value in module.named_buffers():
            value.copy_(torch.stack([found[name].double() for found in after]).mean(0))
        optimizer.step()
    return {name: value.detach().numpy() for name, value in module.state_dict().items()}


@pytest.mark.sample(5)
@pytest.mark.parametrize("module", [fedsgd, hfl, ring_allreduce, butterfly_allreduce, tree_allreduce])
def test_mean_gradients_go_through_the_optimizer(module: ModuleType) -> None:
    parts = [ArrayDataset(part.x[:3], part.y[:3], serial.CLASSES, held_out=part) for part in shares(3)]
    options: dict[str, Any] = {hfl: {"cells": 1, "steps": 2, "rounds": 3}}.get(module, {"rounds": 6})
    app = module.app(model(optimizer="adamw"), parts, lr=LR, batch_size=3, seed=SEED, **options)
    found = final(app, "coordinator" if module in (fedsgd, hfl) else "worker")
    for name, expected in in_one_place(parts, 6).items():
        np.testing.assert_allclose(found[name], expected, rtol=1e-9, atol=1e-12, err_msg=name)


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", [dpsgd, ring_allreduce, hfl])
def test_the_digest_is_the_same_on_every_engine(module: ModuleType) -> None:
    app = module.app(model(optimizer="adamw"), shares(5), rounds=4, lr=LR, batch_size=4, seed=SEED)
    assert rc.run_sync(app, verify_messages=True).digest == rc.run_sync(app, engine="sim").digest


def test_half_precision_is_summed_as_numbers() -> None:
    def half() -> TorchModel:
        return TorchModel(normalised().to(torch.bfloat16))

    found = final(ring_allreduce.app(half(), shares(4), rounds=3, lr=LR, batch_size=4, seed=SEED))
    assert found.spec == half().parameters().spec
    assert 0 < found.distance(half().parameters()) < 1


def test_a_run_leaves_the_model_it_was_given_alone() -> None:
    brought = model()
    before = brought.parameters()
    app = dpsgd.app(brought, shares(3), topology="ring", rounds=2, lr=LR, seed=SEED)
    assert rc.run_sync(app, engine="sim").digest == rc.run_sync(app, engine="sim").digest
    assert brought.parameters() == before
