"""`rolecall run --resume`: options, metrics and files of the earlier run."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import rolecall as rc

APP = """
name: tiny
parameters: {rounds: 2, label: "", fails_at: 0}
nodes: {one: {}}
import_from: ["HERE"]
roles:
  one:
    counter: {class: "tiny_roles:Counter", options: {rounds: "${rounds}", prints: "${label}", fails_at: "${fails_at}"}}
"""


@pytest.fixture(autouse=True)
def app(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app.yaml").write_text(APP.replace("HERE", str(Path(__file__).parent)))
    return tmp_path / "app.yaml"


@pytest.fixture
def run(rolecall):
    """Run, and return the new directory and what was written to stderr."""

    def call(*arguments):
        done = rolecall("run", *arguments, "--format", "jsonl")
        assert done.code == 0, done.err
        return Path(done.last["run_dir"]).absolute(), done.err

    return call


def options(directory):
    return json.loads((directory / "run.json").read_text())["options"]


def metrics(directory):
    return [json.loads(line) for line in (directory / "metrics.jsonl").read_text().splitlines()]


def test_options_carry_over_several_times_and_from_another_directory(run, tmp_path, monkeypatch):
    given = ["--set", "label=run #2", "--engine", "sim", "--checkpoint-every", "1", "--check", "--runs-dir", "mine"]
    first, _ = run("app.yaml", *given, "--heartbeat-timeout-s", "7", "--data-dir", ".", "--seed", "5")
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    second, said = run("--resume", first)
    assert "resume: keeping --set 'label=run #2' --engine sim" in said
    third, _ = run("--resume", second, "--set", "rounds=4")
    assert third.parent == tmp_path / "mine"
    assert options(third) == {**options(first), "overrides": ["label=run #2", "rounds=4"]}
    app = rc.load(third / "app.yaml")
    assert (app.parameters["label"], app.parameters["rounds"], app.heartbeat_timeout_s, app.seed) == ("run #2", 4, 7, 5)
    assert json.loads((third / "summary.json").read_text())["engine"] == "sim"
    assert [metric["round"] for metric in metrics(third)] == [1, 2, 3, 4]
    assert metrics(third)[:2] == metrics(first)


def test_an_option_that_is_given_again_wins_even_with_its_default_value(run):
    first, _ = run("app.yaml", "--engine", "sim", "--checkpoint-every", "1", "--check", "--set", "label=a")
    second, _ = run("app.yaml", "--resume", first, "--engine", "local", "--no-check", "--set", "label=b")
    assert options(second).keys() == {"application", "overrides", "runs_dir", "checkpoint_every"}
    assert options(second)["overrides"] == ["label=b"]
    assert "label was 'a' and is now 'b'" in (second / "log.txt").read_text()


def test_an_override_whose_parameter_was_removed_is_named(run, app):
    first, _ = run("app.yaml", "--set", "label=a")
    app.write_text(app.read_text().replace('label: "", ', "").replace('prints: "${label}", ', ""))
    _, said = run("app.yaml", "--resume", first, "--set", "rounds=3")
    assert "no longer applies: --set label=a: there is no parameter 'label'" in said


@pytest.mark.sample(2)
@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_resumed_run_replays_without_the_earlier_directory(run, rolecall, engine, tmp_path):
    first, _ = run("app.yaml", "--engine", engine, "--checkpoint-every", "1")
    second, _ = run("app.yaml", "--resume", first, "--set", "rounds=4")
    first.rename(tmp_path / "gone")
    done = rolecall("replay", second)
    assert done.code == 0 and "ok, 4 metrics" in done.err, done.err


def test_rounds_after_the_checkpoint_are_not_logged_twice(run, rolecall):
    failed = rolecall("run", "app.yaml", "--set", "rounds=6", "--set", "fails_at=6", "--checkpoint-every", "3")
    assert failed.code == 1
    second, _ = run("--resume", "runs", "--set", "fails_at=0")
    assert [metric["round"] for metric in metrics(second)] == [1, 2, 3, 4, 5, 6]


def test_a_simulated_run_without_checkpoints_has_its_best_model(run):
    directory, _ = run("app.yaml", "--engine", "sim")
    assert json.loads((directory / "summary.json").read_text())["best_round"] == 2
    assert rc.Tensors.load(directory / "best-model.safetensors") == rc.Tensors.load(directory / "model.safetensors")


@pytest.mark.sample(4)
@pytest.mark.parametrize("command", [["run", "--resume"], ["replay"]])
@pytest.mark.parametrize(
    ("content", "message"),
    [('{"format": 3, "options": 1}', "has format 3"), ('{"format": 2, "opt', "damaged"), ("[]", "damaged")],
)
def test_a_newer_or_damaged_directory_is_refused_by_name(run, rolecall, command, content, message):
    first, _ = run("app.yaml")
    (first / "run.json").write_text(content)
    done = rolecall(*command, first)
    assert done.code == 3 and "run.json: " in done.err and message in done.err


def test_a_directory_of_format_1_resumes_with_its_metrics_and_its_best_model(run):
    from rolecall.wire import load_value, save_value

    first, _ = run("app.yaml", "--set", "label=a")
    (first / "run.json").unlink()
    for file in first.glob("*-checkpoint.safetensors"):
        content = load_value(file)
        save_value(file, {key: content[key] for key in ("application", "seed", "round", "roles", "score", "best")})
    second, _ = run("app.yaml", "--resume", first)
    assert metrics(second) == metrics(first)
    assert json.loads((second / "summary.json").read_text())["best_round"] == 2
    assert "label was 'a' and is now ''" in (second / "log.txt").read_text()


def test_the_password_of_a_tracker_is_not_stored():
    from rolecall.observe.run_directory import RunOptions, for_storage

    assert for_storage(RunOptions(mlflow="postgresql://me:s3cr@t@db/ml")).mlflow == "postgresql://me@db/ml"
    assert for_storage(RunOptions(mlflow="http://127.0.0.1:5000")).mlflow == "http://127.0.0.1:5000"


LIVE = """
from torch import nn
from rolecall.architectures import fedavg

