"""Sharing of the parameters, or of the Fourier or wavelet coefficients, that changed most."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate as running_sums
from typing import Any

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_choice, check_flag, check_fraction, check_integer
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import VectorCodec
from rolecall.learn.codecs.elias import decode_indices, encode_indices
from rolecall.learn.codecs.floats import Lossless
from rolecall.learn.codecs.sparse import count_of, select_largest
from rolecall.learn.codecs.vectors import hold, plan_of
from rolecall.learn.sharing.base import SharingState
from rolecall.learn.sharing.partial import ModelPart, PartialSharing
from rolecall.learn.sharing.schedules import FractionSchedule, RandomFraction
from rolecall.learn.sharing.transforms import make_transform

_DEFAULT_LEVEL = 4
_EPSILON = 1e-8  # keeps the relative change of a zero finite

logger = logging.getLogger(__name__)


@lru_cache(maxsize=32)  # each node makes its own method
def _warn_of_level(level: int, transform: str) -> None:
    logger.warning("TopK: level=%d has no effect, since the transform %r is no wavelet. Remove it.", level, transform)


class TopK(PartialSharing):
    """Sends the current values of the coefficients with the highest scores, and their indices in Elias gamma code.

    Args:
        fraction: a number, or a function `(round, rng) -> fraction` with rounds from 1.
        transform: `identity`, `fft`, or a discrete wavelet of PyWavelets except `dmey`, such as `haar` or `sym2`.
        level: the number of levels of a wavelet transform.
        accumulate: what adds to a coefficient's score until it is sent. `none`: only the last training counts.
            `training`: all changes by training. `all`: the changes by averaging too.
        rank_by: the magnitude of the `change`, of the `value`, or of the change over the value (`relative`).
        dense_from: from this fraction on, everything is sent, without indices.
        per_layer: take the fraction of each tensor, not of the whole model.
        random_part: this part of what is sent is chosen at random among the rest.
        lower_bound: also send coefficients that were sent in less than this fraction of the rounds, the rarest first,
            and at most this fraction of all in one round.
        values: see `PartialSharing`.
        averaging: see `PartialSharing`.
    """

    def __init__(
        self,
        fraction: float | FractionSchedule = 0.3,
        transform: str = "identity",
        level: int = _DEFAULT_LEVEL,
        accumulate: str = "none",
        rank_by: str = "change",
        dense_from: float = 1.0,
        *,
        per_layer: bool = False,
        random_part: float = 0.0,
        lower_bound: float = 0.0,
        values: VectorCodec | None = None,
        averaging: str = "weighted",
    ) -> None:
        super().__init__(fraction, values=values, averaging=averaging)
        self.transform = make_transform(self, transform, check_integer(self, "level", level, 1, 32))
        self.accumulate = check_choice(self, "accumulate", accumulate, "none", "training", "all")
        self.rank_by = check_choice(self, "rank_by", rank_by, "change", "value", "relative")
        self.dense_from = check_fraction(self, "dense_from", dense_from)
        self.per_layer = check_flag(self, "per_layer", per_layer)
        self.random_part = check_fraction(self, "random_part", random_part, zero=True)
        self.lower_bound = check_fraction(self, "lower_bound", lower_bound, zero=True)
        if level != _DEFAULT_LEVEL and transform in ("identity", "fft"):
            _warn_of_level(level, transform)
        if per_layer and transform != "identity":
            problem = f"the coefficients of the transform {transform} belong to no single layer"
            raise ConfigError(type(self).__name__, problem, hint="Omit per_layer or transform")
        if rank_by == "value" and accumulate != "none":
            problem = "rank_by='value' does not use the accumulated changes"
            raise ConfigError(type(self).__name__, problem, hint="Give accumulate='none'")

    def start(self, params: Tensors) -> SharingState:
        return {} if self.rank_by == "value" else {"previous": hold(plan_of(params.spec).vector(params))}

    def select(
        self, params: Tensors, coefficients: Array, fraction: float, state: SharingState, rng: np.random.Generator
    ) -> tuple[Array | slice, bytes, SharingState]:
        plan, state = plan_of(params.spec), dict(state)
        scores = change = coefficients
        if self.rank_by != "value":
            vector = plan.vector(params)
            scores = change = self.transform.forward(vector - state["previous"].flat)
            state["previous"] = hold(vector)
        if "accumulated" in state:
            scores = change + self.transform.from_floats(state["accumulated"].flat)

        positions: Array | slice = slice(None)
        if fraction < self.dense_from:
            ranked = np.abs(scores) if np.iscomplexobj(scores) else scores
            if self.rank_by == "relative":
                ranked = ranked / (np.abs(coefficients) + _EPSILON)
            positions = self._choose(ranked, fraction, plan.layer_sizes, rng)
        if self.lower_bound:
            positions = self._add_rarest(positions, coefficients.size, state)

        if self.accumulate != "none":
            scores[positions] = change[positions] if self.accumulate == "all" else 0
            state["accumulated"] = hold(scores.view(plan.dtype))
        return positions, b"" if isinstance(positions, slice) else encode_indices(positions), state

    def locate(self, selection: bytes, count: int) -> Array | slice:
        return decode_indices(selection, count) if selection else slice(None)

    def merge(
        self, params: Tensors, received: Mapping[str, ModelPart], weights: Mapping[str, float], state: SharingState
    ) -> tuple[Tensors, SharingState]:
        merged, state = super().merge(params, received, weights, state)
        if self.rank_by == "value" or merged is params:
            return merged, state
        plan = plan_of(params.spec)
        vector = plan.vector(merged)
        state = state | {"previous": hold(vector)}
        if self.accumulate == "all" and "accumulated" in state:
            step = self.transform.forward(vector - plan.vector(params))
            state["accumulated"] = hold(state["accumulated"].flat + step.view(plan.dtype))
        return merged, state

    def _choose(self, scores: Array, fraction: float, layer_sizes: list[int], rng: np.random.Generator) -> Array:
        if not self.per_layer:
            return self._choose_in(scores, fraction, rng)
        layers = zip(running_sums(layer_sizes, initial=0), layer_sizes, strict=False)
        return np.concatenate([at + self._choose_in(scores[at : at + size], fraction, rng) for at, size in layers])

    def _choose_in(self, scores: Array, fraction: float, rng: np.random.Generator) -> Array:
        count = count_of(fraction, scores.size)
        at_random = round(self.random_part * count)
        top = select_largest(scores, count - at_random)
        if not at_random:
            return top
        chosen = np.zeros(scores.size, np.bool_)
        chosen[top] = True
        chosen[rng.choice(np.flatnonzero(~chosen), at_random, replace=False)] = True
        return np.flatnonzero(chosen)

    def _add_rarest(self, positions: Array | slice, count: int, state: SharingState) -> Array | slice:
        """Return the positions with those that are overdue, and note in `state` how often each is still due."""
        due = np.full(count, self.lower_bound, np.float32)
        if "due" in state:
            due += state["due"].flat
        if not isinstance(positions, slice):
            overdue = np.maximum(due, 0)
            overdue[positions] = 0
            rarest = select_largest(overdue, min(int(np.count_nonzero(overdue)), count_of(self.lower_bound, count)))
            positions = np.sort(np.concatenate([positions, rarest]))
        due[positions] -= 1
        state["due"] = hold(due)
        return positions


class JWINS(TopK):
    """JWINS (Dhasade et al. 2023): `TopK` on wavelet coefficients, with accumulated scores and a random fraction.

    The defaults are those of its reference implementation: `RandomFraction()`, `sym2` at level 4, everything from a
    fraction of 0.5 on, and values compressed without loss. `options` are those of `TopK`.
    """

    def __init__(self, fraction: float | FractionSchedule | None = None, **options: Any) -> None:
        defaults: dict[str, Any] = {"transform": "sym2", "accumulate": "all", "dense_from": 0.5, "values": Lossless()}
        super().__init__(RandomFraction() if fraction is None else fraction, **(defaults | options))
