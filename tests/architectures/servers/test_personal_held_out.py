"""Personal models are tested on held-out samples that resemble their own client's."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import ditto, fedavg, local_only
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


@pytest.mark.sample(2)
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


@pytest.mark.parametrize("column", ["users", "y"])
def test_a_partition_function_may_split_by_user_or_by_class(column):
    def split(data, clients, rng):
        return [np.flatnonzero(getattr(data, column) % clients == index) for index in range(clients)]

    part = validated_shard(make_numbered(), split, 0, 5, is_personal=True)
    assert set(getattr(part.held_out, column)) == {0, 5}


def test_held_out_data_without_users_are_reported(caplog):
    data = make_numbered()
    data.held_out = ArrayDataset(data.held_out.x, data.held_out.y)
    validated_shard(data, "users", 0, 5, is_personal=True)
    assert "held_out has no column 'users'" in caplog.text


def test_held_out_samples_have_the_noise_of_their_client():
    data = hold_out(ArrayDataset(np.zeros((400, 50)), np.arange(400) % 2), 0.5)
    for index in range(2):
        part = validated_shard(data, "noise(1.0)", index, 2, is_personal=True)
        assert part.held_out.x.std() == pytest.approx(part.x.std(), rel=0.05)
        assert not np.array_equal(part.held_out.x[0], part.x[0])


def wrap_fedavg(model, data, rounds=1, lr=0.1):
    return fedavg.app(model, data, rounds=rounds, lr=lr)


@pytest.mark.parametrize("others", [[], [ditto]])
def test_all_contenders_train_on_all_that_is_not_held_out(others):
    data = hold_out(load("digits"))
    options = {"clients": 5, "partition": "shards(2)", "rounds": 1, "seeds": 1, "points": 1, "lr": 0.2}
    first, wrapped, *_ = rc.compare([fedavg, wrap_fedavg, *others], MLP, data, **options).runs
    assert first.points[-1].samples == wrapped.points[-1].samples == len(data)
    assert first.points[-1].accuracy == wrapped.points[-1].accuracy


@pytest.mark.parametrize("partition", ["sizes(10, 20, 30)", "quantity(0.1)", "iid"])
def test_a_partition_that_ignores_classes_gives_equal_parts(partition):
    parts = [validated_shard(make_numbered(), partition, index, 3, is_personal=True) for index in range(3)]
    assert [len(part.held_out) for part in parts] == [100] * 3
