"""Batches as modules take them: one tensor, or several by place or by name."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, cached_property
from typing import Any, Final, NamedTuple, TypeAlias, cast

import numpy as np
import torch
from torch import nn

from rolecall.core.annotations import signature_of
from rolecall.core.errors import CallerError, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.dataset import LABELS, Dataset, Indices, as_numbers
from rolecall.learn.data.items import OWN_LOOPS, ItemDataset
from rolecall.learn.pytorch.devices import CPU
from rolecall.learn.pytorch.language import has_transformers_forward, is_seq2seq

Inputs: TypeAlias = torch.Tensor | tuple[torch.Tensor, ...] | dict[str, torch.Tensor]


_REFUSED_COLUMN: Final = re.compile(
    r"(?:unexpected keyword argument|multiple values for (?:keyword )?argument) '(\w+)'"
)
_WRONG_DTYPE: Final = re.compile(r"\b(?:Long|Int|Short|Char|Byte|Bool|long|int|short|char|bool|int\d+)\b")
HALF_PRECISION: Final = frozenset((torch.bfloat16, torch.float16))
TOO_FEW: Final = "more than 1 value per channel"  # in torch's words
_FEWEST_PIXELS: Final = 16
_DARKEST_IMAGE: Final = 16
_MOST_MASK_LEVELS: Final = 32


class InputRepairs(NamedTuple):
    """What a module needs changed in its inputs: columns that it refuses, and integers as floats of a dtype."""

    dropped: tuple[str, ...] = ()
    dtype: torch.dtype | None = None

    def apply(self, inputs: Inputs) -> Inputs:
        """Return the inputs as the module takes them."""
        if self.dropped and isinstance(inputs, dict):
            inputs = {name: value for name, value in inputs.items() if name not in self.dropped}
        return inputs if self.dtype is None else _as_floats(inputs, self.dtype)


NO_REPAIRS: Final = InputRepairs()


def set_mode(module: nn.Module, *, training: bool) -> nn.Module:
    """Call `train()` or `eval()` and return the module, which an override of them may not do."""
    (module.train if training else module.eval)()
    return module


def run(module: nn.Module, inputs: Inputs) -> Any:
    """Return what a module makes of a batch: `module(x)`, `module(*parts)` or `module(**columns)`."""
    return run_with_repairs(module, inputs)[0]


def run_trial(module: nn.Module, inputs: Inputs) -> None:
    """Make a forward pass without gradients, unless `forward` differentiates, as that of a force field does."""
    try:
        with torch.no_grad():
            run(module, inputs)
    except RuntimeError as error:
        if "does not require grad" not in str(error):
            raise
        with torch.enable_grad():
            run(module, inputs)


def run_with_repairs(module: nn.Module, inputs: Inputs, repairs: InputRepairs = NO_REPAIRS) -> tuple[Any, InputRepairs]:
    """Return the module's outputs, and the repairs that its inputs needed.

    The module gets the batch as plain torch would pass it. Only if it refuses that, it is called again: without a
    column that `**kwargs` has passed to a layer that does not take it, or with integers as floats. A call that fails
    halfway may have changed running statistics, so training finds the repairs on a trial copy first.
    """
    given = repairs.apply(inputs)
    try:
        return _call(module, given), repairs
    except TypeError as error:
        refused = _REFUSED_COLUMN.search(str(error))
        if isinstance(given, tuple) and re.search(rf"forward\(\) takes .* but {len(given) + 1} were given", str(error)):
            problem = f"{summary_of(error).rstrip('.')}: the parts of a tuple or a list become separate arguments"
            raise CallerError(f"{problem}. To pass a batch as one object, {OWN_LOOPS}.") from error
        if not isinstance(given, dict) or refused is None or refused[1] not in given:
            raise
        return run_with_repairs(module, inputs, repairs._replace(dropped=(*repairs.dropped, refused[1])))
    except RuntimeError as error:
        if repairs.dtype is not None or not _WRONG_DTYPE.search(str(error)) or _has_embedding(module):
            raise
        return run_with_repairs(module, inputs, repairs._replace(dtype=dtype_of(module)))


def _as_floats(inputs: Inputs, dtype: torch.dtype) -> Inputs:
    """Return inputs with integers as floats; labels and masks beside them stay as they are."""

    def convert(value: torch.Tensor) -> torch.Tensor:
        return value if value.dtype == torch.bool else value.to(dtype)

    if isinstance(inputs, dict):
        return {name: value if name in LABELS else convert(value) for name, value in inputs.items()}
    return inputs.to(dtype) if isinstance(inputs, torch.Tensor) else cast(Inputs, _each(convert, inputs))


@contextmanager
def explain_failure(module: nn.Module) -> Iterator[None]:
    """Turn a failure into a `CallerError` that names `train=`, for modules that `loss(forward(x), y)` cannot train."""
    try:
        yield
    except Exception as error:
        name = type(module).__name__
        if getattr(module.forward, "__func__", None) is nn.Module.forward:
            cause = f"{name} has no `forward`, like a GAN of two networks"
        elif "targets" in signature_of(module.forward).parameters:
            cause = f"{name}.forward takes `targets`, like a detection model"
        else:
            raise
        cure = "Give TorchModel train= and evaluate=, functions of (module, loader, context)"
        raise CallerError(f"{cause}, and rolecall's loop failed: {summary_of(error).rstrip('.')}. {cure}.") from error


def explain_single_samples(error: ValueError, data: Dataset, batch_size: int) -> None:
    """Raise `CallerError` if an error is torch's for a batch of one sample in a module that needs two."""
    if TOO_FEW not in str(error) or 1 not in (len(data), batch_size):
        return
    name, cause, cure = getattr(data, "name", type(data).__name__), "is read one by one", "Raise batch_size"
    if len(data) == 1:
        cause, cure = "has only one sample", "Give it more"
    if len(data) == 1 and (held_out := getattr(data, "held_out", None)):
        cause += f" for this client to train on, beside {len(held_out)} held out for tests"
    needed = "and batch normalisation trains on two or more at a time"
    raise CallerError(f"dataset {name!r} {cause}, {needed}. {cure}, or normalise by nn.GroupNorm.") from error


