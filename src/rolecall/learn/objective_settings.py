"""Objectives on the command line: as text such as `mine:Penalty(0.1)`, and with fields that `--set` overrides."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from rolecall.learn.codecs.text import build
from rolecall.learn.objectives import Objective, ProximalTerm, list_objectives
from rolecall.learn.pytorch.notices import warn_once

_PLAIN = (type(None), bool, int, float, str)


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
    return {name: value for name, value in values.items() if type(value) in _PLAIN and "$" not in str(value)}


def apply_settings(objectives: Sequence[Any], settings: Sequence[Mapping[str, Any]]) -> list[Objective]:
    """Return the objectives, with a new one in the place of each whose settings differ from its fields."""
    return [
        each if own == read_settings(each) else _rebuild(each, own)
        for each, own in zip(objectives, settings, strict=True)
    ]


def _rebuild(objective: Any, settings: Mapping[str, Any]) -> Any:
    """Return an objective with other fields, and with the attributes that were assigned after its construction.

    An attribute that `__post_init__` may have derived from these fields gets its new value.
    """
    initial, changed = vars(dataclasses.replace(objective)), dataclasses.replace(objective, **settings)
    assigned = {
        name: value
        for name, value in vars(objective).items()
        if not isinstance(getattr(type(objective), name, None), cached_property)
        and not _is_same(value, initial.get(name, dataclasses.MISSING))
        and _is_same(initial.get(name), vars(changed).get(name))
    }
    if assigned:
        names = ", ".join(f"`{name}`" for name in sorted(assigned))
        hint = "Compute values that depend on its fields in __post_init__"
        warn_once(f"objective: {type(objective).__name__} keeps {names} although its fields are overridden. {hint}.")
    vars(changed).update(assigned)
    return changed


def _is_same(value: Any, other: Any) -> bool:
    is_comparable = type(value) in _PLAIN or (type(value) in (list, tuple, dict, set) and not value)
    return value is other or (is_comparable and type(value) is type(other) and value == other)
