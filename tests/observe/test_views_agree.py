"""Trackers, the dashboard and the terminal show the numbers of `History`, also after restarts."""

from __future__ import annotations

import io
import json
import re
from statistics import fmean

import pytest

import rolecall as rc
from rolecall.architectures import asp, dpsgd, etree, fedavg, gossip, hfl
from rolecall.dashboard.watching import WatchedRun
from rolecall.engines.recording import describe_run
from rolecall.learn import LogisticRegression
from rolecall.observe.progress import PlainProgress


def build(builder, **options):
    return builder.app(LogisticRegression, "digits", **{"clients": 4, "seed": 1, **options})


def build_restarting(budget="", fatal_round=None):
    """Return a private run that repeats rounds 4 and 5, with other noise."""
    due = {5}

    class FailingOnce(fedavg.Coordinator):
        async def after_round(self, round, params):
            await super().after_round(round, params)
            if round in due or round == fatal_round:
                due.clear()
                raise OSError("crash")

    app = build(fedavg, rounds=6, coordinator=FailingOnce, privacy=f"central(2{budget})")
    return rc.with_policy(app, "rerun", snapshot_every=3)


def watch(run_dir):
    run = WatchedRun(run_dir)
    run.refresh({})
    return run


@pytest.mark.sample(2)
@pytest.mark.parametrize("budget", ["", ", epsilon=6"])
def test_views_have_the_later_numbers_of_repeated_rounds(budget, tmp_path, monkeypatch, caplog):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    place = str(tmp_path / "mlflow")
    history = rc.run_sync(build_restarting(budget), engine="sim", mlflow=place, run_dir=tmp_path / "run")
    client = mlflow.MlflowClient(place)
    [run] = client.search_runs([each.experiment_id for each in client.search_experiments()])

    def read(name):
        points = client.get_metric_history(run.info.run_id, f"server/coordinator/{name}")
        return {point.step: point.value for point in points}

    tracked = read("loss")
    if budget:  # it is spent after the repeated round 4, and MLflow cannot delete the abandoned round 5
        del tracked[5]
    assert tracked == dict(history.curve("loss"))
    assert ("Trackers still show" in caplog.text) == bool(budget)
    assert history.last("loss") == LogisticRegression().evaluate(history.final, rc.learn.test_set("digits")).loss
    assert max(read("epsilon")) <= 6
    assert run.data.metrics["server/coordinator/epsilon"] == history.last("epsilon")
    drawn = watch(history.run_dir).curve("epsilon", "round").y
    assert drawn == sorted(drawn) and drawn[-1] == history.last("epsilon")


def test_a_failed_run_stores_the_later_numbers_of_repeated_rounds(tmp_path):
    with pytest.raises(rc.errors.ApplicationFailed) as failed:
        rc.run_sync(build_restarting(fatal_round=6), engine="sim", run_dir=tmp_path)
    events = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert [(each["round"], each["loss"]) for each in events if "loss" in each] == failed.value.history.curve("loss")


def test_the_dashboard_counts_the_rounds_of_a_trees_root(tmp_path):
    rc.run_sync(build(hfl, rounds=3, test_every=2), engine="sim", run_dir=tmp_path)
    assert watch(tmp_path).describe()["round"] == 3


def test_the_dashboard_shows_the_range_of_a_roles_values_in_one_round(tmp_path):
    history = rc.run_sync(build(asp, rounds=5, devices=[1, 1, 1, 0.1]), engine="sim", run_dir=tmp_path)
    logged = [metric.values["staleness"] for metric in history.metrics if "staleness" in metric.values]
    curve = watch(tmp_path).curve("staleness", "round")
    assert max(curve.y) < max(logged) == max(high for high in curve.high if high is not None)


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (dpsgd, {"rounds": 3}),
        (fedavg, {"rounds": 6, "test_every": 3}),
        (hfl, {"rounds": 3}),
        (etree, {"rounds": 3}),
        (gossip, {"rounds": 6, "test_every": 2, "devices": [1, 1, 0.2, 0.05]}),
    ],
)
def test_piped_progress_prints_each_tested_round_once_with_the_mean_of_all(builder, options, tmp_path):
    app, out = rc.expand(build(builder, **options)), io.StringIO()
    progress = PlainProgress(out)
    progress.started(describe_run(app, app.name, "sim", tmp_path))
    history = rc.run_sync(app, engine="sim", observers=[progress.record])
    logged = {}
    for metric in history.metrics:
        if "accuracy" in metric.values:
            logged.setdefault(metric.values["round"], []).append(metric.values["accuracy"])
    lines = [line for line in out.getvalue().splitlines() if line.startswith("round") and "(from " not in line]
    found = [(int(match[1]), match[2]) for line in lines if (match := re.match(r"round (\d)/\d  accuracy (\S+)", line))]
    assert found == [(round, f"{fmean(values):.4f}") for round, values in sorted(logged.items())]
    assert len(lines) - len(found) == (3 if builder is fedavg else 0)  # its training losses before the first test
