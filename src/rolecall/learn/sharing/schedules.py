"""Fractions that change from round to round. Any function `(round, rng) -> fraction` will do; rounds count from 1."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.options import check_fraction, check_integer

FractionSchedule: TypeAlias = Callable[[int, np.random.Generator], float]


class GrowingFraction:
    """Begins at `start`, and moves to `end` in `steps` equal steps, one after every `every` rounds."""

    def __init__(self, start: float = 0.1, end: float = 0.5, every: int = 10, steps: int = 10) -> None:
        self.start = check_fraction(self, "start", start, zero=True)
        self.end = check_fraction(self, "end", end, zero=True)
        self.every = check_integer(self, "every", every, 1)
        self.steps = check_integer(self, "steps", steps, 1)

    def __call__(self, round: int, rng: np.random.Generator) -> float:
        taken = (round - 1) // self.every
        return self.end if taken >= self.steps else self.start + (self.end - self.start) * taken / self.steps


class ManualFraction:
    """Changes at given rounds: `{1: 0.5, 20: 0.1}` is 0.5 in rounds 1 to 19, and 0.1 from round 20 on."""

    def __init__(self, fractions: Mapping[int, float]) -> None:
        given: object = fractions
        if not isinstance(given, Mapping) or 1 not in given:
            hint = "Give fractions by their first round, beginning with round 1, such as {1: 0.5, 20: 0.1}"
            raise ConfigError("ManualFraction", f"fractions is {fractions!r}", hint=hint)
        self.fractions = {
            check_integer(self, "a round", first, 1): check_fraction(self, "a fraction", fraction, zero=True)
            for first, fraction in fractions.items()
        }

    def __call__(self, round: int, rng: np.random.Generator) -> float:
        return self.fractions[max(first for first in self.fractions if first <= round)]


class RandomFraction:
    """One of `choices`, sampled again by each node in each round. The default is the distribution of JWINS."""

    def __init__(self, choices: Sequence[float] = (0.1, 0.15, 0.2, 0.25, 0.3, 0.4, 1.0)) -> None:
        given: object = choices
        if not isinstance(given, Sequence) or not given:
            raise ConfigError("RandomFraction", f"choices is {choices!r}", hint="Give a list, such as [0.1, 0.5]")
        self.choices = [check_fraction(self, "a choice", choice, zero=True) for choice in choices]

    def __call__(self, round: int, rng: np.random.Generator) -> float:
        return self.choices[rng.integers(len(self.choices))]


class RandomGrowingFraction:
    """Uniform between `start` and a limit that begins at `end`, and grows by up to `growth` a round until it is 1.

    The steps of the limit are uniform too. They depend on `seed` alone, so they are the same on all nodes.
    """

    def __init__(self, start: float = 0.1, end: float = 0.2, growth: float = 0.1, seed: int = 0) -> None:
        self.start = check_fraction(self, "start", start, zero=True)
        self.end = check_fraction(self, "end", end, zero=True)
        self.growth = check_fraction(self, "growth", growth, zero=True)
        self.seed = check_integer(self, "seed", seed, 0)
        if end < start:
            raise ConfigError("RandomGrowingFraction", f"end is {end}", hint=f"Give at least start, which is {start}")

    def __call__(self, round: int, rng: np.random.Generator) -> float:
        grown = np.random.default_rng(self.seed).uniform(0, self.growth, round - 1).sum()
        return float(rng.uniform(self.start, min(1.0, self.end + grown)))


def check_schedule(who: object, fraction: float | FractionSchedule) -> float | FractionSchedule:
    """Return a fraction, or a function that can be called as a schedule."""
    if not callable(fraction):
        return check_fraction(who, "fraction", fraction)
    try:
        signature_of(fraction).bind(1, None)
    except TypeError, ValueError:
        problem = "fraction is a function that does not take (round, rng)"
        raise ConfigError(type(who).__name__, problem, hint="Write it as lambda round, rng: ...") from None
    return fraction
