"""Error feedback: what a codec drops is added to the sender's next update."""

from __future__ import annotations

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Codec, Encoded
from rolecall.learn.codecs.quantizers import ScaledSign
from rolecall.learn.codecs.sparse import Sparsify, Subsample
from rolecall.learn.codecs.vectors import hold, plan_of

_INNER = "codec."  # precedes the names of the inner codec's state


class ErrorFeedback:
    """Wraps a lossy codec so that nothing is lost, only delayed (Seide et al. 2014; Stich et al. 2018).

    The sender encodes `delta + residual`, and keeps what the receiver will not decode as the next residual. That is
    the tensor `residual` of the state: one vector of all trained parameters, in float32 at least.
    """

    encodes_models = False

    def __init__(self, codec: Codec) -> None:
        self.codec = check_contractive(self, codec)

    def encode(self, delta: Tensors, state: Tensors | None, rng: np.random.Generator) -> tuple[Encoded, Tensors | None]:
        """Return the message and the next state."""
        plan = plan_of(delta.spec)
        total, inner = plan.vector(delta), None
        if state is not None:
            total = total + state["residual"]
            delta = plan.assemble(total, base=delta)
            inner = state.select({name: name.removeprefix(_INNER) for name in state if name != "residual"}) or None
        encoded, inner = self.codec.encode(delta, inner, rng)
        with np.errstate(invalid="ignore"):
            residual = hold(total - plan.vector(self.codec.decode(encoded, delta)), "residual")
        if not residual.isfinite():  # the receiver rejects this update, which must not spoil the later ones
            return encoded, state
        return encoded, residual | inner.select({name: _INNER + name for name in inner}) if inner else residual

    def decode(self, encoded: Encoded, like: Tensors) -> Tensors:
        """Return what the inner codec decodes."""
        return self.codec.decode(encoded, like)


class STC(ErrorFeedback):
    """Sparse ternary compression (Sattler et al. 2019): top-k with error feedback, and one magnitude for all values."""

    def __init__(self, fraction: float = 0.01) -> None:
        super().__init__(Sparsify(fraction, ScaledSign()))


def check_contractive(who: object, codec: object) -> Codec:
    """Return a codec whose error may be fed back; refuse one whose error is known to exceed its input."""
    name = type(who).__name__
    if isinstance(codec, type) or not isinstance(codec, Codec):
        raise ConfigError(name, f"codec is {codec!r}", hint="Give a codec, such as Sparsify(0.1)")
    if isinstance(codec, ErrorFeedback):
        problem = f"it feeds the error back itself, so {type(codec).__name__} would send it twice"
        raise ConfigError(name, problem, hint="Give the inner codec, such as Sparsify(0.1)")
    if isinstance(codec, Subsample) and codec.unbiased and codec.fraction <= 0.5:
        problem = "the error of an unbiased Subsample is larger than its input, so feeding it back diverges"
        raise ConfigError(name, problem, hint="Leave out unbiased=True")
    return codec
