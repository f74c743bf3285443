"""Copies of a module that threads borrow, and the random numbers that a module draws."""

from __future__ import annotations

import logging
import random
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from enum import Enum
from itertools import chain
from operator import is_
from types import BuiltinFunctionType, FunctionType, MethodType, NoneType
from typing import Any, Final, NamedTuple, Self

import numpy as np
import torch
from torch import nn

from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom, states
from rolecall.core.tensor_buffers import Array, Layout, TensorSpec, layout_of, name_dtype
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.pytorch import internals
from rolecall.learn.pytorch.devices import CPU, exclusive
from rolecall.learn.pytorch.entries import Entries
from rolecall.learn.pytorch.frozen_weights import CURE, FrozenWeights, compute_checksums, describe_memory
from rolecall.learn.pytorch.modules import duplicate
from rolecall.learn.pytorch.reading import Inputs, run_trial
from rolecall.learn.pytorch.residence import copy_values
from rolecall.learn.pytorch.shared_state import is_accumulated

logger = logging.getLogger(__name__)


def draws(module: nn.Module, inputs: Inputs) -> tuple[str, ...]:
    """Return the generators that `module` draws from for `inputs`; may change `module`."""
    with PrivateRandom(0).drawing(once=True):
        before = states()
        run_trial(module, inputs)
        return tuple(name for name, state in states().items() if state != before.get(name))


# ---------------------------------------------------------------------------------------------------------- torch pool

_OWN = frozenset(vars(nn.Module()))  # what every module has: its state, hooks and mode
PLAIN = (
    *(NoneType, bool, int, float, complex, str, bytes, type, range, slice, Enum, np.dtype, np.generic),
    *(FunctionType, BuiltinFunctionType, MethodType, torch.dtype, torch.device, torch.layout, torch.memory_format),
)