def _call(module: nn.Module, inputs: Inputs) -> Any:
    if isinstance(inputs, dict):
        return module(**inputs)
    return module(*inputs) if isinstance(inputs, tuple) else module(inputs)


def _has_embedding(module: nn.Module) -> bool:
    return any(isinstance(part, nn.Embedding | nn.EmbeddingBag) for part in module.modules())


def dtype_of(module: nn.Module) -> torch.dtype:
    """Return the dtype of the first layer; a single number, such as a temperature, may have another."""
    return _first_dtype(module.parameters())


def _first_dtype(parameters: Iterable[nn.Parameter]) -> torch.dtype:
    of_number: torch.dtype | None = None
    for parameter in parameters:
        if parameter.is_floating_point():
            if parameter.numel() > 1:
                return parameter.dtype
            of_number = of_number or parameter.dtype
    return of_number or torch.float32


def cast_floats(values: Any, dtype: torch.dtype) -> Any:
    """Return a tensor, or a tuple or dict of tensors, with floats in a dtype."""
    return _each(lambda value: value.to(dtype) if value.is_floating_point() else value, values)


class BatchReader:
    """Give batches of a data set as what a module takes: images scaled, in its own dtype, by its arguments' names."""

    def __init__(
        self,
        data: Dataset,
        module: nn.Module,
        device: torch.device | None = None,
        *,
        parameters: Sequence[nn.Parameter] = (),
        for_function: bool = False,
    ) -> None:
        """Read batches onto a device, by default that of the module, whose `parameters` the caller may have listed.

        `for_function` says that a loss function of the user's gets the targets.
        """
        first = parameters[0] if parameters else next(module.parameters(), None)
        self._device = device or (CPU if first is None else first.device)
        self._data, self._name, self._module = data, getattr(data, "name", type(data).__name__), module
        if isinstance(data, ItemDataset):
            self._read = data.reader()
        else:
            self._x = as_numbers(data.x, f"dataset {self._name!r}: samples")
            self._y = as_numbers(data.y, f"dataset {self._name!r}: labels")
        self._dtype = _first_dtype(parameters or module.parameters())
        self._target_dtype = torch.float32 if self._dtype in HALF_PRECISION else self._dtype
        self._scales: bool | None = None
        self._for_function, self._is_first = for_function, True
        self._image_shape: tuple[int, ...] = ()
        self.may_draw = isinstance(data, ItemDataset) and not _only_indexes(data)
        """Whether reading runs code of the user's, which may use random numbers."""

    def read(self, batch: Indices) -> tuple[Inputs, Any]:
        """Return inputs and targets; the targets are None where the data have none."""
        inputs, targets = self._read_here(batch)
        self._is_first = False
        if self._device == CPU and not isinstance(self._data, ItemDataset):  # items may be on a GPU
            return inputs, targets
        return _each(self._moved, inputs), _each(self._moved, targets)

    def narrow(self, targets: Any) -> Any:
        """Return targets in the module's own precision, which code of the user's may need."""
        return targets if self._dtype == self._target_dtype else cast_floats(targets, self._dtype)

    def _moved(self, value: torch.Tensor) -> torch.Tensor:
        # Only CUDA keeps the source alive until an asynchronous copy has finished.
        return value.to(self._device, non_blocking=self._device.type == "cuda")

    def _read_here(self, batch: Indices) -> tuple[Inputs, Any]:
        if not isinstance(self._data, ItemDataset):
            return self._input(_gathered(self._x, batch)), self._target(_gathered(self._y, batch))
        inputs, targets = self._read(batch)
        if isinstance(inputs, dict):
            inputs = self._arguments(inputs)
        inputs = self._input(inputs) if isinstance(inputs, torch.Tensor) else _each(self._part, inputs)
        targets = self._target(targets) if isinstance(targets, torch.Tensor) else _each(self._target_part, targets)
        if isinstance(inputs, dict) and targets is not None:  # a module that takes labels computes its own loss
            is_exact = self._dtype == self._target_dtype or has_transformers_forward(self._module)
            inputs |= dict.fromkeys(self._label_names, targets if is_exact else self.narrow(targets))
        return inputs, targets

    def _input(self, value: torch.Tensor) -> torch.Tensor:
        if value.dtype == torch.uint8:
            if self._scales is None:
                self._scales = self._holds_images(value)
            if self._scales:
                self._image_shape = value.shape[1:]
                return value.to(self._dtype).div_(255)
            return value.to(torch.int64 if _has_embedding(self._module) else self._dtype)
        if value.dtype == self._dtype or not value.is_floating_point():
            return value
        is_checked = self._is_first and value.dtype == torch.float64 and value.layout is torch.strided
        if is_checked and value.numel() and 2**24 < float(value.detach().abs().max()) < math.inf:
            problem = f"float64 samples above 2**24 are rounded to {str(self._dtype)[6:]}, which loses whole numbers"
            warn_once(f"{problem}. Subtract an offset or scale them first, or use module.double().")
        return value.to(self._dtype)

    def _holds_images(self, batch: torch.Tensor) -> bool:
        """Return whether bytes are pixels, and warn where they may be something else.

        The shape decides, not the values, so that all clients and the test set are read alike.
        """
        is_image = batch.ndim > 2 or (batch[0].numel() >= _FEWEST_PIXELS and not _has_embedding(self._module))
        if batch.ndim <= 2 or 0 < batch.max() <= _DARKEST_IMAGE:
            reading = "are treated as images and divided by 255" if is_image else "are not scaled"
            cure = "To choose, give x.astype('int16') for a table or indices, x.astype('float32') / 255 for images"
            warn_once(f"uint8 samples of shape {list(batch.shape[1:])} {reading}. {cure}.")
        return is_image

    def _part(self, value: torch.Tensor) -> torch.Tensor:
        """Return one of several inputs, of which only images are scaled: bytes may also be a mask."""
        return value if value.dtype == torch.uint8 and value.ndim < 4 else self._input(value)

    def _target(self, value: torch.Tensor) -> torch.Tensor:
        if value.dtype == torch.int64 or value.is_complex():
            return value
        if value.is_floating_point():
            return value.to(self._target_dtype)
        if self._is_first:
            self._warn_of_conversion(value)
        return value.long()

    def _target_part(self, value: torch.Tensor) -> torch.Tensor:
        """Return one of several targets, among which booleans are masks and not labels."""
        return value if value.dtype == torch.bool else self._target(value)

    def _warn_of_conversion(self, targets: torch.Tensor) -> None:
        if targets.dtype == torch.bool and self._for_function:
            cure = "If it indexes with them or uses `~`, call .bool() first. If they are labels, give integers"
            warn_once(f"The loss function gets boolean targets as the integers 0 and 1. {cure}.")
        is_like_samples = targets.dtype == torch.uint8 and self._scales and targets.shape[1:] == self._image_shape
        if is_like_samples and len(torch.unique(targets)) > _MOST_MASK_LEVELS:
            cure = "If they are images too, give y.astype('float32') / 255; if they are classes, y.astype('int64')"
            warn_once(f"uint8 samples are divided by 255, but uint8 targets are not. {cure}.")

    @cached_property
    def _names(self) -> dict[str, bool]:
        """The arguments that `forward` names, and whether each is needed; none where it takes any."""
        taken = signature_of(self._module.forward).parameters.values()
        named = (each for each in taken if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD))
        return {each.name: each.default is each.empty for each in named}

    @cached_property
    def _takes_any(self) -> bool:
        """Whether `forward` has `**kwargs`, as wrappers and adapters do, which pass columns on to an inner model."""
        return any(each.kind is each.VAR_KEYWORD for each in signature_of(self._module.forward).parameters.values())

    @cached_property
    def _label_names(self) -> list[str]:
        """The arguments that get the labels."""
        named: list[str] = [name for name in LABELS if name in self._names]
        needs_them = not self._names or (self._takes_any and is_seq2seq(self._module))
        return named or ([LABELS[0]] if needs_them else [])

    def _arguments(self, columns: dict[str, Any]) -> Any:
        """Return the columns that `forward` takes, by name or by `**kwargs`, or else the only one there is."""
        numbers = {name: value for name, value in columns.items() if isinstance(value, torch.Tensor)}
        chosen = {name: value for name, value in columns.items() if name in self._names} if self._names else numbers
        if not chosen and len(numbers) == 1:
            return next(iter(numbers.values()))
        missing = [name for name, is_needed in self._names.items() if is_needed and name not in (*chosen, *LABELS)]
        if missing or not chosen or not chosen.keys() <= numbers.keys():
            raise self._misfit(columns)
        return numbers if self._takes_any else chosen

    def _misfit(self, columns: dict[str, Any]) -> CallerError:
        found = ", ".join(f"{name!r}{_trouble(value)}" for name, value in columns.items()) or "no columns but labels"
        taken = ", ".join(self._names) or "any names"
        cure = "Name the columns after the arguments, tokenize text, and pad rows to one length"
        by = "or have the `collate_fn` of a DataLoader do it"
        problem = f"{type(self._module).__name__}.forward takes {taken}; the dataset {self._name!r} has {found}"
        return CallerError(f"{problem}. {cure}, {by}.")


