"""Data sets in memory, and their batches."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from itertools import count, islice
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import numpy as np
import numpy.typing as npt

from rolecall.core.errors import CallerError
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import Array

__all__ = ("ArrayDataset", "Dataset", "as_float")

Indices: TypeAlias = npt.NDArray[np.int64]
LABELS: Final = ("labels", "label", "label_ids")
"""Names that the column of the labels may have, where items have names for their parts."""


@runtime_checkable
class Dataset(Protocol):
    """A dataset in memory.

    `x[i]` is a sample, and `y[i]` its integer label or its target. An `x` of dtype uint8 holds images, which models
    scale to 0..1 as they read them; this takes a quarter of the memory of float32.
    """

    @property
    def x(self) -> Array:
        """The samples, along the first axis; images are (sample, channel, row, column)."""
        ...

    @property
    def y(self) -> Array:
        """The labels or targets."""
        ...

    def __len__(self) -> int: ...


class ArrayDataset:
    """A dataset of two arrays, which are not copied.

    `classes` is the number of classes; by default it is inferred from `y`, and 0 if `y` is not of integers. `users`
    gives the user of each sample, for partitioning by user. `held_out` is a separate test set; see
    `rolecall.learn.hold_out`. Raises `CallerError` if the lengths differ.
    """

    __slots__ = ("__weakref__", "_split_key", "classes", "held_out", "legend", "name", "users", "x", "y")
    _split_key: int
    """What `hold_out` adds to its seed; only `shard` sets it, and only for data that are ordered by class."""

    def __init__(
        self,
        x: npt.ArrayLike,
        y: npt.ArrayLike,
        classes: int | None = None,
        *,
        users: npt.ArrayLike | None = None,
        name: str = "data",
        held_out: Dataset | None = None,
    ) -> None:
        if hasattr(x, "toarray"):
            raise CallerError(f"dataset {name!r}: x is a sparse matrix. Give x.toarray(), or a Dataset of torch.")
        self.x, self.y, self.name, self.held_out = _read_only(x), _read_only(y), name, held_out
        self.legend: dict[str, dict[str, int]] = {}
        """For tables, the numbers of the names under "feature" and "class"; a resumed run must keep them.

        "mapped" lists those of the two that a function has changed since, and "unusual" is as in `DataLayout`.
        The key "regression" is present if the targets were declared not to be classes.
        """
        self.users = None if users is None else _read_only(users)
        if self.x.ndim == 0 or self.y.ndim == 0 or len(self.x) != len(self.y):
            shapes = f"x {list(self.x.shape)} and y {list(self.y.shape)}"
            raise CallerError(f"dataset {name!r}: {shapes} differ in length. Give one label for each sample.")
        if self.users is not None and self.users.shape != (len(self.y),):
            found = list(self.users.shape)
            raise CallerError(f"dataset {name!r}: users are {found} for {len(self.y)} samples. Give one for each.")
        self.classes = _classes(self.y) if classes is None else classes

    def __len__(self) -> int:
        return len(self.y)

    def subset(self, indices: npt.ArrayLike) -> ArrayDataset:
        """Return the samples at `indices`, in that order (a copy)."""
        at = to_numpy(indices)
        at = at if at.size else at.astype(np.int64)  # an empty list is an array of floats to numpy
        users = None if self.users is None else self.users[at]
        part = ArrayDataset(self.x[at], self.y[at], self.classes, users=users, name=self.name)
        part.legend = self.legend
        return part

    def fingerprint(self) -> str:
        """Return a hash of the size and of some samples, by which a migrated role verifies its data."""
        some = slice(None, None, max(1, len(self) // 16))
        hashed = hashlib.blake2b(repr(self.x.shape).encode(), digest_size=8)
        for array in self.x[some], self.y[some]:
            texts = [text for text in array.flat if isinstance(text, str)] if array.dtype.hasobject else None
            hashed.update(array.tobytes() if texts is None else ascii(texts).encode())
        return hashed.hexdigest()

    def __repr__(self) -> str:
        shape = "x".join(map(str, self.x.shape[1:])) or "1"
        return f"ArrayDataset({self.name}: {len(self):,} samples of {shape}, {self.classes} classes)"


def as_float(x: Array) -> Array:
    """Return samples as floating point numbers: uint8 as 0 to 1 in float32, other integers as they are."""
    if x.dtype == np.uint8:
        return np.divide(x, np.float32(255), dtype=np.float32)
    return x


def to_numpy(values: Any, dtype: npt.DTypeLike | None = None) -> Array:
    """Return `np.asarray(values, dtype)`, also for a tensor of torch on any device, or a list of such tensors."""
    if hasattr(values, "detach"):
        values = (values.float() if str(values.dtype) == "torch.bfloat16" else values).numpy(force=True)
    elif isinstance(values, list | tuple) and values and hasattr(values[0], "detach"):
        values = [to_numpy(value) for value in values]
    return np.asarray(values, dtype)


def as_numbers(values: npt.ArrayLike, what: str) -> Array:
    """Return samples or labels, which `what` names, as numbers; raise `CallerError` for text and times."""
    array = _unpacked(to_numpy(values))
    if array.dtype.kind in "biuf":
        return array
    found = {"U": "text", "S": "text", "O": "Python objects"}.get(array.dtype.kind, str(array.dtype))
    cure = "Number them before the data are split: `names, y = np.unique(y, return_inverse=True)`"
    if array.dtype.kind in "mM":
        cure = "Count them from a common start: `(y - start) / np.timedelta64(1, 'D')`"
    raise CallerError(f"{what} are {found}, and a torch module needs numbers. {cure}.")


def is_regression(data: object) -> bool:
    """Return whether a table was read with `regression=True`, and its targets have not been mapped to classes."""
    return isinstance(data, ArrayDataset) and "regression" in data.legend and data.y.dtype.kind == "f"


def class_labels(y: npt.ArrayLike) -> Array | None:
    """Return the label of each sample as a vector of integers or text; None where `y` are other targets.

    Labels may be whole numbers (as floats too), text, a column (n, 1) of either, or one-hot rows.
    """
    array = _unpacked(to_numpy(y))
    if array.dtype.kind == "O" and all(isinstance(label, str) for label in array.flat):
        array = array.astype(str)
    if array.ndim == 2 and array.shape[1] > 1 and array.dtype.kind in "biuf":
        one_hot = ((array == 0) | (array == 1)).all() and (array.sum(axis=1) == 1).all()
        array = array.argmax(axis=1) if one_hot else array
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    if array.dtype.kind == "f" and np.isfinite(array).all() and (array == array.round()).all():
        array = array.astype(np.int64)
    return array if array.ndim == 1 and array.dtype.kind in "biuUS" else None


def _unpacked(array: Array) -> Array:
    """Return the numbers that an array of objects holds, as tables of mixed columns have them; others as they are."""
    if array.dtype.kind != "O":
        return array
    try:
        numbers = np.array(array.tolist())
    except ValueError:  # of unequal lengths
        return array
    return numbers if numbers.dtype.kind in "biuf" else array


def _read_only(values: npt.ArrayLike) -> npt.NDArray[Any]:
    view = _unpacked(to_numpy(values)).view()
    view.flags.writeable = False
    return view


def _classes(y: Array) -> int:
    return int(y.max()) + 1 if y.dtype.kind in "biu" and y.size else 0


# ------------------------------------------------------------------------------------------------------------- batches

_SEQUENCES = 256  # of nodes that share a model


def batches_of_epoch(
    samples: int,
    *,
    batch_size: int,
    seed: int,
    epoch: int,
    join_lone: bool = False,
    drop_last: bool = False,
    window: int | None = None,
    parts: int = 1,
) -> list[Indices]:
    """Return the batches of one epoch: all indices below `samples`, shuffled, the last batch perhaps smaller.

    `join_lone` adds a last batch of one sample to the one before, for models that need two (batch normalisation).
    `drop_last` leaves a smaller one out, unless it is the only one; of batches in `parts`, only a smaller part.
    `window` says how many in a row are shuffled among themselves, where not all are.
    """
    high, low = divmod(python_number(seed) % 2**64, 2**32)
    words = [low, high, epoch] if high else [low, epoch]  # as numpy splits [seed, epoch], which takes it longer
    rng = np.random.Generator(np.random.PCG64(np.array(words, np.uint32) if epoch < 2**32 else words))
    if window == 1:
        order = np.arange(samples)
    elif window is None or samples <= window:
        order = rng.permutation(samples)
    else:
        order = np.concatenate(
            [rng.permutation(np.arange(at, min(at + window, samples))) for at in range(0, samples, window)]
        )
    if drop_last:
        order = order[: count_kept(samples, batch_size // parts)]
    last = max(0, _count(len(order), batch_size, join_lone) - 1) * batch_size
    return [*(order[at : at + batch_size] for at in range(0, last, batch_size)), order[last:]]


def count_kept(samples: int, batch_size: int) -> int:
    """Return how many samples are left without a smaller last batch, unless that is the only one."""
    return samples - samples % batch_size if samples > batch_size else samples


def count_epoch(data: Dataset, batch_size: int) -> int:
    """Return how many samples an epoch reads; the data's `DataLoader` may have `drop_last`."""
    return count_kept(len(data), batch_size) if getattr(data, "loading", {}).get("drop_last") else len(data)


