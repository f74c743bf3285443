"""The check that a copy of a Keras model has the settings of the original; `get_config` may omit some."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from inspect import getclosurevars
from os import PathLike
from types import FunctionType
from typing import Any, Final

import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.dataset import to_numpy

GIVE_FUNCTION: Final = "Give the builder a top-level function that creates and compiles the model"
_SET_BY_KERAS: Final = ("name", "built", "trainable")


def check_copy(model: Any, copied: Any) -> Any:
    """Return the copy of a model; warn if it seems to have lost a setting, and raise `ConfigError` if it surely has."""

    def describe(rule: Any) -> tuple[object, object]:
        with suppress(AttributeError, NotImplementedError):
            return type(rule), repr(rule.get_config())
        return type(rule), None

    for weight, other in zip(model.trainable_weights, copied.trainable_weights, strict=True):
        for name in ("constraint", "regularizer"):
            if describe(getattr(weight, name)) != describe(getattr(other, name)):
                problem = f"a copy would have another {name} for {weight.path!r}, since it was set after building"
                raise ConfigError("model", problem, hint=GIVE_FUNCTION)
    for setting in _find_lost_settings(model, copied):  # no error: an attribute may also just record something
        cure = f"{GIVE_FUNCTION}, or return that value from get_config"
        warn_once(f"KerasModel: the copy that trains or is exported has another value of {setting}. {cure}.")
    return copied


def _find_lost_settings(model: Any, copied: Any) -> Iterator[str]:
    """Walk through both models side by side; each pair of values has the name of the user's setting that it is in."""
    pairs, seen = [(model, copied, "")], set[tuple[int, int, str]]()
    for one, other, setting in pairs:
        if one is other or (key := (id(one), id(other), setting)) in seen:
            continue
        seen.add(key)
        if setting and _differ(one, other):
            yield setting
        else:
            pairs += _pair_members(one, other, setting)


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
        if not _is_users(type(one)) and (setting or is_layer) and not isinstance(one, keras.Model):
            # The user's class may have made it from an argument that is lost, as in `Dropout(rate)`.
            mine, theirs = one.get_config(), other.get_config()
            names = (name for name in mine if name not in _SET_BY_KERAS and not isinstance(mine[name], Mapping))
            yield from ((mine[name], theirs.get(name), setting or f"{type(one).__name__}.{name}") for name in names)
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
    members = one if isinstance(one, list | tuple) else [one]
    if any(isinstance(each, sys.modules["keras"].Variable) for each in members):
        return False
    if (mine := _read_numbers(one)) is not None and (theirs := _read_numbers(other)) is not None:
        return mine.shape != theirs.shape or not np.allclose(mine, theirs, rtol=1e-6, atol=0, equal_nan=True)
    if isinstance(one, list | tuple):
        return not isinstance(other, list | tuple) or len(one) != len(other)
    if isinstance(one, Mapping):
        return not isinstance(other, Mapping) or one.keys() != other.keys()
    if isinstance(one, FunctionType):
        return one.__code__ != getattr(other, "__code__", None)
    return str(one) != str(other) if isinstance(one, str | PathLike) else type(one) is not type(other)


def _read_numbers(value: Any) -> Array | None:
    """Return a number, or any sequence of them, as an array; a configuration holds tensors as lists."""
    with suppress(TypeError, ValueError, RuntimeError):
        if sys.modules["keras"].ops.is_tensor(value):
            value = to_numpy(value)
        if isinstance(value, int | float | list | tuple | range | np.ndarray | np.generic):
            return array.astype(np.float64) if (array := np.asarray(value)).dtype.kind in "biuf" else None
    return None
