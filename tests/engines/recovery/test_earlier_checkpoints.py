"""Resuming from a checkpoint that is not the newest, and checkpoints after moves and spent privacy budgets."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.engines.placement import Offloading, OffloadPolicy, PlannedMove
from rolecall.engines.recovery.checkpoint_file import read_checkpoint

learn = pytest.importorskip("rolecall.learn")
pytest.importorskip("torch")


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build(rounds, **options):
    return fedavg.app(learn.LogisticRegression, "digits", clients=4, rounds=rounds, seed=0, **options)


def run(rounds, resume=None, checkpoints="saved", every=1, **options):
    app = build(rounds, **options)
    return rc.run_sync(app, engine="sim", checkpoints=checkpoints, checkpoint_every=every, resume=resume)


def round_of(name, directory="saved"):
    file = Path(directory, f"{name}-checkpoint.safetensors")
    return read_checkpoint(file).round if file.exists() else None


class LeaveServer(OffloadPolicy):
    window_s = 1

    def plan(self, cluster):
        for role in cluster.movable(cluster.nodes["server"]) if "server" in cluster.nodes else ():
            for target in cluster.targets(role)[:1]:
                yield PlannedMove(role.role, target.node, "test")


def test_checkpoints_continue_after_the_coordinator_has_moved_to_a_spare():
    app = build(15, lr=0.0)  # all scores are equal, so the first checkpoint stays the best
    nodes = dict.fromkeys(app.nodes, rc.NodeSpec(device="edge")) | {"spare": rc.NodeSpec(device="edge", join="later")}
    app, offload = msgspec.structs.replace(app, nodes=nodes), Offloading(LeaveServer(), targets="spare", interval_s=0.2)
    moved = rc.run_sync(app, engine="sim", checkpoints="saved", checkpoint_every=10, offload=offload)
    assert moved.last("moved_to") == "spare"
    assert (round_of("best"), round_of("last")) == (10, 15)


def test_a_resume_with_a_spent_budget_counts_no_round():
    run(2, privacy="central(epsilon=2, noise_seed=1)")
    assert run(4, "last", privacy="central(epsilon=2, noise_seed=1)").last("stopped_early")
    assert round_of("last") == 2
    raised = run(8, "last", privacy="central(epsilon=300, noise_seed=1)")
    assert (raised.resumed_round, round_of("last")) == (2, 8)
    assert round_of("best") == raised.best_round > 2


def test_resuming_from_an_earlier_round_keeps_the_later_models():
    run(2, lr=0.5)
    shutil.copy("saved/last-checkpoint.safetensors", "saved/second.safetensors")
    first = run(6, "last", lr=0.5)
    assert first.best_round > 3
    for resume in "saved/second.safetensors", "last":
        run(3, resume, lr=0.0)
        assert (round_of("last"), round_of("best")) == (3, 2)
        assert rc.Tensors.load("saved/later/model.safetensors") == first.final
        assert rc.Tensors.load("saved/later/best-model.safetensors") == first.best
    assert run(7, "saved/later", "other", lr=0.5).digest == run(7, checkpoints="whole", lr=0.5).digest


def test_a_private_run_that_cannot_train_again_loses_no_model():
    privacy = "central(epsilon=0.5, noise_seed=2)"
    first = run(8, privacy=privacy)
    assert first.best_round < 8
    for _ in range(2):
        assert run(8, "best", privacy=privacy).resumed_round == first.best_round
        assert rc.Tensors.load("saved/later/model.safetensors") == first.final
    assert run(8, "saved/later", privacy=privacy).last("epsilon") == first.last("epsilon")


def test_a_branch_does_not_inherit_a_later_best_checkpoint():
    run(2, lr=0.5)
    shutil.copy("saved/last-checkpoint.safetensors", "saved/second.safetensors")
    run(6, "last", lr=0.5)
    branch = run(3, "saved/second.safetensors", "branch", lr=0.0)
    assert round_of("best", "branch") == branch.best_round == 2
    assert rc.Tensors.load("branch/best-model.safetensors") == branch.best
    assert round_of("best") > 3


def test_the_command_says_that_it_lacks_the_offloading_of_a_script():
    from typer.testing import CliRunner

    from rolecall.cli.commands import app as command

    rc.run_sync(build(2), engine="sim", run_dir="first", checkpoint_every=1, offload=Offloading(LeaveServer()))
    for flags, is_said in ([], True), (["--offload", "off"], False):
        result = CliRunner().invoke(command, ["run", "--resume", "first", *flags])
        assert (result.exit_code, "Give --offload" in result.output) == (0, is_said)


class Broken(fedavg.Coordinator):
    async def round(self, round, params):
        raise RuntimeError("broken")


def test_repeating_a_failed_resume_keeps_the_later_models():
    run(2, lr=0.5)
    shutil.copy("saved/last-checkpoint.safetensors", "saved/second.safetensors")
    first = run(6, "last", lr=0.5)
    for _ in range(2):
        with pytest.raises(rc.errors.ApplicationFailed, match="broken"):
            run(6, "saved/second.safetensors", coordinator=Broken)
        assert rc.Tensors.load("saved/later/best-model.safetensors") == first.best
