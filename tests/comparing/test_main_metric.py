"""The best model, the terminal, the dashboard and comparisons follow one main metric."""

from __future__ import annotations

import errno
import io
import json
import os
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from sklearn.linear_model import SGDRegressor
from torch import nn
from torchmetrics import MeanSquaredError, SpearmanCorrCoef

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedbuff, fedrep, local_only
from rolecall.comparing import Comparison
from rolecall.control.cluster_run import FetchedOutcome
from rolecall.dashboard.watching import WatchedRun
from rolecall.engines.recording import describe_run
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.errors import CallerError, ConfigError
from rolecall.learn import ArrayDataset, EarlyStopping, SklearnModel, TorchModel
from rolecall.learn.privacy import CentralDP
from rolecall.observe.events import Summary
from rolecall.observe.progress import PlainProgress

X = np.random.default_rng(0).standard_normal((90, 2), dtype=np.float32)
Y = 20 * X[:, 0] + 1
DATA = ArrayDataset(X, Y)
HELD_OUT = (slice(60, 65), slice(65, 75), slice(75, 90))
PAIRS = [(ArrayDataset(X[i:60:3], Y[i:60:3]), ArrayDataset(X[at], Y[at])) for i, at in enumerate(HELD_OUT)]


def mae(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs.flatten() - targets.flatten()).abs().mean()


def make_model() -> TorchModel:
    return TorchModel(lambda: nn.Linear(2, 1), loss="mse", metrics={"mae": mae, "samples": mae}, seed=0)


def compute_mae(params: Any, y: Any = Y) -> float:
    return float(np.abs(X @ params["weight"][0] + params["bias"] - y).mean())


def build(rounds: int = 3, **options: Any) -> rc.App:
    return fedavg.app(make_model, DATA, test=DATA, clients=3, rounds=rounds, seed=0, **options)


def compare(contenders: Any = (fedavg.app,), **options: Any) -> Comparison:
    return rc.compare(contenders, make_model, DATA, **{"test": DATA, "clients": 3, "rounds": 4, "seeds": 1, **options})


def watch(path: Path) -> WatchedRun:
    run = WatchedRun(path)
    run.refresh({})
    return run


# The error falls in every round, so "max mae" disagrees with the default.
@pytest.mark.sample(2)
@pytest.mark.parametrize(("named", "name", "round"), [(None, "loss", 3), ("max mae", "mae", 1)])
def test_run_follows_the_main_metric(tmp_path: Path, named: str | None, name: str, round: int) -> None:
    history = rc.run_sync(build(main_metric=named), run_dir=tmp_path, checkpoint_every=1)
    assert (history.main_metric, history.best_round) == (name, round)
    assert compute_mae(history.best) == pytest.approx(dict(history.curve("mae"))[round], rel=1e-5)
    assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").round == round
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["main_metric"], summary["main_value"], summary["accuracy"]) == (name, history.last(name), None)
    assert watch(tmp_path).describe()["metrics"][0] == name
    assert f"\n{name}: {history.last(name)}\n" in FetchedOutcome.read(tmp_path).describe()
    assert ("\nmain_metric: max mae\n" in (tmp_path / "app.yaml").read_text()) == (named is not None)
    progress = PlainProgress(out := io.StringIO())
    progress.started(describe_run(history.app, "fedavg", "local", tmp_path))
    for metric in history.metrics:
        progress.record(metric)
    progress.finished(msgspec.convert(summary, Summary))
    for start in ("round 3/3 ", "finished with"):
        assert f"{start} {name} {history.last(name):.4f}" in out.getvalue()


