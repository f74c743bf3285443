"""Error feedback: what a codec drops is added to the sender's next update."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Codec, Encoded, MalformedUpdate, encode_update
from rolecall.learn.codecs.quantizers import ScaledSign
from rolecall.learn.codecs.sparse import Sparsify
from rolecall.learn.codecs.vectors import VectorPlan, hold, join_tensors, plan_of

_INNER = "codec."  # precedes the names of the inner codec's state


class ContractiveCodec:
    """Wraps a codec whose error is fed back, so that the error is never larger than the input.

    That of a coarse unbiased codec can be, and would then grow without bound. Such a message gets the factor that
    brings it nearest to the input, as Koloskova et al. 2019 rescale QSGD. Other messages are left as they are.
    """

    def __init__(self, who: object, codec: Codec) -> None:
        name = type(who).__name__
        given: object = codec
        if isinstance(given, type) or not isinstance(given, Codec):
            raise ConfigError(name, f"codec is {codec!r}", hint="Give a codec, such as Sparsify(0.1)")
        if isinstance(codec, ErrorFeedback):
            problem = f"it feeds the error back itself, so {type(codec).__name__} would send it twice"
            raise ConfigError(name, problem, hint="Give the codec without error feedback, such as Sparsify(0.1)")
        self.codec = codec

    def compress(
        self, delta: Tensors, state: Tensors | None, rng: np.random.Generator
    ) -> tuple[Encoded, Tensors | None, Array]:
        """Return the message, the next state, and the vector that the receiver will decode."""
        plan = plan_of(delta.spec)
        encoded, state = encode_update(self.codec, delta, state, rng)
        decoded = plan.vector(self.codec.decode(encoded, delta))
        square, product = (np.einsum("i,i->", decoded, other, dtype="f8") for other in (decoded, plan.vector(delta)))
        if not square > 2 * product:  # |x - q| <= |x|
            return encoded, state, decoded
        factor = np.array([max(0.0, product / square)], plan.dtype)
        return encoded | Encoded({"damping": factor}), state, plan.vector(plan.assemble(decoded * factor))

    def decode(self, encoded: Encoded, like: Tensors) -> Tensors:
        """Return the update."""
        decoded = self.codec.decode(encoded, like)
        if "damping" not in encoded.arrays:
            return decoded
        plan = plan_of(like.spec)
        factor = encoded.array("damping", plan.dtype, 1)
        if not 0 <= factor[0] <= 1:
            raise MalformedUpdate(f"its damping factor is {factor[0]}")
        return plan.assemble(plan.vector(decoded) * factor, base=decoded)


class ErrorFeedback:
    """Wraps a lossy codec so that nothing is lost, only delayed (Seide et al. 2014; Stich et al. 2018).

    The sender encodes `delta + residual`, and keeps what the receiver will not decode as the next residual. That is
    the tensor `residual` of the state: one vector of all trained parameters, in float32 at least. A message whose error
    is larger than its input, as that of a coarse quantizer can be, is scaled down, so that the residual stays bounded.
    """

    encodes_models = False

    def __init__(self, codec: Codec) -> None:
        self.inner = ContractiveCodec(self, codec)

    def encode(self, delta: Tensors, state: Tensors | None, rng: np.random.Generator) -> tuple[Encoded, Tensors | None]:
        """Return the message and the next state."""
        plan = plan_of(delta.spec)
        total, kept = plan.vector(delta), None
        if state is not None and "residual" not in state:
            warn_once("Error feedback starts without a residual: the run was resumed with the state of another codec.")
            state = None
        if state is not None:
            total = total + state["residual"]
            delta = plan.assemble(total, base=delta)
            kept = state.select({name: name.removeprefix(_INNER) for name in state if name != "residual"}) or None
        with np.errstate(invalid="ignore"):
            encoded, kept, decoded = self.inner.compress(delta, kept, rng)
            residual = hold(total - decoded, "residual")
        if not residual.isfinite():  # the receiver rejects this update, which must not spoil the later ones
            return encoded, state
        return encoded, residual | kept.select({name: _INNER + name for name in kept}) if kept else residual

    def decode(self, encoded: Encoded, like: Tensors) -> Tensors:
        """Return the update."""
        return self.inner.decode(encoded, like)


class STC(ErrorFeedback):
    """Sparse ternary compression (Sattler et al. 2019): top-k with error feedback, and one magnitude for all values."""

    def __init__(self, fraction: float = 0.01) -> None:
        super().__init__(Sparsify(fraction, ScaledSign()))


def regroup_states(
    states: Mapping[str, Tensors],
    model: Tensors,
    before: Mapping[str, Sequence[str]],
    after: Mapping[str, Sequence[str]],
) -> tuple[dict[str, Tensors], bool]:
    """Return the codec states for the parts of a model that is divided anew, and whether nothing has been lost.

    `before` and `after` name the tensors of each part. A part that stays together keeps any state; of the others, only
    residuals can follow their tensors.
    """

    def find_plan(names: Sequence[str]) -> VectorPlan:
        return plan_of(model.select({name: name for name in names}).only("trained").spec)

    keys = {frozenset(names): key for key, names in after.items()}
    found, residuals, is_lossless = dict[str, Tensors](), list[Tensors](), True
    for key, state in states.items():
        names = before.get(key, ())
        if frozenset(names) in keys:
            found[keys[frozenset(names)]] = state
        elif "residual" in state and state["residual"].shape == ((plan := find_plan(names)).size,):
            residuals.append(plan.as_layers(state["residual"].astype(plan.dtype)))
            is_lossless &= len(state) == 1
        else:
            is_lossless = False
    for key, names in after.items():
        if residuals and key not in found:
            plan = find_plan(names)
            zeros = plan.as_layers(np.zeros(plan.size, plan.dtype))
            found[key] = hold(join_tensors([zeros, *residuals], zeros.spec).flat, "residual")
    return found, is_lossless
