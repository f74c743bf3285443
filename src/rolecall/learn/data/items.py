"""Data sets that are read item by item, as those of torch and of Hugging Face are."""

from __future__ import annotations

import copy
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias, TypeVar, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np
import numpy.typing as npt
from numpy.lib.mixins import NDArrayOperatorsMixin

from rolecall.core.caching import per_run
from rolecall.core.error_summary import guard_reader
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.protocols import conforms
from rolecall.core.randomness import PrivateRandom, is_packaged
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.dataset import LABELS, ArrayDataset, Dataset, Indices, class_labels, to_numpy
from rolecall.learn.data.hugging import is_hugging
from rolecall.learn.data.streams import WINDOW, SampleStream

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from torch.utils.data import Dataset as TorchData

    AnyDataset: TypeAlias = "Dataset | TorchData[Any] | DataLoader[Any] | Table"
else:  # elements are made by functions whose annotations are read
    AnyDataset = Any
"""The kinds of data that `dataset_of` takes."""

__all__ = ("ItemDataset",)


class Table(Protocol):
    """A data set with rows and named columns, such as a `datasets.Dataset` of Hugging Face."""

    @property
    def column_names(self) -> list[str]: ...
    def __len__(self) -> int: ...


T = TypeVar("T")

_Part: TypeAlias = Literal["samples", "labels", "partition"]
_AT_ONCE = 256
_COMPARED_ITEMS: Final = 1_000
_get_plain: Final = per_run(WeakValueDictionary[int, Any])
"""The user's datasets, by `id`, that were found to hold nothing but their `x` and `y`."""
_get_labels: Final = per_run(WeakKeyDictionary["ItemDataset", Array])
BY_SAMPLE: Final = ("targets", "target", "labels", "data", "samples", "imgs", "x", "y", "X", "Y")
"""Usual names of the attributes of a data set that have a value for each sample."""
OWN_LOOPS: Final = "give TorchModel train= and evaluate=, functions of (module, loader, context)"
_LOADING: Final = (
    "num_workers", "persistent_workers", "pin_memory", "prefetch_factor", "timeout", "worker_init_fn",
)  # fmt: skip


