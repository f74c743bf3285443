"""The samples that clients hold out of a dataset that is stored class by class."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from rolecall.architectures.hermes.data import read_pool, read_validation
from rolecall.learn import ArrayDataset, hold_out, mapped, shard

LABELS = np.repeat([3, 1, 4, 0, 2], 400)
POSITIONS = np.arange(len(LABELS), dtype=np.float32)[:, None]


@pytest.mark.parametrize(
    "data",
    [
        ArrayDataset(POSITIONS, LABELS),
        *(TensorDataset(torch.tensor(POSITIONS), torch.tensor(y)) for y in (LABELS, LABELS[:, None])),
    ],
)
def test_the_clients_together_test_all_classes_alike(data):
    tested = np.concatenate([np.asarray(hold_out(shard(data, "iid", at, 100, 1)).held_out.y) for at in range(100)])
    np.testing.assert_allclose(np.bincount(tested.ravel()), 80, atol=30)  # about four standard deviations


def test_a_client_holds_out_the_same_samples_each_time():
    first, second = (hold_out(shard(ArrayDataset(POSITIONS, LABELS), "iid", 7, 100, 1)) for _ in range(2))
    assert np.array_equal(first.held_out.x, second.held_out.x)
    assert len(np.union1d(first.x, first.held_out.x)) == 20


def test_the_split_of_shuffled_data_depends_on_the_seed_of_hold_out_alone():
    part = shard(ArrayDataset(POSITIONS, np.random.default_rng(0).permutation(LABELS)), "iid", 7, 100, 1)
    assert np.array_equal(hold_out(part).held_out.x, hold_out(ArrayDataset(part.x, part.y)).held_out.x)


@pytest.mark.parametrize("change", [copy.deepcopy, mapped])
def test_a_copy_of_a_partition_holds_out_the_same_samples(change):
    part = shard(ArrayDataset(POSITIONS, LABELS), "iid", 7, 100, 1)
    assert np.array_equal(hold_out(part).held_out.x, hold_out(change(part)).held_out.x)


def test_a_partition_does_not_read_targets_that_are_loaded_on_demand():
    class Masks(torch.utils.data.Dataset):
        reads = 0

        def __len__(self):
            return 10

        def __getitem__(self, index):
            Masks.reads += 1
            return np.zeros((10, 4, 4))[index]

    data = Masks()
    data.targets = Masks()
    assert len(shard(data, "iid", 0, 2)) == 5 and Masks.reads == 0


@pytest.mark.parametrize("holds_out", [False, True])
def test_hermes_validates_on_all_classes_alike_and_trains_on_none_of_these_samples(holds_out):
    options = {"dataset": ArrayDataset(POSITIONS, LABELS), "clients": 100, "validation": 0.25, "holds_out": holds_out}
    (validated,) = read_validation(**options, seed=1)
    np.testing.assert_allclose(np.bincount(validated.y), len(validated) / 5, atol=30)
    trained = np.concatenate([part.x for part in read_pool(**options, seed=1).draw(0, len(LABELS), 0)])
    assert len(np.union1d(trained, validated.x)) == len(trained) + len(validated) == (1600 if holds_out else 2000)
