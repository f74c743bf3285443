"""`rolecall run APP --resume last` finds the right run."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from rolecall.cli.last_run import find_last_run
from rolecall.control import registry

STUDY = """
from tests.engines.launchers.member_roles import Mean, fedavg, read
app = fedavg.app(Mean, read, clients=2, rounds=2, test=read(9))
"""
LAST = "last-checkpoint.safetensors"


@pytest.fixture
def run(rolecall, surrounding):
    """Run a file with `--resume last`, and return its summary with the rounds that it has tested."""
    for name in ("study.py", "other.py"):
        Path(name).write_text(STUDY)

    def call(*arguments, file="study.py"):
        done = rolecall("run", file, "--resume", "last", "--format", "jsonl", *arguments)
        assert done.code == 0, done.err
        tested = [event["round"] for event in done.of("metric") if "loss" in event]
        return {**done.events[-1], "tested": tested}

    return call


def forget_progress(summary):
    """Leave a run directory as a kill before its first checkpoint does."""
    for pattern in ("last-*", "best-*", "model.*", "summary.json"):
        for file in Path(summary["run_dir"]).glob(pattern):
            file.unlink()


def test_it_starts_a_run_ignores_other_applications_and_does_not_repeat_a_finished_one(run):
    first, other = run(), run(file="other.py")
    assert first["tested"] == other["tested"] == [1, 2]
    assert run() == {**first, "tested": []}
    longer = run("--set", "rounds=3")
    assert (longer["tested"], longer["seed"]) == ([3], first["seed"])


def test_attempts_without_a_checkpoint_lose_neither_the_seed_nor_earlier_rounds(run):
    forget_progress(killed := run())
    first = run()
    assert (first["tested"], first["digest"]) == ([1, 2], killed["digest"])
    forget_progress(killed := run("--set", "rounds=3"))
    assert find_last_run(Path("study.py"), Path("runs")).checkpoint == Path(first["run_dir"], LAST)
    shutil.rmtree(first["run_dir"])
    again = run()
    assert (again["tested"], again["digest"]) == ([3], killed["digest"])


def test_it_finds_the_run_of_a_moved_project_and_refuses_one_that_is_running(run, rolecall):
    directory = Path("moved", run()["run_dir"]).resolve()
    Path("moved").mkdir()
    for name in ("study.py", "runs"):
        shutil.move(name, "moved")
    entry = registry.RunEntry(kind="run", name="fedavg", address="", secret=b"", run_dir=str(directory))
    with registry.publish(entry):
        done = rolecall("run", "moved/study.py", "--resume", "last", "--runs-dir", "moved/runs")
    assert done.code == 2
    assert "is still running" in done.err