class ItemDataset:
    """Wraps a torch or Hugging Face dataset, whose items are batched by `collate`.

    An item is `(sample, label)`, `(a, b, label)`, `((a, b), label)`, or a dict with the label under one of `LABELS`.
    Items are read during training, so random transforms are applied again each time, seeded by the run. Those of a
    `SampleStream` are read in order and shuffled within windows. `loading` holds the options of the original
    `DataLoader`, such as `num_workers`, for your own training function.
    """

    shared_classes: tuple[dict[str, int], bool] | None = None
    """Class numbers that all clients of the run must agree on, for data that each client has read itself."""

    def __init__(
        self,
        items: Any,
        *,
        collate: Callable[[list[Any]], Any] | None = None,
        indices: npt.ArrayLike | None = None,
        held_out: Dataset | None = None,
        loading: Mapping[str, Any] | None = None,
    ) -> None:
        self._items, self._collate, self.loading = items, collate, dict(loading or {})
        self._length = len(items) if isinstance(items, Sized) else None
        self._indices: Indices = np.arange(len(items)) if indices is None else to_numpy(indices, np.int64)
        source = items.source if isinstance(items, SampleStream) else items
        self.name, self.held_out = type(source).__name__, held_out

    def __len__(self) -> int:
        return len(self._indices)

    @property
    def items(self) -> Any:
        """The user's own dataset, or the `SampleStream` around an iterable one."""
        return self._items

    @property
    def indices(self) -> Indices:
        """The position of each sample in `items`."""
        return self._indices

    @property
    def collate(self) -> Callable[[list[Any]], Any] | None:
        """The user's `collate_fn`, if there is one."""
        return self._collate

    @property
    def window(self) -> int | None:
        """The size of the windows within which samples are shuffled, or None to shuffle all."""
        return WINDOW if isinstance(self._items, SampleStream) else None

    @property
    def is_whole(self) -> bool:
        """Whether the indices are those of all samples that `items` had at first, in their order."""
        return np.array_equal(self._indices, np.arange(len(self._items) if self._length is None else self._length))

    def warn_of_other_length(self, view: Any = None) -> None:
        """Warn if the user's dataset, or a shallow copy, has grown or shrunk, which the indices do not follow."""
        if self._length is not None and (length := len(self._items if view is None else view)) != self._length:
            problem = f"its length has changed from {self._length} to {length}, but indices and weights stay the same"
            warn_once(f"dataset {self.name!r}: {problem}. Make your own DataLoader in train=.", f"length {self.name}")

    def resolve_indices(self) -> tuple[Any, Indices]:
        """Return the dataset within any `Subset`s of torch, and the position of each sample in it."""
        items, indices = self._items, self._indices
        while is_of_torch(items, "Subset") and type(items).__module__.startswith("torch."):
            items, indices = items.dataset, to_numpy(items.indices, np.int64)[indices]
        return items, indices

    def reader(self) -> Callable[[Indices], tuple[Any, Any]]:
        """Return a function that reads the samples and labels at given indices.

        Samples are a tensor, a tuple of tensors, or a dict of columns, in which non-numeric ones are lists. Labels are
        None if a dict has none. The function raises `CallerError` for other items.
        """
        fetch = self.fetcher()
        return lambda at: self._parted(self.batch(fetch(at)))

    def fetcher(self) -> Callable[[Indices], list[Any]]:
        """Return a function that reads the raw items at given indices."""
        fetch = self._items.opened() if isinstance(self._items, SampleStream) else partial(_fetched, self._items)
        return guard_reader(lambda at: fetch(self._indices[at].tolist()))

    def batch(self, rows: list[Any]) -> Any:
        """Collate items into a batch; without a collate function, dict items become a dict of columns."""
        if self._collate:
            return guard_reader(self._collate)(rows)
        try:
            return _collated(rows)
        except RuntimeError as error:
            if "equal size" not in str(error):
                raise
            problem = f"dataset {self.name!r}: items of different sizes cannot make a batch"
            cure = "Give a DataLoader with a collate_fn that pads them, or with batch_size=1, also as test="
            raise CallerError(f"{problem}. {cure}.") from error

    def _parted(self, found: Any) -> tuple[Any, Any]:
        """Return a batch as samples and labels."""
        if isinstance(found, Mapping):
            return _split(dict(found))
        if isinstance(found, Sequence) and len(found) > 1 and all(map(_is_numbers, found)):
            *parts, labels = found
            samples = tuple(parts) if len(parts) > 1 else parts[0]
            return tuple(samples) if isinstance(samples, list) else samples, labels
        problem = f"dataset {self.name!r}: its batches are {type(found).__name__}, not samples and labels"
        cure = "Make items[i] a pair, or a dict with a column 'labels', or give a collate function that makes one"
        cure += f". For other objects, such as graphs, {OWN_LOOPS}"
        if isinstance(found, Sequence) and any(
            isinstance(part, list | tuple) and str in map(type, part) for part in found
        ):
            cure = "Convert string labels to integers: names, y = np.unique(labels, return_inverse=True)"
        elif isinstance(found, Sequence) and len(found) > 1:
            other = next(part for part in found if not _is_numbers(part))
            problem = f"{problem}: a {type(other).__name__} in them is not made of tensors"
            cure = f"Convert it in a collate function, or {OWN_LOOPS}"
        raise CallerError(f"{problem}. {cure}.")

    def subset(self, indices: npt.ArrayLike) -> ItemDataset:
        """Return the samples at `indices`, in that order."""
        items, chosen = self._items, self._indices[to_numpy(indices, np.int64)]
        if isinstance(items, SampleStream):
            numbers, chosen = np.unique(chosen, return_inverse=True)
            items = items.only(numbers)
        part = ItemDataset(items, collate=self._collate, indices=chosen, loading=self.loading)
        part.shared_classes = self.shared_classes
        return part

    @property
    def x(self) -> Array:
        """All samples, which are read again on each access."""
        return cast(Array, _Column(self, "samples"))

    @property
    def y(self) -> Array:
        """The label of each item. Items are read once in a run, unless their class returns its stored labels."""
        return cast(Array, _Column(self, "labels"))

    def find_stored_labels(self) -> Array | None:
        """Return the labels that are available without reading items; None also if there is a `target_transform`."""
        if any(getattr(part, "target_transform", None) is not None for part in _list_parts(self._items)):
            return None
        labels = _labels(self._items)
        return None if labels is None else labels[self._indices]

    @property
    def partition_labels(self) -> Array:
        """The labels that a partition goes by: the stored ones where possible, since it covers all clients' items."""
        return cast(Array, _Column(self, "partition"))

    def named(self, name: str) -> Array | None:
        """Return a value for each sample: a column of Hugging Face, an attribute, or a key of dict items."""
        items = self._items
        if is_hugging(items, "Dataset"):
            found: object = _table_column(items, name) if name in items.column_names else None
        else:
            found = getattr(items, name, None)
        if isinstance(found, Sized) and not isinstance(found, str) and len(found) == len(items):
            return to_numpy(found)[self._indices]
        if is_of_torch(items, "Subset"):
            return ItemDataset(items.dataset, indices=to_numpy(items.indices)[self._indices]).named(name)
        values = []
        with PrivateRandom(0).drawing(once=True):  # transforms use random numbers
            fetch = self.fetcher()
            for at in np.split(np.arange(len(self)), range(_AT_ONCE, len(self), _AT_ONCE)):
                rows = fetch(at)
                if not all(isinstance(row, Mapping) and name in row for row in rows):
                    return None
                values += [row[name] for row in rows]
        return to_numpy(values)

    def fingerprint(self) -> str:
        """Return a hash of the indices, and of the labels if they are available without reading items."""
        labels = _labels(self._items) if "torch" in sys.modules else None
        return ArrayDataset(self._indices, self._indices if labels is None else labels[self._indices]).fingerprint()

    def attribute(self, name: str) -> Any:
        """Return an attribute of the wrapped dataset, such as `classes`; `targets` and the like are cut to this
        subset.

        Raises `AttributeError` for a missing attribute, and for methods, which would refer to the whole dataset.
        """
        items, indices = self._items, self._indices
        while is_of_torch(items, "Subset") and not hasattr(items, name):
            items, indices = items.dataset, to_numpy(items.indices, np.int64)[indices]
        if name == "targets" and not hasattr(items, name):
            return self._known_labels
        found = getattr(items.source if isinstance(items, SampleStream) else items, name)
        if inspect.ismethod(found) or name in ("dataset", "datasets", "tensors"):
            raise AttributeError(f"{self.name}.{name} refers to all samples, not this client's. Read its items.")
        is_array = getattr(found, "ndim", 0) > 0
        if not (is_array or isinstance(found, list | tuple)) or len(found) != len(items) or name not in BY_SAMPLE:
            return found
        return getattr(found, "iloc", found)[indices] if is_array else [found[at] for at in indices]

    def column(self, part: _Part) -> Array:
        """Return all samples, all labels, or the labels for a partition."""
        if part == "samples":
            return self._read_samples()
        if part == "labels":
            return self._known_labels
        if (stored := self.find_stored_labels()) is not None:
            return stored
        if class_labels(self._known_labels) is None and (stored := _labels(self._items)) is not None:
            return stored[self._indices]  # the transform makes other targets of classes, such as smoothed vectors
        return self._known_labels

    @property
    def _known_labels(self) -> Array:
        if (found := (known := _get_labels()).get(self)) is None:
            found = known[self] = self._find_labels()
        return found

    def _find_labels(self) -> Array:
        stored = _labels(self._items)
        is_exact = self._collate is None and all(map(_returns_stored_labels, _list_parts(self._items)))
        found = None
        if stored is not None and not is_exact:
            with suppress(CallerError, ValueError):  # the items' labels may be text, ragged or absent
                found = self._read_labels()
        if found is None:
            found = self._read_labels() if stored is None else stored[self._indices]
        found.flags.writeable = False
        return found

    def _read_collated(self, seed: int) -> tuple[Array, Sequence[Any]]:
        """Return all samples, and the labels of each batch that was read; `seed` seeds the transforms."""
        with PrivateRandom(seed).drawing(once=True):  # transforms leave the draws of others alone
            samples, labels = zip(*read_in_order(self, self.reader(), _AT_ONCE), strict=True)
        return self._join(samples, "samples"), labels

    def _read_pairs(self, seed: int) -> tuple[Array, Array]:
        """Return all samples and their labels, in the order that a collate function gives them."""
        x, collated = self._read_collated(seed)
        return x, self._match_labels(collated, len(x))

    def _read_samples(self) -> Array:
        x, collated = self._read_collated(0)
        if self._collate and len(self) > 1:
            with suppress(CallerError, TypeError, ValueError):  # labels may be text, ragged or absent
                if not np.array_equal(self._match_labels(collated, len(x)), self._known_labels, equal_nan=True):
                    problem = "its collate function sorts or changes items, so `x` may not match `y`"
                    warn_once(f"dataset {self.name!r}: {problem}. Read both with rolecall.learn.batches.")
        return x

    def _read_labels(self) -> Array:
        with PrivateRandom(0).drawing(once=True):
            read = partial(self._read_aligned, self.fetcher()) if self._collate else self.reader()
            found = [labels for _, labels in read_in_order(self, read, _AT_ONCE)]
        return self._join(found, "labels")

    def _match_labels(self, collated: Sequence[Any], count: int) -> Array:
        """Return the labels of `count` collated samples, in their order."""
        y = _join_labels(collated)
        if y is not None and len(y) == count and hasattr(collated[0], "numpy"):
            return y
        known = self._known_labels  # views must have the dtype and shape of the dataset's `y`
        with suppress(TypeError, ValueError):  # the collated labels may have another size, or no order
            if y is not None and sorted((y := y.reshape(known.shape)).tolist()) == sorted(known.tolist()):
                return y.astype(known.dtype)
        if self._collate and count > 1 and collated[0] is not None:
            problem = "its collate function makes no tensor with one label per sample, so labels keep the items' order"
            warn_once(f"dataset {self.name!r}: {problem}. If the function reorders items, return such a tensor.")
        return known

    def _join(self, found: Sequence[Any], part: str) -> Array:
        if not all(hasattr(values, "numpy") for values in found):
            problem = f"dataset {self.name!r}: its {part} are not one array"
            other = ", or name a partition's column: 'dirichlet(0.5, label=topic)'" if part == "labels" else ""
            raise CallerError(f"{problem}, which this needs. Give rolecall.learn.ArrayDataset(x, y){other}.")
        if len(shapes := sorted({tuple(values.shape[1:]) for values in found})) > 1:
            problem = f"its {part} differ in shape, such as {list(shapes[0])} and {list(shapes[1])}"
            raise ValueError(f"dataset {self.name!r}: {problem}, so they are not one array. Pad them to one shape.")
        return np.concatenate([to_numpy(values) for values in found])

    def _read_aligned(self, fetch: Callable[[Indices], list[Any]], at: Indices) -> tuple[None, Any]:
        """Read labels in the order of the items, which a collate function may change, as by sorting them by length."""
        import torch

        def read_one(row: Any) -> Any:
            with suppress(Exception):  # the function drops this item, or needs several
                return self._parted(self.batch([row]))[1].reshape(-1, *labels.shape[1:])[0]

        rows = fetch(at)
        stored, labels = _list_labels(rows), self._parted(self.batch(rows))[1]
        if isinstance(labels, torch.Tensor) and _as_list(to_numpy(labels)) not in (None, stored):
            singles = [*map(read_one, fetch(at))]  # read again, since the function may have changed the items
            if any(each is not None for each in singles):
                labels = torch.stack([labels[0] if each is None else each for each in singles])
        return None, labels


