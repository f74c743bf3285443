"""Data sets and loaders of torch: everything that takes data takes them, and keeps what they say."""

from __future__ import annotations

import gc
import random
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    Sampler,
    SequentialSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)
from torch.utils.data import Dataset as TorchData

from rolecall.core.errors import ConfigError
from rolecall.learn import ArrayDataset, TorchModel, batches, hold_out, label_histogram, mapped, sample, shard, test_set
from rolecall.learn.data.items import dataset_of

X, Y = torch.arange(40.0).reshape(20, 2), torch.arange(20) % 2
ITEMS: Any = TensorDataset(X, Y)


class Scaled(TorchData[Any]):
    """Keeps its samples as `x` and `y`, and gives them transformed."""

    def __init__(self, draw: Callable[[], float] = lambda: 0.0) -> None:
        self.x, self.y, self.draw = X + 1000, Y, draw

    def __len__(self) -> int:
        return len(self.y)

    def __getitem__(self, index: int) -> Any:
        return (self.x[index] - 1000) / 40 + self.draw(), self.y[index]


@pytest.mark.parametrize(
    "read", [shard, test_set, hold_out, mapped, dataset_of, lambda data: dataset_of(DataLoader(data))]
)
def test_a_data_set_that_keeps_x_and_y_is_read_by_its_items(read: Any) -> None:
    found = np.asarray(read(Scaled()).x)
    assert len(found) >= 16 and found.max() < 1


def linear() -> nn.Module:
    return nn.Linear(2, 2)


def test_all_that_takes_data_takes_those_of_torch() -> None:
    arrays, model = ArrayDataset(X, Y), TorchModel(linear)
    for data in (ITEMS, DataLoader(ITEMS, 32, shuffle=True)):
        assert len(hold_out(data)) == 16 and label_histogram(data).tolist() == [10, 10]
        assert [len(batch) for batch in batches(data, 15)] == [15, 5]
        assert model.fit(model.parameters(), data) == model.fit(model.parameters(), arrays)
        assert model.gradient(model.parameters(), data).values == model.gradient(model.parameters(), arrays).values
        found, wanted = (model.evaluate(model.parameters(), tested) for tested in (data, arrays))
    assert (found.accuracy, found.samples) == (wanted.accuracy, wanted.samples)
    assert found.loss == pytest.approx(wanted.loss)  # a loader is tested in batches of its own size


def test_samples_and_labels_keep_their_dtypes() -> None:
    few = sample(TensorDataset((X * 6).to(torch.uint8), Y), 5)
    assert (few.x.dtype, few.y.dtype, few.classes) == (np.uint8, np.int64, 2)


@pytest.mark.parametrize("data", [ArrayDataset(X, Y), ITEMS, Scaled()], ids=lambda data: type(data).__name__)
def test_a_partition_of_ones_own_finds_arrays(data: Any) -> None:
    def by_label(data: Any, clients: int, rng: Any) -> Any:
        assert data.y.max() == 1 and 1 in data.y and data.x.mean(axis=1).shape == (20,)
        return [np.flatnonzero(data.y == label) for label in range(clients)]

    assert np.asarray(shard(data, by_label, 1, 2).y).tolist() == [1] * 10


# ------------------------------------------------------------------------------------------------------------ samplers


@pytest.mark.parametrize(
    "options",
    [
        {"sampler": SubsetRandomSampler(range(12)), "batch_size": 5},
        {"sampler": range(12), "batch_size": 5},
        {"sampler": RandomSampler(range(12)), "batch_size": 5},
        {"batch_sampler": BatchSampler(SubsetRandomSampler(range(12)), 5, drop_last=False)},
    ],
    ids=["subset", "indices", "of fewer", "in batches"],
)
def test_a_sampler_chooses_the_samples(options: Any) -> None:
    data: Any = dataset_of(DataLoader(ITEMS, **options))
    assert sorted(data.x[:, 0].tolist()) == X[:12, 0].tolist()
    assert data.loading["batch_size"] == 5


