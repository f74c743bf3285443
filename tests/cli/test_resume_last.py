"""`rolecall run APP --resume last` finds the right run."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from rolecall.cli.last_run import find_last_run
from rolecall.control import registry
from rolecall.engines.recovery.checkpoints import find_checkpoint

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


def edit(text):
    """Change the study, and unload it, since these commands share a process."""
    (file := Path("study.py").resolve()).write_text(text)
    shutil.rmtree("__pycache__", ignore_errors=True)
    for name in [name for name, module in sys.modules.items() if "study" in name and module.__file__ == str(file)]:
        del sys.modules[name]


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


def test_a_trial_and_a_run_on_nodes_do_not_continue_each_other(run, capsys):
    first = Path(run()["run_dir"])
    assert find_last_run(Path("study.py"), Path("runs"), "processes").directory == first
    assert find_last_run(Path("study.py"), Path("runs"), "nodes") is None
    assert f"ignoring {first}, which ran with --engine local" in capsys.readouterr().err
    options = first / "run.json"
    saved = json.loads(options.read_text())
    saved["options"]["engine"] = "nodes"
    options.write_text(json.dumps(saved))
    assert run()["tested"] == [1, 2]
    assert find_last_run(Path("study.py"), Path("runs"), "nodes").directory == first


@pytest.mark.sample(2)
@pytest.mark.parametrize("changed", ["clients=3", "clients=['north', 'south']", "clients=2, lr=0.5"])
def test_a_finished_run_is_not_the_result_of_a_changed_application(run, rolecall, changed):
    first = run()
    edit(STUDY.replace("clients=2", changed))
    done = rolecall("run", "study.py", "--resume", "last")
    assert done.code == 2 and "the application differs" in done.err
    edit(f"{STUDY}# only a comment\n")
    assert run() == {**first, "tested": []}


def test_a_finished_run_is_not_the_result_of_another_server_optimizer(run, rolecall):
    study = "from rolecall.learn import FedAvgM" + STUDY.replace("clients=2", "clients=2, optimizer=FedAvgM(0.5)")
    edit(study)
    first = run()
    assert run() == {**first, "tested": []}
    edit(study.replace("0.5", "0.25"))
    done = rolecall("run", "study.py", "--resume", "last")
    assert done.code == 2 and "the application differs" in done.err

    edit(study)
    [file] = Path("runs").glob("*/app.yaml")
    earlier, count = re.subn(r"\{\$object: [^}]*\}", "{$live: FedAvgM}", file.read_text())
    file.write_text(earlier)
    assert count == 1 and run() == {**first, "tested": []}


def test_a_directory_named_last_can_be_resumed(run, rolecall):
    Path("study.py").write_text(STUDY.replace(", test=read(9)", ""))  # app.yaml cannot hold a data set
    first = run()
    shutil.move(first["run_dir"], "last")
    for arguments in ("study.py", "--resume", "./last"), ("--resume", "./last"), ("--resume", "last"):
        done = rolecall("run", *arguments, "--format", "jsonl")
        assert done.code == 0, done.err
        assert done.events[-1]["seed"] == first["seed"]
    assert run()["run_dir"] == done.events[-1]["run_dir"]


def test_only_the_earlier_run_is_named_when_it_has_no_checkpoint(run, rolecall, caplog):
    forget_progress(killed := run())
    done = rolecall("run", "study.py", "--resume", "last")
    said = "\n".join(line for line in [*done.err.splitlines(), *caplog.messages] if "resume last" in line)
    assert "no checkpoint yet" in said
    assert re.findall(r"runs/[\w-]+", said) == [killed["run_dir"]]


def test_a_link_to_a_missing_checkpoint_does_not_start_the_run_anew(run, rolecall):
    (file := Path(run()["run_dir"], LAST)).unlink()
    file.symlink_to("not-fetched")
    done = rolecall("run", "study.py", "--resume", "last", "--set", "rounds=3")
    assert done.code == 2 and f"there is no checkpoint {file}" in done.err


def test_of_runs_with_equal_file_times_the_last_by_name_is_resumed(tmp_path):
    for name in "cahfbedg":
        (tmp_path / name).mkdir()
        (tmp_path / name / LAST).touch()
        os.utime(tmp_path / name / LAST, (1, 1))
    assert find_checkpoint(tmp_path) == tmp_path / "h" / LAST


def test_an_account_whose_ledger_was_not_copied_gets_a_warning(rolecall, surrounding):
    pytest.importorskip("torch")
    builder = 'fedavg.app(learn.LogisticRegression, "digits", clients=2, rounds=1, privacy="central(1.0)")'
    Path("private.py").write_text(
        f"from rolecall import learn\nfrom rolecall.architectures import fedavg\napp = {builder}"
    )

    def resume(*removed):
        for file in (file for pattern in removed for file in Path().glob(f"runs/*/{pattern}")):
            file.unlink()
        done = rolecall("run", "private.py", "--resume", "last")
        assert done.code == 0, done.err
        return "lost_rounds=" in done.out + done.err

    assert [resume(), resume("*.safetensors"), resume("*.safetensors", "privacy-ledger-*")] == [False, False, True]