@pytest.mark.parametrize(
    ("before", "after", "round"),
    [("max mae", "max mae", 1), ("max mae", None, 4), ("max mae", "min mae", 4), (None, "max mae", 2)],
)
def test_resume_ranks_the_kept_models_again(tmp_path: Path, before: str | None, after: str | None, round: int) -> None:
    rc.run_sync(build(2, main_metric=before), checkpoints=tmp_path)
    history = rc.run_sync(build(4, main_metric=after), checkpoints=tmp_path, resume="last")
    assert history.best_round == round
    assert compute_mae(history.best) == pytest.approx(dict(history.curve("mae"))[round], rel=1e-5)


def test_early_stopping_monitors_the_main_metric_unless_it_has_its_own() -> None:
    history = rc.run_sync(build(4, early_stopping=1), overrides=["main_metric=max mae"])
    assert (len(history.curve("mae")), history.best_round) == (2, 1)
    history = rc.run_sync(build(4, early_stopping=EarlyStopping(1, "loss"), main_metric="max mae"))
    assert (len(history.curve("mae")), history.best_round) == (4, 1)
    assert rc.run_sync(build(2, early_stopping=EarlyStopping(1, "mae", mode="min"))).main_metric == "mae"


def test_wrong_names_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match="'max mae' or 'min mae'"):
        build(main_metric="mae")
    assert rc.run_sync(build(1, main_metric="min maee")).best is None
    assert "'maee' was never logged" in caplog.text
    with pytest.raises(ConfigError, match=r"do not measure 'maee'.*'mae'"):
        compare(main_metric="min maee")
    with pytest.raises(ConfigError, match="different ones"):
        compare({name: partial(fedavg.app, main_metric=name) for name in ("loss", "min mae")})


def test_comparison_keeps_metrics_models_and_run_directories(tmp_path: Path) -> None:
    tests = {"clean": DATA, "shifted": ArrayDataset(X, Y + 9)}
    options = {"test": tests, "test_samples": 40, "main_metric": "min mae", "target": 12}
    comparison = compare([fedavg.app, dpsgd.app], keep_models=True, run_dir=tmp_path, **options)
    assert comparison.records() == compare([fedavg.app, dpsgd.app], **options).records()
    for run, row, count in zip(comparison.runs, comparison.summary(), (1, 3), strict=True):
        assert len(run.models) == count
        for name, y in (("mae", Y), ("logged_samples", Y), ("shifted_mae", Y + 9)):
            assert row[name] == pytest.approx(np.mean([compute_mae(one, y) for one in run.models.values()]), rel=1e-5)
        curve = [point.metrics["mae"] for point in run.points]
        assert row["best"] == min(curve)
        watched = watch(tmp_path / f"{run.name}-seed0")
        assert (watched.describe()["metrics"][0], watched.describe()["problems"]) == ("mae", [])
        for axis in ("round", "time", "bytes"):
            assert watched.curve("mae", axis).y == curve
    assert max(map(len, str(comparison).splitlines())) <= 80
    comparison.save(tmp_path / "all.json")
    loaded = Comparison.load(tmp_path / "all.json")
    assert (loaded.main_metric, loaded.summary()) == ("mae", comparison.summary())


def test_target_and_best_follow_the_direction(caplog: pytest.LogCaptureFixture) -> None:
    contenders = [partial(fedavg.app, main_metric="min mae")]
    comparison = compare(contenders, vary={"lr": [0.001, 0.1]}, target=11, stop_at_target=True)
    assert "never logged" not in caplog.text
    slow, fast = comparison.runs
    assert (slow.reach(11), fast.reach(11)) == (None, fast.points[-1])
    assert [point.metrics["mae"] <= 11 for point in fast.points] == [False, True]
    assert comparison.best().runs == comparison.best("bytes").runs == [fast]
    assert comparison.best("max mae").runs == [slow]
    with pytest.raises(ConfigError, match="main metrics differ"):
        comparison + comparison.with_main_metric("loss")


