"""Sharing of whole models."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.tensor_buffers import Part, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Codec, Encoded, decode_update, encode_update, pack_exactly, unpack_exactly
from rolecall.learn.codecs.vectors import hold, join_tensors, plan_of
from rolecall.learn.sharing.base import SharingNeeds, SharingState, average, check_finite

Key = TypeVar("Key")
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
        theirs = float(sum(weights[sender] for sender in received))
        return params.replace(_add_error(mean, state, theirs)), _drop_error(state)


def add_own_rounding(received: Mapping[Key, Tensors], state: SharingState) -> tuple[dict[Key, Tensors], SharingState]:
    """Add the node's rounding error to each decoded model, and return a state with which `merge` does not add it again.

    Their differences from the node's model are then `Q(x_j) - Q(x)`, which a transform can scale or clip.
    """
    return {sender: _add_error(model, state, 1.0) for sender, model in received.items()}, _drop_error(state)


def _add_error(model: Tensors, state: SharingState, weight: float) -> Tensors:
    if "error" not in state:
        return model
    plan = plan_of(model.spec)
    return plan.assemble(plan.vector(model) + weight * state["error"].flat, base=model)


def _drop_error(state: SharingState) -> SharingState:
    return {name: kept for name, kept in state.items() if name != "error"}
