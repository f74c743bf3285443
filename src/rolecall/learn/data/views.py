"""Views of data sets: mapped, sampled, partly held out, in batches. They take what `dataset_of` takes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast, overload

import numpy as np
import numpy.typing as npt

from rolecall.core.elements import copies_only
from rolecall.core.errors import CallerError, ConfigError, nearest
from rolecall.core.notices import warn_once
from rolecall.core.randomness import seed_for
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import reveal
from rolecall.learn.data.dataset import ArrayDataset, Dataset, Indices, batches_of_epoch, class_labels, to_numpy
from rolecall.learn.data.items import ItemDataset, dataset_of

if TYPE_CHECKING:
    from rolecall.learn.data.items import AnyDataset

__all__ = ("batches", "hold_out", "label_histogram", "mapped", "sample")

Order: TypeAlias = Literal["shuffled", "sequential", "replacement"]
_ORDERS = ("shuffled", "sequential", "replacement")


def mapped(
    data: AnyDataset, *, x: Callable[[Array], Array] | None = None, y: Callable[[Array], Array] | None = None
) -> ArrayDataset:
    """Return the dataset with a function applied to the array of its samples, of its labels, or both.

    Its `held_out` is mapped too. Raises `CallerError` if a function changes the number of samples.
    """
    data = dataset_of(data)
    old_x, old_y = data._read_pairs(0) if isinstance(data, ItemDataset) else (to_numpy(data.x), to_numpy(data.y))
    new_x, new_y = old_x if x is None else x(old_x), old_y if y is None else y(old_y)
    if len(new_x) != len(data) or len(new_y) != len(data):
        raise CallerError(
            f"mapped: {len(data)} samples became {len(new_x)}, and {len(new_y)} labels. Keep their number."
        )
    held_out: Dataset | None = getattr(data, "held_out", None)
    found = ArrayDataset(
        new_x,
        new_y,
        users=getattr(data, "users", None),
        name=getattr(data, "name", type(data).__name__),
        held_out=None if held_out is None else mapped(held_out, x=x, y=y),
    )
    if hasattr(data, "_split_key"):
        found._split_key = data._split_key
    if isinstance(data, ArrayDataset):
        found.legend = data.legend
        if data.legend:  # the functions may have reordered columns or renumbered classes
            changed = {kind: 0 for kind, function in (("feature", x), ("class", y)) if function is not None}
            found.legend = {**data.legend, "mapped": data.legend.get("mapped", {}) | changed}
    return found


def sample(data: AnyDataset, count: int, *, replace: bool = False, seed: int = 0) -> ArrayDataset:
    """Return `count` random samples, without replacement unless `replace` is set.

    `seed` also decides a dataset's random transforms. Raises `CallerError` if there are too few samples.
    """
    data = dataset_of(data)
    if count < 0 or (count > len(data) and not replace) or (count and not len(data)):
        hint = "" if replace else " Draw fewer, or with replace=True."
        raise CallerError(f"sample: {count} of {len(data)} samples.{hint}")
    if not count and len(data):
        return _at(data, np.arange(1), 0).subset([])  # only an item shows the shapes
    seed = python_number(seed) % 2**64
    return _at(data, np.random.default_rng(seed).choice(len(data), count, replace=replace), seed)


@overload
def hold_out(data: ArrayDataset, share: float = 0.2, seed: int = 0) -> ArrayDataset: ...
@overload
def hold_out(data: AnyDataset, share: float = 0.2, seed: int = 0) -> Dataset: ...
@copies_only(lambda: 0)  # no more than was copied to make the data
def hold_out(data: AnyDataset, share: float = 0.2, seed: int = 0) -> Dataset:
    """Return the dataset with a random fraction `share` of its samples moved to its `held_out`.

    At least one sample is held out, unless there is only one. A dataset that already has a `held_out` is returned
    unchanged. Raises `CallerError` if `share` is not between 0 and 1.
    """
    data = dataset_of(data)
    if getattr(data, "held_out", None) is not None:
        return data
    if not 0 < share < 1:
        raise CallerError(f"hold_out: the share is {share}. It must be between 0 and 1.")
    most = len(data) - 1
    count = max(min(1, most), min(most, round(share * len(data))))
    if isinstance(data, ItemDataset) and len(np.unique(data.resolve_indices()[1])) < len(data):
        problem = f"dataset {data.name!r} repeats samples, so clients may train on those that they are tested on"
        warn_once(f"{problem}. Split the data before you repeat any, and give each client a pair (train, test).")
    kept, held_out = split_randomly(data, count, python_number(seed))
    kept.held_out = held_out
    return cast(Dataset, kept)


def split_randomly(data: Dataset, count: int, seed: int = 0) -> tuple[Any, Any]:
    """Return a dataset without `count` random samples, and these samples."""
    key = getattr(data, "_split_key", 0)  # see `shard`
    order = np.random.default_rng((seed + key) % 2**64).permutation(len(data))
    kept = part_of(data, np.sort(order[count:]))
    if key:
        kept._split_key = key
    return kept, part_of(data, np.sort(order[:count]))


def batches(
    data: AnyDataset,
    size: int,
    *,
    order: Order = "shuffled",
    epochs: int | None = 1,
    drop_last: bool = False,
    seed: int = 0,
) -> Iterator[ArrayDataset]:
    """Yield batches of `size` samples for `epochs` epochs, or endlessly if that is None.

    `order` is `shuffled` (again in each epoch, as in `fit`), `sequential`, or `replacement` (each batch is drawn from
    all samples). `drop_last` drops an epoch's last batch if it is smaller. `seed` decides the order and a dataset's
    random transforms. Raises `CallerError` if `size` is below 1 or no batch would be yielded.
    """
    data = dataset_of(data)
    if order not in _ORDERS:
        hint = f"Choose one of {', '.join(_ORDERS)}.{nearest(order, _ORDERS)}"
        raise ConfigError("batches", f"there is no order {order!r}", hint=hint)
    if size < 1 or not len(data) or (drop_last and len(data) < size):
        raise CallerError(f"batches: {len(data)} samples give no batch of {size}.")
    return _batches(data, size, order, epochs, drop_last, getattr(seed, "full", python_number(seed)))  # see `ShortSeed`


def label_histogram(data: AnyDataset, classes: int | None = None) -> npt.NDArray[np.int64]:
    """Return the number of samples of each label, from 0 to `classes` - 1 (by default, to the highest label).

    Raises `CallerError` for labels that are not integers in that range.
    """
    data = dataset_of(data)
    given = to_numpy(data.y)
    y = class_labels(given)
    if y is None or y.dtype.kind not in "biu" or (y.size and y.min() < 0):
        found = f"{given.dtype} {list(given.shape)}"
        raise CallerError(f"label_histogram: labels must be non-negative integers, found {found}.")
    wanted = classes if classes is not None else int(getattr(data, "classes", 0))
    counts = np.bincount(y.astype(np.int64), minlength=wanted)
    if classes is not None and len(counts) > classes:
        label = reveal(len(counts) - 1, "that is not")
        raise CallerError(f"label_histogram: there is a label {label} among {classes} classes.")
    return counts


def _batches(
    data: Dataset, size: int, order: Order, epochs: int | None, drop_last: bool, seed: int
) -> Iterator[ArrayDataset]:
    for epoch in count() if epochs is None else range(epochs):
        for number, indices in enumerate(_epoch(len(data), size, order, seed, epoch)):
            if len(indices) == size or not drop_last:
                yield _at(data, indices, seed, epoch, number)


def _epoch(samples: int, size: int, order: Order, seed: int, epoch: int) -> list[Indices]:
    if order == "shuffled":
        return batches_of_epoch(samples, batch_size=size, seed=seed, epoch=epoch)
    cuts = range(size, samples, size)
    if order == "sequential":
        return np.split(np.arange(samples), cuts)
    drawn = np.random.default_rng([python_number(seed) % 2**64, epoch]).integers(0, samples, samples)
    return np.split(drawn, cuts)


def part_of(data: Dataset, indices: Indices) -> Any:
    """Return a data set of the samples at `indices`, in that order; one that can make it itself does."""
    if hasattr(data, "subset"):
        return data.subset(indices)
    x, y = to_numpy(data.x)[indices], to_numpy(data.y)[indices]
    return ArrayDataset(x, y, name=type(data).__name__)


def _at(data: Dataset, indices: Indices, seed: int, *key: int) -> ArrayDataset:
    """Return some samples as arrays; `seed` and `key` decide the random numbers of a dataset's transforms."""
    part = part_of(data, indices)
    if isinstance(part, ItemDataset):
        return ArrayDataset(*part._read_pairs(seed_for(seed, "items", *key)))
    return part if isinstance(part, ArrayDataset) else ArrayDataset(np.asarray(part.x), np.asarray(part.y))
