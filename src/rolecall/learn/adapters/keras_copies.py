"""The check that a copy of a Keras model has the settings of the original; `get_config` may omit some."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from inspect import getclosurevars
from types import FunctionType
from typing import Any, Final

import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.learn.data.dataset import to_numpy

GIVE_FUNCTION: Final = "Give the builder a top-level function that creates and compiles the model"
_SET_BY_KERAS: Final = ("name", "built", "trainable")


def require_same_settings(model: Any, copied: Any) -> Any:
    """Return the copy of a model; raise `ConfigError` if it would train or test differently."""

    def describe(rule: Any) -> tuple[object, object]:
        with suppress(AttributeError, NotImplementedError):
            return type(rule), repr(rule.get_config())
        return type(rule), None

    for weight, other in zip(model.trainable_weights, copied.trainable_weights, strict=True):
        for name in ("constraint", "regularizer"):
            if describe(getattr(weight, name)) != describe(getattr(other, name)):
                problem = f"a copy would have another {name} for {weight.path!r}, since it was set after building"
                raise ConfigError("model", problem, hint=GIVE_FUNCTION)
    if setting := _find_lost_setting(model, copied):
        hint = f"Return that value from get_config, or {GIVE_FUNCTION[0].lower()}{GIVE_FUNCTION[1:]}"
        raise ConfigError("model", f"a copy would have another value of {setting}", hint=hint)
    return copied


def _find_lost_setting(model: Any, copied: Any) -> str | None:
    """Walk through both models side by side; each pair of values has the name of the user's setting that it is in."""
    pairs, seen = [(model, copied, "")], set[tuple[int, int, str]]()
    for one, other, setting in pairs:
        if one is other or (key := (id(one), id(other), setting)) in seen:
            continue
        seen.add(key)
        if setting and _differ(one, other):
            return setting
        pairs += _pair_members(one, other, setting)
    return None


def _pair_members(one: Any, other: Any, setting: str) -> Iterator[tuple[Any, Any, str]]:
    keras = sys.modules["keras"]
    if isinstance(one, list | tuple) and isinstance(other, list | tuple) and len(one) == len(other):
        yield from ((*pair, setting) for pair in zip(one, other, strict=True))
    elif isinstance(one, Mapping) and isinstance(other, Mapping):
        yield from ((one[key], other[key], setting) for key in one if key in other)
    elif isinstance(one, FunctionType) and isinstance(other, FunctionType) and _is_users(one):
        mine, theirs = (getclosurevars(each).nonlocals for each in (one, other))
        yield from ((mine[name], theirs.get(name), f"{one.__name__}.{name}") for name in mine)
    elif type(one) is type(other) and hasattr(one, "get_config") and not isinstance(one, keras.Initializer):
        is_layer = isinstance(one, keras.Layer)
        if setting and not is_layer and not _is_users(type(one)):  # such as `Huber(0.1)` within the user's loss
            yield one.get_config() | {"name": ""}, other.get_config() | {"name": ""}, setting
        classes = [each for each in type(one).__mro__ if _is_users(each) and "__init__" in vars(each)]
        arguments = {name for each in classes for name in signature_of(vars(each)["__init__"]).parameters}
        mine, theirs = (getattr(each, "__dict__", {}) for each in (one, other))
        for name in (name for name in mine if name in theirs and name not in _SET_BY_KERAS):
            # The other attributes of a layer record what it has done, and its copy has done nothing.
            is_setting = name.lstrip("_") in arguments or (classes and not is_layer and not name.startswith("_"))
            yield mine[name], theirs[name], f"{type(one).__name__}.{name}" if is_setting else ""


def _is_users(code: Any) -> bool:
    return str(code.__module__).partition(".")[0] not in ("keras", "torch", "tensorflow", "builtins")


def _differ(one: Any, other: Any) -> bool:
    """Compare two values without their members. Variables are no settings, and a copy may not have built them yet."""
    keras = sys.modules["keras"]
    if any(isinstance(leaf, keras.Variable) for leaf in keras.tree.flatten(one)):
        return False
    if isinstance(one, list | tuple | Mapping):
        return not isinstance(other, list | tuple | Mapping) or len(one) != len(other)
    if isinstance(one, FunctionType):
        return one.__code__ != getattr(other, "__code__", None)
    if not (_is_data(one) and _is_data(other)):
        return type(one) is not type(other)
    mine, theirs = (np.asarray(to_numpy(each) if keras.ops.is_tensor(each) else each) for each in (one, other))
    return not np.array_equal(mine, theirs, equal_nan=mine.dtype.kind == theirs.dtype.kind == "f")


def _is_data(value: object) -> bool:
    is_plain = isinstance(value, int | float | str | np.ndarray | np.generic)
    return is_plain or bool(sys.modules["keras"].ops.is_tensor(value))
