"""The base of objectives and transforms, whose settings are fields as in a dataclass."""

from __future__ import annotations

import dataclasses
from numbers import Real
from types import NoneType
from typing import TYPE_CHECKING, Any, Union, dataclass_transform, get_args, get_origin

from msgspec import structs

from rolecall.core.annotations import class_hints, read_annotations
from rolecall.core.errors import DeclarationError
from rolecall.core.options import OWN_OPTIONS, REQUIRED, Option, require


@dataclass_transform(eq_default=False)
class WithFields:
    """Base class whose annotated attributes are the arguments of its constructor, unless a subclass writes one.

    An `rc.option` as a field's value gives it a range. A subclass changes a default by assigning a value.
    """

    _is_saved_in_files = True

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        _take_options(cls)
        assigned = _find_new_defaults(cls)
        if assigned and "__dataclass_fields__" not in vars(_find_owner(cls, "__init__")):
            problem = f"it assigns `{min(assigned)}`, but a constructor of its own cannot take over that default"
            raise DeclarationError(cls.__name__, problem, hint="Pass the value to super().__init__() instead")
        if "__init__" in vars(cls):
            return
        if hasattr(cls, "__dataclass_fields__") or cls.__init__ is object.__init__:
            cls.__annotations__ = read_annotations(cls) | assigned
            has_fields = bool(cls.__annotations__) or "__post_init__" in vars(cls)
            try:
                dataclasses.dataclass(cls, init=has_fields, eq=False)
            except (TypeError, ValueError) as error:
                raise DeclarationError(cls.__name__, str(error)) from None

    if not TYPE_CHECKING:  # type checkers would allow any attribute

        def __setattr__(self, name, value):
            _check_option(self, name, value)
            _check_text(self, name, value)
            super().__setattr__(name, value)


def _take_options(cls: Any) -> None:
    """Replace each `rc.option` of a class by its default, and keep the declaration."""
    own = {name: structs.replace(value, owner=cls) for name, value in vars(cls).items() if isinstance(value, Option)}
    setattr(cls, OWN_OPTIONS, own)
    for name, declared in own.items():
        if name not in read_annotations(cls):
            raise DeclarationError(
                cls.__name__, f"the option `{name}` has no type", hint=f"Write `{name}: float = ...`"
            )
        setattr(cls, name, dataclasses.field() if declared.default is REQUIRED else declared.default)


def _check_option(owner: object, name: str, value: object) -> None:
    """Raise `ConfigError` if a field is an `rc.option` and the value is out of its range."""
    tables = (vars(base).get(OWN_OPTIONS, {}) for base in type(owner).__mro__)
    if (declared := next((table[name] for table in tables if name in table), None)) is None:
        return
    if declared.describe_range() and not declared.choices:  # `check` lets values other than numbers pass
        is_valid = not isinstance(value, str) and (isinstance(value, Real) or not isinstance(declared.default, Real))
        require(owner, name, value, is_valid, declared.hint or "Give a number")
    declared.check(owner, name, value)


def _check_text(owner: object, name: str, value: object) -> None:
    """Raise `ConfigError` for text in a field of bools or numbers, where "no" would be true, except for its default."""
    if not isinstance(value, str) or repr(value) == repr(getattr(type(owner), name, None)):
        return
    try:
        hint = class_hints(type(owner), name)[0]
        kinds = set(get_args(hint) if get_origin(hint) is Union else [hint])
    except Exception:  # it has no annotation, or one that only type checkers can resolve
        return
    expected = ("a number" if kinds & {int, float} else "True or False") + (", or None" if NoneType in kinds else "")
    require(owner, name, value, not kinds <= {bool, int, float, NoneType}, f"Give {expected}")


def _find_new_defaults(cls: Any) -> dict[str, Any]:
    """Return the types of the inherited fields that a class or a mixin assigns without an annotation."""
    inherited = dataclasses.fields(cls) if hasattr(cls, "__dataclass_fields__") else ()
    owners = ((field, _find_owner(cls, field.name)) for field in inherited if hasattr(cls, field.name))
    plain = (field for field, owner in owners if "__dataclass_fields__" not in vars(owner))
    return {field.name: field.type for field in plain if field.name not in read_annotations(cls)}


def _find_owner(cls: type, name: str) -> type:
    return next(base for base in cls.__mro__ if name in vars(base))
