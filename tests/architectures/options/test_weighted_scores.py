"""Scores over held-out sets of very different sizes, against plain torch."""

from __future__ import annotations

import json

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import allreduce, easgd
from rolecall.dashboard.curves import CurveIndex
from rolecall.learn import TorchModel


def make_data(samples, seed):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(samples, 4, generator=generator)
    return TensorDataset(x, (x[:, :3] + torch.randn(samples, 3, generator=generator)).argmax(1))


def compute_loss(params, *sets):
    net = nn.Linear(4, 3)
    net.load_state_dict(params.torch())
    x, y = (torch.cat(columns) for columns in zip(*(data.tensors for data in sets), strict=True))
    return nn.functional.cross_entropy(net(x), y).item()


HELD_OUT = [make_data(samples, 20 + seed) for seed, samples in enumerate([2, 400, 1, 3])]
PAIRS = [(make_data(50, seed), held_out) for seed, held_out in enumerate(HELD_OUT)]


def test_mean_over_peers_is_weighted_by_held_out_samples(tmp_path):
    app = allreduce.app(nn.Linear(4, 3), PAIRS, rounds=4, test_every=2, early_stopping=5, main_metric="client_loss")
    history = rc.run_sync(app, engine="sim", seed=1, run_dir=tmp_path / "run")
    plotted = CurveIndex()
    for metric in history.metrics:
        plotted.add(metric)
    (summary,) = tmp_path.rglob("summary.json")
    found = [
        history.last("client_loss"),
        history.curve("client_loss")[-1][1],
        history.curve("client_loss", over="samples")[-1][1],
        -history.last("stopping_score"),
        json.loads(summary.read_text())["loss"],
        plotted.curve("client_loss", "round", lambda time_s: None, (0, 0)).y[-1],
    ]
    assert found == pytest.approx([compute_loss(history.final, *HELD_OUT)] * 6, rel=1e-5)


@pytest.mark.parametrize(("samples", "is_soft"), [(100, False), (700, False), (700, True)])
def test_summed_loss_is_tested_as_a_mean(samples, is_soft):
    model, data = TorchModel(nn.Linear(4, 3), loss=nn.CrossEntropyLoss(reduction="sum")), make_data(samples, 0)
    if is_soft:
        data = TensorDataset(data.tensors[0], data.tensors[0][:, :3].softmax(1))
    params = model.parameters()
    assert model.evaluate(params, data).loss == pytest.approx(compute_loss(params, data), rel=1e-5)


def test_easgd_says_that_held_out_scores_are_not_those_of_its_model(caplog):
    easgd.app(nn.Linear(4, 3), PAIRS, test=HELD_OUT[1])
    assert not caplog.text
    easgd.app(nn.Linear(4, 3), PAIRS)
    assert "the center is not tested" in caplog.text


def test_mean_over_peers_is_weighted_by_the_labels_of_padded_sequences():
    def make_sequences(count, length, shift):
        x = torch.randint(5, (count, 20), generator=torch.Generator().manual_seed(count))
        y = (x + shift) % 5
        y[:, length:] = -100
        return TensorDataset(x, y)

    held_out = [make_sequences(10, 20, shift=0), make_sequences(40, 2, shift=1)]
    pairs = [(make_sequences(64, 20, shift=0), each) for each in held_out]
    app = allreduce.app(lambda: nn.Embedding(5, 5), pairs, rounds=40, lr=1.0, test_every=40)
    assert rc.run_sync(app, engine="sim", seed=1).last("client_accuracy") == pytest.approx(200 / 280)
