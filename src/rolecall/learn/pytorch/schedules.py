"""The position of learning-rate schedulers, kept in a client's memory between rounds."""

from __future__ import annotations

import re
import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Final, cast

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from rolecall.core.tensors import Tensors

_PREFIX: Final = "schedule"
_CHECKSUM: Final = f"{_PREFIX}.checksum"
_ATTRIBUTE: Final = re.compile(rf"{_PREFIX}\.\d+\.0\.\w+")
"""The name of an attribute of a scheduler itself, which its constructor need not have set."""


class ResumedSchedule:
    """Let new schedulers continue from `memory`, with the rates that they had set in their optimizers.

    Only the numbers that differ from those of a new scheduler are kept; its functions and settings are made again.
    """

    def __init__(self, schedulers: Sequence[Any], memory: Tensors | None) -> None:
        self._schedulers = schedulers
        states = self._read()
        self._first = {name: _describe(value) for name, value in _list_values(states, _PREFIX)}
        self._groups = self._count_groups()
        names = (name for name in memory or () if name in self._first or _ATTRIBUTE.fullmatch(name))
        self._kept = {name: memory[name].item() for name in names} if memory else {}
        self.has_resumed = bool(self._kept)
        own = (name for name, _ in _list_values(states, _PREFIX, holders=None))  # as older checkpoints have it
        settings = {name: self._first[name] for name in own if isinstance(self._first.get(name), int | float)}
        self._checksum = zlib.crc32(repr(([type(each).__name__ for each in schedulers], settings)).encode())
        self.has_changed = memory is not None and _CHECKSUM in memory and memory[_CHECKSUM].item() != self._checksum
        """Whether the schedulers were made with other settings than those that `memory` is of."""

    def resume(self) -> None:
        """Load the numbers. Optimizers are resumed before this, but after the constructor has read their settings."""
        if not self._kept:
            return
        states = _replace_numbers(self._read(), _PREFIX, self._kept)
        for name in self._kept.keys() - self._first.keys():
            _, at, _, attribute = name.split(".")
            if int(at) < len(states):
                states[int(at)][0][attribute] = self._kept[name]
        for scheduler, (state, groups) in zip(self._schedulers, states, strict=True):
            scheduler.load_state_dict(state)
            for group, settings in zip(scheduler.optimizer.param_groups, groups, strict=True):
                group.update(settings)

    def state(self) -> Tensors:
        """Return the numbers that have changed since the schedulers were made."""
        values = _list_values(self._read(), _PREFIX)
        numbers = ((name, _describe(value)) for name, value in values if self._can_keep(name, value))
        changed = {name: value for name, value in numbers if value != self._first.get(name)}
        return Tensors(changed and {**changed, _CHECKSUM: self._checksum})

    def find_lost(self) -> str | None:
        """Return an attribute of a scheduler that has changed and that `resume` does not restore, such as a text."""
        if self._count_groups() != self._groups:  # a finetuning callback has extended the scheduler's lists
            return None
        for name, value in _list_values(self._read(), _PREFIX):
            _, _, part, attribute = name.split(".", 3)
            is_own = part == "0" and "_last_lr" not in attribute  # that is only reported; the rest is the optimizer's
            if is_own and not self._can_keep(name, value) and _describe(value) != self._first.get(name):
                return attribute
        return None

    def _can_keep(self, name: str, value: Any) -> bool:
        """Return whether `resume` restores a value. Only a tensor that a new scheduler has is restored as one."""
        if not isinstance(_describe(value), int | float):
            return False
        if isinstance(value, torch.Tensor):
            return isinstance(self._first.get(name), int | float)
        return name in self._first or _ATTRIBUTE.fullmatch(name) is not None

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


def _describe(value: Any) -> float | str | None:
    """Return a number as one of Python, other data as text to compare, and None for functions and the like."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, np.number) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        return cast(float, value.item())
    return repr(value) if isinstance(value, str | deque | set | np.ndarray | torch.Tensor) else None


def _list_values(value: Any, path: str, holders: tuple[int, ...] | None = ()) -> Iterator[tuple[str, Any]]:
    """Yield all that is no container; unless `holders` is None, also of schedulers within, as a warm-up holds one."""
    if isinstance(value, LRScheduler) and holders is not None and id(value) not in holders:
        yield from _list_values(value.state_dict(), path, (*holders, id(value)))
    elif type(value) in (dict, list, tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_values(item, f"{path}.{key}", holders)
    else:
        yield path, value


def _replace_numbers(value: Any, path: str, numbers: dict[str, float], holders: tuple[int, ...] = ()) -> Any:
    if isinstance(value, LRScheduler) and id(value) not in holders:
        value.load_state_dict(_replace_numbers(value.state_dict(), path, numbers, (*holders, id(value))))
        return value
    if type(value) is dict:
        return {key: _replace_numbers(item, f"{path}.{key}", numbers, holders) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replace_numbers(item, f"{path}.{at}", numbers, holders) for at, item in enumerate(value))
    if path in numbers and isinstance(value, torch.Tensor):
        return torch.full_like(value, numbers[path])
    return numbers.get(path, value)
