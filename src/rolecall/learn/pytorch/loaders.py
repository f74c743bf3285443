"""The `DataLoader` that a user's function gets: with torch's own constructor, over the user's own data set.

Libraries such as Lightning, Accelerate and Opacus build a new loader from the attributes of the one that they are
given, so all that rolecall adds (the order, cancellation) is in the sampler.
"""

from __future__ import annotations

import copy
import multiprocessing
import os
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Final, Self, cast
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, Sampler, Subset, TensorDataset, default_collate
from torch.utils.data import Dataset as TorchData

from rolecall.core.caching import per_run
from rolecall.core.context import stop_if_cancelled
from rolecall.core.notices import warn_once
from rolecall.core.randomness import apply_draw_key, lend
from rolecall.core.scalars import python_number
from rolecall.learn.data.dataset import Dataset, Indices, to_numpy
from rolecall.learn.data.hugging import is_hugging
from rolecall.learn.data.items import BY_SAMPLE, ItemDataset
from rolecall.learn.data.streams import SampleStream
from rolecall.learn.pytorch.batching import Epoch
from rolecall.learn.pytorch.devices import CPU
from rolecall.learn.pytorch.drawing import guard_reads
from rolecall.learn.pytorch.internals import as_only_worker
from rolecall.learn.pytorch.reading import BatchReader

_END: Final = object()
_LABEL_NAMES: Final = ("targets", "target", "labels", "y")
_get_copies: Final = per_run(WeakKeyDictionary[ItemDataset, tuple[Any, dict[str, Any]]])
"""The copy of a client's data set that has `targets`, and the attributes that it last took from the original."""
_COLLATED: Final[set[str]] = set()
"""The names of the data sets that a loader has been made for."""


def make_loader(
    data: Dataset, module: nn.Module, batches: Epoch | Sequence[Indices], *, batch_size: int, seed: int
) -> DataLoader[Any]:
    """Return a loader with the options of the `DataLoader` that the data came in, if any.

    `batches` gives the batches of each epoch. Where it is a list of batches, the loader's data set has their samples
    only: code that samples from `loader.dataset` by itself, as Opacus does, then reads as many as the loader would.
    """
    chosen = None
    if not callable(batches):
        chosen = np.concatenate(batches)
        is_shuffled = not isinstance(data, ItemDataset) or data.loading.get("shuffle", True)
        cuts = np.cumsum([len(batch) for batch in batches[:-1]], dtype=int)
        batches = partial(_rotate, np.split(np.arange(len(chosen)), cuts), int(is_shuffled))
    options: dict[str, Any] = {}
    if isinstance(data, ItemDataset):
        options = {name: value for name, value in data.loading.items() if name not in ("batch_size", "shuffle")}
        may_warn = not (options.get("num_workers") and data.name in _COLLATED)  # each new worker would warn again
        options["collate_fn"] = data.collate or (partial(_collate_for_function, data) if may_warn else data.batch)
        _COLLATED.add(data.name)
        if options.get("num_workers") and _find_start_method() == "forkserver":
            # Python's default on Linux would pickle the data set and import torch for each client in each epoch.
            options.setdefault("multiprocessing_context", "fork")
        dataset = _user_dataset(data, chosen)
        guard_reads(dataset)
        guard_reads(data.items)
    else:
        dataset = ArraySamples(data, module, chosen)
    # Workers read ahead, so whether they have finished a pass says nothing about the loop.
    sampler = EpochSampler(batches, repeats=chosen is not None and not options.get("num_workers"))
    *full, last = sampler.sizes
    options["drop_last"] = options.get("drop_last", False) and last == batch_size
    generator = torch.Generator().manual_seed(apply_draw_key(python_number(seed)) % 2**63)
    kind = _ArrayLoader if isinstance(dataset, ArraySamples) else DataLoader
    loader = kind(dataset, batch_size, sampler=sampler, generator=generator, **options)
    is_rotated = chosen is not None and full and last != batch_size  # a later pass has the short batch elsewhere
    if last > batch_size or is_rotated or any(size != batch_size for size in full):
        vars(loader)["batch_sampler"] = _UnevenBatches(sampler, batch_size, False)  # torch refuses the assignment
    return loader


