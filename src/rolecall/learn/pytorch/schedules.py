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
        self._first = dict(_list_values(self._read(), _PREFIX))
        self._groups = self._count_groups()
        self._initial = {name: value for name, value in self._first.items() if isinstance(value, int | float)}
        self._kept = {name: memory[name].item() for name in memory if name in self._first} if memory else {}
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
        numbers = (each for each in _list_values(self._read(), _PREFIX) if isinstance(each[1], int | float))
        changed = {name: value for name, value in numbers if value != self._initial.get(name)}
        return Tensors(changed and {**changed, _CHECKSUM: self._checksum})

    def find_lost(self) -> str | None:
        """Return an attribute of a scheduler that has changed and that `resume` does not restore, such as a text."""
        if self._count_groups() != self._groups:  # a finetuning callback has extended the scheduler's lists
            return None
        for at, scheduler in enumerate(self._schedulers):
            path = f"{_PREFIX}.{at}.0"
            for name, value in _list_values(scheduler.state_dict(), path):
                if name not in self._first or not (isinstance(value, int | float) or value == self._first[name]):
                    return name.removeprefix(f"{path}.")
        return None

    def _count_groups(self) -> int:
        return sum(len(each.optimizer.param_groups) for each in self._schedulers)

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


def _is_held_scheduler(value: Any, holders: tuple[int, ...]) -> bool:
    """Return whether a value is a scheduler, as a warm-up holds one, and not one of those that hold it."""
    return isinstance(value, torch.optim.lr_scheduler.LRScheduler) and id(value) not in holders


def _list_values(value: Any, path: str, holders: tuple[int, ...] = ()) -> Iterator[tuple[str, float | str | None]]:
    if _is_held_scheduler(value, holders):
        yield from _list_values(value.state_dict(), path, (*holders, id(value)))
    elif type(value) in (dict, list, tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_values(item, f"{path}.{key}", holders)
    elif isinstance(value, int | float | str | None):
        yield path, value
    elif isinstance(value, np.number) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        yield path, value.item()


def _replace_numbers(value: Any, path: str, numbers: dict[str, float], holders: tuple[int, ...] = ()) -> Any:
    if _is_held_scheduler(value, holders):
        value.load_state_dict(_replace_numbers(value.state_dict(), path, numbers, (*holders, id(value))))
        return value
    if type(value) is dict:
        return {key: _replace_numbers(item, f"{path}.{key}", numbers, holders) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replace_numbers(item, f"{path}.{at}", numbers, holders) for at, item in enumerate(value))
    if path in numbers and isinstance(value, torch.Tensor):
        return torch.full_like(value, numbers[path])
    return numbers.get(path, value)
