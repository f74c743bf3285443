"""The position of learning-rate schedulers, kept in a client's memory between rounds."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
import torch

from rolecall.core.tensors import Tensors

_PREFIX: Final = "schedule"
_CHECKSUM: Final = f"{_PREFIX}.checksum"


class ResumedSchedule:
    """Let new schedulers continue from `memory`, with the rates that they had set in their optimizers.

    Only the numbers that differ from those of a new scheduler are kept; its functions and settings are made again.
    """

    def __init__(self, schedulers: Sequence[Any], memory: Tensors | None) -> None:
        self._schedulers = schedulers
        self._initial = dict(_list_numbers(self._read(), _PREFIX))
        self._kept = {name: memory[name].item() for name in memory if name in self._initial} if memory else {}
        self.has_resumed = bool(self._kept)
        self._checksum = zlib.crc32(repr(([type(each).__name__ for each in schedulers], self._initial)).encode())
        self.has_changed = memory is not None and _CHECKSUM in memory and memory[_CHECKSUM].item() != self._checksum
        """Whether the schedulers were made with other settings than those that `memory` is of."""

    def resume(self) -> None:
        """Load the numbers. Optimizers are resumed before this, but after the constructor has read their settings."""
        if not self._kept:
            return
        states = _replace_numbers(self._read(), _PREFIX, self._kept)
        for scheduler, (state, groups) in zip(self._schedulers, states, strict=True):
            scheduler.load_state_dict(state)
            for group, settings in zip(scheduler.optimizer.param_groups, groups, strict=True):
                group.update(settings)

    def state(self) -> Tensors:
        """Return the numbers that have changed since the schedulers were made."""
        numbers = _list_numbers(self._read(), _PREFIX)
        changed = {name: value for name, value in numbers if value != self._initial.get(name)}
        return Tensors(changed and {**changed, _CHECKSUM: self._checksum})

    def has_passed_its_end(self) -> bool:
        """Return whether a cosine schedule has gone beyond `T_max` by continuing from an earlier round."""
        parts = (part for each in self._schedulers for part in getattr(each, "_schedulers", [each]))
        formula = torch.optim.lr_scheduler.CosineAnnealingLR.get_lr
        cosines = (part for part in parts if getattr(type(part), "get_lr", None) is formula)
        return self.has_resumed and any(part.last_epoch > part.T_max + 1 for part in cosines)  # the last is unused

    def _read(self) -> list[tuple[Any, list[dict[str, Any]]]]:
        return [
            (scheduler.state_dict(), [_get_settings(group) for group in scheduler.optimizer.param_groups])
            for scheduler in self._schedulers
        ]


def _get_settings(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}


def _list_numbers(value: Any, path: str) -> Iterator[tuple[str, float]]:
    if type(value) in (dict, list, tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_numbers(item, f"{path}.{key}")
    elif isinstance(value, int | float):
        yield path, value
    elif isinstance(value, np.number) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        yield path, value.item()


def _replace_numbers(value: Any, path: str, numbers: dict[str, float]) -> Any:
    if type(value) is dict:
        return {key: _replace_numbers(item, f"{path}.{key}", numbers) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replace_numbers(item, f"{path}.{at}", numbers) for at, item in enumerate(value))
    if path in numbers and isinstance(value, torch.Tensor):
        return torch.full_like(value, numbers[path])
    return numbers.get(path, value)
