"""Sharing of a part of the model: the base class, and the methods that select without looking at the values."""

from __future__ import annotations

import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_choice, check_fraction, check_integer
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Encoded, MalformedUpdate, VectorCodec, pack_exactly, unpack_exactly
from rolecall.learn.codecs.sparse import check_values, draw_integers, draw_subset, expand_subset, unpack_values
from rolecall.learn.codecs.vectors import hold, plan_of
from rolecall.learn.sharing.base import SharingNeeds, SharingState, average, check_finite
from rolecall.learn.sharing.schedules import FractionSchedule, check_schedule
from rolecall.learn.sharing.transforms import IdentityTransform

_RANGE = struct.Struct("<QQ")


class ModelPart(NamedTuple):
    """The coefficients that a neighbour sent, their positions, and its buffers."""

    positions: Array | slice
    values: Array
    buffers: Tensors


class PartialSharing(ABC):
    """Base class of methods that send some of the model's values. Statistics and counters are always sent.

    Args:
        fraction: how much is sent: a number, or a function `(round, rng) -> fraction` with rounds from 1.
        values: the codec of the selected values, such as `Half()` or `Lossless()`.
        averaging: `weighted` fills what a neighbour did not send with the node's own values, and takes the weighted
            mean. `senders` takes, for each parameter, the plain mean of the node and of those who sent it.
    """

    needs = SharingNeeds()
    transform = IdentityTransform()

    def __init__(
        self,
        fraction: float | FractionSchedule = 0.5,
        *,
        values: VectorCodec | None = None,
        averaging: str = "weighted",
    ) -> None:
        self.fraction = check_schedule(self, fraction)
        self.values = check_values(self, values)
        if not getattr(self.values, "encodes_models", False):
            problem = f"it sends weights, not differences, and {type(values).__name__} does not keep their values"
            hint = "Use Half(), Quantize(8), Lossless(), or a codec of your own with encodes_models = True"
            raise ConfigError(type(self).__name__, problem, hint=hint)
        self.averaging = check_choice(self, "averaging", averaging, "weighted", "senders")

    @abstractmethod
    def select(
        self, params: Tensors, coefficients: Array, fraction: float, state: SharingState, rng: np.random.Generator
    ) -> tuple[Array | slice, bytes, SharingState]:
        """Return the positions to send, the bytes that tell them to the receiver, and the next state."""

    @abstractmethod
    def locate(self, selection: bytes, count: int) -> Array | slice:
        """Return the positions, among `count`, that the bytes of `select` stand for; raise `MalformedUpdate`."""

    def start(self, params: Tensors) -> SharingState:
        return {}

    def share(
        self, params: Tensors, state: SharingState, round: int, rng: np.random.Generator
    ) -> tuple[Encoded, SharingState]:
        plan = plan_of(params.spec)
        fraction = self.fraction(round + 1, rng) if callable(self.fraction) else self.fraction
        fraction = check_fraction(self, f"the fraction of round {round + 1}", fraction, zero=True)
        coefficients = self.transform.forward(plan.vector(params))
        positions, selection, state = self.select(params, coefficients, fraction, state, rng)
        values = self.values.pack(coefficients[positions].view(plan.dtype), rng)
        return Encoded(blobs={"selection": selection}) | values | pack_exactly("buffers", plan.buffers(params)), state

    def decode(self, encoded: Encoded, like: Tensors) -> ModelPart:
        plan = plan_of(like.spec)
        count = self.transform.count(plan.size)
        positions = self.locate(encoded.blob("selection"), count)
        sent = len(range(count)[positions]) if isinstance(positions, slice) else positions.size
        floats = unpack_values(self.values, encoded, sent * self.transform.width, plan.dtype)
        if not np.isfinite(floats).all():
            raise MalformedUpdate("it holds values that are infinite or not a number")
        buffers = check_finite(unpack_exactly(encoded, "buffers", plan.buffer_spec))
        return ModelPart(positions, self.transform.from_floats(floats), buffers)

    def merge(
        self, params: Tensors, received: Mapping[str, ModelPart], weights: Mapping[str, float], state: SharingState
    ) -> tuple[Tensors, SharingState]:
        if not received:
            return params, state
        plan = plan_of(params.spec)
        vector = plan.vector(params)
        mine = self.transform.forward(vector)
        step = np.zeros_like(mine)  # only the step is transformed back, so equal models stay equal to the bit
        if self.averaging == "weighted":
            for sender, part in received.items():
                step[part.positions] += float(weights[sender]) * (part.values - mine[part.positions])
        else:
            counts = np.ones(mine.size, np.float32)
            for part in received.values():
                step[part.positions] += part.values - mine[part.positions]
                counts[part.positions] += 1
            step /= counts
        buffers = average(plan.buffers(params), {sender: part.buffers for sender, part in received.items()}, weights)
        return plan.assemble(vector + self.transform.inverse(step, plan.size), buffers, base=params), state


class RandomSubset(PartialSharing):
    """Sends each parameter with probability `fraction`, and a seed instead of the indices; see `PartialSharing`."""

    def select(
        self, params: Tensors, coefficients: Array, fraction: float, state: SharingState, rng: np.random.Generator
    ) -> tuple[Array | slice, bytes, SharingState]:
        subset = draw_subset(fraction, rng)
        return expand_subset(subset, coefficients.size), subset, state

    def locate(self, selection: bytes, count: int) -> Array | slice:
        return expand_subset(selection, count)


class RoundRobin(PartialSharing):
    """Sends one block of consecutive parameters after another, beginning with a random one; see `PartialSharing`."""

    def select(
        self, params: Tensors, coefficients: Array, fraction: float, state: SharingState, rng: np.random.Generator
    ) -> tuple[Array | slice, bytes, SharingState]:
        count = coefficients.size
        length = math.ceil(round(fraction * count, 6))  # 0.07 * 100 is 7.000000000000001
        if "next" in state:
            start = int(state["next"].flat[0])
        elif length:
            start = length * int(rng.integers(math.ceil(count / length)))
        else:
            return slice(0), _RANGE.pack(0, 0), state
        stop = min(start + length, count)
        selection = _RANGE.pack(start, stop)
        return self.locate(selection, count), selection, {"next": hold(np.array([stop % count]))}

    def locate(self, selection: bytes, count: int) -> Array | slice:
        if len(selection) != _RANGE.size:
            raise MalformedUpdate(f"its range has {len(selection):,} bytes, expected {_RANGE.size}")
        start, stop = _RANGE.unpack(selection)
        if not start <= stop <= count:
            raise MalformedUpdate(f"it holds the range {start:,} to {stop:,}, but there are {count:,} values")
        return slice(start, stop)


class FixedSets(RoundRobin):
    """Splits the parameters at random into `count` sets, the same on all nodes, and sends one set after another.

    The sets, and the mean over those who sent a parameter, are those of Shatter (Biswas et al. 2025). Its virtual nodes
    are not part of this: all neighbours get the same set, so it does not give Shatter's privacy.
    """

    def __init__(
        self, count: int = 4, *, seed: int = 0, values: VectorCodec | None = None, averaging: str = "senders"
    ) -> None:
        super().__init__(1 / check_integer(self, "count", count, 1), values=values, averaging=averaging)
        self.seed = check_integer(self, "seed", seed, 0)

    def locate(self, selection: bytes, count: int) -> Array | slice:
        return _permutation(self.seed, count)[super().locate(selection, count)]


@lru_cache(maxsize=2)
def _permutation(seed: int, size: int) -> Array:
    return np.argsort(draw_integers(seed, size), kind="stable")
