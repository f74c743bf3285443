"""User functions get torch's own loaders over the user's own data, in the order and batch size that were asked for."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset, default_collate

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import ArrayDataset, TorchModel, shard, train

X, Y = torch.arange(21.0)[:, None], torch.arange(21) % 2


class Own(Dataset):
    classes = ("even", "odd")

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], Y[index]


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


KINDS = {
    "arrays": lambda: ArrayDataset(X, Y),
    "tensors": lambda: TensorDataset(X, Y),
    "own": Own,
    "subset": lambda: Subset(Own(), range(21)),
    "list": lambda: DataLoader(list(zip(X, Y, strict=True)), shuffle=True),
    "stream": Stream,
}


def given(data, module=None, **settings):
    """Return the loader and the context that a function `train=` gets."""
    found = []
    model = TorchModel(module or nn.Linear(1, 2), train=lambda net, *rest: found.extend(rest))
    train(model, model.parameters(), data, lr=0.0, **settings)
    return found


def samples(loader):
    return [x[:, 0].int().tolist() for x, _ in loader]


def flat(loader):
    return [sample for batch in samples(loader) for sample in batch]


@pytest.mark.parametrize("is_partition", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_a_loader_can_be_rebuilt_from_its_parts(kind, is_partition):
    data = shard(KINDS[kind](), "iid", 0, 3) if is_partition else KINDS[kind]()
    loader, _ = given(data, batch_size=4)
    assert isinstance(loader, DataLoader) and (loader.batch_size, len(loader.sampler)) == (4, 7 if is_partition else 21)
    wanted = sorted(flat(loader))
    assert len(set(wanted)) == len(loader.dataset) == len(loader.sampler)
    for rebuilt in (
        DataLoader(loader.dataset, 3),
        DataLoader(loader.dataset, batch_sampler=loader.batch_sampler, collate_fn=loader.collate_fn),
        DataLoader(Subset(loader.dataset, range(len(wanted))), 5, shuffle=True),
        [default_collate([*loader.dataset])],
    ):
        assert sorted(flat(rebuilt)) == wanted


def test_the_data_set_is_the_users_own_or_of_the_nearest_type():
    own = Own()
    assert type(given(own)[0].dataset) is Own and not hasattr(own, "targets")
    part = given(shard(own, "iid", 0, 3))[0].dataset
    assert isinstance(part, Subset) and part.dataset is own and part.classes == own.classes
    assert list(part.targets) == [index % 2 for index in part.indices]
    own.targets = Y
    assert given(own)[0].dataset is own
    for kind in ("tensors", "arrays"):
        part = given(shard(KINDS[kind](), "iid", 0, 3))[0].dataset
        x, y = part.tensors
        assert isinstance(part, TensorDataset) and len(x) == 7 and list(part.targets) == y.tolist()
        assert part[2:4][0].equal(x[2:4]) and part[-1][1] == y[-1]


def test_a_partition_of_a_hugging_face_table_is_such_a_table():
    import datasets

    table = datasets.Dataset.from_dict({"x": X.tolist(), "label": Y.tolist()})
    loader, _ = given(shard(table, "iid", 0, 3))
    assert type(loader.dataset) is datasets.Dataset and len(loader.dataset) == 7
    assert sorted(next(iter(loader))["x"].tolist()) == sorted(loader.dataset["x"])


@pytest.mark.parametrize("kind", ["arrays", "tensors", "own"])
def test_the_data_set_of_some_steps_has_their_samples_only(kind):
    loader, _ = given(KINDS[kind](), batch_size=8, steps=range(2, 4))
    assert [len(batch) for batch in samples(loader)] == [5, 8] and len(loader) == 2
    assert [int(x) for x, _ in loader.dataset] == flat(loader)


def test_a_lone_last_sample_joins_the_batch_before_for_batch_norm():
    loader, _ = given(Own(), nn.BatchNorm1d(1), batch_size=10)
    assert [len(batch) for batch in samples(loader)] == [10, 11] and (len(loader), loader.batch_size) == (2, 10)


@pytest.mark.parametrize("dataset", [Own, Stream])
def test_an_ordered_loader_keeps_its_order_in_every_epoch_and_in_steps(dataset):
    data = DataLoader(dataset(), 8)
    loader, _ = given(data)
    assert samples(loader) == samples(loader) == samples(data)
    assert samples(given(data, steps=range(1, 4))[0]) == [*samples(data)[1:], samples(data)[0]]
    part = flat(given(shard(data, "iid", 1, 2))[0])
    assert part == sorted(part)


def test_a_shuffled_loader_has_another_order_in_each_epoch():
    loader, _ = given(DataLoader(Own(), 8, shuffle=True))
    assert samples(loader) != samples(loader)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("architecture", "nodes"), [(fedavg, 1), (dpsgd, 3)])
@pytest.mark.parametrize(("options", "size"), [({}, 7), ({"batch_size": 3}, 3), ({"batch_size": 32}, 21)])
def test_a_batch_size_that_is_given_wins_over_the_loaders(architecture, nodes, options, size):
    sizes = set()

    class Noting(nn.Linear):
        def forward(self, x):
            if torch.is_grad_enabled():
                sizes.add(len(x))
            return super().forward(x)

    def loop(net, loader, context):
        optimizer = torch.optim.SGD(net.parameters(), context.lr)
        for x, _ in loader:
            net(x).sum().backward()
            optimizer.step()

    for model in (TorchModel(Noting(1, 2)), TorchModel(Noting(1, 2), train=loop)):
        sizes.clear()
        rc.run_sync(architecture.app(model, [DataLoader(Own(), 7)] * nodes, test=Own(), rounds=1, **options))
        assert sizes == {size}


def test_batch_norm_trains_on_a_loader_that_was_given_no_batch_size(caplog):
    model = TorchModel(type("Normed", (nn.Sequential,), {})(nn.Linear(1, 2), nn.BatchNorm1d(2)))
    found, wanted = (model.fit(model.parameters(), DataLoader(Own(), size)) for size in (1, 32))
    assert found == wanted and "Normed trains on batches of 32" in caplog.text


def test_the_seed_of_the_context_seeds_numpy_and_differs_between_steps():
    seeds = [given(Own(), seed=2**63 - 1, steps=range(step, step + 1))[1].seed for step in range(3)]
    assert len({np.random.RandomState(seed).rand() for seed in seeds}) == 3


SIZES = []


class Embedded(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen, self.head = nn.Embedding(21, 4).requires_grad_(False), nn.Linear(4, 2)

    def forward(self, tokens):
        SIZES.append(len(tokens))
        return self.head(nn.functional.dropout(self.frozen(tokens), 0.1, self.training))


@pytest.mark.parametrize("size", [1, 2])
def test_trial_passes_take_at_most_two_samples(size):
    SIZES.clear()
    loader = DataLoader(list(zip(torch.arange(4), Y, strict=False)), size)
    rc.run_sync(fedavg.app(Embedded(), [loader, loader], test=loader, rounds=1), engine="sim")
    assert max(SIZES) == 2
