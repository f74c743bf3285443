"""Data that can only be read from their start, such as iterable data sets, by the numbers of their samples."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np

from rolecall.core.context import stop_if_cancelled
from rolecall.core.errors import CallerError
from rolecall.core.randomness import PrivateRandom
from rolecall.learn.data.dataset import Indices

WINDOW: Final = 256
"""How many samples in a row are shuffled among themselves; up to twice as many are in memory."""
_MOST: Final = 10_000_000
_END: Final = object()
_WATCHED: Final = 32
_first_labels: Final = WeakKeyDictionary["SampleStream", dict[int, int]]()
"""The labels that the first samples of a part had in its first pass."""
_reported: Final = WeakValueDictionary[int, Any]()

logger = logging.getLogger(__name__)


class SampleStream:
    """An iterable data set of known length, or those of its samples whose numbers are `chosen`, in ascending order.

    A length that the data set does not tell is found by reading all of it once.
    """

    def __init__(self, source: Iterable[Any], chosen: Indices | None = None) -> None:
        self.source = source
        self._chosen = np.arange(_length(source)) if chosen is None else chosen
        self._is_part = False

    def __len__(self) -> int:
        return len(self._chosen)

    def only(self, chosen: Indices) -> SampleStream:
        """Return the stream of some of these samples, by their ascending numbers here."""
        part = SampleStream(self.source, self._chosen[chosen])
        part._is_part = self._is_part or len(part) < len(self)
        return part

    def opened(self) -> Callable[[Sequence[int]], list[Any]]:
        """Return a function that gives samples by their numbers.

        Each call reads on where the last one ended. For samples that are no longer in memory, it reads from the start.
        So it does when a short stream begins its next epoch, whose random transforms must be applied anew.
        """
        rows, held, first = self._rows(), list[Any](), 0
        served, rereads = set[int](), 1.0

        def fetch(numbers: Sequence[int]) -> list[Any]:
            nonlocal rows, held, first, rereads
            least, most = min(numbers), max(numbers)
            rereads += 2 * len(numbers) / len(self)  # enough for each epoch, but not for each draw with replacement
            if least < first or (first == 0 and rereads >= 1 and not served.isdisjoint(numbers)):
                rows, held, first, rereads = self._rows(), [], 0, rereads - 1
                served.clear()
            if first == 0:
                served.update(numbers)
            while first + len(held) <= most:
                held.append(next(rows))
                if len(held) > 2 * WINDOW and first < least:
                    forgotten = min(WINDOW, least - first)
                    held, first = held[forgotten:], first + forgotten
            return [held[number - first] for number in numbers]

        return fetch

    def _rows(self) -> Iterator[Any]:
        """Yield the chosen samples."""
        found, at = iter(self.source), 0
        for count, number in enumerate(self._chosen.tolist()):
            row = next(islice(found, number - at, None), _END)
            if row is _END:
                problem = f"dataset {type(self.source).__name__!r}: it ended before sample {number + 1:,}"
                raise CallerError(f"{problem}. It must yield len() samples, and the same ones in each pass.")
            at = number + 1
            if self._is_part and count < _WATCHED:
                self._watch_order(number, row)
            yield row

    def _watch_order(self, number: int, row: Any) -> None:
        """Warn if a sample has another class than in an earlier pass; random transforms change only its inputs."""
        if id(self.source) in _reported or (label := _find_class(row)) is None:
            return
        if _first_labels.setdefault(self, {}).setdefault(number, label) != label:
            _reported[id(self.source)] = self.source
            logger.warning(
                "dataset %r: its labels differ between passes. If it shuffles itself, its partitions and held-out "
                "samples overlap; remove the shuffling, or give each client a pair (train, test) of its own streams.",
                type(self.source).__name__,
            )


def _find_class(row: Any) -> int | None:
    """Return the label of an item if it is a single whole number."""
    if isinstance(row, Mapping):
        label = row.get("label", row.get("labels"))
    else:
        label = row[-1] if isinstance(row, tuple | list) and row else None
    label = label.item() if getattr(label, "shape", None) == () else label
    return label if isinstance(label, int) else None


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