def _count(samples: int, batch_size: int, join_lone: bool) -> int:
    full, rest = divmod(samples, batch_size)
    return full if full and join_lone and rest == 1 else full + (rest > 0)


def epochs_of_batches(
    samples: int, *, epochs: int, steps: int | None, batch_size: int, seed: int, **order: Any
) -> Iterator[tuple[int, Indices]]:
    """Yield (epoch, batch) for `epochs` epochs, or for exactly `steps` batches where that is given.

    `order` goes to `batches_of_epoch`.
    """
    _require("batch_size", batch_size)
    _require("epochs" if steps is None else "steps", epochs if steps is None else steps)
    stream = (
        (epoch, batch)
        for epoch in (range(epochs) if steps is None else count())
        for batch in batches_of_epoch(samples, batch_size=batch_size, seed=seed, epoch=epoch, **order)
    )
    return islice(stream, steps)


class BatchOrder:
    """Finds single batches of endless sequences of epochs; an epoch is shuffled once, not for each of its batches."""

    def __init__(self) -> None:
        self._current = dict[tuple[int | None, ...], tuple[int, list[Indices]]]()  # the epoch that each sequence is at

    def nth(
        self,
        samples: int,
        *,
        step: int,
        batch_size: int,
        seed: int,
        join_lone: bool = False,
        drop_last: bool = False,
        window: int | None = None,
        parts: int = 1,
    ) -> Indices:
        """Return the batch that comes `step`-th (from 0)."""
        _require("batch_size", batch_size)
        _require("step", step, least=0)
        kept = count_kept(samples, batch_size // parts) if drop_last else samples
        epoch, at = divmod(step, _count(kept, batch_size, join_lone))
        key = (samples, batch_size, seed, join_lone, drop_last, window, parts)
        known, batches = self._current.get(key, (-1, []))
        if known != epoch:
            batches = batches_of_epoch(
                samples,
                batch_size=batch_size,
                seed=seed,
                epoch=epoch,
                join_lone=join_lone,
                drop_last=drop_last,
                window=window,
                parts=parts,
            )
            if len(self._current) >= _SEQUENCES:
                self._current.clear()
            self._current[key] = epoch, batches
        return batches[at]


def _require(name: str, value: int, least: int = 1) -> None:
    if value < least:
        raise CallerError(f"{name} is {value}. It must be at least {least}.")
