"""Frozen parameters, whose memory the copies of a module share, and the protection of that memory.

A write to it would pass from one client to the others and to the server without a message, and so without the clipping
and noise of a private run. Torch does not count writes through `.data`, so they are found by checksums.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final

import torch
from torch import nn

from rolecall.core.errors import CallerError
from rolecall.core.randomness import TurnLock, holding
from rolecall.learn.pytorch.devices import CPU, exclusive
from rolecall.learn.pytorch.modules import duplicate

CURE: Final = "Give `TorchModel` exchange='*' to send it, or local= and its name to keep it at each client"


class FrozenWeights:
    """The frozen parameters of all modules that share them in this process, with one working copy on each device.

    Rolecall's own loop computes with the originals on the CPU. Code that may write, such as a `train=` function or a
    trial pass, gets the working copy for itself, and what it has written is undone afterwards.

    Args:
        changing: the names of the module's entries that are not frozen.
        has_functions: whether a user's functions get the module.
        is_private: whether one model has these parameters to itself, because its `forward` writes to them.
    """

    def __init__(
        self, module: nn.Module, changing: Container[str], *, has_functions: bool, is_private: bool = False
    ) -> None:
        self._changing, self._has_functions, self.is_private = changing, has_functions, is_private
        originals = self._find_originals(module)
        self._is_empty = not originals
        self.has_only_changing = all(name in changing for name, _ in module.named_parameters())
        self._checksums = {} if is_private else _checksums_by_name(originals)
        self._working: dict[torch.device, dict[str, torch.Tensor]] = {}
        self._locks: dict[torch.device, TurnLock] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_working": {}, "_locks": {}}

    def copy_module(self, module: nn.Module, device: torch.device) -> nn.Module:
        """Return a copy of the module on a device, which may only read its frozen parameters; see `read`."""
        if self.has_only_changing:
            return _copy_to(device, module, {})
        weights = self._find_originals(module) if device == CPU else self._find_working(module, device)
        return _copy_to(device, module, weights)

    def read(self, device: torch.device) -> AbstractContextManager[None]:
        """Compute with the weights on a device while no user's function or trial pass has them; see `watch`."""
        return self._hold(device) if device != CPU else nullcontext()

    @contextmanager
    def watch(self, module: nn.Module, device: torch.device, *, is_trial: bool) -> Iterator[tuple[nn.Module, set[str]]]:
        """Lend a copy of the module that may be written to. On exit, the set names the frozen parameters that were."""
        if self.has_only_changing:
            yield _copy_to(device, module, {}), set()
            return
        with self._hold(device):
            is_kept = device != CPU or device in self._working or (not is_trial and bool(self._checksums))
            if self.is_private:
                weights, lent_copy = {}, duplicate(module).to(device) if is_trial else self.copy_module(module, device)
            else:
                weights = self._find_working(module, device, keep=is_kept)
                lent_copy = _copy_to(device, module, weights)
            named = lent_copy.named_parameters() if is_kept or not is_trial else ()  # a discarded trial needs no check
            frozen = {name: value.data for name, value in named if name not in self._changing}
            # On other devices our own loop uses the working copy too, and a write by it must not be undone here.
            known = {name: value for name, value in self._checksums.items() if name in weights and device == CPU}
            before = known | _checksums_by_name({name: value for name, value in frozen.items() if name not in known})
            changed = set[str]()
            try:
                yield lent_copy, changed
            finally:
                changed.update(_find_changes(frozen, before))
                for name in changed & weights.keys():
                    weights[name].copy_(dict(module.named_parameters())[name].data)

    def require_unchanged(self, module: nn.Module) -> None:
        """Raise `CallerError` if rolecall's own loop has changed a parameter in a way that its trial pass did not."""
        if not self._checksums:
            return
        changed = _find_changes(self._find_originals(module), self._checksums)
        for device, weights in [] if self._has_functions else [*self._working.items()]:  # a function may be writing now
            with exclusive(device), self._hold(device):
                changed += _find_changes(weights, self._checksums)
        if changed:
            problem = f"{changed[0]!r} requires no gradient, so all roles of this process share it, and one changed it"
            merging = "If eval() merges an adapter into it, switch that off, as with loralib's merge_weights=False"
            raise CallerError(f"{type(module).__name__}: {problem}. {CURE}. {merging}.")

    def allow_changes(self) -> None:
        """Stop relying on the first values, because the user has been given the module."""
        self._checksums = {}
        self._working.pop(CPU, None)

    def _find_originals(self, module: nn.Module) -> dict[str, torch.Tensor]:
        return _find_frozen(module, self._changing)

    def _find_working(self, module: nn.Module, device: torch.device, *, keep: bool = True) -> dict[str, torch.Tensor]:
        with self._hold(device):
            weights = self._working.get(device)
            if weights is None:
                weights = {name: value.to(device, copy=True) for name, value in self._find_originals(module).items()}
            if keep:
                self._working[device] = weights
            return weights

    def _hold(self, device: torch.device) -> AbstractContextManager[None]:
        """Keep other threads from the working copy on a device."""
        return nullcontext() if self._is_empty else holding(self._locks.setdefault(device, TurnLock()))


def in_common(module: nn.Module, changing: Container[str]) -> dict[int, Any]:
    """Return a memo for `copy.deepcopy` with which copies of a module share the memory of what never changes."""
    return _make_memo(module, _find_frozen(module, changing))


def _find_frozen(module: nn.Module, changing: Container[str]) -> dict[str, torch.Tensor]:
    named = module.named_parameters()
    return {name: value.data for name, value in named if name not in changing and type(value) is nn.Parameter}


def _copy_to(device: torch.device, module: nn.Module, weights: Mapping[str, torch.Tensor]) -> nn.Module:
    """Return a copy of a module of the CPU, with `weights` as its frozen parameters."""
    made = duplicate(module, _make_memo(module, weights))
    return made if device == CPU else made.to(device)


def _make_memo(module: nn.Module, weights: Mapping[str, torch.Tensor]) -> dict[int, Any]:
    # With `detach()`, an in-place write to one copy would count as a change of all, even one of equal values.
    named = module.named_parameters() if weights else ()
    return {id(value): nn.Parameter(weights[name].data, False) for name, value in named if name in weights}


def _find_changes(weights: Mapping[str, torch.Tensor], before: Mapping[str, int]) -> list[str]:
    return [name for name, checksum in _checksums_by_name(weights).items() if checksum != before[name]]


def _checksums_by_name(weights: Mapping[str, torch.Tensor]) -> dict[str, int]:
    return dict(zip(weights, compute_checksums(weights.values()), strict=True))


def describe_memory(tensor: torch.Tensor) -> object:
    """Return a tensor's place and a checksum of its whole storage, which copies no view; None if it has no storage."""
    if type(tensor) not in (torch.Tensor, nn.Parameter):
        return None
    try:
        raw = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())
        return tensor.data_ptr(), tensor.shape, compute_checksums(raw.tensor_split([len(raw) // 8 * 8]))
    except RuntimeError:  # such as a sparse tensor, or one that was made within `vmap`
        return None


def compute_checksums(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return the sum of each tensor's bits, taken as integers, with one wait for the device that they are on."""
    sums = []
    for value in tensors:
        flat = value.detach().to_dense().flatten().contiguous()
        raw = flat.as_strided(flat.shape, (1,)).view(torch.uint8)  # a single value is contiguous with any stride
        if raw.storage_offset() % 8:
            raw = raw.clone()
        sums.append((raw.view(torch.int64) if len(raw) and len(raw) % 8 == 0 else raw).sum())
    return torch.stack(sums).tolist() if sums else []