app = fedavg.app(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)), "digits", clients=2, rounds=2)
"""


def test_a_run_with_a_live_object_resumes_from_its_python_file(run, tmp_path):
    (tmp_path / "live.py").write_text(LIVE)
    first, _ = run("live.py", "--engine", "sim", "--checkpoint-every", "1")
    second, _ = run("--resume", first, "--set", "rounds=3")
    third, _ = run("--resume", second)
    assert max(metric.get("round", 0) for metric in metrics(third)) == 3


def test_a_copied_project_resumes_with_its_own_file_and_into_its_own_runs(run, tmp_path, monkeypatch):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "live.py").write_text(LIVE)
    monkeypatch.chdir(tmp_path / "a")
    first, _ = run("live.py", "--engine", "sim", "--checkpoint-every", "1")
    monkeypatch.chdir(shutil.copytree(tmp_path / "a", tmp_path / "b"))
    second, told = run("--resume", Path("runs", first.name), "--set", "rounds=3")
    assert second.parent == tmp_path / "b" / "runs"
    assert options(second)["application"] == str(tmp_path / "b" / "live.py")
    assert f"loading {tmp_path / 'b' / 'live.py'}" in told
    Path("live.py").write_text("raise SystemExit('the file of another project')")
    _, told = run("--resume", Path("runs", first.name), "--set", "rounds=3")
    assert f"loading {tmp_path / 'a' / 'live.py'}" in told


def test_a_run_with_a_live_object_replays_from_its_python_file(run, rolecall, tmp_path):
    (tmp_path / "live.py").write_text(LIVE)
    first, _ = run("live.py", "--engine", "sim", "--set", "rounds=3", "--seed", "7")
    done = rolecall("replay", first)
    assert (done.code, "replay: as in" in done.err) == (0, True), done.err


def test_fewer_rounds_than_the_checkpoint_has_get_a_warning(run):
    first, _ = run("app.yaml", "--set", "rounds=4")
    second, _ = run("--resume", first, "--set", "rounds=2")
    assert "rounds is 2, but the checkpoint is of round 4" in (second / "log.txt").read_text()


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "text"), [("dpsgd", "the mean of 3 roles"), ("local-only", "own models are not in it"), ("fedavg", None)]
)
def test_a_run_says_if_its_saved_model_is_not_the_one_that_was_scored(rolecall, name, text):
    done = rolecall("demo", name, "--nodes", "3", "--set", "rounds=2", "--engine", "sim")
    assert done.code == 0, done.err
    assert (text in done.out) if text else ("model.safetensors has" not in done.out)


def test_the_clients_models_of_a_command_are_in_its_checkpoint(rolecall, tmp_path):
    from rolecall.architectures import local_only
    from rolecall.learn import MLP

    rc.save(local_only.app(MLP, "digits", clients=3, rounds=2, seed=1), file := tmp_path / "alone.yaml")
    done = rolecall(
        "run", str(file), "--engine", "sim", "--checkpoint-every", "2", "--runs-dir", str(tmp_path / "runs")
    )
    assert done.code == 0 and "checkpoint" in done.out, done.err
    [run] = [each for each in (tmp_path / "runs").iterdir() if not each.is_symlink() and each.is_dir()]
    app = rc.load(run / "app.yaml")
    models = rc.run_sync(app, engine="sim", resume=run, checkpoints=tmp_path / "copy").models
    assert len(models) == 4 and models == rc.run_sync(app, engine="sim").models


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [
        ("transforms=sign_flip([1])", "transforms=clip_norm(0.5)", True),
        ("transforms=clip_norm(0.5)", "transforms=clip_norm(0.5)", False),
        ("transforms=clip_norm(0.5)", "transforms=none", False),
        ("transforms=clip_norm(0.5)", "transforms=[]", False),
        ("transforms=clip_norm(0.5)", "transforms=[clip_norm(0.5), clip_norm(2)]", False),
        ("transforms=[]", "transforms=clip_norm(0.5)", False),
        ("transforms=[clip_norm(1),clip_norm(2)]", "transforms=[clip_norm(1), clip_norm(3), clip_norm(2)]", False),
        ("transforms=[clip_norm(1)", "transforms=clip_norm(2)", True),
        ("transforms=clip_norm", "transforms=clip_norm(2)", True),
        ("lr=0.1", "lr=0.2", False),
    ],
)
def test_a_repeated_list_gets_a_warning(first, second, warns, rolecall, caplog):
    done = rolecall(
        "demo", "fedavg", "--nodes", "3", "--rounds", "1", "--engine", "sim", "--set", first, "--set", second
    )
    assert done.code == 0, done.err
    assert ("Lists are not merged" in done.out + done.err + caplog.text) == warns


def test_a_number_for_a_name_gets_a_hint(rolecall):
    done = rolecall("demo", "moon", "--nodes", "3", "--rounds", "1", "--engine", "sim", "--set", "head=2")
    assert done.code != 0 and """--set 'head="2"'""" in done.err


@pytest.mark.integration
def test_a_copied_project_imports_its_own_modules_unless_it_says_otherwise(tmp_path):
    def run(project, *arguments):
        command = [sys.executable, "-P", "-m", "rolecall", "run", *arguments]
        done = subprocess.run(command, cwd=tmp_path / project, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    (tmp_path / "a").mkdir()
    (tmp_path / "a/app.yaml").write_text(APP.replace('import_from: ["HERE"]', ""))
    roles = (Path(__file__).parent / "tiny_roles.py").read_text()
    (tmp_path / "a/tiny_roles.py").write_text(f"{roles}\nprint('imported', __file__)\n")
    run("a", "app.yaml")
    for copy in "bcd":
        shutil.copytree(tmp_path / "a", tmp_path / copy)
    assert f"imported {tmp_path}/b/tiny_roles.py" in run("b", "--resume", "runs")
    assert "that run has finished" in run("c", "app.yaml", "--resume", "last")
    (tmp_path / "a/app.yaml").write_text("# edited")
    said = run("c", "--resume", "runs")
    assert f"imported {tmp_path}/a/tiny_roles.py" in said and f"modules are imported from {tmp_path}/a" in said
    shutil.rmtree(tmp_path / "a")
    assert f"imported {tmp_path}/d/tiny_roles.py" in run("d", "--resume", "runs")


@pytest.mark.sample(2)
@pytest.mark.parametrize(("name", "application"), [("app.yaml", "app.yaml"), ("app.yaml", "."), ("app.yml", ".")])
def test_a_copy_takes_only_those_directories_along_that_were_copied(run, tmp_path, monkeypatch, name, application):
    (tmp_path / "repo/study/own").mkdir(parents=True)
    text = APP.replace('"HERE"', f'own, "{tmp_path}/repo", "{Path(__file__).parent}"')
    (tmp_path / "repo/study" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "repo/study")
    run(application)
    monkeypatch.chdir(copy := shutil.copytree(tmp_path / "repo/study", tmp_path / "backup/study"))
    assert "that run has finished" in run(application, "--resume", "last")[1]
    second, _ = run("--resume", "runs")
    expected = [copy, copy / "own", tmp_path / "repo", Path(__file__).parent]
    assert list(map(Path, rc.load(second).import_from)) == expected


def test_a_finished_run_is_not_shown_for_an_application_that_imports_from_elsewhere(run, rolecall, app):
    run("app.yaml")
    Path("other").mkdir()
    app.write_text(app.read_text().replace("import_from: [", "import_from: [other, "))
    done = rolecall("run", "app.yaml", "--resume", "last")
    assert done.code == 2 and "the application differs" in done.err
