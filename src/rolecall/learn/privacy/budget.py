"""Calibrates noise to a target epsilon."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Final

from rolecall.core.errors import ConfigError
from rolecall.core.privacy_account import ClientSampling, NoisyRounds
from rolecall.learn.privacy.accounting import compute_epsilon

_NOISE_RANGE: Final = (1e-3, 1e7)
_PRECISION: Final = 1e-4
_MOST_EXTRA_NOISE: Final = 2


@functools.lru_cache(maxsize=256)
def calibrate_noise(
    epsilon: float, delta: float, sampling: ClientSampling, rounds: int, spent: tuple[NoisyRounds, ...] = ()
) -> float:
    """Return the lowest noise multiplier with which `rounds` more rounds end within `epsilon`."""

    @functools.cache
    def excess(noise: float) -> float:
        return compute_epsilon([*spent, NoisyRounds(sampling, noise, rounds)], delta) - epsilon

    noise = 2.0
    while not excess(noise / 2) > 0 >= excess(noise):
        noise *= 2 if excess(noise) > 0 else 0.5
        if not _NOISE_RANGE[0] < noise < _NOISE_RANGE[1]:
            problem = f"no usable noise multiplier gives epsilon={epsilon:g} with delta={delta:g} in {rounds} rounds"
            raise ConfigError("privacy", problem, hint="Choose an epsilon nearer to 1, or give noise_multiplier")
    # Bisection only compares epsilons, so their last digits, which vary between machines, do not reach the model.
    low, high = noise / 2, noise
    while not math.isclose(low, high, rel_tol=_PRECISION):
        middle = (low + high) / 2
        low, high = (middle, high) if excess(middle) > 0 else (low, middle)
    return high


def recalibrate_noise(
    epsilon: float, delta: float, remaining: NoisyRounds, spent: Sequence[NoisyRounds], most_noise: float = math.inf
) -> float:
    """Return the noise multiplier that spreads the rest of a budget over the remaining rounds.

    They keep their noise if the run is on course, so that a resume does not change the model. They also keep it if so
    little is left that the noise would ruin the model, or rise above `most_noise`; the run then stops early.
    """
    sampling, noise, rounds = remaining.sampling, remaining.noise_multiplier, remaining.count
    if 0.99 * epsilon <= compute_epsilon([*spent, remaining], delta) <= epsilon:
        return noise
    highest = min(_MOST_EXTRA_NOISE * noise, max(noise, most_noise))
    if compute_epsilon([*spent, NoisyRounds(sampling, highest, rounds)], delta) > epsilon:
        return noise
    return calibrate_noise(epsilon, delta, sampling, rounds, tuple(spent))
