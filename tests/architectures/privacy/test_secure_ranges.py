"""Secure sums of very large and very small numbers, as a regression without scaled data has them."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import ArrayDataset, TorchModel, WeightedMean


def table(samples, seed, *, feature=1.0, target=1.0):
    x = np.random.default_rng(seed).standard_normal((samples, 2), dtype=np.float32)
    return ArrayDataset(x * np.float32([feature, 1]), np.float32(target) * (1 + x[:, :1] / 10))


def run(module, data, builder=fedavg, **options):
    return rc.run_sync(builder.app(TorchModel(module, loss="mse"), data, seed=1, **options), engine="sim")


def normalizing():
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))


@pytest.mark.parametrize("target", [3e4, 1e-6])
def test_the_training_loss_is_the_mean_of_all_clients_at_any_magnitude(target):
    data = [table(size, at, target=target / (1 + at)) for at, size in enumerate((2000, 2000, 50, 50))]
    module = nn.Linear(2, 1)
    for value in module.parameters():
        nn.init.zeros_(value)
    history = run(module, data, test=data[0], rounds=1, lr=1e-12, secure="secagg")
    wanted = np.mean(np.concatenate([each.y for each in data]).astype(np.float64) ** 2)
    assert history.last("train_loss") == pytest.approx(wanted, rel=1e-5, abs=0)


def test_running_statistics_do_not_hide_that_rounding_loses_the_training(caplog):
    options = {"rounds": 1, "local_steps": 1, "rule": WeightedMean("equal"), "secure": "secagg(bits=32)"}
    data = [table(64, at) for at in range(4)]
    run(normalizing(), data, lr=0.1, **options)
    assert "lost in rounding" not in caplog.text
    run(normalizing(), data, lr=1e-6, **options)
    assert "lost in rounding" in caplog.text


def test_an_overflow_names_the_tensor_and_what_helps():
    data = [table(2048, at, feature=1e4) for at in range(4)]
    with pytest.raises(rc.errors.ApplicationFailed, match=r"'0\.running_var'.* Raise `step`, or scale the inputs"):
        run(normalizing(), data, rounds=1, secure="secagg")


def test_an_overflow_of_a_counter_does_not_blame_the_settings():
    class Counting(nn.Linear):
        def __init__(self):
            super().__init__(2, 1)
            self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

        def forward(self, x):
            self.seen += 10**12 * self.training
            return super().forward(x)

    with pytest.raises(rc.errors.ApplicationFailed, match=r"'seen'.* Keep it at each client") as raised:
        run(Counting(), [table(8, at) for at in range(3)], rounds=1, secure="secagg")
    assert "step" not in str(raised.value)


def test_an_overflow_among_peers_is_named_at_both_ends(caplog):
    data = [table(256, at, feature=300) for at in range(4)]
    run(normalizing(), data, dpsgd, rounds=20, lr=0.01, secure="secagg(bits=32)")
    assert "a weighted value of '0.running_var' is not within" in caplog.text
    assert "beyond the range of the sum" in caplog.text


def test_a_sum_of_statistics_alone_is_not_taken_for_lost(caplog):
    model = TorchModel(normalizing(), loss="mse", local=["*.weight", "*.bias"])
    app = fedavg.app(model, [table(64, at) for at in range(3)], rounds=1, secure="secagg")
    assert rc.run_sync(app, engine="sim", seed=1).final["0.running_mean"].any()
    assert "lost in rounding" not in caplog.text
