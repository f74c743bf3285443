"""The last checkpoint and the model file are those of the result, whenever a node is lost."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import allreduce, dpsgd, fedavg, ps
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.engines.recovery.checkpoints import Checkpoints, checkpoints_for
from rolecall.learn import LogisticRegression


def build(builder, model=LogisticRegression, **options):
    given = {"clients": 3, "rounds": 4, "test_every": 1, "devices": "edge", "network": "wifi", "seed": 1}
    return builder.app(model, "digits", **given | options)


@pytest.fixture
def crash(tmp_path, monkeypatch):
    """Return a function that crashes a node at a time, and returns the history, its end, and the directory."""

    def run(app, node=None, at_s=0.0, every=None):
        directory = tmp_path / f"{node}-{at_s}"

        def make_state(deployed, *args, **options):
            return RunState(deployed, *args, **options, checkpoints=checkpoints_for(deployed, directory, every, None))

        async def main():
            async with rc.simulation(app, conductor="node") as sim:
                if node is not None:
                    sim.at(at_s).crash(node, how="reset")
                return await sim.finished(), sim.time_s, directory

        monkeypatch.setattr("rolecall.testing.harness.RunState", make_state)
        return rc.simulate(main, seed=1)

    return run


@pytest.fixture
def written(monkeypatch):
    """Return the list of the checkpoints that are written, each with its last and best model."""
    found = []

    def write(self, *saved, original=Checkpoints.write):
        found.append(saved)
        original(self, *saved)

    monkeypatch.setattr(Checkpoints, "write", write)
    return found


def list_test_times(history):
    return [time_s for time_s, _ in history.curve("accuracy", over="time_s")]


@pytest.mark.sample(3)
@pytest.mark.parametrize(("builder", "node"), [(fedavg, "server"), (allreduce, "node1"), (dpsgd, "node1")])
def test_a_crash_after_the_last_round(builder, node, crash):
    app = rc.with_policy(build(builder), "continue" if builder is dpsgd else "rerun")
    whole, end_s, _ = crash(app)
    for at_s in np.linspace(whole.metrics[-1].time_s, end_s, 16)[1:]:
        history, _, directory = crash(app, node, at_s)
        assert read_checkpoint(directory / "last-checkpoint.safetensors").round == 4
        assert rc.Tensors.load(directory / "model.safetensors").distance(history.final) == 0
        assert builder is dpsgd or history.final.distance(whole.final) == 0
        assert read_checkpoint(directory / "best-checkpoint.safetensors").round == 4


def test_a_round_that_is_repeated_for_a_lost_shard_counts_once(crash, written):
    app = rc.with_policy(build(ps, shards=2, rounds=8, test_every=2), "rerun")
    first_s, second_s, *_ = list_test_times(crash(app, every=2)[0])
    written.clear()
    history, _, directory = crash(app, "shard1", first_s + 0.75 * (second_s - first_s), every=2)
    assert "shard1" in history.lost_nodes
    assert sorted({checkpoint.round for checkpoint, *_ in written}) == [2, 4, 6, 8]
    assert read_checkpoint(directory / "best-checkpoint.safetensors").round == history.best_round


def test_a_shard_may_be_lost_at_any_time_of_a_round(crash):
    app = rc.with_policy(build(ps, shards=2, rounds=3), "continue", "shard*/shard")
    first_s, second_s, _ = list_test_times(crash(app)[0])
    for at_s in np.linspace(first_s, second_s, 16):
        assert len(list_test_times(crash(app, "shard1", at_s)[0])) == 3


def test_saved_models_keep_their_frozen_layers_if_the_server_is_lost_meanwhile(crash, written):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 8).requires_grad_(False), nn.Linear(8, 10))
    app = rc.with_policy(build(fedavg, net, clients=2, rounds=2), "rerun")
    for tested_s in list_test_times(crash(app, every=1)[0]):
        for delay_s in np.linspace(0.002, 0.03, 8):
            history, _, directory = crash(app, "server", tested_s + delay_s, every=1)
            files = [rc.Tensors.load(directory / f"{name}.safetensors") for name in ("model", "best-model")]
            assert [len(model) for model in (history.final, history.best, *files)] == [4] * 4
    assert {len(model) for _, *models in written for model in models if model is not None} == {4}


class Progress(msgspec.Struct):
    done: int = 0


class OwnLoop(fedavg.Coordinator):
    progress = rc.State(Progress)

    @rc.task(resumable=True)
    async def fit(self) -> None:
        while self.progress.done < self.rounds:
            await self.safe_point()
            self.state.params = await self.round(self.progress.done + 1, self.state.params or self.model.parameters())
            self.progress.done += 1


def test_a_coordinator_with_a_loop_of_its_own_is_counted_by_its_safe_points(crash):
    app = msgspec.structs.replace(build(fedavg, coordinator=OwnLoop), start="server/coordinator.fit")
    assert read_checkpoint(crash(app)[2] / "best-checkpoint.safetensors").round == 4


@pytest.mark.sample(3)
@pytest.mark.parametrize("is_testing", [True, False])
@pytest.mark.parametrize("resume", ["failed", "last"])
def test_a_failure_says_which_checkpoint_continues_exactly(resume, is_testing, tmp_path, caplog):
    failed = []

    def fail_once(round):
        if round == 3 and not failed:
            failed.append(round)
            raise MemoryError

    class Failing(fedavg.Coordinator):
        async def ask(self, chosen, round, params):
            fail_once(None if is_testing else round)
            return await super().ask(chosen, round, params)

        async def after_round(self, round, params):
            fail_once(round)
            await super().after_round(round, params)

    app = fedavg.app(
        LogisticRegression, "digits", clients=2, rounds=4, seed=1, optimizer="fedavgm", coordinator=Failing
    )
    with pytest.raises(rc.errors.ApplicationFailed):
        rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=1)
    assert 'can count twice. For an exact result, resume from "last"' in caplog.text
    resumed = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume=resume)
    is_twice = is_testing and resume == "failed"
    assert (resumed.final == rc.run_sync(app, engine="sim").final) != is_twice