def test_comparison_keeps_the_simulated_epsilon_apart() -> None:
    privacy = CentralDP(epsilon=2, delta=1e-6, clip=1.0, noise_cohort=30, population=300, noise_seed=0)
    history, comparison = rc.run_sync(build(2, privacy=privacy)), compare(rounds=2, privacy=privacy)
    for name in ("epsilon", "simulated_epsilon"):
        assert comparison.summary()[0][name] == history.last(name) is not None
        assert name in str(comparison).split()
    with pytest.raises(ConfigError, match="calibrated to the number of rounds"):
        compare(rounds=None, samples=200, privacy=privacy)


def test_regression_is_compared_by_its_loss() -> None:
    comparison = compare()
    assert str(comparison).split()[:3] == ["name", "runs", "loss"]
    [line] = comparison.plot(over="round").axes[0].lines
    assert list(line.get_ydata()) == [point.loss for point in comparison.runs[0].points]
    assert comparison.plot_summary().axes[0].get_xlabel() == "final test loss"
    with pytest.raises(CallerError, match="expected one of 'loss', 'mae'"):
        comparison.plot(metric="accuracy")


def make_pooling_model(**more: Any) -> TorchModel:
    metrics = {"rmse": MeanSquaredError(squared=False), **more}
    return TorchModel(lambda: nn.Linear(2, 1), loss="mse", metrics=metrics, seed=0)


@pytest.mark.parametrize("test", [None, DATA])
def test_comparison_tests_on_the_clients_data(test: Any) -> None:
    options = {"test": test, "rounds": 2, "seeds": 1, "main_metric": "min pooled_rmse", "keep_models": True}
    for run in rc.compare([fedavg.app, dpsgd.app], make_pooling_model(), PAIRS, **options).runs:
        models = [*run.models.values()] * 3
        errors = [(X[at] @ models[i]["weight"][0] + models[i]["bias"] - Y[at]) ** 2 for i, at in enumerate(HELD_OUT)]
        mean = np.average([each.mean() ** 0.5 for each in errors], weights=[5, 10, 15])
        scores = run.points[-1].scores
        assert scores["pooled_rmse"] == pytest.approx(np.concatenate(errors).mean() ** 0.5, rel=1e-5)
        assert scores["rmse" if test is None else "client_rmse"] == pytest.approx(mean, rel=1e-5)


@pytest.mark.filterwarnings("ignore:Metric `SpearmanCorrcoef`")
def test_comparison_without_test_data_holds_out_like_a_run(caplog: pytest.LogCaptureFixture) -> None:
    model = make_pooling_model(rank=SpearmanCorrCoef())
    [row] = rc.compare([fedavg.app], model, DATA, clients=3, rounds=2, seeds=1).summary()
    assert caplog.text.count("no pooled_rank") == 1
    assert row["pooled_rmse"] == rc.run_sync(fedavg.app(model, DATA, clients=3, rounds=2, seed=0)).last("pooled_rmse")


