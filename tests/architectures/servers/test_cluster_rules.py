"""In `ifca`, a user's rule or aggregator gets the models of each cluster."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, ifca
from rolecall.learn import weighted_mean

X = torch.randn(6, 40, 8, generator=torch.Generator().manual_seed(0))
DATA = [TensorDataset(x, ((x[:, 0] > 0) ^ (number > 3)).long()) for number, x in enumerate(X)]


def train(**options):
    history = rc.run_sync(ifca.app(lambda: nn.Linear(8, 2), DATA, rounds=8, lr=0.3, seed=1, **options), engine="sim")
    first, last = (history.models[f"client{number}/trainer"] for number in (1, 6))
    assert first != last
    return first, last


def project(updates):
    mean = weighted_mean(updates)
    return mean * (0.5 / mean.norm())


@pytest.mark.sample(2)
@pytest.mark.parametrize("upload", [None, "ef(topk(0.5))"])
def test_rule_that_projects_holds_in_each_cluster(upload):
    assert [each.norm() for each in train(rule=project, upload=upload)] == pytest.approx([0.5, 0.5])


class Decaying(fedavg.Aggregator):
    needs = ()

    async def merged(self, updates, params):
        return await super().merged(updates, params) - params * 0.3


def test_aggregator_gets_the_model_of_each_cluster():
    def build(rounds, **options):
        data = [(each, each) for each in DATA]
        return ifca.app(lambda: nn.Linear(8, 2), data, rounds=rounds, batch_size=40, seed=1, **options)

    def read_clusters(app):
        history = rc.run_sync(app, engine="sim")
        return [history.models[f"client{number}/trainer"] for number in (1, 6)]

    before, after = (read_clusters(build(rounds, aggregator=Decaying, lr=stop_after_four)) for rounds in (4, 5))
    assert before[0].distance(before[1]) > 0.1
    for old, new in zip(before, after, strict=True):
        np.testing.assert_allclose(new.flat, 0.7 * old.flat, atol=1e-6)


def stop_after_four(round):
    return 0.5 if round <= 4 else 0.0