def _join_labels(batches: Sequence[Any]) -> Array | None:
    """Return the labels of batches as one array, or None; also for lists of arrays, which torch collates by columns."""
    for labels in batches:
        is_flat = isinstance(labels, list | tuple) and all(getattr(each, "ndim", None) == 0 for each in labels)
        if not (is_flat or hasattr(labels, "ndim")):
            return None
    try:
        return np.concatenate([np.atleast_1d(to_numpy(labels)) for labels in batches])
    except TypeError, ValueError:  # sparse or ragged
        return None


class _Column(NDArrayOperatorsMixin):
    """Half of an `ItemDataset`: an array in all but its class, read once somebody looks at it.

    That may mean to read all files, and a mere `hasattr(data, "x")` asks for it.
    """

    def __init__(self, data: ItemDataset, part: _Part) -> None:
        self._data, self._part = data, part

    @cached_property
    def _array(self) -> Array:
        return self._data.column(self._part)

    def __len__(self) -> int:
        return len(self._data)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array, for which one sample is read."""
        return (len(self), *self._data.subset([0]).column(self._part).shape[1:])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return self._array if dtype is None else self._array.astype(dtype, copy=False)

    def __array_ufunc__(self, function: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        given = (each._array if isinstance(each, _Column) else each for each in inputs)
        return getattr(function, method)(*given, **options)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # what copies and numpy look for
            raise AttributeError(name)
        return getattr(self._array, name)

    def __getitem__(self, at: Any) -> Any:
        return self._array[at]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._array)

    def __repr__(self) -> str:
        return repr(self._array)


def _fetched(items: Any, numbers: list[int]) -> list[Any]:
    """Return some items, all at once where the data set can."""
    fetch = getattr(items, "__getitems__", None)
    return cast(list[Any], fetch(numbers)) if fetch else [items[number] for number in numbers]


def _collated(rows: list[Any]) -> Any:
    """Return a batch of items, of those with names a dict of columns."""
    from torch.utils.data import default_collate

    if not isinstance(rows[0], Mapping):
        return default_collate(rows)
    return {name: _column([row[name] for row in rows]) for name in rows[0]}


def _column(values: list[Any]) -> Any:
    """Return a tensor of the values of a column, or the values themselves where they make none."""
    import torch

    values = [_pixels(value) if hasattr(value, "getbands") else value for value in values]
    if all(isinstance(value, torch.Tensor) for value in values):
        return torch.stack(values) if len({value.shape for value in values}) == 1 else values
    try:
        array = np.asarray(values)
    except ValueError:  # of unequal lengths
        return values
    return torch.from_numpy(array) if array.dtype.kind in "biuf" else values


def _pixels(picture: Any) -> Array:
    """Return a picture of Pillow's as (channel, row, column): one channel of grey ones, else red, green and blue."""
    if picture.mode == "L":
        return np.asarray(picture)[np.newaxis]
    return np.moveaxis(np.asarray(picture.convert("RGB")), -1, 0)


