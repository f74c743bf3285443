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
    """Return an objective with other fields; raise `ConfigError` unless its fields determine its other attributes."""
    fresh, again = (vars(dataclasses.replace(objective)) for _ in range(2))
    cause = f"an override constructs {type(objective).__name__} again"
    for name, value in vars(objective).items():
        if _differs(fresh.get(name), again.get(name)):
            hint = "Declare it as a field and pass it to the constructor, or draw it from a seeded generator"
            raise ConfigError("objective", f"{cause}, so each client would draw its own `{name}`", hint=hint)
        is_cache = name.startswith("_") or isinstance(getattr(type(objective), name, None), cached_property)
        if not is_cache and _differs(value, fresh.get(name, dataclasses.MISSING)):
            hint = f"Declare it as a field or, if it is a cache, name it _{name}"
            raise ConfigError("objective", f"{cause}, which would lose `{name}`", hint=hint)
    return dataclasses.replace(objective, **settings)


def _differs(value: Any, other: Any) -> bool:
    """Return whether two values are known to differ. Objects without `==`, other than modules, count by their type."""
    if value is other or type(value) is not type(other):
        return value is not other
    if hasattr(value, "named_modules"):
        return _differs(_describe_module(value), _describe_module(other))
    if isinstance(value, Mapping):
        return _differs(list(value.items()), list(other.items()))
    if isinstance(value, list | tuple):
        return len(value) != len(other) or any(map(_differs, value, other))
    if callable(value):  # a closure or a bound method is new each time
        return getattr(value, "__qualname__", None) != getattr(other, "__qualname__", None)
    if getattr(value, "shape", None) != getattr(other, "shape", None):
        return True
    if not any("__eq__" in vars(base) for base in type(value).__mro__[:-1]):
        return False
    try:
        unequal: Any = (value != other) & ((value == value) | (other == other))  # NaN counts as equal to NaN
        return bool(unequal.any() if hasattr(unequal, "any") else unequal)
    except (RuntimeError, ValueError):  # it cannot be compared, as a dataclass of tensors
        return False


def _describe_module(module: Any) -> list[Any]:
    layers = [[item for item in vars(each).items() if isinstance(item[1], _PLAIN)] for each in module.modules()]
    return [layers, module.state_dict()]
