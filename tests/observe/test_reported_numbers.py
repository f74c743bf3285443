"""The numbers in curves and summaries are those of the run, also with uneven peers, a resume or a comparison."""

from __future__ import annotations

import io
import json
import math
from collections import Counter
from statistics import fmean

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import easgd, fedavg, gossip
from rolecall.comparing import Comparison
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.dashboard.curves import CurveIndex
from rolecall.learn import LogisticRegression
from rolecall.observe.curve import Series
from rolecall.observe.events import Summary
from rolecall.observe.progress import PlainProgress


def read_summary(directory):
    return json.loads((directory / "summary.json").read_text())


@pytest.fixture(scope="module", params=[None, 2], ids=["complete", "stopped early"])
def uneven(request):
    options = {"rounds": 100, "lr": 0.5, "test_every": 5, "devices": [1, 1, 1, 0.2], "early_stopping": request.param}
    history = rc.run_sync(gossip.app(LogisticRegression, "digits", clients=4, **options), engine="sim", seed=1)
    last_rounds = {row["role"]: row["round"] for row in history.records() if "accuracy" in row}
    assert (len(set(last_rounds.values())) > 1) == bool(request.param)
    return history


@pytest.mark.sample(2)
def test_a_curve_over_time_has_the_newest_score_of_each_peer(uneven):
    rows = [row for row in uneven.records() if "accuracy" in row]
    common = min({row["role"]: row["round"] for row in rows}.values())
    end_s = max(row["time_s"] for row in rows if row["round"] == common)  # then only fast peers are left
    curve = [(x, y) for x, y in uneven.curve("accuracy", over="time_s") if x <= end_s]
    assert len(curve) >= common // 5
    for time_s, found in curve:
        newest = {row["role"]: row["accuracy"] for row in rows if row["time_s"] <= time_s}
        assert found == pytest.approx(fmean(newest.values()))


def test_the_dashboard_does_not_mix_late_rounds_of_fast_peers_with_early_ones(uneven):
    index = CurveIndex()
    for metric in uneven.metrics:
        index.add(metric)
    by_round, by_time = (index.curve("accuracy", axis, lambda _: None, (0, 1)) for axis in ("round", "time"))
    common = min(Counter(metric.role for metric in uneven.metrics if "accuracy" in metric.values).values())
    assert common > 1 and by_time.y == by_round.y[:common]


def test_a_curve_over_time_has_only_the_clients_of_each_round():
    app = fedavg.app(LogisticRegression, "digits", clients=6, rounds=4, fraction=0.5)
    history = rc.run_sync(app, engine="sim", seed=1)
    by_round, by_time = (history.curve("train_loss", over, role="client*/trainer") for over in ("round", "time_s"))
    assert [y for _, y in by_time] == pytest.approx([y for _, y in by_round])


def test_the_main_metric_does_not_change_whose_accuracy_is_in_the_summary(tmp_path):
    app = easgd.app(LogisticRegression, "digits", clients=4, rounds=16, main_metric="min train_loss")
    history = rc.run_sync(app, engine="sim", seed=1, run_dir=tmp_path / "run")
    score = LogisticRegression().evaluate(history.final, rc.learn.test_set("digits"))
    summary = read_summary(history.run_dir)
    assert (summary["accuracy"], summary["loss"]) == pytest.approx((score.accuracy, score.loss))


def test_the_summary_of_a_resumed_run_says_from_which_round_its_time_counts(tmp_path):
    found = []
    for rounds in (2, 3):
        app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=rounds)
        history = rc.run_sync(app, seed=1, checkpoints=tmp_path / "kept", resume="last", run_dir=tmp_path / "run")
        found.append(read_summary(history.run_dir)["resumed_round"])
    assert found == [None, 2]


def test_the_directories_of_a_comparison_have_its_names_and_its_epsilon(tmp_path):
    options = {"clients": 4, "rounds": 2, "seeds": 1, "privacy": "central(1.0, clip=0.5)", "run_dir": tmp_path}
    compared = rc.compare({"λ-Fed": fedavg, "联邦": fedavg}, LogisticRegression, "digits", **options)
    for row in compared.summary():
        assert read_summary(tmp_path / f"{row['name']}-seed0")["epsilon"] == row["epsilon"] > 0


def test_the_directory_of_a_comparison_names_the_clients_that_were_late(tmp_path):
    options = {"clients": 3, "rounds": 2, "seeds": 1, "devices": [1, 1, 1e-6], "deadline_s": 5, "quorum": 2}
    rc.compare([fedavg], LogisticRegression, "digits", run_dir=tmp_path, **options)
    assert list(read_summary(tmp_path / "fedavg-seed0")["left_out"]) == ["client3/trainer"]


def test_a_saved_comparison_keeps_an_infinite_option(tmp_path):
    [run] = rc.compare([fedavg], LogisticRegression, "digits", clients=2, rounds=1, seeds=1).runs
    options = {"limit": math.inf, "floor": -math.inf, "fill": math.nan, "norm": "inf", "lr": 0.1}
    Comparison([structs.replace(run, options=options)]).save(tmp_path / "a.json")
    assert repr(Comparison.load(tmp_path / "a.json").runs[0].options) == repr(options)


def test_the_terminal_counts_the_peers_of_the_last_test(uneven):
    out = io.StringIO()
    progress = PlainProgress(out)
    for metric in uneven.metrics:
        progress.record(metric)
    progress.finished(Summary(status="ok", architecture="gossip", rounds=1, accuracy=0.5, wall_s=1, digest="a"))
    rounds = [row["round"] for row in uneven.records() if "accuracy" in row]
    count = rounds.count(max(rounds))
    assert f"mean of {'4 roles' if count == 4 else f'the {count} of 4 roles that got furthest'};" in out.getvalue()


def test_the_summary_has_the_scores_of_peers_beside_a_monitor_of_the_main_metric():
    monitor = Metric(1.0, RoleId("watch/monitor"), {"round": 1, "fairness": 0.5})
    peers = [Metric(1.0, RoleId(f"p{n}/peer"), {"round": 1, "accuracy": n / 4, "loss": n}) for n in (1, 2)]
    series = Series([monitor, *peers], "fairness")
    assert (series.tested("accuracy"), series.tested("loss")) == (0.375, 1.5)


def test_the_summary_keeps_to_a_server_that_logs_the_main_metric():
    server = Metric(1.0, RoleId("server/judge"), {"round": 1, "auc": 0.7, "loss": 0.9})
    clients = [Metric(1.0, RoleId(f"c{n}/learner"), {"round": 1, "accuracy": 0.99, "loss": 0.01}) for n in (1, 2)]
    series = Series([server, *clients], "auc")
    assert (series.tested("accuracy"), series.tested("loss")) == (None, 0.9)


def test_the_dashboard_counts_peers_and_not_their_records():
    index = CurveIndex()
    for time_s, peer, round in [(1, "a", 1), (2, "a", 2), (3, "b", 1)]:
        for _ in range(2):
            index.add(Metric(time_s, RoleId(f"{peer}/peer"), {"round": round, "loss": 1 / round}))
    assert index.curve("loss", "time", lambda _: None, (0, 1)).y == [1.0]