SEALED_BYTES = 4 << 20
"""Size of a model up to which a copy that user code has had is kept; a larger one's job takes longer than copying."""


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
        self._idle = dict[torch.device, list[WorkingCopy]]()
        self._sealed = list[WorkingCopy]()
        self._entries = entries
        self._loans = 0
        switches = (type(layer).train is not nn.Module.train for layer in module.modules())
        self._may_merge = not frozen.has_only_changing and any(switches)
        self._initial: weakref.ref[Tensors] | None = None
        self.generators = _read_generators(module)
        """The seed and state of each generator that a layer holds, as every borrower finds it."""

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_idle": {}, "_sealed": [], "_initial": None}  # made again where they are needed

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
        """Like `lend`, for a borrower that needs only the module."""
        with self.lend(params, device, reuse=reuse, may_write=may_write) as lent:
            yield lent.module

    @contextmanager
    def lend(
        self, params: Tensors, device: torch.device = CPU, *, reuse: bool = True, may_write: bool = False
    ) -> Iterator[WorkingCopy]:
        """Lend a copy in the state `params`, the rest as at the start; one whose borrower fails is thrown away.

        Without `reuse`, the borrower may freeze layers, add hooks, keep references and the like; see `_Seal`.
        `may_write` says that the borrower is such a function of the user's, which may also write to frozen parameters.
        """
        values = self.completed(params)
        with exclusive(device):
            if len(values) != len(self._changing):  # what is frozen is to be other than everywhere
                module = duplicate(self._module)
                module.load_state_dict(values.torch(), strict=False)
                with self._watch_modes(module.to(device)):
                    yield WorkingCopy(module, self._entries, device)
            elif (may_write or not reuse) and self._may_seal(values, device):
                lent = self._take_sealed()
                lent.load(values)
                with self._watch_modes(lent.module):
                    yield lent
                if lent.seal is not None:
                    lent.loaded = NO_TENSORS
                    lent.release_gradients()
                    self._sealed.append(lent)
            elif may_write:
                with self.frozen.watch(self._module, device, is_trial=False) as (module, changed):
                    lent = WorkingCopy(module, self._entries, device)
                    lent.load(values)
                    with self._watch_modes(module):
                        yield lent
                lent.require_frozen(changed)
            else:
                idle = self._idle.setdefault(device, [])
                with self.frozen.read(device):
                    try:
                        lent = idle.pop()  # one step: two threads never get the same
                        lent.is_reused = reuse
                    except IndexError:
                        module = self.frozen.copy_module(self._module, device)
                        lent = WorkingCopy(module, self._entries, device, is_reused=reuse)
                    lent.load(values)
                    with self._watch_modes(lent.module):
                        yield lent
                lent.require_frozen(None)
                if self._may_merge:
                    self._check_frozen()
                if reuse and lent.reset():
                    idle.append(lent)

    def _check_frozen(self) -> None:
        """Check after loan 1, 2, 4 and so on: no trial shows that `eval()` merges an adapter that begins at 0."""
        if self._loans.bit_count() == 1:
            self.frozen.require_unchanged(self._module)  # if this raises, it does for all later loans too
        self._loans += 1

    def warn_of_used_generator(self, trained: nn.Module) -> None:
        """Warn if a copy has drawn from one of its own generators, unless it is known to have seeded it."""
        for name, (seed, state) in _read_generators(trained).items():
            first_seed, first_state = self.generators.get(name, (seed, state))
            if seed == first_seed and state != first_state:
                problem = f"training draws from its own generator {name!r}, which begins each round in the same state"
                cure = "For new numbers, seed it in each round, or use the global generator, which the run seeds"
                warn_once(f"{type(trained).__name__}: {problem}. {cure}.")
                return

    def _may_seal(self, values: Tensors, device: torch.device) -> bool:
        return self.frozen.has_only_changing and device == CPU and values.nbytes <= SEALED_BYTES

    def _take_sealed(self) -> WorkingCopy:
        """Return a copy that cannot be told from a new one.

        A used one is examined only now, since its borrower's variables refer to it until after the loan.
        """
        with suppress(IndexError):
            lent = self._sealed.pop()  # one step: two threads never get the same
            if lent.is_sealed():
                return lent
        lent = WorkingCopy(self.frozen.copy_module(self._module, CPU), self._entries, CPU)
        lent.make_seal()
        return lent

    def _watch_modes(self, module: nn.Module) -> AbstractContextManager[None]:
        norms, dropouts = self._entries.frozen_norms, self._entries.frozen_dropouts
        return _warn_of_lost_modes(module, norms, dropouts) if norms or dropouts else nullcontext()

    @contextmanager
    def trial_copy(self, device: torch.device) -> Iterator[nn.Module]:
        """Lend a copy of the module whose changes have no effect on any other."""
        with exclusive(device), self.frozen.watch(self._module, device, is_trial=True) as (module, _):
            yield module


_GENERATOR_STATES: Final[dict[type, Callable[[Any], object]]] = {
    torch.Generator: lambda each: each.get_state().numpy().tobytes(),
    np.random.Generator: lambda each: repr(each.bit_generator.state),
    np.random.RandomState: lambda each: repr(each.get_state()),
    random.Random: random.Random.getstate,
}


def _read_generators(module: nn.Module) -> dict[str, tuple[int | None, object]]:
    """Return the seed, which only torch keeps, and the state of each generator that is an attribute of a layer."""
    return {
        f"{prefix}.{name}".lstrip("."): (value.initial_seed() if type(value) is torch.Generator else None, read(value))
        for prefix, layer in module.named_modules()
        for name, value in vars(layer).items()
        if (read := _GENERATOR_STATES.get(type(value))) is not None
    }


@contextmanager
def _warn_of_lost_modes(module: nn.Module, norms: Sequence[str], dropouts: Sequence[str]) -> Iterator[None]:
    means = [module.get_buffer(f"{name}.running_mean").detach() for name in norms]
    before = compute_checksums(means)
    yield
    # Only now is it known whether the user's `train()`, `forward` or function has kept the layers' mode.
    for name, old, new in zip(norms, before, compute_checksums(means), strict=True):
        if old != new:
            problem = f"{name!r} was given frozen and in evaluation mode, but training changes its statistics"
            cure = "give exchange= only the layers to train, or override the module's train() to call its eval()"
            warn_once(f"{type(module).__name__}: {problem}. To keep them, {cure}.")
            break
    active = (name for name, layer in module.named_modules() if name in dropouts and layer.training)
    if dropouts and (name := next(active, "").partition(".")[0]):
        problem = f"{name!r} was given frozen and in evaluation mode, but training switches its dropout on"
        warn_once(f"{type(module).__name__}: {problem}. Override train() to put that layer back in evaluation mode.")