@pytest.mark.parametrize("builder", [fedavg.app, fedbuff.app])
@pytest.mark.parametrize(("data", "warnings"), [(PAIRS, 0), (DATA, 1)])
def test_missing_metric_is_reported_early(
    builder: Any, data: Any, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = builder(make_pooling_model(), data, test=DATA, clients=3, rounds=4, main_metric="min pooled_rmse")
    rc.run_sync(app, engine="sim")
    assert caplog.text.count("first test did not log 'pooled_rmse'") == warnings


def test_unusable_names_are_refused() -> None:
    with pytest.raises(ConfigError, match="SklearnModel cannot pool"):
        fedavg.app(SklearnModel(SGDRegressor(), inputs=2), DATA, main_metric="max pooled_f1")
    with pytest.raises(ConfigError, match="rise or fall"):
        build(main_metric="client_neg_log_loss")
    with pytest.warns(UserWarning, match="mode="):
        assert EarlyStopping(metric="neg_loss").criterion == "min neg_loss"
    with pytest.raises(rc.errors.ApplicationFailed, match="main_metric"):
        rc.run_sync(build(main_metric="min maee", early_stopping=1))


def test_target_of_a_regression_is_a_loss() -> None:
    assert compare(target=300).summary()[0]["reached"] == 1


def test_table_shows_each_test_set_once() -> None:
    words = str(compare(test={"a": DATA, "b": ArrayDataset(X, Y + 9)})).split()
    assert sorted(word for word in words if word.endswith(("loss", "mae"))) == ["a_mae", "b_loss", "b_mae", "loss"]
    model = TorchModel(nn.Linear(2, 1), loss="mse", metrics={"a_loss": mae})
    with pytest.raises(ConfigError, match="two metrics are named 'a_loss'"):
        rc.compare([fedavg.app], model, DATA, test={"a": DATA, "b": DATA}, rounds=1)


def test_long_names_stay_readable(tmp_path: Path) -> None:
    name, vary = "long " * 40, {"privacy": [CentralDP(2.0), CentralDP(3.0)]}
    comparison = compare({name: fedavg.app}, rounds=2, vary=vary, run_dir=tmp_path)
    assert comparison.runs[0].options == {"privacy": "CentralDP(noise_multiplier=2.0)"}
    assert len(list(tmp_path.glob("long*=[23].0-seed0"))) == 2
    assert (str(comparison).count("CentralDP"), len(str(comparison).split("\n\n"))) == (2, 3)
    comparison.plot(tmp_path / "curves.svg")
    comparison.plot_summary(tmp_path / "summary.svg")


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [fedrep.app, local_only.app])
def test_personal_models_are_ranked_by_held_out_data_everywhere(builder: Any, tmp_path: Path) -> None:
    model = TorchModel(lambda: nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1)), loss="mse", seed=0)
    app = builder(model, PAIRS, test=ArrayDataset(X, -Y), rounds=3, lr=0.002, seed=0)  # its test loss rises
    history = rc.run_sync(app, run_dir=tmp_path, checkpoint_every=1)
    assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").round == history.best_round == 3
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["main_metric"] == history.main_metric == "client_loss"
    assert (summary["main_value"], summary["loss"]) == pytest.approx([*map(history.last, ("client_loss", "loss"))])


@pytest.mark.sample(2)
@pytest.mark.parametrize("fault", ["full", "replaced"])
def test_comparison_outlives_its_run_directories(tmp_path, charge_run_directories, caplog, fault):
    finished = []

    def charge(size):
        if finished and fault == "full":
            raise OSError(errno.ENOSPC, "No space left on device")

    def on_run(run):
        if not finished and fault == "replaced":
            (tmp_path / "runs").rename(tmp_path / "moved")
            (tmp_path / "runs").touch()
        finished.append(run)

    charge_run_directories(charge)
    comparison = compare([fedavg.app, dpsgd.app], keep_models=True, run_dir=tmp_path / "runs", on_run=on_run)
    assert comparison.records() == compare([fedavg.app, dpsgd.app]).records()
    assert all(run.models for run in comparison.runs)
    assert caplog.text.count("The comparison goes on") == 1


def test_figure_that_does_not_fit_leaves_the_old_one(tmp_path, monkeypatch):
    pytest.importorskip("matplotlib")
    comparison, file = compare([fedavg.app]), tmp_path / "new/curves.pdf"
    comparison.plot(file)
    before = file.read_bytes()

    def fail(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match=r"No space left on device: '.*new/curves.pdf'"):
        comparison.plot(file, title="other")
    assert file.read_bytes() == before and before.startswith(b"%PDF")


def test_a_summary_does_not_replace_a_main_metric_that_has_no_value(tmp_path):
    model = TorchModel(
        torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10)), metrics={"odd": lambda *_: np.nan}
    )
    app = fedavg.app(model, "digits", clients=2, rounds=2, main_metric="min odd")
    summary = json.loads((rc.run_sync(app, run_dir=tmp_path).run_dir / "summary.json").read_text())
    assert (summary["main_metric"], summary["main_value"]) == ("odd", None)
