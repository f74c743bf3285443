"""A score on held-out data as the integer vector of a secure sum."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import MOST_METRICS, StateSpec, describe_states, get_weight, numbers
from rolecall.learn.model import Score

_UNITS: Final = 2.0 ** np.arange(132, -133, -44)
"""A squared error may have any magnitude, so a float is split into digits of 44 bits: 2**19 clients cannot overflow."""
DIGITS: Final = len(_UNITS)
LARGEST: Final = 2.0**175


class ScoreFormat(msgspec.Struct, frozen=True):
    """The metrics and states in a sum of scores. It tells nothing about their values."""

    metrics: list[str]
    states: list[StateSpec]
    has_loss: bool

    @classmethod
    def describe(cls, score: Score) -> ScoreFormat:
        """Return what one client can contribute."""
        return cls(list(score.metrics), sorted(describe_states(score, LARGEST)), math.isfinite(score.loss))

    @classmethod
    def combine(cls, formats: Collection[ScoreFormat]) -> ScoreFormat:
        """Return the format with the metrics that any client has, and the states that all have."""
        metrics = sorted({name for each in formats for name in each.metrics})[:MOST_METRICS]
        states = set.intersection(*(set(each.states) for each in formats)) if formats else ()
        return cls(metrics, sorted(states), any(each.has_loss for each in formats))

    def encode(self, score: Score | None = None) -> list[Array]:
        """Return the vectors to mask; without a score, their layout."""
        found, means = numbers(score) if score else {}, np.zeros((len(self.metrics) + 2, 2))
        for at, name in enumerate(("accuracy", "loss", *self.metrics)):
            if score and name in found and abs(found[name] * (weight := get_weight(score, name))) < LARGEST:
                means[at] = found[name] * weight, weight
        states = (score.states[name] if score else np.zeros(shape, dtype) for name, dtype, shape in self.states)
        return [to_digits(each) for each in (np.array(score.samples if score else 0, np.int64), means, *states)]

    def decode(self, vectors: list[Array]) -> Score:
        """Return the weighted means and the summed states, given the sum of the clients' vectors."""
        samples, totals, *summed = (vector.view(np.int64) for vector in vectors)
        pairs = zip(("accuracy", "loss", *self.metrics), to_floats(totals).reshape(-1, 2).tolist(), strict=True)
        means = {name: total / weight if weight > 0 else math.nan for name, (total, weight) in pairs}
        states = {
            name: (digits if dtype == "int64" else to_floats(digits)).reshape(shape)
            for (name, dtype, shape), digits in zip(self.states, summed, strict=True)
        }
        accuracy, loss = means.pop("accuracy"), means.pop("loss")
        return Score(accuracy, loss, int(samples[0]), means, states=Tensors(states))


def to_digits(values: Array) -> Array:
    """Return floats below `LARGEST` as `DIGITS` summable integers each; integers stay as they are."""
    if values.dtype != np.int64:
        values = np.fmod(np.trunc(values.reshape(-1, 1) / _UNITS), 2.0**44)
    return values.astype(np.int64).reshape(-1).view(np.uint64)


def to_floats(digits: Array) -> npt.NDArray[np.float64]:
    """Return the floats that sums of such digits, as int64, stand for."""
    return np.asarray((digits.reshape(-1, DIGITS) * _UNITS).sum(1), np.float64)