class Own(Sampler[Any]):
    def __iter__(self) -> Any:
        return iter([[0, 1], [1, 2]])

    def __len__(self) -> int:
        return 2


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"sampler": WeightedRandomSampler([1.0] * 20, 20)}, "a WeightedRandomSampler, whose choice .* weight classes"),
        ({"sampler": RandomSampler(ITEMS, replacement=True)}, "with a RandomSampler"),
        ({"sampler": RandomSampler(ITEMS, num_samples=5)}, "with a RandomSampler"),
        ({"batch_sampler": Own()}, "with a Own, whose choice of samples would be lost. Choose samples by a Subset"),
        ({"batch_size": None}, "batch_size=None makes no batches. Give a batch_size"),
    ],
    ids=["weighted", "replacement", "few", "own", "none"],
)
def test_what_cannot_be_kept_of_a_loader_is_refused(options: Any, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        shard(DataLoader(ITEMS, **options))


def test_a_smaller_last_batch_is_left_out_where_the_loader_says_so() -> None:
    sizes: list[int] = []

    def note(module: Any, loader: Any, context: Any) -> None:
        sizes.extend(len(y) for _ in range(context.epochs) for _, y in loader)

    class Noting(nn.Linear):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            sizes.append(len(x))
            return super().forward(x)

    data = DataLoader(ITEMS, batch_sampler=BatchSampler(SequentialSampler(ITEMS), 6, drop_last=True))
    for model in (TorchModel(linear, train=note), TorchModel(lambda: Noting(2, 2), uses_rng=False)):
        for how in ({"epochs": 2}, {"steps": 6}):
            sizes.clear()
            model.fit(model.parameters(), data, batch_size=6, lr=0, **how)  # type: ignore[arg-type]
            assert sizes == [6] * 6
    few = shard(data, "iid", 0, 5)
    sizes.clear()
    model.fit(model.parameters(), few, batch_size=6)
    assert sizes == [4]  # of all that there is


# --------------------------------------------------------------------------------------------------------------- turns


def read_all(module: Any, loader: Any, context: Any) -> None:
    """Move to the mean of the samples."""
    for x, _ in loader:
        with torch.no_grad():
            module(x)
            module.bias += x.mean()


@pytest.mark.parametrize(
    "options", [{"uses_rng": False}, {"uses_rng": False, "train": read_all}, {}], ids=["told", "own", "found"]
)
def test_clients_train_side_by_side_while_their_items_draw_from_the_seed(options: Any) -> None:
    together, meets = threading.Barrier(2), threading.Event()

    class Meeting(nn.Linear):
        """Computes only while another client does."""

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            if meets.is_set():
                together.wait(10)
            return super().forward(x)

        def __deepcopy__(self, memo: Any) -> Any:
            made = Meeting(2, 2)
            made.load_state_dict(self.state_dict())
            return made

    model, data = TorchModel(lambda: Meeting(2, 2), **options), Scaled(random.random)

    def fit(seed: int) -> Any:
        return model.fit(model.parameters(), data, batch_size=5, seed=seed).params

    alone = [fit(seed) for seed in (1, 2)]
    meets.set()
    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(fit, (1, 2))] == alone
    assert alone[0] != alone[1]


# -------------------------------------------------------------------------------------------------------------- memory


def test_data_that_were_partitioned_do_not_stay_in_memory() -> None:
    def parts(data: Any, partition: Any) -> Any:
        assert len(shard(data, partition, 0, 2)) == 10
        return weakref.ref(data)

    for make in (lambda: ArrayDataset(X, Y), lambda: dataset_of(ITEMS)):
        data = make()
        left = [parts(data, "iid"), parts(data, lambda *_, held=data: (range(10), range(10, 20)))]
        del data
        gc.collect()
        assert [ref() for ref in left] == [None, None]
