"""`examples/optuna` stops the runs of pruned trials, and records every trial."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pytest

FILE = Path(__file__).parents[2] / "examples" / "optuna" / "sweep.py"


@pytest.mark.integration
def test_pruned_trials_stop_early_and_the_others_return_their_last_accuracy(tmp_path, monkeypatch) -> None:
    pytest.importorskip("optuna")
    monkeypatch.chdir(tmp_path)
    study = runpy.run_path(str(FILE), run_name="__main__")["study"]
    assert {trial.state.name for trial in study.trials} == {"COMPLETE", "PRUNED"} and study.best_value > 0.85
    for trial in study.trials:
        summary = json.loads(Path(f"runs/trial{trial.number}/summary.json").read_text())
        if trial.state.name == "PRUNED":
            assert summary["status"] == "stopped" and trial.last_step <= summary["rounds"] < 8
        else:
            assert (summary["status"], summary["rounds"], summary["accuracy"]) == ("ok", 8, trial.value)
