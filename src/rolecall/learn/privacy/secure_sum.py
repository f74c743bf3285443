"""The settings of secure aggregation, and the size of its masking graph."""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass
from itertools import accumulate
from typing import ClassVar, Final

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_integer, check_number, require
from rolecall.learn.privacy.fixed_point import FixedPoint

_DEFAULT_STEPS: Final = {32: 2.0**-16, 64: 2.0**-24}
_EXPOSURE: Final = 2.0**-41
"""The accepted probability of each of the two ways in which a random graph can expose a client."""
_ABORT: Final = 2.0**-20
"""The accepted probability that drop-outs within their limit abort a sum."""


@dataclass(frozen=True, kw_only=True)
class SecureSum:
    """Secure aggregation: the receiver learns the sum of the updates, and no single one.

    At a server it is SecAgg+ (Bell et al. 2020). Between neighbours, only `bits` and `step` apply.

    Args:
        corrupt: the fraction of a round's clients that may collude with the server.
        dropouts: the fraction of a round's clients that may drop out between training and unmasking.
        neighbours: how many others each client masks with, an even number. By default, the smallest that is safe for
            `corrupt` and `dropouts`; in small rounds, all others.
        threshold: how many of a client's neighbours, itself included, must remain to the end of a round.
        bits: the size of a masked value, 64 or 32.
        step: the resolution of the sum; by default 2**-24 with 64 bits, and 2**-16 with 32. With `CentralDP`,
            it is by default as fine as the clipping bound allows.
    """

    hides: ClassVar[tuple[str, ...]] = (
        "all_updates",
        "single_updates",
        "own_calls",
        "client_reports",
        "other_shapes",
        "compression",
    )

    corrupt: float = 0.1
    dropouts: float = 0.2
    neighbours: int | None = None
    threshold: int | None = None
    bits: int = 64
    step: float | None = None

    def __post_init__(self) -> None:
        for name in ("corrupt", "dropouts"):
            check_number(self, name, getattr(self, name), minimum=0, below=1)
        require(self, "dropouts", self.dropouts, self.corrupt + self.dropouts < 1, "corrupt + dropouts must be below 1")
        require(self, "bits", self.bits, self.bits in tuple(_DEFAULT_STEPS), "Give 32 or 64")
        check_integer(self, "bits", self.bits)
        if self.step is not None:
            check_number(self, "step", self.step, above=0)
        if self.threshold is not None:
            check_integer(self, "threshold", self.threshold, 2)
        if self.neighbours is not None:
            is_even = check_integer(self, "neighbours", self.neighbours, 2) % 2 == 0
            require(self, "neighbours", self.neighbours, is_even, "Give an even int of 2 or more")
            if self.threshold is not None and self.threshold > self.neighbours + 1:
                problem = f"threshold={self.threshold} cannot be reached with neighbours={self.neighbours}"
                raise ConfigError("SecureSum", problem, hint=f"Give a threshold of at most {self.neighbours + 1}")

    @property
    def fixed_point(self) -> FixedPoint:
        """The encoding of the summed values."""
        return FixedPoint(self.bits, self.step or _DEFAULT_STEPS[self.bits])

    def fit_fixed_point(self, bound: float | None, clients: int) -> FixedPoint:
        """Return the encoding for a sum of `clients` vectors, whose norms are at most `bound` if there is one."""
        if bound is None or self.step is not None:
            return self.fixed_point
        return FixedPoint(self.bits, bound * clients / 2 ** (self.bits - 2))  # half of the range is a margin

    @property
    def min_clients(self) -> int:
        """The smallest round whose sum can be computed."""
        return self.threshold or 2

    def plan_graph(self, clients: int) -> tuple[int, int]:
        """Return the number of neighbours and the threshold for a round with this many clients.

        Raises:
            ConfigError: the corrupt clients alone would probably reach the threshold of another.
        """
        degree, threshold = self._choose_graph(clients)
        if self.compute_exposure(clients) >= 0.5:
            corrupt = _count(self.corrupt, clients)
            problem = f"with corrupt={self.corrupt}, {corrupt} of {clients} clients may collude, and would reach"
            problem += f" threshold={threshold} among the {degree} neighbours of another, which unmasks it"
            hint = f"Give a threshold above {corrupt}, omit `threshold` and `neighbours`, or lower `corrupt`"
            raise ConfigError("SecureSum", problem, hint=hint)
        return degree, threshold

    def compute_exposure(self, clients: int) -> float:
        """Return a bound on the probability that the corrupt clients of a round reach the threshold of another."""
        return _compute_exposure(clients, _count(self.corrupt, clients), *self._choose_graph(clients))

    def _choose_graph(self, clients: int) -> tuple[int, int]:
        if self.neighbours is not None and self.neighbours < clients - 1:
            return self.neighbours, self.threshold or self.neighbours // 2 + 1
        if self.neighbours is None and (sparse := _search_graph(self, clients)):
            return sparse
        majority = min(clients // 2 + 1, clients - _count(self.dropouts, clients))
        return clients - 1, self.threshold or max(2, _count(self.corrupt, clients) + 1, majority)


def _count(fraction: float, clients: int) -> int:
    return math.floor(fraction * clients + 1e-9)  # 0.29 * 100 is 28.999...


@functools.lru_cache(maxsize=256)
def _compute_exposure(clients: int, corrupt: int, degree: int, threshold: int) -> float:
    if threshold > min(corrupt, degree) or corrupt >= clients:
        return 0.0
    return min(1.0, (clients - corrupt) * _tail(clients - 1, corrupt, degree)[threshold])


@functools.lru_cache(maxsize=256)
def _search_graph(settings: SecureSum, clients: int) -> tuple[int, int] | None:
    """Return the smallest safe number of neighbours with its threshold, or None if only the complete graph is safe."""
    for degree in range(2, clients - 1, 2):
        # The honest survivors fall apart only where degree / 2 clients in a row are corrupt or gone.
        if clients * (settings.corrupt + settings.dropouts) ** (degree // 2) >= _EXPOSURE:
            continue
        too_many_corrupt = _tail(clients - 1, _count(settings.corrupt, clients), degree)
        too_many_gone = _tail(clients - 1, _count(settings.dropouts, clients), degree)
        # Nearest to a majority first, as in the complete graph: the lowest has no margin for one more corrupt client.
        for needed in sorted(range(2, degree + 1), key=lambda count: abs(count - degree // 2 - 1)):
            is_safe = clients * too_many_corrupt[needed] < _EXPOSURE
            is_robust = clients * too_many_gone[degree - needed + 1] < _ABORT
            if is_safe and is_robust and settings.threshold in (None, needed):
                return degree, needed
    return None


def _tail(population: int, marked: int, drawn: int) -> list[float]:
    """Return for each count the probability of drawing at least so many marked items (hypergeometric)."""
    ways = [math.comb(marked, count) * math.comb(population - marked, drawn - count) for count in range(drawn + 1)]
    total = math.comb(population, drawn)
    return [at_least / total for at_least in accumulate(reversed(ways))][::-1]
