"""The best round and early stopping compare only scores of the same metric and test data."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import adpsgd, ditto, dpsgd, easgd, fedavg
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.learn import ArrayDataset, EarlyStopping, LogisticRegression, TorchModel


def make_constant(target, samples=20):
    return ArrayDataset(np.ones((samples, 1), "f"), np.full((samples, 1), target, "f"))


def build(builder, **options):
    net = torch.nn.Linear(1, 1, bias=False)
    net.weight.data.zero_()
    sites = [(make_constant(10), make_constant(10))] * 2
    return builder.app(TorchModel(net, loss="mse"), sites, lr=0.02, test_every=1, seed=1, **options)


@pytest.mark.sample(8)
@pytest.mark.parametrize("builder", [fedavg, dpsgd])
@pytest.mark.parametrize("stopping", [None, 2])
@pytest.mark.parametrize(("before", "after"), [(None, 30), (1, None), (1, 30)])
def test_other_test_data_begin_the_ranking_again(builder, stopping, before, after, tmp_path, caplog):
    first, second = (target and make_constant(target, samples=target) for target in (before, after))
    rc.run_sync(build(builder, rounds=2, test=first, early_stopping=stopping), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(build(builder, rounds=7, test=second, early_stopping=stopping), engine="sim", resume=tmp_path)
    assert history.best_round == 7 and history.best == history.final
    assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").round == 7
    assert "the test data" in caplog.text


def test_other_test_data_do_not_affect_a_metric_of_the_clients(tmp_path):
    stopping = EarlyStopping(2, "client_loss", mode="max")
    app = build(fedavg, rounds=2, test=make_constant(1, samples=1), early_stopping=stopping)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    app = build(fedavg, rounds=7, test=make_constant(30), early_stopping=stopping)
    history = rc.run_sync(app, engine="sim", resume=tmp_path)
    assert (history.best_round, history.curve("loss")[-1][0]) == (1, 3)


def test_asynchronous_peers_rank_checkpoints_by_the_stopping_metric_alone(tmp_path):
    options = {"clients": 4, "rounds": 30, "lr": 1.0, "test_every": 1, "early_stopping": EarlyStopping(1, "loss")}
    app = adpsgd.app(LogisticRegression, "digits", seed=1, **options)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=1)
    assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").score < 0


@pytest.mark.parametrize("changes", [{"main_metric": "loss"}, {"early_stopping": 2}])
def test_other_test_data_are_not_ranked_by_old_scores_under_a_new_metric(changes, tmp_path):
    rc.run_sync(build(fedavg, rounds=3, test={"a": make_constant(1)}), engine="sim", checkpoints=tmp_path)
    app = build(fedavg, rounds=7, test={"a": make_constant(30, samples=30)}, **changes)
    assert rc.run_sync(app, engine="sim", resume=tmp_path).best_round == 7


def test_personal_models_keep_their_best_round_with_other_test_data(tmp_path):
    def build_personal(rounds, samples):
        model = TorchModel(torch.nn.Linear(1, 1, bias=False), loss="mse")
        sites, test = [(make_constant(10), make_constant(-5))] * 2, make_constant(5, samples)
        return ditto.app(model, sites, lr=0.02, rounds=rounds, test=test, early_stopping=2, seed=1)

    rc.run_sync(build_personal(2, 20), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(build_personal(7, 30), engine="sim", resume=tmp_path)
    assert (history.best_round, history.curve("loss")[-1][0]) == (1, 3)


def test_stopped_run_stays_stopped_if_only_some_peers_have_test_data(tmp_path):
    net = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 8), torch.nn.Linear(8, 10))
    options = {"clients": 3, "rounds": 30, "test_every": 1, "early_stopping": EarlyStopping(2, min_delta=0.9)}
    app = easgd.app(TorchModel(net, local="2.*"), "digits", seed=1, **options)
    first = rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    assert rc.run_sync(app, engine="sim", resume=tmp_path).final == first.final
