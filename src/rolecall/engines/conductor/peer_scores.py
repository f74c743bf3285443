"""Compares the score of the peer whose model is returned with the mean score that the run reports."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from statistics import fmean
from typing import Final

from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, MetricValue, Record
from rolecall.core.scores import MEASURES, RUN_MODEL, MainMetric, uses_test_data

_TOLERANCE: Final = 0.1
"""The fraction of the mean by which the returned model may be worse."""
_NEGLIGIBLE: Final = 0.01
"""The fraction of the run's progress below which a gap does not matter, as between losses near zero."""
_FEWEST_ROUNDS: Final = 10
"""Before that round, the peers have hardly mixed, and their scores differ by chance."""


class PeerScores:
    """Keeps each role's first and last scores on the test data; those on its own held-out data cannot be compared."""

    def __init__(self, named: MainMetric | None, earlier: Iterable[Metric]) -> None:
        metrics = map(MainMetric.parse, MEASURES) if named is None else [named]
        self._metrics = [metric for metric in metrics if uses_test_data(metric.name)]
        self._last: dict[RoleId, Mapping[str, MetricValue]] = {}
        self._first: dict[RoleId, Mapping[str, MetricValue]] = {}
        for record in earlier:
            self.observe(record)

    def observe(self, record: Record) -> None:
        """Keep a record that has a score."""
        if isinstance(record, Metric) and any(metric.name in record.values for metric in self._metrics):
            self._last[role := RoleId(record.role)] = record.values
            self._first.setdefault(role, record.values)

    def describe_gap(self, holder: RoleId, rounds: Mapping[RoleId, int]) -> str | None:
        """Return a warning if the `holder` of the run's model has scored clearly worse than the mean of its peers.

        `rounds` has the round of each role that is left; a model that has changed since its test is not rated.
        """
        peers = {role: values for role, values in self._last.items() if role.name == holder.name and role in rounds}
        if holder not in peers or peers[holder].get(RUN_MODEL):  # then the run reports the holder's own score
            return None
        if rounds[holder] < _FEWEST_ROUNDS:
            return None
        for metric in self._metrics:
            found = ((role, values.get(metric.name)) for role, values in sorted(peers.items()))
            scores = {role: value for role, value in found if isinstance(value, int | float) and math.isfinite(value)}
            current = [role for role in scores if peers[role].get("round") == rounds[role]]
            if holder not in current:
                continue
            own, mean = scores[holder], fmean(scores.values())
            first = self._first[holder].get(metric.name)
            progress = abs(first - mean) if isinstance(first, int | float) and math.isfinite(first) else 0
            if metric.score(mean - own) <= max(_TOLERANCE * abs(mean), _NEGLIGIBLE * progress):
                return None
            best = max(current, key=lambda role: metric.score(scores[role]))
            other = f", and {best.home} has {scores[best]:.3g}" if best != holder else ""
            return (
                f"the run returns the model of {holder.home}, whose last {metric.name} is {own:.3g}, but the mean of "
                f"{len(scores)} peers is {mean:.3g}{other}. To get another peer's model, see docs/algorithms/peers.md"
            )
        return None
