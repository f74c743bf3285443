"""The last checkpoint and the model file are those of the result, whenever a node is lost."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, ps
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.engines.recovery.checkpoints import checkpoints_for
from rolecall.learn import LogisticRegression


def build(builder, **options):
    given = {"clients": 3, "rounds": 4, "test_every": 1, "devices": "edge", "network": "wifi", "seed": 1}
    return builder.app(LogisticRegression, "digits", **given, **options)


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


@pytest.mark.parametrize(("builder", "node"), [(fedavg, "server"), (dpsgd, "node1")])
def test_a_crash_after_the_last_round(builder, node, crash):
    app = rc.with_policy(build(builder), "rerun" if builder is fedavg else "continue")
    whole, end_s, _ = crash(app)
    for at_s in np.linspace(whole.metrics[-1].time_s, end_s, 16)[1:]:
        history, _, directory = crash(app, node, at_s)
        assert read_checkpoint(directory / "last-checkpoint.safetensors").round == 4
        assert rc.Tensors.load(directory / "model.safetensors").distance(history.final) == 0
        assert builder is dpsgd or history.final.distance(whole.final) == 0


def test_a_round_that_is_repeated_for_a_lost_shard_counts_once(crash):
    app = rc.with_policy(build(ps, shards=2), "rerun")
    whole, _, _ = crash(app)
    history, _, directory = crash(app, "shard1", whole.curve("accuracy", over="time_s")[0][0] + 0.001, every=1)
    assert "shard1" in history.lost_nodes
    assert read_checkpoint(directory / "last-checkpoint.safetensors").round == 4
    assert read_checkpoint(directory / "best-checkpoint.safetensors").round == history.best_round
