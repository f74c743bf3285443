"""Sharing of whole models."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.tensor_buffers import Part, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Codec, Encoded, decode_update, encode_update, pack_exactly, unpack_exactly
from rolecall.learn.codecs.vectors import hold, join_tensors, plan_of
from rolecall.learn.sharing.base import SharingNeeds, SharingState, average, check_finite

_EXACT: tuple[Part, ...] = ("statistics", "counter")
_SENT: tuple[Part, ...] = ("trained", *_EXACT)


class Full:
    """Sends the whole model, apart from frozen tensors, and takes the weighted mean.

    Args:
        codec: one that keeps every value approximately, such as `Half()` or `Quantize(8)`. The node then adds
            `sum_j w_j (Q(x_j) - Q(x))` to its model, so that rounding does not move the mean of all models.
    """

    needs = SharingNeeds()

    def __init__(self, codec: Codec | None = None) -> None:
        if codec is not None and (isinstance(codec, type) or not isinstance(codec, Codec)):
            raise ConfigError("Full", f"codec is {codec!r}", hint="Give a codec, such as Half()")
        if codec is not None and not getattr(codec, "encodes_models", False):
            problem = f"{type(codec).__name__} is for updates: it does not have encodes_models = True"
            raise ConfigError("Full", problem, hint="Use TopK, or Choco(codec=...), which compresses differences")
        self.codec = codec

    def start(self, params: Tensors) -> SharingState:
        return {}

    def share(
        self, params: Tensors, state: SharingState, round: int, rng: np.random.Generator
    ) -> tuple[Encoded, SharingState]:
        if self.codec is None:
            return pack_exactly("model", params.only(*_SENT)), state
        trained, exact = params.only("trained"), params.only(*_EXACT)
        key = "codec of trained" if exact else "codec"  # in earlier checkpoints it got the statistics too
        encoded, kept = encode_update(self.codec, trained, state.get(key), rng)
        plan = plan_of(trained.spec)
        error = plan.vector(trained) - plan.vector(self.codec.decode(encoded, trained))
        encoded |= pack_exactly("statistics", exact)
        return encoded, {"error": hold(error)} | ({} if kept is None else {key: kept})

    def decode(self, encoded: Encoded, like: Tensors) -> Tensors:
        if self.codec is None:
            return check_finite(unpack_exactly(encoded, "model", layout_of(like.spec).only(_SENT).spec))
        trained = decode_update(self.codec, encoded, like.only("trained"))
        exact = unpack_exactly(encoded, "statistics", layout_of(like.spec).only(_EXACT).spec)
        return check_finite(join_tensors([trained, exact], layout_of(like.spec).only(_SENT).spec) if exact else trained)

    def merge(
        self, params: Tensors, received: Mapping[str, Tensors], weights: Mapping[str, float], state: SharingState
    ) -> tuple[Tensors, SharingState]:
        mean = average(params.only(*_SENT), received, weights)
        if "error" in state:
            plan = plan_of(mean.spec)
            theirs = float(sum(weights[sender] for sender in received))
            mean = plan.assemble(plan.vector(mean) + theirs * state["error"].flat, base=mean)
        return params.replace(mean), {name: kept for name, kept in state.items() if name != "error"}