class WorkingCopy:
    """A copy of a module, what it kept beside its state when it was new, and how its state is written and read.

    A copy that `is_reused` remembers its layers and parameters: searching for them takes as long as a small step.
    """

    def __init__(self, module: nn.Module, entries: Entries, device: torch.device, *, is_reused: bool = False) -> None:
        self.module, self._entries, self._device, self.is_reused = module, entries, device, is_reused
        self._changing, self.loaded = entries.changing, NO_TENSORS
        frozen = (each for each in internals.name_parameters(module).items() if each[0] not in self._changing)
        self._frozen = [(name, value, value.detach(), internals.count_writes(value)) for name, value in frozen]
        self._index()
        self._modes = [(part, part.training) for part in self._layers]
        self.seal: _Seal | None = None
        if is_reused:
            self._kept, self._flags = _beside_state(module), self._list_gradient_flags()
            self._hook_tables = [*chain.from_iterable(map(internals.list_hook_tables, self._layers))]
            self._hooks = [*map(tuple, self._hook_tables)]

    def _index(self) -> None:
        """Find what the module consists of now."""
        named = [*self.module.named_modules(remove_duplicate=False)]
        self._places, self._layers = (
            _find_places(named, self._changing),
            [*{id(part): part for _, part in named}.values()],
        )
        self._layout: Layout | None = None
        tables = [internals.list_own_tables(part) for part in self._layers]
        self._tables = [view for own in tables for table in own or () for view in (table, table.values())]
        self._members = [*chain.from_iterable(self._tables)] if all(tables) else None
        self._parameters = [*self.module.parameters()]
        if self.is_reused:
            self._keeps_constants = all(_is_constant(value) for part in self._layers for value in _list_kept(part))

    def list_layers(self) -> list[nn.Module]:
        """Return `module.modules()`, as they are before the borrower runs it."""
        return self._layers if self.is_reused or self._is_as_indexed() else [*self.module.modules()]

    def list_parameters(self) -> list[nn.Parameter]:
        """Return `module.parameters()`, as they are before the borrower runs it."""
        return self._parameters.copy() if self.is_reused or self._is_as_indexed() else [*self.module.parameters()]

    def warn_of_new_parameters(self, before: Collection[nn.Parameter]) -> None:
        """Warn if the module has more parameters than `before`, because `forward` has created a layer."""
        if self._is_as_indexed() or len(now := dict(self.module.named_parameters())) <= len(before):
            return
        known = set(map(id, before))
        name = next(name for name, value in now.items() if id(value) not in known)
        problem = f"{name!r} was created during training, so it is neither trained nor sent"
        warn_once(f"{type(self.module).__name__}: {problem}. Run the module once on a sample before you pass it.")

    def warn_of_counters(self, template: nn.Module, train: object) -> None:
        """Warn if the module or its function `train` has counted in a plain attribute, which the next copy lacks."""
        if self._is_as_indexed():
            return
        originals = dict(template.named_modules())
        for prefix, layer in self.module.named_modules():
            for name, first in vars(originals.get(prefix, layer)).items():
                is_changed = type(first) in (int, float) and vars(layer).get(name, first) is not first
                if is_changed and is_accumulated(name, template, train):
                    problem = f"training changes the attribute {f'{prefix}.{name}'.lstrip('.')!r}"
                    cure = "If it should last, make it a tensor with register_buffer"
                    warn_once(f"{type(template).__name__}: {problem}, which is {first} again in each round. {cure}.")
                    return

    def load(self, values: Tensors) -> None:
        """Write the entries that training may change."""
        if self._places is None:
            self.module.to(self._device).load_state_dict(copy_values(values, self._device), strict=False)
            return
        self.loaded = NO_TENSORS if self.is_reused else values  # an idle copy must not keep a model alive
        for name, place in self._places.items():  # a tenth of the time of load_state_dict
            np.copyto(place.array, values[name])

    def read(self) -> Tensors:
        """Return a copy of the entries that are sent."""
        places, shared = self._places, self._entries.shared
        if not places or not self._is_as_indexed() or not (self.is_reused or self._has_plain_state(places)):
            return self._entries.state(self.module)
        if self._layout is None:
            kinds = ((name, places[name].tensor, part) for name, part in shared.items())
            spec = (TensorSpec(name, name_dtype(value.dtype), tuple(value.shape), part) for name, value, part in kinds)
            self._layout = layout_of(tuple(spec))
        return Tensors._of(self._layout, self._layout.filled({name: places[name].array for name in shared}))

    def _has_plain_state(self, places: Mapping[str, _Place]) -> bool:
        """Return whether the user's code has added no hook to the state, and reshaped no tensor in its memory."""
        is_shaped = all(place.tensor.is_set_to(place.alias) for place in places.values())
        return is_shaped and all(map(internals.find_tables, self._layers))

    def _is_as_indexed(self) -> bool:
        """Return whether each attribute of each layer is still the same object, and each tensor in the same memory."""
        before, now = self._members, [*chain.from_iterable(self._tables)]
        if before is None or len(now) != len(before) or not all(map(is_, now, before)):
            return False
        return False not in [place.tensor.data_ptr() == place.address for place in (self._places or {}).values()]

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

    def reset(self) -> bool:
        """Restore the layers' modes and release the gradients; return whether the copy is then as good as new."""
        self._restore_modes()
        if [*map(tuple, self._hook_tables)] != self._hooks:
            return False
        is_same = self._is_as_indexed()
        if not (is_same and self._keeps_constants) and (self._kept is None or _beside_state(self.module) != self._kept):
            return False
        if not is_same:
            layers = self._layers
            self._index()
            if len(layers) != len(self._layers) or not all(map(is_, layers, self._layers)):
                return False
        if self._flags is None or self._list_gradient_flags() != self._flags:
            return False
        if type(self.module).zero_grad is not nn.Module.zero_grad:
            self.module.zero_grad()
        else:
            self.release_gradients()
        return True

    def _restore_modes(self) -> None:
        for part, training in self._modes:
            if part.training != training:  # assigning to a module takes its time
                part.training = training

    def make_seal(self) -> None:
        """Record how this new copy is, if it consists of nothing but its state and constants."""
        self.seal = _Seal.of(self._layers, self._places)
        if self.seal is not None:
            self.seal.close()

    def release_gradients(self) -> None:
        """Free the gradients of the parameters that the copy was lent with."""
        for parameter in self._parameters:
            parameter.grad = None

    def is_sealed(self) -> bool:
        """Return whether no borrower has left a trace in this copy, or still has a part of it."""
        if self.seal is None or not self.seal.is_intact():
            return False
        self._restore_modes()
        return self._is_as_indexed() and all(each.grad is None for each in self._parameters)

    def _list_gradient_flags(self) -> list[tuple[bool, int | None]] | None:
        """Return for each parameter whether it is trained, and how many hooks its gradient has; None if unknown."""
        flags = [(each.requires_grad, internals.count_gradient_hooks(each)) for each in self._parameters]
        return None if flags and flags[0][1] is None else flags


