"""The main metric that an application names, directly or through the parameters of its early stopping."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rolecall.app.spec import App
from rolecall.core.scores import MainMetric


def read_main_metric(app: App) -> MainMetric | None:
    """Return the key `main_metric` of an application; raise `ConfigError` if it is invalid."""
    return None if app.main_metric is None else MainMetric.parse(app.main_metric, app.source.where(("main_metric",)))


def find_metric_name(app: App) -> str | None:
    """Return the name of the metric to show first: `main_metric`, or else the one that early stopping names."""
    if (named := read_main_metric(app)) is not None:
        return named.name
    return find_stopping_metric(app)


def find_stopping_metric(app: App) -> str | None:
    """Return the name of the metric that early stopping names, in its parameters or as an object of a subclass."""
    if isinstance(stopping := app.parameters.get("early_stopping"), dict):
        names = [stopping.get("metric")]
    else:
        elements = (role.elements.get("early_stopping") for roles in app.roles.values() for role in roles.values())
        rules: list[Any] = [element.value for element in elements if element is not None]
        names = [rule.metric for rule in rules if getattr(rule, "_scores_by_metric", False)]
    return next((name for name in names if isinstance(name, str)), None)


def monitor_main_metric(app: App, parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return parameters in which early stopping without a metric of its own monitors the main metric."""
    stopping, found = parameters.get("early_stopping"), dict(parameters)
    is_open = isinstance(stopping, dict) and all(stopping.get(key, "") is None for key in ("metric", "mode"))
    if is_open and (named := read_main_metric(app)) is not None:
        mode = "min" if named.should_fall else "max"
        found["early_stopping"] = {**found["early_stopping"], "metric": named.name, "mode": mode}
    return found
