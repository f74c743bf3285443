"""Clients train and test on disjoint samples, whatever form the data have; otherwise the run warns."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset, Subset, TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, local_only
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.learn import ArrayDataset, shard

X, Y = torch.arange(400.0).reshape(200, 2) / 400, torch.arange(200) % 7


class Stream(IterableDataset):
    def __init__(self, shuffles):
        self.shuffles = shuffles

    def __iter__(self):
        order = random.sample(range(200), 200) if self.shuffles else range(200)
        return ((X[at] + torch.randn(2), Y[at]) for at in order)


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_stream_that_changes_its_order_is_reported(shuffles, caplog):
    rc.run_sync(fedavg.app(nn.Linear(2, 7), Stream(shuffles), clients=2, rounds=2), engine="sim", seed=1)
    assert caplog.text.count("If it shuffles itself") == shuffles


@pytest.mark.parametrize(
    "make",
    [
        lambda order: [Subset(TensorDataset(X, Y), part.tolist()) for part in np.split(order, 2)],
        lambda order: TensorDataset(X[order], Y[order]),
        lambda order: ArrayDataset(X[order], Y[order]),
    ],
    ids=["subsets", "tensors", "arrays"],
)
def test_resume_warns_of_data_in_another_order(make, tmp_path, caplog):
    for rounds, seed, is_changed in (1, 0, False), (2, 0, False), (3, 1, True):
        data = make(np.random.default_rng(seed).permutation(200))
        app = fedavg.app(nn.Linear(2, 7), data, clients=2, rounds=rounds)
        rc.run_sync(app, engine="sim", seed=1, checkpoints=tmp_path, resume="last")
        assert ("other samples are held out" in caplog.text) == is_changed


@pytest.mark.parametrize("permute", [np.random.permutation, torch.randperm])
def test_a_partition_function_may_use_global_generators(permute):
    def split(data, clients, rng):
        return np.array_split(np.asarray(permute(len(data))), clients)

    # Each process has a copy of the dataset, and calls the function itself.
    parts = [shard(ArrayDataset(np.arange(60), np.zeros(60, int)), split, index, 3, seed=4).x for index in range(3)]
    assert sorted(np.concatenate(parts)) == list(range(60))


class Tagged(torch.utils.data.Dataset):
    def __init__(self, held_out=None):
        self.targets, self.held_out = [[at % 7] * (1 + at % 3) for at in range(200)], held_out

    def __len__(self):
        return 200

    def __getitem__(self, at):
        return X[at], self.targets[at][0]


def halve(data, clients, rng):
    return np.array_split(np.arange(len(data)), clients)


@pytest.mark.parametrize(("architecture", "held_out"), [(fedavg, None), (local_only, Tagged())])
def test_stored_targets_may_have_unequal_lengths(architecture, held_out, tmp_path):
    app = architecture.app(nn.Linear(2, 7), Tagged(held_out), clients=2, rounds=1, partition=halve)
    assert rc.run_sync(app, engine="sim", checkpoints=tmp_path).last("client_accuracy") is not None


@pytest.mark.parametrize(("secure", "samples", "hashes"), [(None, 200, 1), ("secagg", 200, 0), (None, 30, 0)])
def test_no_hash_of_protected_or_few_samples_leaves_a_client(secure, samples, hashes, tmp_path):
    app = fedavg.app(nn.Linear(2, 7), ArrayDataset(X[:samples], Y[:samples]), clients=3, rounds=1, secure=secure)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    assert len(read_checkpoint(tmp_path / "last-checkpoint.safetensors").held_out) == hashes
