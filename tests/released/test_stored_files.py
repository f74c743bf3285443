"""Application files, run directories, models and checkpoints that each release wrote (see `record.py`) open whole."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import rolecall as rc
from rolecall.cli import main
from rolecall.comparing import Comparison

pytest.importorskip("torch")
pytest.importorskip("sklearn")

HERE = Path(__file__).parent
APPS = sorted(HERE.glob("*/apps/*.yaml"))
RUNS = sorted(HERE.glob("*/run"))
CHECKPOINTS = sorted(path.parent for path in HERE.glob("*/checkpoints/*/last-checkpoint.safetensors"))
ASYNCHRONOUS = ("adpsgd", "gossip", "wagma", "ssp", "fedbuff")  # their results depend on timing

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


def name_of(path):
    return path.relative_to(HERE).as_posix()


def assert_close(found, expected):
    assert list(found) == list(expected)
    np.testing.assert_allclose(found.flat, expected.flat, atol=1e-5)


@pytest.mark.parametrize("path", APPS, ids=name_of)
def test_an_application_file_gives_the_result_of_its_release(path, beside):
    history = rc.run_sync(path, engine="sim")
    expected = json.loads((path.parents[1] / "losses.json").read_text())[path.stem]
    assert beside("record").final_loss(history) == pytest.approx(
        expected, abs=0.2 if path.stem in ASYNCHRONOUS else 1e-5
    )


@pytest.mark.parametrize("run", RUNS, ids=name_of)
def test_a_run_directory_is_repeated_with_its_model_and_the_keys_of_its_summary(run, tmp_path):
    assert main(["run", str(run / "app.yaml"), "--runs-dir", str(tmp_path)]) == 0
    [again] = {path.parent.resolve() for path in tmp_path.glob("*/summary.json")}
    assert_close(rc.Tensors.load(again / "model.safetensors"), rc.Tensors.load(run / "model.safetensors"))
    before, now = (json.loads((directory / "summary.json").read_text()) for directory in (run, again))
    assert before.keys() <= now.keys()
    assert now["accuracy"] == pytest.approx(before["accuracy"])


@pytest.mark.parametrize("run", [run for run in RUNS if (run / "last-checkpoint.safetensors").exists()], ids=name_of)
def test_a_run_directory_is_resumed(run, tmp_path):
    copy = shutil.copytree(run, tmp_path / "old")
    app = run.parent / "apps" / "fedavg.yaml"
    assert main(["run", str(app), "--set", "rounds=3", "--resume", str(copy), "--runs-dir", str(tmp_path / "new")]) == 0
    newest = max(tmp_path.rglob("model.safetensors"), key=lambda path: path.stat().st_mtime)
    assert_close(rc.Tensors.load(newest), rc.run_sync(app, overrides=["rounds=3"]).final)


@pytest.mark.parametrize("checkpoint", CHECKPOINTS, ids=name_of)
def test_a_checkpoint_resumes_to_the_model_of_an_uninterrupted_run(checkpoint, tmp_path, beside):
    copy = shutil.copytree(checkpoint, tmp_path / "checkpoints")
    history = rc.run_sync(beside("record").build(checkpoint.name, 5), checkpoints=copy, resume="last")
    assert history.resumed_round == 3
    if checkpoint.parents[1].name == "ccf39ca":  # later formats include the earlier metrics
        assert min(metric.values.get("round", 5) for metric in history.metrics if "trained" in metric.values) > 3
    assert_close(history.final, rc.Tensors.load(checkpoint.parent / f"{checkpoint.name}-after-5.safetensors"))


@pytest.mark.parametrize("path", sorted(HERE.glob("*/comparison.json")), ids=name_of)
def test_a_saved_comparison_has_the_records_of_its_release(path):
    expected = json.loads(path.with_name("comparison-records.json").read_text())
    for found, record in zip(Comparison.load(path).records(), expected, strict=True):
        assert record.items() <= found.items()


@pytest.mark.parametrize("path", sorted(HERE.glob("*/timeline.json")), ids=name_of)
def test_a_trace_gives_the_timeline_of_its_release(path, tmp_path):
    assert main(["trace", str(path.with_name("run")), "--out", str(tmp_path / "timeline.json")]) == 0
    assert json.loads((tmp_path / "timeline.json").read_text()) == json.loads(path.read_text())