def _only_indexes(data: ItemDataset) -> bool:
    items = data.items
    while type(items) is torch.utils.data.Subset:
        items = items.dataset
    return type(data) is ItemDataset and type(items) is torch.utils.data.TensorDataset and data.collate is None


def _trouble(values: Any) -> str:
    """Return in brackets why a column is no tensor, or nothing where it is one."""
    if isinstance(values, torch.Tensor):
        return ""
    while isinstance(values, list | tuple) and values:
        values = values[0]
    if isinstance(values, int | float | torch.Tensor | np.ndarray):
        return " (rows of unequal lengths)"
    return " (text)" if isinstance(values, str) else f" ({type(values).__name__})"


def _each(function: Callable[[torch.Tensor], torch.Tensor], values: Any) -> Any:
    """Apply a function to a tensor, or to all in a tuple or dict."""
    if isinstance(values, dict):
        return {name: _each(function, value) for name, value in values.items()}
    if isinstance(values, list | tuple):
        return getattr(values, "_make", tuple)(_each(function, value) for value in values)  # names are kept
    return function(values) if isinstance(values, torch.Tensor) else values


@cache
def _kind(dtype: np.dtype[Any]) -> torch.dtype:
    """Return torch's name of a dtype; numpy takes longer to tell its own than to copy a small batch."""
    return cast("torch.dtype", getattr(torch, dtype.name))


def _gathered(array: Array, batch: Indices) -> torch.Tensor:
    """Copy a batch into memory of torch's own, whose alignment (and so the bits) never varies."""
    if array.dtype == np.int64:  # such as labels, whose alignment changes no result
        return torch.from_numpy(array.take(batch, axis=0, mode="clip"))
    out = torch.empty((len(batch), *array.shape[1:]), dtype=_kind(array.dtype))
    array.take(batch, axis=0, out=out.numpy(), mode="clip")
    return out
