"""`rolecall run` and `rolecall replay` of a resumed private run."""

from __future__ import annotations

import json
import re

import pytest
from typer.testing import CliRunner

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.cli.commands import app as command
from rolecall.learn import LogisticRegression

pytest.importorskip("dp_accounting")


def test_a_replay_repeats_a_resumed_run_and_is_charged_to_its_account(tmp_path):
    def build(rounds):
        return fedavg.app(LogisticRegression, "digits", clients=2, rounds=rounds, privacy="central(4, noise_seed=1)")

    def invoke(*words):
        result = CliRunner().invoke(command, [*map(str, words[:-1]), "--runs-dir", str(tmp_path / words[-1])])
        assert result.exit_code == 0, result.output
        [directory] = (tmp_path / words[-1]).iterdir()
        return directory

    rc.run_sync(build(1), engine="sim", checkpoints=tmp_path / "first")
    rc.save(build(2), tmp_path / "app.yaml")
    resumed = invoke("run", tmp_path / "app.yaml", "--engine", "sim", "--resume", tmp_path / "first", "resumed")
    invoke("replay", resumed, "replayed")
    [ledger] = (tmp_path / "first").glob("privacy-ledger-*.jsonl")
    assert [json.loads(line)["release"]["round"] for line in ledger.read_text().splitlines()] == [1, 2, 2]


def test_the_terminal_and_the_files_show_no_finite_epsilon_after_a_round_without_privacy(tmp_path):
    app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=1, privacy="central(4)")
    rc.run_sync(app, engine="sim", checkpoints=tmp_path / "first")
    rc.save(app, tmp_path / "app.yaml")
    words = ["run", tmp_path / "app.yaml", "--engine", "sim", "--resume", tmp_path / "first"]
    words += ["--set", "rounds=2", "--set", "privacy=none", "--runs-dir", tmp_path / "runs"]
    result = CliRunner().invoke(command, list(map(str, words)))
    assert result.exit_code == 0, result.output
    assert "round 2/2" in result.output and not re.search(r"epsilon\s+\d", result.output)
    [directory] = (tmp_path / "runs").iterdir()
    metrics = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    assert [(line["round"], line["epsilon"] is None) for line in metrics if "epsilon" in line] == [(1, 0), (2, 1)]
    assert json.loads((directory / "summary.json").read_text())["epsilon"] is None
