"""An update as the integer vectors of a secure sum: its change to the model, its weight, and its metrics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from rolecall.core.tensor_buffers import Array, Part, Spec, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import WeightedMean, Weighting
from rolecall.learn.metrics import numbers
from rolecall.learn.model import Update
from rolecall.learn.privacy.changes import AVERAGED, apply_change, compute_change, freeze_buffers
from rolecall.learn.privacy.fixed_point import FixedPoint
from rolecall.learn.privacy.mechanisms import clip_change
from rolecall.learn.privacy.score_sums import DIGITS, LARGEST, to_digits, to_floats

_WIDE: Final = FixedPoint(64, 2.0**-24)
"""The encoding of counters, weights and counts: few numbers, which may be large."""
_TOTALS: Final = 5


class Summand(NamedTuple):
    """An encoded update. Each of `metrics` is a value times the samples, and the samples; `omitted` did not fit."""

    change: Array
    counters: Array
    totals: Array
    metrics: dict[str, Array]
    omitted: list[str]


class UpdateSum(NamedTuple):
    """All that a server learns from a secure sum. `metrics` are means, weighted by samples; the rest are sums."""

    change: npt.NDArray[np.float64]
    counters: npt.NDArray[np.float64]
    clients: int
    weight: float
    samples: int
    trained: int
    votes: float
    metrics: dict[str, float]

    def compute_mean(self, params: Tensors) -> Tensors:
        """Return the weighted mean of the clients' models, which were trained from `params`."""
        mean = apply_change(params, self.change / self.weight)
        return apply_change(mean, self.counters / self.weight, ("counter",)) if self.counters.any() else mean


class SummandFormat(msgspec.Struct, frozen=True):
    """How up to `clients` clients encode their updates. With a `bound`, each clips its change and has weight 1.

    Otherwise each weight is multiplied by `weight_scale`, which cancels in the mean.
    """

    fixed_point: FixedPoint
    clients: int
    weighting: Weighting = "samples"
    bound: float | None = None
    weight_scale: float = 1.0

    @property
    def needs_scale(self) -> bool:
        """Whether weights may have any magnitude, so that a sum of `encode_magnitude` has to come first."""
        return self.weighting == "loss"

    def encode_magnitude(self, update: Update | None = None) -> list[Array]:
        """Return the vectors from whose sum `decode_scale` finds the scale; without an update, their layout."""
        weight = 1.0 if update is None else WeightedMean(self.weighting).weight(update)
        return [_WIDE.encode([1, math.log2(max(weight, 2.0**-512))], self.clients)]

    def decode_scale(self, vectors: Sequence[Array]) -> float:
        """Return the power of two that brings the geometric mean of the weights near 1."""
        count, total = _WIDE.decode(vectors[0]).tolist()
        return math.ldexp(1.0, -min(512, max(-512, round(total / max(1.0, count)))))

    def is_resolved(self, total: UpdateSum, params: Tensors) -> bool:
        """Return whether the summed change of any trained value stands out from the errors of rounding."""
        spans = layout_of(self._get_origin(params).spec).only(AVERAGED).list_spans()
        trained = [total.change[span] for entry, span in spans if entry.part == "trained"] or [total.change]
        return any(abs(each).max(initial=0) > 4 * self.fixed_point.step * math.sqrt(total.clients) for each in trained)

    def encode(self, update: Update, params: Tensors, trained: int) -> Summand:
        """Encode a valid update of `params`, for which `trained` samples were read; raise `FixedPointOverflow`."""
        params = self._get_origin(params)
        change = compute_change(update.params, params)
        counters = compute_change(update.params, params, ("counter",))
        if self.bound is None:
            weight, vote = WeightedMean(self.weighting).weight(update) * self.weight_scale, 0.0
            change *= weight
            counters *= weight
        else:
            weight, vote = 1.0, clip_change(change, self.bound)
            counters[:] = 0  # they get no noise
        metrics, omitted = dict[str, Array](), list[str]()
        for name, value in numbers(update).items():
            if abs(value * update.samples) < LARGEST:
                metrics[name] = to_digits(np.array([value * update.samples, update.samples], np.float64))
            else:
                omitted.append(name)
        averaged = _only(params, AVERAGED)
        return Summand(
            self.fixed_point.encode(change, self.clients, truncate=self.bound is not None, spec=averaged),
            _WIDE.encode(counters, self.clients, spec=_only(params, ("counter",))),
            _WIDE.encode([1, weight, update.samples, trained, vote], self.clients),
            metrics,
            omitted,
        )

    def _get_origin(self, params: Tensors) -> Tensors:
        return params if self.bound is None else freeze_buffers(params)

    def to_vectors(self, summand: Summand, metrics: Sequence[str]) -> list[Array]:
        """Return the vectors to mask, given the names of the metrics of all clients."""
        missing = np.zeros(2 * DIGITS, _WIDE.dtype)
        scalars = np.concatenate([summand.totals, *(summand.metrics.get(name, missing) for name in metrics)])
        return [summand.change, summand.counters, scalars]

    def describe_vectors(self, params: Tensors, metrics: Sequence[str]) -> list[Array]:
        """Return arrays with the types and sizes of those of `to_vectors`."""
        change = sum(entry.size for entry in self._get_origin(params).spec if entry.part in AVERAGED)
        counters = sum(entry.size for entry in params.spec if entry.part == "counter")
        scalars = _TOTALS + 2 * DIGITS * len(metrics)
        return [np.empty(change, self.fixed_point.dtype), *(np.empty(n, _WIDE.dtype) for n in (counters, scalars))]

    def decode(self, vectors: Sequence[Array], metrics: Sequence[str]) -> UpdateSum:
        """Decode the sum of the vectors of the clients."""
        change, counters, encoded = vectors
        clients, weight, samples, trained, votes = _WIDE.decode(encoded[:_TOTALS]).tolist()
        sums = to_floats(encoded[_TOTALS:].view(np.int64)).tolist()
        triples = zip(metrics, sums[::2], sums[1::2], strict=True)
        return UpdateSum(
            change=self.fixed_point.decode(change),
            counters=_WIDE.decode(counters),
            clients=round(clients),
            weight=weight,
            samples=round(samples),
            trained=round(trained),
            votes=votes,
            metrics={name: total / count for name, total, count in triples if count > 0},
        )


def _only(params: Tensors, parts: tuple[Part, ...]) -> Spec:
    return layout_of(params.spec).only(parts).spec