def _find_start_method() -> str:
    """Return how `multiprocessing` starts processes, without keeping the program from setting that later."""
    return multiprocessing.get_start_method(allow_none=True) or multiprocessing.get_all_start_methods()[0]


def _collate_for_function(data: ItemDataset, rows: list[Any]) -> Any:
    """Collate items; warn where a loop that was written for the user's `DataLoader` would misread the batch."""
    for name, value in rows[0].items() if data.loading and isinstance(rows[0], Mapping) else ():
        if isinstance(value, Mapping) or (isinstance(value, list | tuple) and value and torch.is_tensor(value[0])):
            problem = f"the column {name!r} of a batch is indexed by sample first, unlike in your DataLoader"
            cure = "For torch's layout, give the loader collate_fn=functools.partial(default_collate)"
            warn_once(f"dataset {data.name!r}: {problem}. {cure}.")
    return data.batch(rows)


def warn_of_other_epochs(loader: DataLoader[Any], epochs: int, steps: int) -> None:
    """Warn if both the passes and the steps of a function contradict the epochs; it may keep batches, or test."""
    passes = loader.sampler.passes if isinstance(loader.sampler, EpochSampler) else 0
    expected = epochs * len(loader)
    if (0 < passes < epochs and steps == passes * len(loader)) or (passes > epochs and steps > expected):
        problem = f"the number of passes of train= over its loader is {passes}, and context.epochs is {epochs}"
        warn_once(f"TorchModel: {problem}. Samples and simulated time follow the latter, so loop over it.")


def _rotate(batches: list[Indices], shift: int, epoch: int) -> list[Indices]:
    """Return the batches of an epoch, which begins `shift` later than the last, as `next(iter(loader))` expects."""
    first = shift * epoch % len(batches)
    return batches[first:] + batches[:first]


class EpochSampler(Sampler[int]):
    """The samples of one epoch after the other; it stops between two batches when the role that trains is cancelled.

    With `repeats`, only a pass that is left unfinished leads to the next epoch.
    """

    def __init__(self, epoch: Epoch, *, repeats: bool = False) -> None:
        self._repeats, self._repeated = repeats, 0
        self._epoch, self.passes, self._first = epoch, 0, epoch(0)
        self.sizes = [len(batch) for batch in self._first]

    def __iter__(self) -> Iterator[int]:
        for batch in self.iterate_batches():
            yield from batch

    def iterate_batches(self) -> Iterator[list[int]]:
        """Yield the batches of the next pass."""
        batches = self._epoch(self.passes - self._repeated) if self.passes else self._first
        self.passes += 1
        for batch in batches:
            self._repeated += self._repeats and batch is batches[-1]
            stop_if_cancelled()
            lend()  # the generators of random numbers, to threads that wait for them
            yield batch.tolist()

    def __len__(self) -> int:
        return sum(self.sizes)


class _UnevenBatches(BatchSampler):
    """Batches of the sampler's own sizes, such as a last one that has taken in a lone sample for batch norm."""

    def __iter__(self) -> Iterator[list[int]]:
        if not isinstance(self.sampler, EpochSampler):  # a library has replaced it
            return super().__iter__()
        return self.sampler.iterate_batches()

    def __len__(self) -> int:
        return len(self.sampler.sizes) if isinstance(self.sampler, EpochSampler) else super().__len__()


class _ArrayLoader(DataLoader[Any]):
    """Reads whole batches of arrays, which torch would split into samples and stack again."""

    def __iter__(self) -> Any:
        is_plain = type(self.dataset) is ArraySamples and self.collate_fn is default_collate
        if not is_plain or self.num_workers or self.pin_memory or self.batch_sampler is None:
            return super().__iter__()
        torch.empty((), dtype=torch.int64).random_(generator=self.generator)  # torch draws a seed for workers here
        return _ArrayBatches(cast(ArraySamples, self.dataset), self.batch_sampler)


