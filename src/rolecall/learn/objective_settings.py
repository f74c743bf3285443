"""Objectives on the command line: as text such as `mine:Penalty(0.1)`, and with fields that `--set` overrides."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from rolecall.core.errors import ConfigError
from rolecall.learn.codecs.text import build
from rolecall.learn.objectives import Objective, ProximalTerm, list_objectives


def read_objectives(given: object) -> list[Objective]:
    """Like `list_objectives`, but an objective may also be text."""
    items = given if isinstance(given, list | tuple) else [] if given is None else [given]
    makers = {"proximal_term": ProximalTerm}
    return list_objectives([build(each, "objective", makers, {}) if isinstance(each, str) else each for each in items])


def read_settings(objective: Any) -> dict[str, Any]:
    """Return the fields that hold plain values; none if the fields do not suffice to construct the objective again."""
    names = [field.name for field in dataclasses.fields(objective) if field.init]
    constructing = next(base for base in type(objective).__mro__ if "__init__" in vars(base))
    is_generated = "__dataclass_fields__" in vars(constructing)
    if not is_generated or set(names) != inspect.signature(type(objective)).parameters.keys():
        return {}
    values = {name: getattr(objective, name) for name in names}
    plain = (type(None), bool, int, float, str)
    return {name: value for name, value in values.items() if type(value) in plain and "$" not in str(value)}


def apply_settings(objectives: Sequence[Any], settings: Sequence[Mapping[str, Any]]) -> list[Objective]:
    """Return the objectives, with a new one in the place of each whose settings differ from its fields."""
    return [
        each if own == read_settings(each) else _rebuild(each, own)
        for each, own in zip(objectives, settings, strict=True)
    ]


def _rebuild(objective: Any, settings: Mapping[str, Any]) -> Any:
    """Return an objective with other fields; raise `ConfigError` if a public attribute was assigned afterwards."""
    # Where two new objects differ, as in a module or a random tensor, only the type shows an assignment.
    fresh, again = (vars(dataclasses.replace(objective)) for _ in range(2))
    for name, value in vars(objective).items():
        if name.startswith("_") or isinstance(getattr(type(objective), name, None), cached_property):
            continue
        initial = fresh.get(name, dataclasses.MISSING)
        if type(value) is not type(initial) or (_is_equal(initial, again.get(name)) and not _is_equal(initial, value)):
            problem = f"an override constructs {type(objective).__name__} again, which would lose `{name}`"
            raise ConfigError("objective", problem, hint=f"Declare it as a field or, if it is a cache, name it _{name}")
    return dataclasses.replace(objective, **settings)


def _is_equal(value: Any, other: Any) -> bool:
    try:
        equal: Any = value is other or value == other
        return bool(equal.all() if hasattr(equal, "all") else equal)
    except (RuntimeError, ValueError):  # other shapes, or a container of tensors
        return False