def _split(columns: dict[str, Any]) -> tuple[dict[str, Any], Any]:
    """Return the columns of a batch without the labels, and the labels, or None."""
    name = next((name for name in LABELS if name in columns), None)
    labels = None if name is None else columns.pop(name)
    return columns, labels


def _list_labels(rows: list[Any]) -> list[Any] | None:
    """Return the label of each item before it is collated; None unless that is a class or a number."""
    with suppress(Exception):  # items may be anything that the user's collate function takes
        labels = [to_numpy(_split(dict(row))[1] if isinstance(row, Mapping) else row[-1]) for row in rows]
        return _as_list(np.array(labels))
    return None


def _as_list(labels: Array) -> list[Any] | None:
    """Return one number or class for each sample; None for other labels, such as those of tokens."""
    found = labels if labels.ndim != 2 else class_labels(labels)
    return found.tolist() if found is not None and found.ndim == 1 else None


def _is_numbers(part: Any) -> bool:
    if isinstance(part, Mapping):
        return all(map(_is_numbers, part.values()))
    return all(map(_is_numbers, part)) if isinstance(part, list | tuple) else hasattr(part, "dtype")


def _table_column(table: Any, name: str) -> Array:
    """Return a column of a `datasets.Dataset`, without its transform."""
    return np.asarray(table.with_format("numpy", columns=[name])[:][name])