class _Seal:
    """What user code could change in a copy beside its attributes and values, and who refers to its parts.

    Such code may keep the module, a parameter or a view of its memory, as `state_dict()` returns them. The next client
    would then overwrite what it has kept.
    """

    def __init__(self, layers: list[nn.Module], places: list[_Place], counters: list[Callable[[], object]]) -> None:
        self._layers, self._places, self._counters = layers, places, counters
        own = [table for layer in layers for table in internals.list_own_tables(layer) or ()]
        known, values = set(map(id, own)), (value for layer in layers for value in vars(layer).values())
        self._hooks = [value for value in values if isinstance(value, dict | set) and id(value) not in known]
        self._objects = [*layers, *(place.tensor for place in places), *own]
        self._closed: object = None

    @classmethod
    def of(cls, layers: list[nn.Module], places: Mapping[str, _Place] | None) -> Self | None:
        """Return the seal for a new copy; None if it holds anything that would have to be compared."""
        if not places or not all(_is_constant(value) for layer in layers for value in _list_kept(layer)):
            return None
        tensors = [each for layer in layers for table in internals.find_tables(layer) or () for each in table.values()]
        if {id(each) for each in tensors if each is not None} != {id(place.tensor) for place in places.values()}:
            return None
        counters = [counter for place in places.values() if (counter := internals.make_use_counter(place.tensor))]
        return cls(layers, [*places.values()], counters) if len(counters) == len(places) else None

    def close(self) -> None:
        """Record the present state, when only the `WorkingCopy` refers to the module."""
        self._closed = self._describe()

    def is_intact(self) -> bool:
        """Return whether all is as at `close`. A module that has hooks of its own never is."""
        if any(self._hooks) or self._describe() != self._closed:
            return False
        return all(place.tensor.is_set_to(place.alias) and not vars(place.tensor) for place in self._places)

    def _describe(self) -> object:
        references = [*map(sys.getrefcount, self._objects), *map(weakref.getweakrefcount, self._objects)]
        flags = [place.tensor.requires_grad for place in self._places]
        return references, [*map(type, self._objects)], flags, [count() for count in self._counters]


