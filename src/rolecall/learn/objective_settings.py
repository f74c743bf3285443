"""The fields of objectives, which `--set` overrides."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import zip_longest
from typing import Any

import msgspec
import numpy as np

from rolecall.core.annotations import class_hints, signature_of, type_name
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.learn.objectives import Objective

_PLAIN = (type(None), bool, int, float, str)


def read_settings(objective: Any) -> dict[str, Any]:
    """Return the fields that hold plain values; none if the fields do not suffice to construct the objective again."""
    names = [field.name for field in dataclasses.fields(objective) if field.init]
    constructing = next(base for base in type(objective).__mro__ if "__init__" in vars(base))
    is_generated = "__dataclass_fields__" in vars(constructing)
    if not is_generated or set(names) != signature_of(type(objective)).parameters.keys():
        return {}
    held = ((name, getattr(objective, name)) for name in names)
    values = {name: value.item() if isinstance(value, np.number | np.bool_) else value for name, value in held}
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
            hint = "Declare it as a field and pass it to the constructor or, if it is random, use a seeded generator"
            raise ConfigError("objective", f"{cause}, so each client would get another `{name}`", hint=hint)
        is_cache = name.startswith("_") or isinstance(getattr(type(objective), name, None), cached_property)
        if not is_cache and _differs(value, fresh.get(name, dataclasses.MISSING)):
            hint = f"Declare it as a field or, if it is a cache, name it _{name}"
            raise ConfigError("objective", f"{cause}, which would lose `{name}`", hint=hint)
    rebuilt = dataclasses.replace(
        objective, **{name: _convert(objective, name, each) for name, each in settings.items()}
    )
    if name := _find_outdated_field(objective, rebuilt):
        # Not an error, since the user may have given that very value.
        problem = f"`{name}` keeps the value that __post_init__ derives from the former settings"
        warn_once(f"objective: {cause}, but {problem}. Unless you mean that, override it too.")
    return rebuilt


def _convert(objective: Any, name: str, value: object) -> object:
    """Return an override from or to None as the declared type; in any other, the former value has told the type."""
    if (value is None) == (getattr(objective, name) is None):
        return value
    with suppress(NameError, TypeError):  # the annotation cannot be resolved, or msgspec does not support it
        declared = class_hints(type(objective), name)[0]
        try:
            return msgspec.convert(value, declared, strict=False, dec_hook=_construct)
        except msgspec.ValidationError:
            if _is_none(value):
                return None
            problem = f"found {value!r}, expected {type_name(declared)}"
            hint = "" if isinstance(value, str | None) else "If it is meant as text, quote it"
            raise ConfigError(f"{type(objective).__name__}.{name}", problem, hint=hint) from None
    return value


def _construct(kind: Any, value: object) -> object:
    """Return a value of a class that msgspec does not know, such as a `Path` or a device."""
    if _is_none(value):
        raise ValueError(value)
    return value if isinstance(value, kind) else kind(value)


def _is_none(value: object) -> bool:
    return isinstance(value, str) and value.lower() == "none"


def _find_outdated_field(old: Any, new: Any) -> str | None:
    """Return a field that `__post_init__` has filled in for the old settings, and would fill in differently now."""
    for field in dataclasses.fields(old) if hasattr(old, "__post_init__") else ():
        if not field.init or field.default is dataclasses.MISSING:
            continue
        name, value = field.name, getattr(old, field.name)
        if not _differs(value, field.default) or _differs(value, getattr(new, name)):
            continue
        with suppress(Exception):  # the class does not accept the default here, so the value was given
            before, now = (getattr(dataclasses.replace(each, **{name: field.default}), name) for each in (old, new))
            if not _differs(before, value) and _differs(now, value):
                return name
    return None


def _differs(value: Any, other: Any) -> bool:
    """Return whether two values, or anything inside them, are known to differ."""
    waiting, seen = [(value, other)], dict[tuple[int, int], object]()
    while waiting:
        value, other = pair = waiting.pop()
        if value is other or seen.setdefault((id(value), id(other)), pair) is not pair:
            continue
        if type(value).__qualname__ != type(other).__qualname__:  # a parametrized layer has a class of its own
            return True
        with suppress(RuntimeError, TypeError, ValueError):  # it cannot be compared, as a lazy parameter
            if (parts := _list_parts(value)) is not None:
                waiting += zip_longest(parts, _list_parts(other) or (), fillvalue=dataclasses.MISSING)
            elif _is_unequal(value, other):
                return True
    return False


def _list_parts(value: Any) -> Sequence[Any] | None:
    """Return what a value consists of, or None if `==` compares it."""
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, Mapping):
        return list(value.items())
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if inspect.isfunction(value):
        held = (cell.cell_contents for cell in value.__closure__ or ())
        return value.__code__, value.__defaults__, [each for each in held if not isinstance(each, Objective)]
    if inspect.isroutine(value) or inspect.isclass(value):
        return [value.__qualname__]
    if hasattr(value, "__dict__") and not hasattr(value, "__array__"):
        return [{name: each for name, each in vars(value).items() if "_hook" not in name}]  # torch numbers its hooks
    return None if any("__eq__" in vars(base) for base in type(value).__mro__[:-1]) else ()


def _is_unequal(value: Any, other: Any) -> bool:
    if getattr(value, "shape", None) != getattr(other, "shape", None):
        return True
    unequal = (value != other) & ((value == value) | (other == other))  # NaN counts as equal to NaN
    return bool(np.any(unequal.cpu().numpy() if hasattr(unequal, "cpu") else unequal))
