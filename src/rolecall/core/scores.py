"""What makes one round better than another; the best model and early stopping both use this."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

SCORED_METRICS: Final = (
    "stopping_score", "personal_accuracy", "accuracy", "client_accuracy", "personal_loss", "loss", "client_loss",
)  # fmt: skip
"""The metrics that can rank rounds. The first one that was logged counts.

`stopping_score` is logged by early stopping, whose metric may be any other; higher is better. `personal_accuracy` and
`personal_loss` repeat the clients' scores where their own models are the purpose, and a server tests its model too.
"""

RUN_MODEL: Final = "is_run_model"
"""Logged as True with the scores of a role whose model is the run's, where other roles of its name have scores too."""


def group_of(role: str, values: Mapping[str, object]) -> str:
    """Return the name under which a role's metrics are averaged with those of other roles."""
    return str(role) if values.get(RUN_MODEL) else role.rpartition("/")[2]


def scored_metric(values: Mapping[str, object]) -> tuple[str, float] | None:
    """Return the name of the metric that ranks a round, and its score; None if no such metric is a finite number."""
    for name in SCORED_METRICS:
        value = values.get(name)
        if isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value):
            return name, float(-value if name.endswith("loss") else value)
        if value is not None and name == "stopping_score":
            return None
    return None


def score_of(values: Mapping[str, object]) -> float | None:
    """Return the score of a round from its metrics, such as the accuracy or the negated loss. Higher is better."""
    found = scored_metric(values)
    return None if found is None else found[1]