def checksums_of_constants(module: nn.Module) -> list[int]:
    """Return a checksum of each tensor that no loan resets: frozen parameters, and buffers outside the state."""
    return compute_checksums(constants_of(module))


def constants_of(module: nn.Module) -> list[torch.Tensor]:
    """Return the frozen parameters of a module, and its buffers that are not in its `state_dict()`."""
    buffers = (value for part in module.modules() for value in internals.list_non_persistent_buffers(part))
    return [value for value in (*module.parameters(), *buffers) if value is not None and not value.requires_grad]


class _Place(NamedTuple):
    """A tensor of a module's state, and a second tensor, the address and an array for the memory that it had."""

    tensor: torch.Tensor
    alias: torch.Tensor
    address: int
    array: Array


def _find_places(layers: Iterable[tuple[str, nn.Module]], names: Collection[str]) -> dict[str, _Place] | None:
    """Return where these entries are; None if only `state_dict` and `load_state_dict` can tell, or on a GPU."""
    places: dict[str, _Place] = {}
    for prefix, part in layers:
        if (tables := internals.find_tables(part)) is None:
            return None
        for key, tensor in chain(tables[0].items(), tables[1].items()):
            name = f"{prefix}.{key}" if prefix else key
            if tensor is not None and tensor.is_cpu and name in names:
                value = tensor.detach()
                is_bfloat16 = value.dtype == torch.bfloat16
                array = value.view(torch.int16).numpy().view(np.uint16) if is_bfloat16 else value.numpy()
                places[name] = _Place(tensor, value, tensor.data_ptr(), array)
    return places if len(places) == len(names) else None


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
    return found if all(_add(value, found, seen) for part in parts for value in _list_kept(part)) else None


def _list_kept(layer: nn.Module) -> list[Any]:
    own = [value for name, value in vars(layer).items() if name not in _OWN]
    return [*internals.list_non_persistent_buffers(layer), *own]


def _is_constant(value: object) -> bool:
    return isinstance(value, PLAIN) or (type(value) is tuple and all(map(_is_constant, value)))


def _add(value: Any, found: list[Any], seen: set[int]) -> bool:
    """Add to `found` all that can change in a value; return whether it can be told."""
    if isinstance(value, PLAIN):
        found.append(value)
        return True
    if id(value) in seen:
        return True
    if isinstance(value, torch.Tensor):
        # Torch does not count writes through `.data`.
        found.append((_Same(value), internals.count_writes(value), describe_memory(value)))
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
