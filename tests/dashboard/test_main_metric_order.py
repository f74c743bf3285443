"""The dashboard opens on the metric that the terminal shows."""

from __future__ import annotations

import pytest

from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.dashboard.curves import CurveIndex
from rolecall.observe.curve import Series

PERSONAL = [
    Metric(1.0, RoleId("server/coordinator"), {"round": 1, "accuracy": 0.4, "is_run_model": False}),
    Metric(1.0, RoleId("server/coordinator"), {"round": 1, "client_accuracy": 0.9}),
]
JUDGED = Metric(1.0, RoleId("server/judge"), {"round": 1, "accuracy": 0.7})


@pytest.mark.parametrize(
    ("metrics", "name", "value"), [(PERSONAL, "client_accuracy", 0.9), ([*PERSONAL, JUDGED], "accuracy", 0.7)]
)
def test_a_secondary_score_does_not_demote_that_of_another_role(metrics, name, value):
    dashboard, terminal = CurveIndex(), Series(metrics)
    for metric in metrics:
        dashboard.add(metric)
    assert dashboard.names()[0] == terminal.primary == name
    assert dashboard.curve(name, "round", lambda _: None, (0, 1)).y == [terminal.last()] == [value]
