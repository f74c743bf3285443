"""Small objects in application files, such as a rule or a transform, as the tables that nodes read too."""

from __future__ import annotations

import dataclasses
import inspect
import re
import zlib
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, Final, cast

from rolecall.app import importing
from rolecall.core.annotations import signature_of
from rolecall.core.exports import public_path
from rolecall.wire.serialization.objects import NotPortable, ObjectPacker

_VALUES_LIMIT: Final = 1_000
_ADDRESS: Final = re.compile(r" at 0x\w+")


def pack_small_object(value: Any) -> list[Any] | None:
    """Return the table of an object that consists of a few plain settings, or None for any other."""
    try:
        return _pack(value)
    except Exception:  # also of a constructor; a run must not fail because of its record
        return None


def describe_function(function: Any) -> str:
    """Name a function with the arguments of a `partial`; a checksum replaces those that may be long or secret."""
    if not isinstance(function, partial):
        return str(getattr(function, "__name__", type(function).__name__))
    shown, withheld = list[str](), list[str]()
    for name, value in [("", each) for each in function.args] + [(f"{k}=", v) for k, v in function.keywords.items()]:
        if isinstance(value, partial) or hasattr(value, "__qualname__"):
            shown.append(name + describe_function(value))
        elif _is_number_or_function(value) and len(str(value)) <= 40:
            shown.append(f"{name}{value}")
        else:
            withheld.append(f"{name}{value!r}")
    checksum = [f"#{zlib.crc32(_ADDRESS.sub('', str(withheld)).encode()) % 0x10000:04x}"] if withheld else []
    return f"{describe_function(function.func)}({', '.join(shown + checksum)})"


def _pack(value: Any) -> list[Any]:
    packer = _SettingsPacker()
    packer.reference(value, inline=False)
    return packer.table


class _SettingsPacker(ObjectPacker):
    """Packs rolecall's objects by their public constructors, which later releases keep.

    Other objects may hold data or passwords. Only those whose class sets `_is_saved_in_files` are packed, and only
    if all their attributes are public fields. Their attributes are stored, so that saving runs no user's constructor.
    """

    _count = 0
    _keys: frozenset[int] = frozenset()

    def reference(self, value: Any, *, inline: bool = True) -> Any:
        self._count += 1
        if self._count > _VALUES_LIMIT or (isinstance(value, str) and "$" in value):
            raise NotPortable("it is too large, or would be read as a reference")
        found = super().reference(value, inline=inline)
        if type(found) not in (list, type(None), bool, int, float, str):
            raise NotPortable("it holds binary data")
        return found

    def entry_of(self, value: Any) -> list[Any]:
        kind = type(value)
        if kind is dict:  # an option may have paths as keys
            self._keys |= {*map(id, value)}
        if kind in (list, tuple, dict) or inspect.isclass(value) or inspect.isfunction(value):
            return super().entry_of(value)
        if kind.__module__ == "numpy" and isinstance(value, Real):  # a Python number could round differently
            return ["called", f"numpy:{kind.__name__}", self._all([cast(Any, value).item()]), [], None, [], []]
        if kind is type(Path()) and id(value) in self._keys:
            return ["called", "pathlib:Path", self._all([str(value)]), [], None, [], []]
        if kind is partial and all(map(_is_number_or_function, (value.func, *value.args, *value.keywords.values()))):
            return super().entry_of(value)  # such as a learning-rate schedule
        if kind.__module__.startswith("rolecall."):
            return ["called", self.name_of(kind), [], self._pairs(_find_arguments(value).items()), None, [], []]
        if getattr(kind, "_is_saved_in_files", False) and vars(value).keys() <= _list_public_fields(kind):
            entry = super().entry_of(value)
            return entry if hasattr(value, "__setstate__") else [*entry, "fields"]
        raise NotPortable("it is not a setting")

    def name_of(self, value: Any) -> str:
        if (name := importing.reference(value)) is None:
            raise NotPortable("it cannot be imported")
        return public_path(name)


def _is_number_or_function(value: Any) -> bool:
    if type(value) in (list, tuple):  # such as milestones
        return all(isinstance(each, Real) for each in value)
    return value is None or isinstance(value, Real) or type(value) is partial or inspect.isfunction(value)


def _list_public_fields(kind: type) -> set[str]:
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    return {field.name for field in fields if field.init and field.repr and not field.name.startswith("_")}


def _find_arguments(value: Any) -> dict[str, Any]:
    """Return the arguments that construct an object with the same attributes; raise an error if there are none."""
    attributes = _pack(vars(value))  # first, since it rules out models and data
    arguments = {name: vars(value)[name] for name in signature_of(type(value)).parameters}
    if _pack(vars(type(value)(**arguments))) != attributes:
        raise NotPortable("its arguments do not determine it")
    return arguments
