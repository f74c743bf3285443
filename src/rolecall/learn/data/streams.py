"""Data that can only be read from their start, such as iterable data sets, by the numbers of their samples."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from io import IOBase
from itertools import islice
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np

from rolecall.core.caching import per_run
from rolecall.core.context import stop_if_cancelled
from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom, mark_generators
from rolecall.learn.data.dataset import LABELS, Indices

WINDOW: Final = 256
"""How many samples in a row are shuffled among themselves; up to twice as many are in memory."""
_MOST: Final = 10_000_000
_END: Final = object()
_WATCHED: Final = 32
_FAR: Final = 20 * WINDOW
_get_kept: Final = per_run(WeakKeyDictionary["SampleStream", "_Pass"])
"""The passes that stay open between rounds. Only the user knows whether a source allows that: see `keep_open`."""
_latest: Final = WeakValueDictionary[int, "_Pass"]()
"""The pass that was begun last, by the `id` of its source."""
_first_labels: Final = WeakKeyDictionary["SampleStream", dict[int, float]]()
"""The labels that the first samples of a part had in its first pass."""


class SampleStream:
    """An iterable data set of known length, or those of its samples whose numbers are `chosen`, in ascending order.

    A length that the data set does not tell is found by reading all of it once.
    """

    def __init__(self, source: Iterable[Any], chosen: Indices | None = None) -> None:
        self.source = source
        self._chosen = np.arange(_length(source)) if chosen is None else chosen
        self._total, self._epochs_set = len(self._chosen), 0

    def __len__(self) -> int:
        return len(self._chosen)

    @property
    def is_part(self) -> bool:
        """Whether other samples of the source belong to other clients, or are held out."""
        return len(self) < self._total

    def only(self, chosen: Indices) -> SampleStream:
        """Return the stream of some of these samples, by their ascending numbers here."""
        part = SampleStream(self.source, self._chosen[chosen])
        part._total = self._total
        return part

    def set_epoch(self, epoch: int) -> None:
        """Call that method of the source, whose open passes then have the wrong order."""
        getattr(self.source, "set_epoch")(epoch)  # noqa: B009
        self._epochs_set += 1
        _get_kept().pop(self, None)

    def opened(self) -> Callable[[Sequence[int]], list[Any]]:
        """Return a function that gives samples by their numbers.

        Each call reads on where the last one ended. For samples that are no longer in memory, it reads from the start.
        So it does when a short stream begins its next epoch, whose random transforms must be applied anew.
        """
        current: _Pass | None = None
        served, rereads, epochs_set = set[int](), 2.0, self._epochs_set

        def fetch(numbers: Sequence[int]) -> list[Any]:
            nonlocal current, rereads, epochs_set
            if not numbers:
                return []
            if current is None or epochs_set != self._epochs_set:
                current, epochs_set = self._find_kept(min(numbers)), self._epochs_set
            rereads += 2 * len(numbers) / len(self)  # enough for each epoch, but not for each draw with replacement
            is_repeated = rereads >= 1 and not served.isdisjoint(numbers)
            if current is None or not current.reaches(min(numbers)) or (current.first == 0 and is_repeated):
                current, rereads = _Pass(self.source, self._chosen), rereads - 1
                served.clear()
            if current.first == 0:
                served.update(numbers)
            rows = current.read(numbers)
            self._watch_order(numbers, rows)
            if current.first and getattr(self.source, "keep_open", None) is True:
                _get_kept()[self] = current
            return rows

        return fetch

    def _find_kept(self, number: int) -> _Pass | None:
        """Return the pass of an earlier round if it can serve a job that begins at this sample."""
        if (kept := _get_kept().get(self)) is not None and kept.may_continue and kept.reaches(number):
            return kept
        if number > _FAR and not hasattr(self.source, "keep_open"):
            problem = f"dataset {type(self.source).__name__!r}: each round rereads it from the start, which gets slow"
            warn_once(f"{problem}. If its passes are independent of each other, set its attribute keep_open = True.")
        return None

    def _watch_order(self, numbers: Sequence[int], rows: list[Any]) -> None:
        """Warn if a sample has another label than in an earlier pass; random transforms change only its inputs."""
        for number, row in zip(numbers, rows, strict=True) if self.is_part else ():
            label = _find_label(row) if number < _WATCHED else None
            if label is not None and _first_labels.setdefault(self, {}).setdefault(number, label) != label:
                warn_once(
                    f"dataset {type(self.source).__name__!r}: its labels differ between passes. If it shuffles itself, "
                    "its partitions and held-out samples overlap; remove the shuffling, or give each client a pair "
                    "(train, test) of its own streams."
                )


class _Pass:
    """One iteration over the `chosen` samples of a source; it holds the last ones, from number `first`."""

    def __init__(self, source: Iterable[Any], chosen: Indices) -> None:
        self._source, self._chosen = source, chosen
        self._rows: Iterator[Any] = (row for row in source)  # `islice` calls `iter`, which may rewind an iterator
        self._held, self.first, self._position = list[Any](), 0, 0
        self._pid, self._has_drawn = os.getpid(), False
        _latest[id(source)] = self

    @property
    def may_continue(self) -> bool:
        """Whether another job would get from this pass what a new one gives it, as it must after a resume."""
        return self._pid == os.getpid() and not self._has_drawn

    def reaches(self, number: int) -> bool:
        """Return whether a sample is held or still to come."""
        return number >= self.first and (_latest.get(id(self._source)) is self or not _holds_position(self._source))

    def read(self, numbers: Sequence[int]) -> list[Any]:
        """Return samples that the pass reaches."""
        least, most = min(numbers), max(numbers)
        had_drawn, self._has_drawn, marks = self._has_drawn, True, mark_generators()  # an error ends the pass too
        while self.first + len(self._held) <= most:
            self._held.append(self._read_next())
            if len(self._held) > 2 * WINDOW and self.first < least:
                forgotten = min(WINDOW, least - self.first)
                self._held, self.first = self._held[forgotten:], self.first + forgotten
        self._has_drawn = had_drawn or marks != mark_generators()
        return [self._held[number - self.first] for number in numbers]

    def _read_next(self) -> Any:
        position, name = int(self._chosen[self.first + len(self._held)]), type(self._source).__name__
        row = next(islice(self._rows, position - self._position, None), _END)
        if row is _END:
            problem = f"dataset {name!r}: it ended before sample {position + 1:,}"
            raise CallerError(f"{problem}. It must yield len() samples, and the same ones in each pass.")
        self._position = position + 1
        return row


def _holds_position(source: Any) -> bool:
    """Return whether a source is its own iterator or reads a file that it keeps open: all passes move that."""
    files = (each for each in getattr(source, "__dict__", {}).values() if isinstance(each, IOBase))
    return isinstance(source, Iterator) or any(not file.closed and file.readable() for file in files)


def _find_label(row: Any) -> float | None:
    """Return the label of an item if it is a single number."""
    if isinstance(row, Mapping):
        label = next((row[name] for name in LABELS if name in row), None)
    else:
        label = row[-1] if isinstance(row, tuple | list) and row else None
    label = cast(Any, label).item() if getattr(label, "shape", None) == () else label
    return label if isinstance(label, int | float) and not math.isnan(label) else None


def _length(source: Any) -> int:
    """Return how many samples an iterable data set has."""
    with suppress(TypeError):  # it has no length, or is a `ChainDataset` of streams without one
        return len(source)
    total = 0
    with PrivateRandom(0).drawing(once=True):  # what it draws leaves the draws of others alone
        for total, _ in enumerate(source, 1):
            if total % WINDOW == 0:
                stop_if_cancelled()
            if total > _MOST:
                problem = f"dataset {type(source).__name__!r}: it has more than {_MOST:,} samples, or no end"
                raise CallerError(f"{problem}. Give it `__len__`, or a part of it, such as `.take(1000)`.")
    return total
