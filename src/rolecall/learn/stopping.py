"""Early stopping: when training has stopped improving."""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Literal

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.scores import MEASURES, MainMetric, is_negated, scored_metric

__all__ = ("EarlyStopping", "StoppingState")


class StoppingState(msgspec.Struct, frozen=True):
    """What early stopping has seen up to a round.

    `best` is the best score so far, of `metric` in `best_round`; higher is better. `waited` counts the tests since.
    `criterion` is that of the `EarlyStopping` that has counted, and `version` identifies the last tested model.
    """

    round: int
    metric: str
    best: float
    best_round: int
    waited: int = 0
    criterion: str = ""
    version: int | None = None


@dataclass(frozen=True)
class EarlyStopping:
    """Ends a run when a metric has not improved for `patience` tests in a row; give it as a builder's `early_stopping`.

    Args:
        patience: how many tests in a row may fail to improve. There is a test every `test_every` rounds. One of a
            model that the server has not updated since the last test does not count, nor does the extra one of a last
            round between those.
        metric: the name of a logged metric. By default the run's main metric.
        min_delta: a test improves only if it beats the best value so far by more than this.
        mode: whether the metric should rise (`max`) or fall (`min`). It is required unless the metric's name ends in
            `accuracy` or `loss`.

    Raises:
        ConfigError: a value is out of its range, or `mode` is missing.
    """

    patience: int = 5
    metric: str | None = None
    min_delta: float = 0.0
    mode: Literal["min", "max"] | None = None

    def __post_init__(self) -> None:
        where = "early_stopping"
        patience: object = self.patience
        min_delta: object = self.min_delta
        metric: object = self.metric
        if isinstance(patience, bool) or not isinstance(patience, Integral) or self.patience < 1:
            raise ConfigError(where, f"patience is {self.patience!r}", hint="Give an integer of at least 1")
        if not isinstance(min_delta, Real) or not 0 <= self.min_delta < math.inf:
            raise ConfigError(where, f"min_delta is {self.min_delta!r}", hint="Give a finite number, 0 or more")
        if self.mode not in (None, "min", "max"):
            raise ConfigError(where, f"mode is {self.mode!r}", hint="Give 'min' or 'max'")
        if self.metric is None:
            if self.mode is not None:
                raise ConfigError(where, f"mode is {self.mode!r}, but no metric is named", hint="Give metric= too")
        elif not isinstance(metric, str) or not metric:
            raise ConfigError(where, f"metric is {self.metric!r}", hint="Give the name of a logged metric")
        elif self.mode is None and not self.metric.endswith(MEASURES):
            problem = f"it is not known whether {self.metric!r} should rise or fall"
            raise ConfigError(where, problem, hint="Give mode='max' or mode='min'")
        elif self.mode is None and is_negated(self.metric):
            warnings.warn(f"early_stopping: assuming {self.criterion!r}. Give mode='max' or mode='min'.", stacklevel=3)

    @property
    def criterion(self) -> str:
        """What is monitored, such as "min loss"; empty for the default. Scores of two criteria cannot be compared."""
        return str(self._monitored or "")

    @property
    def _monitored(self) -> MainMetric | None:
        if self.metric is None:
            return None
        return MainMetric(self.metric, self.metric.endswith("loss") if self.mode is None else self.mode == "min")

    @property
    def _scores_by_metric(self) -> bool:
        """Whether `metric` is one that the run logs; a subclass may compute its own."""
        return type(self).score is EarlyStopping.score

    def score(self, values: Mapping[str, float]) -> tuple[str, float] | None:
        """Return the monitored metric of a round and its score, where higher is better; None without a finite value."""
        return scored_metric({name: float(value) for name, value in values.items()}, self._monitored)

    def update(self, state: StoppingState | None, round: int, values: Mapping[str, float]) -> StoppingState:
        """Return the state after a test that has logged `values`.

        A value that is NaN or infinite is no improvement. A later round that lacks the metric does not count.

        Raises:
            ConfigError: the first test has no finite value of the metric.
        """
        metric, score = self.score(values) or (None, None)
        if state is None:
            if metric is None or score is None:
                raise self._missing(round, values)
            return StoppingState(round, metric, score, round, criterion=self.criterion)
        if score is not None and metric == state.metric and score > state.best + self.min_delta:
            return StoppingState(round, state.metric, score, round, criterion=self.criterion)
        return msgspec.structs.replace(state, round=round, waited=state.waited + (state.metric in values))

    def should_stop(self, state: StoppingState | None) -> bool:
        """Return whether the patience has run out. It is called several times for a test, so count in `update`."""
        return state is not None and state.waited >= self.patience

    def _missing(self, round: int, values: Mapping[str, float]) -> ConfigError:
        logged = ", ".join(sorted(name for name, value in values.items() if math.isfinite(value))) or "none"
        if self.metric is None:
            problem = f"round {round} logged no finite accuracy or loss of a test"
            hint = f"Give test data, let the clients hold data out, or set metric= to one that is logged: {logged}"
        elif self.metric in values:
            problem = f"the metric {self.metric!r} is {values[self.metric]} in round {round}, its first test"
            hint = f"Set main_metric, or the metric of EarlyStopping, to one that has a value: {logged}"
        else:
            problem = f"the metric {self.metric!r} was not logged in round {round}, its first test"
            hint = f"Set main_metric, or the metric of EarlyStopping, to one that is logged: {logged}"
        return ConfigError("early_stopping", problem, hint=hint)
