"""Which round is the best when peers stop early, checked against the scores that they have logged."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
from msgspec import structs
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, dpsgd, gossip, prsgd
from rolecall.learn import ArrayDataset, EarlyStopping


def make_net():
    return nn.Sequential(nn.Linear(6, 32), nn.Tanh(), nn.Linear(32, 3))


def make_noisy(count, seed, shift=0):
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((count, 6), dtype=np.float32)
    return ArrayDataset(x, ((x[:, :3] + rng.standard_normal((count, 3))).argmax(1) + shift) % 3)


def find_lowest(curve):
    return min(curve, key=lambda point: point[1])[0]


def build_with_odd_first_peer(builder, rounds=12, **options):
    data = [(make_noisy(60, n, n == 0), make_noisy(100, 20 + n, n == 0)) for n in range(5)]
    return builder.app(make_net, data, seed=1, rounds=rounds, test_every=1, lr=0.05, **options)


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [allreduce, dpsgd, prsgd])
def test_the_mean_of_a_main_metric_that_early_stopping_monitors_chooses_the_round(builder, tmp_path):
    options = {"early_stopping": 8, "main_metric": "client_loss"}
    whole = rc.run_sync(build_with_odd_first_peer(builder, **options), engine="sim")
    first = find_lowest(whole.curve("client_loss", role="node1/*"))
    assert whole.best_round == find_lowest(whole.curve("client_loss")) != first
    rc.run_sync(build_with_odd_first_peer(builder, 3, **options), engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(build_with_odd_first_peer(builder, **options), engine="sim", resume=tmp_path)
    assert (resumed.best_round, resumed.best) == (whole.best_round, whole.best)


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_added", [True, False])
def test_the_best_round_survives_a_resume_that_adds_or_removes_early_stopping(is_added, tmp_path):
    def build(rounds, stops):
        data, options = [make_noisy(15, n) for n in range(3)], {"early_stopping": 50 if stops else None}
        app = allreduce.app(
            make_net, data, test=make_noisy(300, 9), seed=1, rounds=rounds, lr=0.5, test_every=1, **options
        )
        return structs.replace(app, main_metric="loss")

    rc.run_sync(build(60, not is_added), engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(build(64, is_added), engine="sim", resume=tmp_path)
    assert resumed.best_round == find_lowest(resumed.curve("loss")) < 60


def test_a_main_metric_that_early_stopping_does_not_monitor_chooses_the_round():
    stopping = EarlyStopping(8, "client_accuracy")
    app = build_with_odd_first_peer(dpsgd, early_stopping=stopping, main_metric="client_loss")
    history = rc.run_sync(app, engine="sim")
    assert history.best_round == find_lowest(history.curve("client_loss", role="node1/*"))


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [gossip, adpsgd])
@pytest.mark.parametrize("speed", [1, 0.001])
def test_a_peer_that_delays_early_stopping_is_named(builder, speed, caplog):
    data, options = [make_noisy(15, n) for n in range(4)], {"rounds": 60, "test_every": 5, "lr": 0.3, "seed": 1}
    options |= {"devices": [1, 1, 1, speed], "early_stopping": EarlyStopping(3, "loss")}
    history = rc.run_sync(builder.app(make_net, data, test=make_noisy(300, 9), **options), engine="sim")
    warned = [each.getMessage() for each in caplog.records if "first test" in each.getMessage()]
    assert ["node4/" in text for text in warned] == ([] if speed == 1 else [True])
    if speed < 1:  # no round has been judged, so the first peer's own losses count
        accuracy = [(round, -value) for round, value in history.curve("accuracy", role="node1/*")]
        assert history.best_round == find_lowest(history.curve("loss", role="node1/*")) != find_lowest(accuracy)


def test_a_main_metric_of_the_test_data_counts_the_rounds_before_a_slow_peer_is_tested():
    data, options = [make_noisy(15, n) for n in range(4)], {"rounds": 200, "test_every": 5, "lr": 0.5, "seed": 1}
    options |= {"devices": [1, 1, 1, 0.05], "early_stopping": 3, "main_metric": "loss"}
    history = rc.run_sync(gossip.app(make_net, data, test=make_noisy(300, 9), **options), engine="sim")
    judged = [round for round, score in history.curve("stopping_score") if np.isfinite(score)]
    assert history.best_round == find_lowest(history.curve("loss", role="node1/*")) < min(judged)


def test_a_role_may_have_its_own_helper_for_early_stopping():
    class Loop(rc.Role):
        @rc.service
        async def run(self) -> None:
            self.early_stopping = SimpleNamespace(criterion="val_mse")
            self.log(round=1, loss=0.5)

    app = rc.App(name="own", nodes={"a": rc.NodeSpec()}, roles={"a": {"job": rc.RoleSpec(Loop)}}, start="a/job.run")
    assert rc.run_sync(app, engine="sim").curve("loss") == [(1, 0.5)]


@pytest.mark.sample(2)
@pytest.mark.parametrize("named", [{}, {"main_metric": "val_loss"}])
def test_the_mean_of_a_metric_that_the_peers_log_themselves_chooses_the_round(named):
    class Validating(dpsgd.DPSGDNode):
        async def after_round(self, round, params):
            self.log(round=round, val_loss=abs(round - (2 if self.id.home == "node1" else 6)))
            await super().after_round(round, params)

    app = build_with_odd_first_peer(dpsgd, trainer=Validating, early_stopping=EarlyStopping(4, "val_loss"), **named)
    assert rc.run_sync(app, engine="sim").best_round == 6
