"""The data sets that have names, whole or a client's shard of them; each file is read once in a process."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeAlias, cast, overload
from weakref import ref

import numpy as np

from rolecall.core.caching import cache_for_run, clear_run_caches
from rolecall.core.elements import copies_only
from rolecall.core.errors import ConfigError, DataError, nearest
from rolecall.core.randomness import seed_for
from rolecall.learn.data.dataset import ArrayDataset, Dataset, Indices, class_labels, is_regression
from rolecall.learn.data.items import AnyDataset, ItemDataset, dataset_of, find_scalar_labels
from rolecall.learn.data.partitioning import Partition, feature_noise, own_partition, unsorted_parts
from rolecall.learn.data.sources import (
    ENVIRONMENT,
    cifar10,
    digits,
    fashion_mnist,
    mnist,
    where_cifar10,
    where_digits,
    where_fashion_mnist,
    where_mnist,
)
from rolecall.learn.data.views import part_of

__all__ = ("DatasetInfo", "datasets", "load", "register", "shard", "test_set")

Split: TypeAlias = Literal["train", "test"]
DataDir: TypeAlias = str | os.PathLike[str] | None


@dataclass(frozen=True)
class DatasetInfo:
    """The description of a named dataset.

    `shape` is that of one sample, and `train` and `test` are sample counts. `read(part, data_dir)` reads a split.
    `where(data_dir)` returns the location of its files, or None or a `DataError` if they are missing. `get` says how to
    obtain them.
    """

    name: str
    what: str
    shape: tuple[int, ...]
    classes: int
    train: int
    test: int
    get: str
    read: Callable[[str, DataDir], ArrayDataset]
    where: Callable[[DataDir], Path | None]

    def found(self, data_dir: DataDir = None) -> Path | None:
        """Return the directory that holds the dataset's files, or None where there is none."""
        try:
            return self.where(data_dir)
        except DataError:
            return None


_known: dict[str, DatasetInfo] = {}
_read: dict[tuple[str, str, str], ArrayDataset] = {}
_locks: dict[tuple[str, str, str], threading.Lock] = {}


def register(info: DatasetInfo) -> None:
    """Make a dataset known by its name to `load`, `shard` and the application file."""
    _known[info.name] = info
    forget()


def datasets() -> list[DatasetInfo]:
    """Return the descriptions of all named datasets, sorted by name."""
    return [_known[name] for name in sorted(_known)]


def about(name: str) -> DatasetInfo:
    """Return what is known of the data set `name`; raises `ConfigError` where there is none."""
    if name not in _known:
        hint = f"Choose one of {', '.join(sorted(_known))}.{nearest(name, _known)}"
        raise ConfigError(f"dataset {name!r}", "there is no dataset of this name", hint=hint)
    return _known[name]


def load(name: str, part: Split = "train", data_dir: DataDir = None) -> ArrayDataset:
    """Return the training or test split of a named dataset. Its arrays are cached and read-only.

    Files are searched in `data_dir` if it is given, and otherwise in $ROLECALL_DATA and where Debian's packages put
    them. Raises `ConfigError` for an unknown name or split, `DataError` for missing or damaged files, and
    `MissingDependency` for a missing package.
    """
    info = about(name)
    if part not in ("train", "test"):
        raise ConfigError(f"dataset {name!r}", f"it has no part {part!r}", hint="Parts are 'train' and 'test'")
    place = os.environ.get(ENVIRONMENT, "") if data_dir is None else os.path.abspath(data_dir)
    key = (name, part, place)
    with _locks.setdefault(key, threading.Lock()):
        if key not in _read:
            _read[key] = info.read(part, data_dir)
        return _read[key]


def forget() -> None:
    """Let go of all data sets read so far: the next `load` reads the files again."""
    _read.clear()
    clear_run_caches()


def _count_shard_bytes(dataset: Any = None, partition: Any = "iid", of: Any = 1, **_: Any) -> int | None:
    """Return the mean size of the arrays that `shard` copies; None if it may read a file or call the user's code."""
    if not isinstance(partition, str) or not isinstance(of, int) or of < 1:
        return None
    if isinstance(dataset, str) and any(key[:2] == (dataset, "train") for key in list(_read)):
        return _known[dataset].train * math.prod(_known[dataset].shape) // of
    return dataset.x.nbytes // of if type(dataset) is ArrayDataset else None


