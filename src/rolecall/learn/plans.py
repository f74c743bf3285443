"""Training plans: the settings of each step of a round, decided from the results of the steps before it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal, Protocol, runtime_checkable

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.learn.model import DefaultBatchSize, LearningRate, lr_at

__all__ = ("DEFAULT_BATCH_SIZE", "FULL_BATCH_SIZE", "EarlyStop", "FixedPlan", "PlanStep", "StepResult", "TrainingPlan")


DEFAULT_BATCH_SIZE: int = DefaultBatchSize(32)
"""The batch size of the `DataLoader` that the data came in, or else 32."""

FULL_BATCH_SIZE: int = DefaultBatchSize(2**31 - 1)
"""The batch size of the `DataLoader` that the data came in, or else all samples."""


class PlanStep(msgspec.Struct, frozen=True):
    """The settings of one step of a training plan: epochs, batch size and learning rate.

    For the settings named in `inherits`, the trainer uses its own.
    """

    epochs: int = 1
    batch_size: int = 32
    lr: float = 0.1
    inherits: tuple[Literal["batch_size", "lr"], ...] = ()


class StepResult(msgspec.Struct, frozen=True):
    """The result of a step: its mean training loss (NaN where none was measured) and the number of samples it read."""

    loss: float
    samples: int


@runtime_checkable
class TrainingPlan(Protocol):
    """Decides each step of a round from the results of the steps before it; a pure function of its arguments."""

    def next(self, round: int, results: Sequence[StepResult]) -> PlanStep | None:
        """Return the next step of `round` (from 1), or None to end the round.

        `results` are those of this round's earlier steps. If the first step is None, the trainer refuses the call.
        """
        ...


class FixedPlan:
    """A fixed number of one-epoch steps in each round; the learning rate is multiplied by `decay` after each round."""

    def __init__(
        self, steps: int = 1, batch_size: int = DEFAULT_BATCH_SIZE, lr: LearningRate = 0.1, decay: float = 1.0
    ) -> None:
        if steps < 1:
            raise ConfigError("FixedPlan", f"{steps} steps", hint="Give at least one")
        if batch_size < 1:
            raise ConfigError("FixedPlan", f"batch_size is {batch_size}", hint="Give 1 or more")
        for name, value in (("lr", lr), ("decay", decay)):
            if not callable(value) and not 0 <= value < math.inf:
                raise ConfigError("FixedPlan", f"{name} is {value}", hint="It must be finite, and must not be negative")
        self.steps, self.batch_size, self.lr, self.decay = steps, batch_size, lr, decay

    def next(self, round: int, results: Sequence[StepResult]) -> PlanStep | None:
        """Return the next step, or None after the last."""
        if len(results) >= self.steps:
            return None
        return PlanStep(batch_size=self.batch_size, lr=lr_at(self.lr, round) * self.decay ** (round - 1))


class EarlyStop:
    """Ends another plan's round early, when the loss is below `loss` or falls by less than `least` in a step."""

    def __init__(self, plan: TrainingPlan | None = None, loss: float = -math.inf, least: float = 0.0) -> None:
        self.plan = plan or FixedPlan(steps=10)
        self.loss, self.least = loss, least

    def next(self, round: int, results: Sequence[StepResult]) -> PlanStep | None:
        """Return the next step of the plan, or None to end the round."""
        if results and results[-1].loss < self.loss:
            return None
        if len(results) > 1 and results[-2].loss - results[-1].loss < self.least:
            return None
        return self.plan.next(round, results)
