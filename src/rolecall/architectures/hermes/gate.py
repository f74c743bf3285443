"""The push gate: a worker sends its model only after an unusually good round."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean, pstdev

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_integer, check_values, option


class GateState(msgspec.Struct, frozen=True):
    """A worker's latest losses and its number of rounds since its last push, and how often the gate was relaxed."""

    losses: tuple[float, ...] = ()
    waited: int = 0
    relaxed: int = 0


def z_score(losses: Sequence[float]) -> float:
    """Return how many standard deviations the last loss is above the mean of all; NaN if they are all equal.

    The last loss is one of the n, so the magnitude is at most `sqrt(n - 1)`.
    """
    deviation = pstdev(losses)
    return (losses[-1] - mean(losses)) / deviation if deviation else math.nan


@dataclass(frozen=True)
class PushGate:
    """Opens when the z-score of a worker's loss, among its latest losses, is at most a threshold (HermesGUP).

    Args:
        alpha: the initial threshold, at most 0. With -1.3, the third round after a push is the first that can push.
        beta: the fraction by which the threshold moves toward 0 in each round, once the patience has run out.
        patience: the number of rounds without a push after which the threshold moves; the paper's lambda.
        window: the number of losses that are kept.
        reset: return to `alpha` after a push. The authors' code does not, so its gate only ever becomes more lenient.
    """

    alpha: float = -1.3
    beta: float = 0.1
    patience: int = 5
    window: int = 10
    reset: bool = False

    def __post_init__(self) -> None:
        check_values(self, option(maximum=0, hint="Give a finite z-score of 0 or less"), alpha=self.alpha)
        check_values(self, option(minimum=0, maximum=1, hint="Give a fraction from 0 to 1"), beta=self.beta)
        check_integer(self, "patience", self.patience, 1)
        check_integer(self, "window", self.window, 2)
        if self.beta == 0 and -self.alpha > math.sqrt(self.window - 1):
            problem = f"no z-score among {self.window} losses reaches alpha={self.alpha}, so the gate would never open"
            raise ConfigError("PushGate", problem, hint="Give a larger window, an alpha nearer to 0, or a beta above 0")

    def threshold(self, state: GateState) -> float:
        """Return the z-score that the next loss has to reach."""
        return self.alpha * (1 - self.beta) ** state.relaxed

    def decide(self, state: GateState, loss: float) -> tuple[bool, GateState]:
        """Return whether to push after a round with this loss, and the next state.

        A loss that is not finite never opens the gate, and is not kept.
        """
        losses = state.losses
        if math.isfinite(loss):
            losses = (*losses, loss)[-self.window :]
            if z_score(losses) <= self.threshold(state):
                return True, GateState(relaxed=0 if self.reset else state.relaxed)
        waited = state.waited + 1
        return False, GateState(losses, waited, state.relaxed + (waited >= self.patience))