class _ArrayBatches:
    """One pass over an `_ArrayLoader`; like torch's iterator, it has a length."""

    def __init__(self, samples: ArraySamples, sampler: Any) -> None:
        self._samples, self._sampler, self._batches = samples, sampler, iter(sampler)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> list[Any]:
        return [*self._samples.read(next(self._batches))]

    def __len__(self) -> int:
        return len(self._sampler)


def _user_dataset(data: ItemDataset, chosen: Indices | None = None) -> Any:
    """Return the user's data set if a job has all of it, else the job's samples in the nearest type."""
    if isinstance(data.items, SampleStream):
        return _StreamSamples(data, chosen)
    data = data if chosen is None else data.subset(chosen)
    items, indices, is_whole = data.items, data.indices, data.is_whole
    if is_hugging(items, "Dataset"):
        return items if is_whole else items.select(indices, keep_in_memory=True)
    if type(items) is TensorDataset:
        part: Any = copy.copy(items)
        if not is_whole:
            vars(part).update({name: data.attribute(name) for name in vars(items) if _is_attribute(data, name)})
            part.tensors = tuple(tensor[torch.tensor(indices)] for tensor in items.tensors)
        vars(part).setdefault("targets", part.tensors[-1].detach().cpu())
        return part
    return _with_targets(data) if is_whole and type(items) is not Subset else ClientSubset(data)


def _with_targets(data: ItemDataset) -> Any:
    """Return the user's data set if it has `targets`, else a shallow copy that reads them at their first use.

    A client keeps its copy, so that what the data set counts or caches lasts from round to round. Attributes that are
    assigned to the original in between are copied again.
    """
    items = data.items
    if hasattr(items, "targets") or hasattr(items, "__del__"):  # a copy's finalizer would close the original's files
        return items
    if type(items) is list:
        view: Any = _ListWithTargets(items)
        view.targets = data.y
        return view
    if not hasattr(items, "__dict__"):
        return items
    if data not in (copies := _get_copies()):
        try:
            view = copy.copy(items)
        except Exception:  # such as a `__getattr__` that recurses in an empty object; training needs no `targets`
            return items
        if view is items or vars(view) is vars(items):
            return items
        vars(view)["targets"] = data.subset(np.arange(len(data))).y  # `data.y` would keep the key alive
        copies[data] = view, {}
    view, taken = copies[data]
    changed = {name: value for name, value in vars(items).items() if taken.get(name, _END) is not value}
    vars(view).update(changed)
    taken.update(changed)
    data.warn_of_other_length(view)
    return view


class _ListWithTargets(list[Any]):
    """A list of samples that can have `targets`."""


def _is_attribute(data: ItemDataset, name: str) -> bool:
    try:
        data.attribute(name)
    except AttributeError:
        return False
    return True


class ClientSubset(Subset[Any]):
    """A client's partition, with the attributes of the whole data set, such as `classes`, and its own `targets`.

    An attribute that is assigned, such as `transform`, is set on a shallow copy: other clients share the data set.
    `set_epoch` acts on that copy too.
    """

    def __init__(self, data: ItemDataset) -> None:
        items, indices = data.resolve_indices()
        vars(self).update(dataset=items, indices=indices.tolist(), _data=data, _watched={})

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copies look for such names before they have `_data`
            raise AttributeError(name)
        if name == "set_epoch" and hasattr(self.dataset, name):
            self.dataset = copy.copy(self.dataset)
            return getattr(self.dataset, name)
        self._warn_of_write(name)
        return self._watch(name, self._data.attribute(name))

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in ("dataset", "indices"):
            self.dataset = copy.copy(self.dataset)
            setattr(self.dataset, name, self._spread(name, value) if name in BY_SAMPLE else value)
        vars(self)[name] = self._watch(name, value)

    def _spread(self, name: str, values: Any) -> Any:
        """Return a copy of the whole data set's attribute with `values` at the client's samples, if they are such."""
        whole: Any = getattr(self.dataset, name, None)
        sizes = [len(each) if _is_sequence(each) else None for each in (whole, values)]
        if sizes != [len(cast(Any, self.dataset)), len(self)]:
            return values
        is_alike = type(values) is type(whole) and isinstance(whole, np.ndarray | torch.Tensor)
        if is_alike and (values.dtype, values.shape[1:]) == (whole.dtype, whole.shape[1:]):
            found = whole.clone() if isinstance(whole, torch.Tensor) else whole.copy()
            found[self.indices] = values
            return found
        found = list(whole)
        for at, value in zip(self.indices, values, strict=True):
            found[at] = value
        return found

    def _watch(self, name: str, value: Any) -> Any:
        """Return a value; remember the client's labels, since the items do not follow a change of these."""
        if name in _LABEL_NAMES and _is_sequence(value) and len(value) == len(self):
            self._watched[name] = value, _mark_values(value)
        return value

    def _warn_of_write(self, name: str) -> None:
        if name in self._watched and _mark_values(self._watched[name][0]) != self._watched[name][1]:
            problem = f"Your function changes loader.dataset.{name} in place, but that is a copy"
            warn_once(f"{problem}. To change the items, assign it afterwards, or change the labels of each batch.")


