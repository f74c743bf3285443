"""The state of a worker's upload codec when the tensors are divided among other shards."""

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import asp, ps
from rolecall.architectures.base import PushWorker
from rolecall.learn import ArrayDataset, ClipNorm, TorchModel
from rolecall.learn.codecs import ErrorFeedback, Sparsify, Uncompressed

SIZES = {"equal": (10, 10, 10), "unequal": (4, 30, 12)}


class Slopes(nn.Module):
    """Has constant gradients: zero for `z`, and a different one for each other value."""

    def __init__(self, sizes):
        super().__init__()
        self.z, self.a, self.b = (nn.Parameter(torch.zeros(size)) for size in sizes)

    def forward(self, x):
        a, b = (each @ torch.arange(1.0, len(each) + 1) for each in (self.a, self.b))
        return x * 0 + a - 2 * b + 0 * self.z.sum()


class Counting(Uncompressed):
    def encode(self, delta, state, rng):
        count = rc.Tensors({"count": np.ones(1)})
        return super().encode(delta, None, rng)[0], count if state is None else state + count


class CountingTopK(Sparsify):
    def encode(self, delta, state, rng):
        return super().encode(delta, None, rng)[0], Counting().encode(delta, state, rng)[1]


class WithoutNames(PushWorker):
    """Has the state that a checkpoint of release 0.3 holds."""

    async def compute_push(self, params, job):
        self.training.codec_tensors = {}
        return await super().compute_push(params, job)


def build(sizes, rounds, builder=ps, **options):
    data = [ArrayDataset(np.zeros((16, 1), "f"), np.zeros((16, 1), "f"))] * 2
    model = TorchModel(Slopes(sizes), loss=lambda outputs, targets: outputs.mean())
    options = {"upload": "ef(topk(0.2))", "devices": [0.1], **options}
    return builder.app(model, data, test=data[0], rounds=rounds, lr=1.0, seed=1, **options)


def resume(directory, first, second):
    rc.run_sync(first, engine="sim", checkpoints=directory)
    return rc.run_sync(second, engine="sim", checkpoints=directory, resume="last")


@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"shards": 2}, {"shards": 3}),
        ({"shards": 1}, {"shards": 2}),
        ({"shards": 2}, {"shards": 2, "transforms": [ClipNorm(1e9)]}),
        ({"shards": 2, "transforms": [ClipNorm(1e9)]}, {"shards": 2}),
        ({"shards": 2}, {"shards": 3, "trainer": WithoutNames}),
        ({"shards": 2}, {"shards": 2, "transforms": [ClipNorm(1e9)], "trainer": WithoutNames}),
        ({"shards": 2, "upload": ErrorFeedback(CountingTopK(0.2))}, {"shards": 3}),
    ],
    ids=["more", "first", "to_whole", "from_whole", "old_more", "old_to_whole", "inner_state"],
)
def test_residuals_follow_their_tensors(sizes, before, after, tmp_path):
    # The last rounds send everything, so the model is the sum of all gradients if no residual is lost or misplaced.
    final = resume(tmp_path, build(sizes, 3, **before), build(sizes, 5, upload="ef(topk(1.0))", **after)).final
    assert not final["z"].any()
    np.testing.assert_allclose(final["a"], -5 * np.arange(1, sizes[1] + 1), rtol=1e-6)
    np.testing.assert_allclose(final["b"], 10 * np.arange(1, sizes[2] + 1), rtol=1e-6)


@pytest.mark.parametrize("builder", [ps, asp])
@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
def test_lost_shard_moves_no_residual_to_another_tensor(sizes, builder):
    async def main():
        app = build(sizes, 12, builder, shards=4)
        async with rc.simulation(app, heartbeat_timeout_s=1, on_failure="continue") as sim:
            sim.at(1.5).crash("shard1", how="reset")
            return await sim.finished()

    history = rc.simulate(main, seed=1)
    assert "shard1/shard" not in history.states["client1/trainer"].codecs
    assert not history.final["z"].any()
    assert history.final["a"].max() <= 0 <= history.final["b"].min()


@pytest.mark.parametrize(("shards", "count"), [(2, 5), (3, 2)])
def test_other_state_is_reset_only_for_other_tensors(shards, count, tmp_path, caplog):
    first = build(SIZES["equal"], 3, shards=2, upload=Counting())
    second = build(SIZES["equal"], 5, shards=shards, upload=Counting())
    states = resume(tmp_path, first, second).states["client1/trainer"].codecs
    assert states["shard1/shard"]["count"] == count
    assert ("its upload codec loses" in caplog.text) == (shards == 3)
