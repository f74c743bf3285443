"""Personal models are tested on held-out samples that resemble their own client's."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import ditto, local_only
from rolecall.architectures.base import validated_shard
from rolecall.learn import MLP, ArrayDataset, hold_out, load


def make_numbered():
    numbers = np.arange(1000)
    return hold_out(ArrayDataset(numbers[:, None], numbers % 10, users=numbers // 100), 0.3)


@pytest.mark.parametrize(
    ("partition", "column"), [("shards(2)", "y"), ("users", "users"), ("shards(1, label=users)", "users")]
)
def test_each_sample_goes_to_one_client_that_trains_on_its_kind(partition, column):
    data = make_numbered()
    parts = [validated_shard(data, partition, index, 5, is_personal=True) for index in range(5)]
    assert sorted(np.concatenate([part.held_out.x[:, 0] for part in parts])) == sorted(data.held_out.x[:, 0])
    for part in parts:
        assert set(getattr(part.held_out, column)) <= set(getattr(part, column))
        assert len(part.held_out) > 0


def test_samples_of_users_that_no_client_has_are_kept():
    data = make_numbered()
    data.held_out = ArrayDataset(np.arange(20)[:, None], np.zeros(20, int), users=np.full(20, 77))
    parts = [validated_shard(data, "users", index, 5, is_personal=True).held_out for index in range(5)]
    assert sorted(np.concatenate([part.x[:, 0] for part in parts])) == list(range(20))


@pytest.mark.parametrize("architecture", [local_only, ditto])
def test_given_held_out_data_score_like_the_automatic_fifth(architecture):
    def score(data):
        app = architecture.app(MLP, data, clients=10, partition="shards(2)", rounds=8, epochs=3, lr=0.2)
        return rc.run_sync(app, engine="sim", seed=1).last("client_accuracy")

    digits = load("digits")
    assert score(hold_out(digits, 0.2)) == pytest.approx(score(digits), abs=0.06)


def test_a_client_may_get_no_held_out_sample():
    app = local_only.app(MLP, hold_out(load("digits"), 0.005), clients=20, partition="shards(2)", rounds=1)
    history = rc.run_sync(app, engine="sim", seed=1)
    assert history.last("client_accuracy") is not None
    assert not history.failures