def warn_of_changed_labels(loader: DataLoader[Any]) -> None:
    """Warn if a function has written to the labels of its loader's partition."""
    for name in _LABEL_NAMES if isinstance(loader.dataset, ClientSubset) else ():
        loader.dataset._warn_of_write(name)  # type: ignore[attr-defined]


def _is_sequence(value: Any) -> bool:
    return isinstance(value, list) or getattr(value, "ndim", 0) > 0


def _mark_values(values: Any) -> object:
    """Return a value that changes if an item of a list, or of a vector, is assigned."""
    if isinstance(values, list):
        return [*map(id, values)]
    return to_numpy(values).tobytes() if values.ndim == 1 else None


class _StreamSamples(TorchData[Any]):
    """A client's samples of an iterable data set, or the `chosen` ones, by index."""

    def __init__(self, data: ItemDataset, chosen: Indices | None) -> None:
        self._all, self._data = data, data if chosen is None else data.subset(chosen)
        self._indices = np.arange(len(data)) if chosen is None else chosen

    def __len__(self) -> int:
        return len(self._data)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name == "set_epoch" and hasattr((stream := self._all.items).source, name):
            if not stream.is_part:
                return stream.set_epoch
            problem = "its set_epoch is hidden, since another order would mix partitions and held-out samples"
            warn_once(f"dataset {self._all.name!r}: {problem}. Give test= and one stream for each client.")
        return self._data.attribute(name)

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[Any]:
        if vars(self).get("_pid") != os.getpid():  # a forked worker must not read on in its parent's files
            self._fetch, self._pid = self._all.fetcher(), os.getpid()
        with as_only_worker():  # samples are numbered in the whole stream, which would divide itself among workers
            return self._fetch(self._indices[indices])


class ArraySamples(TensorDataset):
    """Arrays as a `TensorDataset`: images scaled, numbers in the module's dtype, converted as they are read."""

    def __init__(self, data: Dataset, module: nn.Module, chosen: Indices | None) -> None:
        self._reader = BatchReader(data, module, CPU)
        self._indices = np.arange(len(data)) if chosen is None else chosen
        self.targets = data.y if chosen is None else np.asarray(data.y)[chosen]

    @cached_property
    def tensors(self) -> tuple[Any, ...]:  # type: ignore[override]
        """All samples and all labels."""
        return self._read(self._indices)

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: Any) -> Any:
        at = self._indices[to_numpy(index) if isinstance(index, torch.Tensor) else index]
        return self._read(at) if at.ndim else self.__getitems__([int(index)])[0]

    def __getitems__(self, indices: list[int]) -> list[Any]:
        return list(zip(*self.read(indices), strict=True))

    def read(self, indices: list[int]) -> tuple[Any, ...]:
        """Return the samples and the labels of a batch."""
        return self._read(self._indices[indices])

    def _read(self, batch: Indices) -> tuple[Any, ...]:
        inputs, targets = self._reader.read(batch)
        return inputs, self._reader.narrow(targets)
