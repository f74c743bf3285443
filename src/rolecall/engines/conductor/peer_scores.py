"""Compares the score of the peer whose model is returned with the mean score that the run reports."""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import fmean
from typing import Final

from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, MetricValue, Record
from rolecall.core.scores import MEASURES, RUN_MODEL, MainMetric, uses_test_data

_TOLERANCE: Final = 0.1
"""The fraction of the mean by which the returned model may be worse."""


class PeerScores:
    """Keeps each role's last scores on the test data; those on its own held-out data cannot be compared."""

    def __init__(self, named: MainMetric | None) -> None:
        metrics = map(MainMetric.parse, MEASURES) if named is None else [named]
        self._metrics = [metric for metric in metrics if uses_test_data(metric.name)]
        self._last: dict[RoleId, Mapping[str, MetricValue]] = {}

    def observe(self, record: Record) -> None:
        """Keep a record that has a score."""
        if isinstance(record, Metric) and any(metric.name in record.values for metric in self._metrics):
            self._last[RoleId(record.role)] = record.values

    def describe_gap(self, holder: RoleId) -> str | None:
        """Return a warning if the peer on the node of the model's `holder` has scored clearly worse than the mean."""
        beside = (role for role in self._last if role.home == holder.home)
        tester = holder if holder in self._last else next(beside, None)
        if tester is None or self._last[tester].get(RUN_MODEL):  # then the run reports that role's own score
            return None
        for metric in self._metrics:
            if tester.home not in (scores := self._collect(tester, metric.name)):
                continue
            own, mean = scores[tester.home], fmean(scores.values())
            if metric.score(mean - own) <= _TOLERANCE * abs(mean):
                return None
            best = max(sorted(scores), key=lambda node: metric.score(scores[node]))
            return (
                f"the run returns the model of {tester.home}, whose last {metric.name} is {own:.3g}, but the mean of "
                f"{len(scores)} peers is {mean:.3g}, and {best} has {scores[best]:.3g}. Take another model from "
                f"history.models, or name its role in the application: model: {best}/{holder.name}"
            )
        return None

    def _collect(self, tester: RoleId, name: str) -> dict[str, float]:
        """Return the finite scores of the peers whose last test was in the same round as the tester's, by node."""
        round = self._last[tester].get("round")
        peers = {role: values for role, values in self._last.items() if role.name == tester.name}
        found = {role.home: values.get(name) for role, values in peers.items() if values.get("round") == round}
        return {node: value for node, value in found.items() if isinstance(value, int | float) and math.isfinite(value)}