def _labels(items: Any) -> Array | None:
    """Return the labels that a data set of torch or Hugging Face has apart from its samples, if it does."""
    if is_hugging(items, "Dataset"):
        name = next((name for name in LABELS if name in items.column_names), None)
        return None if name is None else _table_column(items, name)
    if is_of_torch(items, "TensorDataset"):
        return to_numpy(items.tensors[-1])
    if is_of_torch(items, "Subset"):
        of_all = _labels(items.dataset)
        return None if of_all is None else of_all[to_numpy(items.indices, np.int64)]
    if is_of_torch(items, "ConcatDataset"):
        parts = [_labels(part) for part in items.datasets]
        return None if any(part is None for part in parts) else np.concatenate(cast(list[Array], parts))
    targets = getattr(items, "targets", None)
    return None if targets is None or len(targets) != len(items) else to_numpy(targets)


def _list_parts(items: Any) -> list[Any]:
    """Return a dataset and all those inside it, if it is a `Subset` or a `ConcatDataset`."""
    inner = items.datasets if is_of_torch(items, "ConcatDataset") else ()
    inner = [items.dataset] if is_of_torch(items, "Subset") else inner
    return [items, *(part for each in inner for part in _list_parts(each))]


def find_scalar_labels(data: ItemDataset) -> Array | None:
    """Return the stored labels if each is a number or a text; others, such as masks, can be large or slow to load."""
    for part in _list_parts(data.items):
        if is_hugging(part, "Dataset"):
            kinds = {type(part.features[name]).__name__ for name in LABELS if name in part.features}
            is_scalar = kinds <= {"ClassLabel", "Value"}
        elif isinstance(stored := getattr(part, "targets", None), list | tuple):
            is_scalar = all(isinstance(label, int | float | str) or getattr(label, "ndim", 1) == 0 for label in stored)
        else:
            stored = part.tensors[-1] if is_of_torch(part, "TensorDataset") else stored
            is_scalar = stored is None or (hasattr(stored, "ndim") and tuple(stored.shape[1:]) in ((), (1,)))
        if not is_scalar:
            return None
    return data.find_stored_labels()


