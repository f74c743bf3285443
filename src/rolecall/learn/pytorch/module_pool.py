"""Copies of a module that threads borrow, and the random numbers that a module draws."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Collection, Container, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum
from types import BuiltinFunctionType, FunctionType, MethodType, NoneType
from typing import Any, NamedTuple, Self

import numpy as np
import torch
from torch import nn

from rolecall.core.errors import CallerError
from rolecall.core.randomness import PrivateRandom, states
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.pytorch import internals
from rolecall.learn.pytorch.devices import CPU, exclusive
from rolecall.learn.pytorch.entries import Entries
from rolecall.learn.pytorch.frozen_weights import CURE, FrozenWeights, compute_checksums
from rolecall.learn.pytorch.modules import duplicate
from rolecall.learn.pytorch.notices import warn_once
from rolecall.learn.pytorch.reading import Inputs, run
from rolecall.learn.pytorch.residence import copy_values

logger = logging.getLogger(__name__)


class DrawStream(NamedTuple):
    """Where a computation draws from, and the reading of its data where only that may draw.

    One thread draws at a time; what draws nothing waits for no one.
    """

    computing: PrivateRandom | None = None
    items: PrivateRandom | None = None

    def drawing(self) -> AbstractContextManager[None]:
        """Have all that is computed draw from this stream alone, and all that is read."""
        return self.computing.drawing() if self.computing else nullcontext()

    def reading(self) -> AbstractContextManager[None]:
        """Have what is read draw from this stream alone; to be called within `drawing()`."""
        return self.items.drawing() if self.items else nullcontext()


def draws(module: nn.Module, inputs: Inputs) -> tuple[str, ...]:
    """Return the generators that `module` draws from for `inputs`; may change `module`."""
    with PrivateRandom(0).drawing(once=True), torch.no_grad():
        before = states()
        run(module, inputs)
        found = tuple(name for name, state in states().items() if state != before.get(name))
        of_torch = ("torch", "accelerator")  # other clients may compute on another device
        return tuple(dict.fromkeys((*found, *of_torch))) if set(found) & set(of_torch) else found


# ---------------------------------------------------------------------------------------------------------- torch pool

_OWN = frozenset(vars(nn.Module()))  # what every module has: its state, hooks and mode
PLAIN = (
    *(NoneType, bool, int, float, complex, str, bytes, type, range, slice, Enum, np.dtype, np.generic),
    *(FunctionType, BuiltinFunctionType, MethodType, torch.dtype, torch.device, torch.layout, torch.memory_format),
)


class ModulePool:
    """Lend copies of a module, each to one borrower at a time.

    A copy is lent again only if all that it keeps beside its `state_dict()` is as it was at the start. A module that
    counts its calls or has a random generator of its own is therefore copied anew for each borrower, and behaves as if
    it were used for the first time.

    Frozen parameters are shared, as `FrozenWeights` describes. Copies of a pool are the pool itself.
    """

    def __init__(self, module: nn.Module, entries: Entries, frozen: FrozenWeights) -> None:
        self._module, self._changing, self.frozen = module, entries.changing, frozen
        self._own = entries.state(module, {**entries.local, **entries.own})
        self._idle = dict[torch.device, list[_Copy]]()
        self._entries = entries
        self._initial: weakref.ref[Tensors] | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_idle": {}, "_initial": None}  # made again where they are needed

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def initial_parameters(self) -> Tensors:
        """Return what travels of a module that no longer changes: one copy for all who hold it at a time."""
        params = self._initial() if self._initial is not None else None
        if params is None:
            params = self._entries.state(self._module)
            self._initial = weakref.ref(params)
        return params

    def completed(self, params: Tensors) -> Tensors:
        """Return `params` with the first values of the other entries that training may change."""
        return self._own | params if self._own else params

    @contextmanager
    def borrowed(
        self, params: Tensors, device: torch.device = CPU, *, reuse: bool = True, may_write: bool = False
    ) -> Iterator[nn.Module]:
        """Lend a copy in the state `params`, the rest as at the start; one whose borrower fails is thrown away.

        So is one that is not to be used again, since its borrower may freeze layers, add hooks and the like.
        `may_write` says that the borrower is a user's function, which may also write to frozen parameters.
        """
        with exclusive(device), self._lend(self.completed(params), device, reuse, may_write) as module:
            norms = self._entries.frozen_norms
            means = [module.get_buffer(f"{name}.running_mean").detach() for name in norms]
            before = compute_checksums(means)
            yield module
            # Only now is it known whether the user's `train()`, `forward` or function has kept the layers' mode.
            for name, old, new in zip(norms, before, compute_checksums(means), strict=True):
                if old != new:
                    problem = f"{name!r} was given frozen and in evaluation mode, but training changes its statistics"
                    cure = (
                        "give exchange= only the layers to train, or override the module's train() to call its eval()"
                    )
                    warn_once(f"{type(module).__name__}: {problem}. To keep them, {cure}.")
                    break

    @contextmanager
    def _lend(self, values: Tensors, device: torch.device, reuse: bool, may_write: bool) -> Iterator[nn.Module]:
        if len(values) != len(self._changing):  # what is frozen is to be other than everywhere
            module = duplicate(self._module)
            module.load_state_dict(values.torch(), strict=False)
            yield module.to(device)
            return
        if may_write:
            with self.frozen.watch(self._module, device, is_trial=False) as (module, changed):
                lent = _Copy(module, self._changing, device)
                lent.load(values)
                yield module
            lent.require_frozen(changed)
            return
        idle = self._idle.setdefault(device, [])
        with self.frozen.read(device):
            try:
                lent = idle.pop()  # one step: two threads never get the same
            except IndexError:
                lent = _Copy(self.frozen.copy_module(self._module, device), self._changing, device)
            lent.load(values)
            yield lent.module
        lent.require_frozen(None)
        if reuse and lent.is_as_new():
            lent.release_gradients()
            idle.append(lent)

    @contextmanager
    def trial_copy(self, device: torch.device) -> Iterator[nn.Module]:
        """Lend a copy of the module whose changes have no effect on any other."""
        with exclusive(device), self.frozen.watch(self._module, device, is_trial=True) as (module, _):
            yield module


class _Copy:
    """A copy of a module, what it kept beside its state when it was new, and how its state is written."""

    def __init__(self, module: nn.Module, changing: Container[str], device: torch.device) -> None:
        self.module, self._changing, self._kept, self._device = module, changing, _beside_state(module), device
        self._modes = [(part, part.training) for part in module.modules()]
        self._flags = self._gradient_flags()
        self._places = list[_Place]()
        frozen = ((name, value) for name, value in module.named_parameters() if name not in changing)
        self._frozen = [(name, value, value.detach(), internals.count_writes(value)) for name, value in frozen]
        own = {value.data_ptr() for values in (module.parameters(), module.buffers()) for value in values}
        self._writable = all(
            value.data_ptr() in own and value.device.type == "cpu" for value in module.state_dict().values()
        ) and all(map(internals.find_tables, module.modules()))

    def load(self, values: Tensors) -> None:
        for part, training in self._modes:
            if part.training != training:  # assigning to a module takes its time
                part.training = training
        if not self._writable:
            self.module.to(self._device).load_state_dict(copy_values(values, self._device), strict=False)
            return
        if not self._places or not all(place.is_current() for place in self._places):
            self.module.to(self._device)  # a function of the user's may have moved it
            self._places = [place for place in _places(self.module) if place.name in self._changing]
        for place in self._places:  # a tenth of the time of load_state_dict
            np.copyto(place.array, values[place.name])

    def require_frozen(self, changed: Collection[str] | None) -> None:
        """Raise `CallerError` where a frozen parameter has changed: that would be lost.

        `changed` has those with new values, if that is known; `load_state_dict` may write the same values again.
        """
        for name, value, before, writes in self._frozen:
            is_moved = value.data_ptr() != before.data_ptr()  # to another device and back, perhaps
            is_written = internals.count_writes(value) != writes
            is_same = not is_written if changed is None else name not in changed
            is_replaced = is_moved and not value.detach().to(before).equal(before)
            if is_same and not is_replaced:
                continue
            problem = f"{type(self.module).__name__}: {name!r} has changed, and requires no gradient"
            if is_written or is_replaced:
                raise CallerError(f"{problem}: the change would be lost. {CURE}.")
            # A write to `.data` may be no more than the rounding that merging and unmerging adapters leaves.
            logger.warning("%s: the change is discarded, and it is not sent. %s.", problem, CURE)
            return

    def release_gradients(self) -> None:
        """Do what `zero_grad()` does, without its search for the parameters."""
        if type(self.module).zero_grad is not nn.Module.zero_grad:
            self.module.zero_grad()
            return
        for part, _ in self._modes:
            for parameter in internals.list_own_parameters(part):
                if parameter is not None:
                    parameter.grad = None

    def is_as_new(self) -> bool:
        is_kept = self._kept is not None and _beside_state(self.module) == self._kept
        return is_kept and self._flags is not None and self._gradient_flags() == self._flags

    def _gradient_flags(self) -> list[tuple[bool, int | None]] | None:
        """Return for each parameter whether it is trained, and how many hooks its gradient has; None if unknown."""
        parameters = (value for part, _ in self._modes for value in internals.list_own_parameters(part))
        flags = [(each.requires_grad, internals.count_gradient_hooks(each)) for each in parameters if each is not None]
        return None if flags and flags[0][1] is None else flags


def checksums_of_constants(module: nn.Module) -> list[int]:
    """Return a checksum of each tensor that no loan resets: frozen parameters, and buffers outside the state."""
    return compute_checksums(constants_of(module))


def constants_of(module: nn.Module) -> list[torch.Tensor]:
    """Return the frozen parameters of a module, and its buffers that are not in its `state_dict()`."""
    buffers = (value for part in module.modules() for value in internals.list_non_persistent_buffers(part))
    return [value for value in (*module.parameters(), *buffers) if value is not None and not value.requires_grad]


class _Place(NamedTuple):
    """Where a tensor of a module's state lies: the module's own table of it, and an array over its memory."""

    name: str
    table: Mapping[str, torch.Tensor | None]
    key: str
    tensor: torch.Tensor
    address: int
    array: Array

    def is_current(self) -> bool:
        """Return whether the module still holds this tensor, and that this memory."""
        return self.table.get(self.key) is self.tensor and self.tensor.data_ptr() == self.address


def _places(module: nn.Module) -> Iterator[_Place]:
    stateful = module.state_dict(keep_vars=True)
    for prefix, part in module.named_modules(remove_duplicate=False):
        for table in internals.find_tables(part) or ():
            for key, tensor in table.items():
                name = f"{prefix}.{key}" if prefix else key
                if tensor is not None and name in stateful:
                    value = tensor.detach()
                    is_bfloat16 = value.dtype == torch.bfloat16
                    array = value.view(torch.int16).numpy().view(np.uint16) if is_bfloat16 else value.numpy()
                    yield _Place(name, table, key, tensor, tensor.data_ptr(), array)


def memories(module: nn.Module) -> list[Any] | None:
    """Return all that a forward pass may change in a module, to be compared; None where that cannot be told."""
    kept = _beside_state(module)
    if kept is None or any(getattr(part, "max_norm", None) for part in module.modules()):  # nn.Embedding rescales rows
        return None
    persistent = module.state_dict()
    return [*kept, Tensors({name: value for name, value in module.named_buffers() if name in persistent})]


def _beside_state(module: nn.Module) -> list[Any] | None:
    """Return what the module keeps beside its state, to be compared; None where that cannot be told."""
    found: list[Any] = []
    parts = [*module.modules()]
    seen = set(map(id, parts))
    for part in parts:
        kept = internals.list_non_persistent_buffers(part)
        kept += [value for name, value in vars(part).items() if name not in _OWN]
        for value in kept:
            if not _add(value, found, seen):
                return None
    return found


def _add(value: Any, found: list[Any], seen: set[int]) -> bool:
    """Add to `found` all that can change in a value; return whether it can be told."""
    if isinstance(value, PLAIN):
        found.append(value)
        return True
    if id(value) in seen:
        return True
    if isinstance(value, torch.Tensor):
        found.append((_Same(value), internals.count_writes(value)))
        return True
    seen.add(id(value))
    if isinstance(value, dict):
        found.append(len(value))
        return all(_add(each, found, seen) for item in value.items() for each in item)
    if isinstance(value, list | tuple | set | frozenset):
        found.append(len(value))
        return all(_add(each, found, seen) for each in value)
    of: Any = type(value)
    whole = (
        hasattr(value, "__dict__") and of.__reduce_ex__ is object.__reduce_ex__ and of.__reduce__ is object.__reduce__
    )
    found.append(_Same(value))
    return whole and not isinstance(value, nn.Module) and _add(vars(value), found, seen)


class _Same:
    """Equals what holds the same object."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other._value is self._value

    __hash__ = None  # type: ignore[assignment]
