from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rolecall import templates
from tests.conftest import SOAK

KINDS = ("fedavg", "dpsgd", "ssp")
ALL_PROJECTS = [(kind, library) for kind in KINDS for library in ("numpy", "torch")]
SOME_PROJECTS = [("fedavg", "torch"), ("dpsgd", "numpy"), ("ssp", "numpy")]
FILES = ["README.md", "app.py", "data.py", "model.py", "pytest.ini", "roles.py", "test_app.py"]


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.may_block("it waits for another process")
@pytest.mark.parametrize(("like", "library"), ALL_PROJECTS if SOAK else SOME_PROJECTS)
def test_a_new_project_passes_its_own_tests(rolecall, tmp_path, monkeypatch, like, library):
    if library == "torch":
        pytest.importorskip("torch")
    else:
        monkeypatch.setattr(templates, "find_spec", lambda name: None)
    project = tmp_path / "my idea"
    assert rolecall("new", project, "--like", like, "--format", "jsonl").of("project")[0]["files"] == FILES
    assert ("nn.Sequential" in (project / "model.py").read_text()) == (library == "torch")
    assert (project / "README.md").read_text().startswith("# my-idea\n")
    plugins = ["-p", "pytest_asyncio.plugin", "-p", "rolecall.testing.pytest_plugin"]  # others take seconds to import
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", *plugins]
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "3 passed" in done.stdout


def test_nothing_is_overwritten(rolecall, tmp_path):
    (tmp_path / "app.py").write_text("mine")
    for name, message in ((tmp_path, "not empty"), (tmp_path / "app.py", "a file of this name exists")):
        done = rolecall("new", name)
        assert done.code == 2
        assert message in done.err
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("app.py", "mine")]


def test_the_empty_working_directory_can_become_a_project(rolecall, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert rolecall("new", ".").code == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == FILES


def test_a_name_does_not_become_code(rolecall, tmp_path):
    project = tmp_path / "a'{b} ${c}"
    assert rolecall("new", project, "--like", "ssp").code == 0
    assert '    "a-b-c",\n' in (project / "app.py").read_text()


def test_a_failure_leaves_no_files(rolecall, tmp_path, monkeypatch):
    original = Path.open

    def open_until_full(path, *arguments, **options):
        if path.name == "model.py":
            raise OSError(28, "No space left on device")
        return original(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_until_full)
    done = rolecall("new", tmp_path)
    assert done.code == 2
    assert "No space left" in done.err
    assert not list(tmp_path.iterdir())


def test_an_unknown_kind_names_the_known_ones(rolecall, tmp_path):
    done = rolecall("new", tmp_path / "a", "--like", "fedprox")
    assert done.code == 2
    assert all(kind in done.err for kind in KINDS)


@pytest.mark.integration
@pytest.mark.may_block("it waits for another process")
def test_seeds_change_the_initial_weights_and_clipping_spares_statistics(rolecall, tmp_path):
    pytest.importorskip("torch")
    for like in KINDS:
        assert rolecall("new", tmp_path / like, "--like", like).code == 0
        assert "make_model()" not in (tmp_path / like / "app.py").read_text()
    script = """if True:
        import rolecall as rc
        from app import ClippingTrainer, app, fedavg, train
        from torch import nn

        first, again, other = (rc.run_sync(app, seed=seed, overrides=["rounds=1", "lr=1e-9"]) for seed in (1, 1, 2))
        assert first.digest == again.digest and first.final.distance(other.final) > 1
        model = nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 4))
        plain, clipped = (
            rc.run_sync(fedavg.app(model, train, trainer=trainer, clients=3, rounds=1, lr=1.0), seed=0).final
            for trainer in (fedavg.Trainer, ClippingTrainer)
        )
        assert not clipped.allclose(plain)
        for name in ("0.running_var", "0.num_batches_tracked"):
            assert (clipped[name] == plain[name]).all(), name
    """
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path / "fedavg", capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()


def test_a_long_directory_name_is_shortened_to_a_valid_application_name(rolecall, tmp_path):
    project = tmp_path / ("a" * 120)
    assert rolecall("new", project, "--like", "ssp").code == 0
    assert f'"{"a" * 100}",' in (project / "app.py").read_text()