def _returns_stored_labels(items: Any) -> bool:
    """Return whether the items of a dataset are made by a library's code that leaves the stored labels as they are."""
    if is_hugging(items, "Dataset"):
        return bool(items.format["type"] != "custom")
    methods = (getattr(type(items), name, None) for name in ("__getitem__", "__getitems__"))
    is_known = all(
        str(getattr(method, "__module__", "")).startswith(("torch.", "torchvision.")) for method in methods if method
    )
    return is_known and getattr(items, "target_transform", None) is None


def loader_batch_size(data: Dataset) -> int | None:
    """Return the batch size of the `DataLoader` that data came in, if they did."""
    return data.loading.get("batch_size") if isinstance(data, ItemDataset) else None


def read_in_order(data: Dataset, read: Callable[[Indices], T], size: int) -> Iterator[T]:
    """Yield all samples, `size` at a time, or in the batches of their `DataLoader` if so many cannot be collated."""
    if isinstance(data, ItemDataset) and not len(data) and data.collate is None:
        raise CallerError(f"dataset {data.name!r} has no samples, so their shape is unknown. Give at least one.")
    for indices in np.split(np.arange(len(data)), range(size, len(data), size)):
        try:
            batches = [read(indices)]
        except CallerError, RuntimeError, ValueError:
            if (own := loader_batch_size(data) or size) >= len(indices):
                raise
            batches = [*map(read, np.split(indices, range(own, len(indices), own)))]
        yield from batches