@overload
def shard(
    dataset: str | ArrayDataset, partition: Partition = ..., index: int = ..., of: int = ..., seed: int = ...,
    *, data_dir: DataDir = ...,
) -> ArrayDataset: ...  # fmt: skip
@overload
def shard(
    dataset: AnyDataset, partition: Partition = ..., index: int = ..., of: int = ..., seed: int = ...,
    *, data_dir: DataDir = ...,
) -> Dataset: ...  # fmt: skip
@copies_only(_count_shard_bytes)
def shard(
    dataset: str | AnyDataset,
    partition: Partition = "iid",
    index: int = 0,
    of: int = 1,
    seed: int = 0,
    *,
    data_dir: DataDir = None,
) -> Dataset:
    """Return the partition of the training data for client `index`, out of `of` clients.

    `dataset` is a name or a dataset. `partition` is a scheme of `rolecall.learn.partition`, or a function (see
    `Partition`). All clients must use the same `seed`, so that their partitions are disjoint; in an element, the
    runtime provides it. Raises what `load` and `partition` raise, and `ConfigError` if `index` is not below `of`.

    The last partitions of the same objects are reused within a run, and outside of one until a run begins or ends.
    """
    if not 0 <= index < of:
        raise ConfigError("shard", f"index is {index}, of is {of}", hint="The index runs from 0 to of - 1")
    whole = load(dataset, "train", data_dir) if isinstance(dataset, str) else as_plain_dataset(dataset)
    indices = partition_indices(whole, partition, of, seed)[index]
    found: Dataset = part_of(whole, indices if callable(partition) else np.sort(indices))
    found = feature_noise(found, partition, index, of, seed)
    if of > 1 and _is_ordered_by_class(ref(whole)):  # else all would hold out the same positions, and so classes
        cast(Any, found)._split_key = seed_for(seed, "held out", index)
    return found


@cache_for_run
def _is_ordered_by_class(data: ref[Any]) -> bool:
    """Return whether the stored label changes from sample to sample far less often than it would after a shuffle."""
    whole: Any = data()
    stored = whole.y if isinstance(whole, ArrayDataset) else find_scalar_labels(whole)
    if stored is None or stored.size != len(whole) or (labels := class_labels(stored)) is None:
        return False
    shares = np.unique(labels, return_counts=True)[1] / len(labels)
    return bool(np.mean(labels[1:] != labels[:-1]) < (1 - shares @ shares) / 4)


@overload
def test_set(dataset: str | ArrayDataset, *, data_dir: DataDir = ...) -> ArrayDataset: ...
@overload
def test_set(dataset: AnyDataset, *, data_dir: DataDir = ...) -> Dataset: ...
def test_set(dataset: str | AnyDataset, *, data_dir: DataDir = None) -> Dataset:
    """Return the test split of a named dataset; any other dataset is converted to a `Dataset`."""
    return load(dataset, "test", data_dir) if isinstance(dataset, str) else as_plain_dataset(dataset)


test_set.__test__ = False  # type: ignore[attr-defined]  # pytest would run it where a test imports it


def partition_indices(whole: ArrayDataset | ItemDataset, scheme: Partition, parts: int, seed: int) -> Sequence[Indices]:
    """Return the indices of each part; the last partitions are cached."""
    return _partitioned(ref(whole), ref(scheme) if type(scheme).__weakrefoffset__ else scheme, parts, seed)


@cache_for_run  # ten clients of a node ask for one partition after the other
def _partitioned(data: ref[Any], given: Any, parts: int, seed: int) -> Sequence[Indices]:
    """Return the partition of a data set, which is not kept in memory for that, nor what a function refers to."""
    whole: Any = data()
    scheme: Any = given() if isinstance(given, ref) else given
    if callable(scheme):
        return own_partition(scheme, whole, parts, seed)
    if isinstance(whole, ArrayDataset):
        return unsorted_parts(scheme, whole.y, parts, seed, partial(find_column, whole), is_regression(whole))
    return unsorted_parts(scheme, whole.partition_labels, parts, seed, whole.named)


def find_column(data: ArrayDataset, name: str) -> Any:
    """Return the users, or a feature of a table; None if there is none, or if `mapped` may have moved it."""
    if name == "users":
        return data.users
    at = data.legend.get("feature", {}).get(name)
    return None if at is None or "feature" in data.legend.get("mapped", {}) else data.x[:, at]


def as_plain_dataset(dataset: object) -> ArrayDataset | ItemDataset:
    """Return any dataset as one of the two kinds that can be partitioned."""
    found = dataset_of(dataset)
    if isinstance(found, ArrayDataset | ItemDataset):
        return found
    users = getattr(found, "users", None)
    return ArrayDataset(found.x, found.y, users=users, name=type(found).__name__)


for _info in (
    DatasetInfo(
        name="digits",
        what="handwritten digits",
        shape=(1, 8, 8),
        classes=10,
        train=1442,
        test=355,
        get="pip install 'rolecall[data]'",
        read=digits,
        where=where_digits,
    ),
    DatasetInfo(
        name="fashion-mnist",
        what="pictures of clothes",
        shape=(1, 28, 28),
        classes=10,
        train=60_000,
        test=10_000,
        get="apt install dataset-fashion-mnist, or --data-dir",
        read=fashion_mnist,
        where=where_fashion_mnist,
    ),
    DatasetInfo(
        name="mnist",
        what="handwritten digits",
        shape=(1, 28, 28),
        classes=10,
        train=60_000,
        test=10_000,
        get="download its IDX files, and --data-dir",
        read=mnist,
        where=where_mnist,
    ),
    DatasetInfo(
        name="cifar-10",
        what="colour photographs",
        shape=(3, 32, 32),
        classes=10,
        train=50_000,
        test=10_000,
        get="unpack cifar-10-binary.tar.gz, and --data-dir",
        read=cifar10,
        where=where_cifar10,
    ),
):
    _known[_info.name] = _info
