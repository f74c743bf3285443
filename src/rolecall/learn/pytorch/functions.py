"""Training and testing by functions that users bring: they get the module, a `DataLoader` of torch, and a context."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Sampler
from torch.utils.data import Dataset as TorchData

from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.randomness import lend
from rolecall.learn.data.dataset import Dataset, Indices
from rolecall.learn.data.items import ItemDataset
from rolecall.learn.metrics import as_number, metrics_fault
from rolecall.learn.model import TrainingContext, stop_if_cancelled
from rolecall.learn.pytorch.batching import Epoch
from rolecall.learn.pytorch.devices import CPU
from rolecall.learn.pytorch.module_pool import DrawStream
from rolecall.learn.pytorch.reading import BatchReader

if TYPE_CHECKING:
    Function: TypeAlias = Callable[[nn.Module, DataLoader[Any], TrainingContext], Any]
else:
    Function = Callable[..., Any]

_END: Final = object()


def checked_function(option: str, function: Any, beside: Mapping[str, bool]) -> Function | None:
    """Return what a user gave as `train` or `evaluate`; raise `ConfigError` for options that it leaves without effect.

    `beside` has these by name, and whether each was given.
    """
    if function is None:
        return None
    if not callable(function):
        hint = "Give a function of (module, loader, context)"
        raise ConfigError("TorchModel", f"{option}: found a {type(function).__name__}", hint=hint)
    try:
        inspect.signature(function).bind("module", "loader", "context")
    except TypeError as error:
        hint = f"Wrap it: {option}=lambda module, loader, context: {getattr(function, '__name__', 'mine')}(module, ...)"
        problem = f"{option}: the function is called with (module, loader, context), and does not take that: {error}"
        raise ConfigError("TorchModel", problem, hint=hint) from None
    except ValueError:  # functions of C may have no signature
        pass
    if idle := next((name for name, is_given in beside.items() if is_given), None):
        problem = f"{idle}= has no effect beside {option}=, a function that does all of it"
        raise ConfigError("TorchModel", problem, hint=f"Leave out {idle}=, and do in the function what it says")
    return cast(Function, function)


class BatchLoader(DataLoader[Any]):
    """A `DataLoader` whose order a seed decides; it ends between two batches when the role that trains is cancelled.

    `epoch` gives the batches of each epoch. Workers and the like are those of the `DataLoader` that the data came in.
    """

    def __init__(
        self, data: Dataset, module: nn.Module, epoch: Epoch, context: TrainingContext, stream: DrawStream
    ) -> None:
        loading = dict(data.loading) if isinstance(data, ItemDataset) else {}
        loading = {name: value for name, value in loading.items() if name not in ("batch_size", "drop_last")}
        super().__init__(
            _Items(data) if isinstance(data, ItemDataset) else _Samples(data, module),
            batch_sampler=_Batches(epoch),
            collate_fn=data.batch if isinstance(data, ItemDataset) else _as_read,
            generator=torch.Generator().manual_seed(context.seed % 2**63),
            **loading,
        )
        vars(self)["batch_size"] = context.batch_size  # torch has None there where batches are made by a sampler
        self._stream = DrawStream() if self.num_workers else stream  # workers draw in processes of their own

    def __iter__(self) -> Any:
        batches = super().__iter__()
        while True:
            with self._stream.reading():
                batch = next(batches, _END)
            if batch is _END:
                return
            stop_if_cancelled()
            lend()  # the generators of random numbers, to threads that wait for them
            yield batch


class _Batches(Sampler[list[int]]):
    """The batches of one epoch after the other."""

    def __init__(self, epoch: Epoch) -> None:
        self._epoch, self._done = epoch, 0

    def __iter__(self) -> Iterator[list[int]]:
        batches = self._epoch(self._done)
        self._done += 1
        return (batch.tolist() for batch in batches)

    def __len__(self) -> int:
        return len(self._epoch(0))


class _Items(TorchData[Any]):
    """The items of a data set of torch or Hugging Face."""

    def __init__(self, data: ItemDataset) -> None:
        self._data = data
        self._fetch: Callable[[Indices], list[Any]] | None = None

    def __len__(self) -> int:
        return len(self._data)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copies look for such names before they have `_data`
            raise AttributeError(name)
        return self._data.attribute(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if not name.startswith("_"):
            cure = "Set it before the run, or change the batches in your function"
            raise CallerError(f"loader.dataset.{name} cannot be set: clients may share the data set. {cure}.")
        super().__setattr__(name, value)

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[Any]:
        if self._fetch is None:
            self._fetch = self._data.fetcher()  # in the process that reads
        return self._fetch(np.asarray(indices, np.int64))


class _Samples(TorchData[Any]):
    """The samples of arrays as our own training reads them: images scaled, numbers in the dtype of the module."""

    def __init__(self, data: Dataset, module: nn.Module) -> None:
        self._reader, self._samples = BatchReader(data, module, CPU), len(data)
        self.targets = data.y

    def __len__(self) -> int:
        return self._samples

    def __getitem__(self, index: int) -> Any:
        inputs, targets = self.__getitems__([index])
        return inputs[0], targets[0]

    def __getitems__(self, indices: list[int]) -> Any:
        return self._reader.read(np.asarray(indices, np.int64))


def _as_read(batch: Any) -> Any:
    """Return a batch that was read as one."""
    return batch


def measured_by(
    option: str, function: Function, module: nn.Module, loader: BatchLoader, context: TrainingContext
) -> dict[str, float]:
    """Call a function of the user's; return what it has measured, by name.

    It returns a dict of numbers, one number (the loss), two (loss and accuracy), or None. Raises `CallerError` for
    anything else.
    """
    found = function(module, loader, context)
    if found is None:
        return {}
    if isinstance(found, tuple) and len(found) == 2:
        found = dict(zip(("loss", "accuracy"), found, strict=True))
    if not isinstance(found, Mapping):
        found = {"loss": found}
    if (problem := metrics_fault(found)) is not None:
        cure = "Return a dict of numbers, (loss, accuracy), the loss alone, or None"
        raise CallerError(f"TorchModel: what the function {option}= returned: {problem}. {cure}.")
    return {name: as_number(value) or 0.0 for name, value in found.items()}


def trained_by(
    function: Function, module: nn.Module, loader: BatchLoader, context: TrainingContext
) -> dict[str, float]:
    """Have a function of the user's train a module; return what it has measured, by name.

    Raises `CallerError` where it has changed nothing, as with an optimizer that was made for another module before.
    """
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    before = [parameter.detach().clone() for parameter in trained]
    found = measured_by("train", function, module.train(), loader, context)
    if context.lr and before and all(map(torch.equal, before, trained)):
        cure = "Let it use the module that it is given, and make the optimizer there, of module.parameters()"
        raise CallerError(f"TorchModel: the function train= has changed no parameter of the module. {cure}.")
    return found
