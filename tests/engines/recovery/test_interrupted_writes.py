"""A run that is killed between the files of one checkpoint resumes like any other."""

from __future__ import annotations

import errno
import shutil

import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.engines.recovery import checkpoints
from rolecall.engines.recovery.checkpoint_file import read_checkpoint

torch = pytest.importorskip("torch")


def build(weights_seed, rounds=3):
    torch.manual_seed(weights_seed)
    frozen = torch.nn.Linear(64, 32).requires_grad_(False)
    net = torch.nn.Sequential(torch.nn.Flatten(), frozen, torch.nn.Linear(32, 10))
    return fedavg.app(net, "digits", clients=2, rounds=rounds, test_every=1, seed=1)


def run(app, directory, **options):
    return rc.run_sync(app, engine="sim", checkpoints=directory, checkpoint_every=1, **options)


@pytest.fixture
def run_and_copy(tmp_path, monkeypatch):
    """Run, and copy the directory to `killed-N` as a kill right after writing the checkpoint of round N leaves it."""
    write = checkpoints.write_checkpoint

    def write_and_copy(file, checkpoint):
        write(file, checkpoint)
        if not (copy := tmp_path / f"killed-{checkpoint.round}").exists():
            shutil.copytree(file.parent, copy)

    def start(app, directory, **options):
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", write_and_copy)
            return run(app, directory, **options)

    return start


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_resumed", [False, True])
def test_the_first_checkpoint_in_a_directory_has_the_frozen_weights_beside_it(tmp_path, run_and_copy, is_resumed):
    if is_resumed:
        run(build(0, rounds=1), tmp_path / "earlier")
    whole = run_and_copy(build(0), tmp_path / "whole", resume=tmp_path / "earlier" if is_resumed else None)
    resumed = run(build(1), tmp_path / f"killed-{1 + is_resumed}", resume="last")
    assert resumed.digest == whole.digest


@pytest.mark.parametrize("is_elsewhere", [False, True])
def test_a_best_checkpoint_that_a_kill_has_prevented_is_saved_at_the_resume(tmp_path, run_and_copy, is_elsewhere):
    assert run_and_copy(build(0), tmp_path / "whole").best_round == 3
    directory = tmp_path / ("next" if is_elsewhere else "killed-3")
    run(build(0), directory, resume=tmp_path / "killed-3")
    assert read_checkpoint(directory / "best-checkpoint.safetensors").round == 3
    for name in ("model.safetensors", "best-model.safetensors"):
        assert rc.Tensors.load(directory / name) == rc.Tensors.load(tmp_path / "whole" / name)


def test_a_first_model_does_not_keep_the_room_of_a_checkpoint_that_has_failed(tmp_path, monkeypatch):
    found = []

    def fail(file, checkpoint):
        raise OSError(errno.ENOSPC, "No space left on device")

    def save(self, file):
        found.append(file.exists())
        return write(self, file)

    write = rc.Tensors.save
    monkeypatch.setattr(checkpoints, "write_checkpoint", fail)
    monkeypatch.setattr(rc.Tensors, "save", save)
    history = run(build(0), tmp_path)
    assert not any(found)  # replacing a file takes room for two
    assert rc.Tensors.load(tmp_path / "model.safetensors") == history.final


@pytest.mark.parametrize("name", ["model.safetensors", "best-model.safetensors"])
def test_the_best_checkpoint_is_kept_if_its_model_could_not_be_written(tmp_path, monkeypatch, caplog, name):
    def save(self, file):
        if file.name == name and file.exists() and read_checkpoint(tmp_path / "last-checkpoint.safetensors").round == 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(self, file)

    write = rc.Tensors.save
    monkeypatch.setattr(rc.Tensors, "save", save)
    scores = iter([0.1, 0.9, 0.5])
    model = rc.learn.TorchModel(
        torch.nn.Linear(64, 10), evaluate=lambda *_: {"accuracy": next(scores)}, train=lambda *_: 0.0
    )
    run(fedavg.app(model, "digits", clients=2, rounds=3, test_every=1), tmp_path)
    assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").round == 2
    assert "round 2 was saved, but not its model files: No space left on device" in caplog.text
    assert "none was saved" not in caplog.text