def dataset_of(given: object) -> Dataset:
    """Convert a torch or Hugging Face dataset, or a `DataLoader`, to a `Dataset`; raise `ConfigError` for others.

    A `DataLoader` keeps its collate function, `drop_last` and the samples that its sampler selects, and your own
    training function also gets its other options. Samplers that do more than select samples are refused.

    `held_out` is kept, and the second of a pair (train, test) becomes the `held_out` of the first.
    """
    if isinstance(given, tuple | list) and given and all(map(_is_data, given)):
        if len(given) != 2:
            hint = "Give one dataset for a client, or a pair (train, test). Put samples such as graphs in a DataLoader"
            raise ConfigError("dataset", f"found a {type(given).__name__} of {len(given)} datasets", hint=hint)
        return _with_held_out(_convert(given[0]), _convert(given[1]))
    data = _convert(given)
    held_out = getattr(given, "held_out", None)
    if held_out is None and given is not data and is_of_torch(given, "DataLoader"):
        held_out = getattr(cast(Any, given).dataset, "held_out", None)
    if held_out is None or not _is_data(held_out):  # a class of the user's may have a flag or indices under this name
        return data
    tested = _convert(held_out)
    return data if tested is getattr(data, "held_out", None) else _with_held_out(data, tested)


def _is_data(given: object) -> bool:
    if any(is_of_torch(given, name) for name in ("Dataset", "DataLoader")):
        return True
    return is_hugging(given, "Dataset") or is_hugging(given, "IterableDataset") or conforms(given, Dataset)


def _with_held_out(data: Dataset, held_out: Dataset) -> Dataset:
    """Return a copy of a data set that is tested on `held_out`; the user's own object is not changed."""
    if not isinstance(data, ArrayDataset | ItemDataset):
        users = getattr(data, "users", None)
        return ArrayDataset(data.x, data.y, users=users, name=type(data).__name__, held_out=held_out)
    found = copy.copy(data)
    found.held_out = held_out
    return found


def _convert(given: object) -> Dataset:
    if isinstance(given, ArrayDataset | ItemDataset):
        return given
    options = dict[str, Any]()
    if is_loader := is_of_torch(given, "DataLoader"):
        given, options = _opened(given)
    if is_of_torch(given, "IterableDataset") or is_hugging(given, "IterableDataset"):
        return ItemDataset(SampleStream(cast("Iterable[Any]", given)), **options)
    is_known = is_loader or is_of_torch(given, "Dataset") or is_hugging(given, "Dataset")
    if is_known and hasattr(given, "__len__"):  # before it is asked for x and y, which may lack its transforms
        return ItemDataset(given, **options)
    if conforms(given, Dataset):
        return given if _is_plain(given) else ItemDataset(given)
    if is_hugging(given, "DatasetDict"):
        names = ", ".join(cast("Mapping[str, object]", given))
        raise ConfigError("dataset", f"a DatasetDict has several: {names}", hint="Give one, such as data['train']")
    if hasattr(given, "with_source"):
        hint = "Give it to a builder as its whole data, or read files with Preprocessing.read"
        raise ConfigError(repr(given), "only its sites can read it, and this needs the rows here", hint=hint)
    hint = "Give the name of one, a Dataset or DataLoader of torch, or rolecall.learn.ArrayDataset(x, y)"
    if isinstance(given, list | tuple):
        hint += ". Wrap a list of samples in a DataLoader"
    raise ConfigError("data set", f"a {type(given).__name__} is not a dataset", hint=hint)


