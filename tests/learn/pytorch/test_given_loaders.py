"""A user's `DataLoader` gives clients what it gives in plain torch, or a warning or an error says what is lost."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    ChainDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    SubsetRandomSampler,
    default_collate,
)

import rolecall as rc
from rolecall.architectures import fedavg, fedsgd
from rolecall.core.notices import forget_warnings
from rolecall.errors import CallerError, ConfigError
from rolecall.learn import ArrayDataset, TorchModel, dataset_of, hold_out


@pytest.fixture(autouse=True)
def _new_warnings():
    forget_warnings()


class Rows(Dataset):
    epoch = 0

    def __init__(self, count=12):
        self.rows = [(torch.tensor([float(at * 7 % count), 1.0]), at % 2) for at in range(count)]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, at):
        sample, label = self.rows[at]
        return sample + 100 * self.epoch, label

    def set_epoch(self, epoch):
        self.epoch = epoch


def run(data, train=None, module=fedavg, **options):
    model = TorchModel(nn.Linear(2, 2), train=train, evaluate=train and (lambda net, loader, context: 0.0))
    return rc.run_sync(module.app(model, data, **{"rounds": 1, "test": Rows()} | options), engine="sim", seed=1)


def sort_and_stack(rows):
    rows.sort(key=lambda row: -row[0][0])
    return torch.stack([sample for sample, _ in rows]), torch.tensor([int(label) for _, label in rows])


@pytest.mark.parametrize("kind", [int, str])
def test_a_collate_function_that_sorts_does_not_mix_up_a_partition(kind):
    data, seen = Rows(300), []
    data.rows = [(sample, kind(at // 3 % 2)) for at, (sample, _) in enumerate(data.rows)]

    def train(net, loader, context):
        seen.append({int(label) for _, labels in loader for label in labels})

    run(DataLoader(data, 16, collate_fn=sort_and_stack), train, clients=2, partition="shards(1)")
    assert sorted(map(sorted, seen)) == [[0], [1]]


@pytest.mark.parametrize("convert", [lambda y: y[:, None].float(), lambda y: nn.functional.one_hot(y, 2)])
def test_columns_and_one_hot_labels_keep_the_order_of_the_items(convert):
    def collate(rows):
        x, y = sort_and_stack(rows)
        return x, convert(y)

    assert dataset_of(DataLoader(Rows(), 4, collate_fn=collate)).y[:, -1].tolist() == [0, 1] * 6


def test_the_targets_of_a_regression_keep_the_order_of_the_items():
    rows = [(torch.zeros(1), at + 0.5) for at in range(4)]
    loader = DataLoader(rows, 4, collate_fn=lambda rows: default_collate(rows[::-1]))
    assert dataset_of(loader).y.tolist() == [0.5, 1.5, 2.5, 3.5]


def test_a_collate_function_that_drops_items_does_not_shift_a_partition():
    loader, seen = DataLoader(Rows(), 12, collate_fn=lambda rows: sort_and_stack([r for r in rows if r[0][0] != 3])), []
    assert dataset_of(loader).y.tolist()[:9] == [0, 1] * 4 + [0]
    run(loader, lambda net, loader, context: seen.extend(y for _, y in loader), clients=2, partition="shards(1)")
    assert sorted(labels.unique().tolist() for labels in seen) == [[0], [1]]


def test_nested_dict_items_get_a_warning_whose_advice_gives_the_layout_of_torch(caplog):
    items = [{"views": [torch.ones(2) * at, torch.zeros(2)], "more": {"weight": 1.0}, "label": 0} for at in range(3)]
    seen = []
    run([DataLoader(items, 3, collate_fn=partial(default_collate))], lambda net, loader, context: seen.extend(loader))
    torch.testing.assert_close(seen[0], next(iter(DataLoader(items, 3))))
    assert "sample first" not in caplog.text
    run([DataLoader(items, 3)], lambda net, loader, context: seen.extend(loader))
    assert seen[1]["views"].shape == (3, 2, 2)
    assert "'views' of a batch is indexed by sample first" in caplog.text


def test_a_partition_can_set_its_epoch_without_changing_that_of_others():
    data, seen = Rows(), []

    def train(net, loader, context):
        if context.client == "client1" and hasattr(loader.dataset, "set_epoch"):
            loader.dataset.set_epoch(context.round)
        seen.append((context.client, int(next(iter(loader))[0][0, 1]) // 100))

    run(data, train, clients=2, rounds=2)
    assert sorted(seen) == [("client1", 1), ("client1", 2), ("client2", 0), ("client2", 0)]
    assert data.epoch == 0


class Scaling(DataLoader):
    def __iter__(self):
        return ((x / 10, y) for x, y in super().__iter__())


def test_the_iterator_of_a_loader_subclass_gets_a_warning(caplog):
    dataset_of(Scaling(Rows(), 4))
    assert "Scaling.__iter__ is not used" in caplog.text


@pytest.mark.parametrize("copies", [1, 4])
@pytest.mark.parametrize(
    "repeat", [lambda data, at: DataLoader(data, 4, sampler=SubsetRandomSampler(at)), lambda data, at: Subset(data, at)]
)
def test_held_out_samples_that_are_trained_on_get_a_warning(repeat, copies, caplog):
    hold_out(repeat(Rows(), [*range(12)] * copies))
    assert ("repeats samples" in caplog.text) == (copies > 1)


@pytest.mark.parametrize("module", [fedavg, fedsgd])
def test_the_built_in_loop_warns_of_a_worker_init_fn(module, caplog):
    run([DataLoader(Rows(), 4, num_workers=1, worker_init_fn=print)], module=module)
    assert "worker_init_fn" in caplog.text


def test_a_worker_init_fn_that_only_seeds_gets_no_warning(caplog):
    def seed_worker(worker):
        torch.manual_seed(worker)

    run([DataLoader(Rows(), 4, num_workers=1, worker_init_fn=seed_worker)])
    assert "worker_init_fn" not in caplog.text


@pytest.mark.parametrize("added", [0, 4])
def test_a_dataset_that_grows_gets_a_warning(added, caplog):
    run([Rows()], lambda net, loader, context: loader.dataset.rows.extend(Rows().rows[:added]), rounds=2)
    assert ("from 12 to 16" in caplog.text) == bool(added)


@pytest.mark.parametrize("batches", [[[0, 1], [2, 3]], [[0, 1], [2]]])
def test_a_list_of_batches_is_refused(batches):
    with pytest.raises(ConfigError, match="batch_sampler"):
        dataset_of(DataLoader(Rows(), batch_sampler=batches))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(Rows().rows)


def test_chained_streams_are_counted():
    assert len(dataset_of(ChainDataset([Stream(), Stream()]))) == 24


def test_a_sparse_matrix_is_named_as_such():
    from scipy.sparse import csr_matrix

    with pytest.raises(CallerError, match="toarray"):
        ArrayDataset(csr_matrix(np.eye(2)), [0, 1])