def _is_plain(given: Any) -> bool:
    """Return whether `x` and `y` are all of an object that has them; False if its items differ from them.

    Raises `ConfigError` for one that only resembles a dataset, such as a graph or a table with further columns.
    """
    if _get_plain().get(id(given)) is given:
        return True
    name, count = type(given).__name__, len(given)
    hint = "Give rolecall.learn.ArrayDataset(x, y), or a Dataset of torch whose items have all that the model needs"
    is_frame = hasattr(given, "iloc") and hasattr(given, "columns")
    if is_frame and (others := [column for column in given.columns if column not in ("x", "y")]):
        raise ConfigError("dataset", f"a {name} has columns besides x and y, such as {others[0]!r}", hint=hint)
    with suppress(TypeError):  # an own model may read values that have no length, such as sparse matrices
        if (rows := len(given.y)) != count:
            raise ConfigError("dataset", f"a {name} has the length {count}, but {rows} labels in `y`", hint=hint)
    if count and hasattr(type(given), "__getitem__") and not is_frame:
        x, y = given.x, given.y
        with PrivateRandom(0).drawing(once=True):  # transforms leave the draws of others alone
            if any(_is_other_item(given, at, x, y) for at in range(0, count, max(1, count // _COMPARED_ITEMS))):
                return False
    with suppress(TypeError):  # it has `__slots__`
        _get_plain()[id(given)] = given
    return True


def _is_other_item(given: Any, at: int, x: Any, y: Any) -> bool:
    """Return whether `given[at]` is a sample with a label, and not `(x[at], y[at])`."""
    try:
        item = given[at]
    except KeyError, TypeError:  # it is indexed by names
        return False
    if not isinstance(item, tuple | list | Mapping):
        return False
    if isinstance(item, Mapping):
        parts = [item["x"], item["y"]] if item.keys() == {"x", "y"} else [*item.values()]
    else:  # an index after the label cannot be an input
        parts = [*item[:2]] if len(item) == 3 and type(item[2]) is int and item[2] == at else [*item]
    if len(parts) != 2:
        return len(parts) > 2
    pairs = ((to_numpy(part), to_numpy(stored[at])) for part, stored in zip(parts, (x, y), strict=True))
    return not all(np.array_equal(one, other, equal_nan=one.dtype.kind == "f") for one, other in pairs)


def is_of_torch(given: object, name: str) -> bool:
    """Return whether something is of this class of `torch.utils.data`, which is not imported for it."""
    class_ = getattr(sys.modules.get("torch.utils.data"), name, None)
    return class_ is not None and isinstance(given, class_)


def _opened(loader: Any) -> tuple[Any, dict[str, Any]]:
    """Return the data set in a `DataLoader`, and the options of an `ItemDataset` that keep what the loader does."""
    data = sys.modules["torch"].utils.data
    batches = loader.batch_sampler
    if batches is None:
        hint = "Give a batch_size, and a dataset whose items are single samples"
        raise ConfigError("dataset", "a DataLoader with batch_size=None makes no batches", hint=hint)
    if isinstance(batches, Sequence):
        hint = "Give a batch_size, or make this DataLoader in your own train= function"
        raise ConfigError("dataset", "its batch_sampler is a list, whose batches would be lost", hint=hint)
    if type(loader).__iter__ is not data.DataLoader.__iter__ and not is_packaged(type(loader)):
        cure = "Move what it does to batches into collate_fn"
        warn_once(f"{type(loader).__name__}.__iter__ is not used, since each client gets a new DataLoader. {cure}.")
    loading = {name: getattr(loader, name) for name in _LOADING}
    if (context := loader.multiprocessing_context) is not None:
        loading["multiprocessing_context"] = context.get_start_method()
    options = {"collate": None if loader.collate_fn is data.default_collate else loader.collate_fn, "loading": loading}
    is_plain = type(batches) is data.BatchSampler
    if is_plain:
        loading |= {"batch_size": batches.batch_size, "drop_last": batches.drop_last}
    loading["shuffle"] = False
    if not isinstance(loader.dataset, data.IterableDataset):
        sampler = batches.sampler if is_plain else batches
        options["indices"] = _chosen(sampler)
        loading["shuffle"] = not isinstance(sampler, data.SequentialSampler | Sequence)
    return loader.dataset, options


def _chosen(sampler: Any) -> npt.ArrayLike:
    """Return the samples that a sampler chooses; raise `ConfigError` for one that does more than that."""
    data = sys.modules["torch"].utils.data
    if type(sampler) is data.SubsetRandomSampler:
        return to_numpy(sampler.indices, np.int64)
    if isinstance(sampler, Sequence):
        return to_numpy(sampler, np.int64)
    if type(sampler) is data.SequentialSampler:
        return np.arange(len(sampler))
    if type(sampler) is data.RandomSampler and not sampler.replacement and len(sampler) == len(sampler.data_source):
        return np.arange(len(sampler))
    problem = f"a DataLoader with a {type(sampler).__name__}, whose choice of samples would be lost"
    cure = "Choose samples by a SubsetRandomSampler or a Subset of torch, and weight classes in the loss"
    raise ConfigError("dataset", problem, hint=cure)
