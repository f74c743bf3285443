"""Elements: the workload slots of a role (a model, a data set, a planner) that the configuration fills.

A factory builds one. An application file may name it once the module that registers it has been imported, as the
modules of an application's roles are.
"""

from __future__ import annotations

import typing
from abc import abstractmethod
from collections.abc import Callable, Coroutine, Mapping
from types import MappingProxyType
from typing import Any, Protocol, TypeVar

import msgspec

from rolecall.core.annotations import class_hints, members_of, side_by_side, type_name
from rolecall.core.errors import DeclarationError, ElementError
from rolecall.core.protocols import list_members
from rolecall.core.signatures import accepted_classes

F = TypeVar("F", bound=Callable[..., Any])
T_co = TypeVar("T_co", covariant=True)


class Lazy(Protocol[T_co]):
    """An element that is loaded in a worker thread on first use: `model: rc.Lazy[Model] = rc.element()`."""

    @abstractmethod
    def __call__(self) -> Coroutine[Any, Any, T_co]:
        """Return the element, loading it the first time."""


class Fresh(Protocol[T_co]):
    """An element that is built again at each call: `planner: rc.Fresh[Planner] = rc.element()`."""

    @abstractmethod
    def __call__(self, **options: Any) -> Coroutine[Any, Any, T_co]:
        """Return a new one; `options` add to the configured ones."""


class ElementDeclaration(msgspec.Struct, frozen=True):
    """An element a role class declares. `load` is `eager`, `lazy` or `fresh`.

    It must be of every one of `types`: that of the role, and those of extensions that declare it too.
    """

    name: str
    types: tuple[Any, ...]
    load: str
    optional: bool
    default: Callable[[], Any] | None = None

    @property
    def type(self) -> str:
        """What it must be, as a person would write it."""
        return " and ".join(dict.fromkeys(map(type_name, self.types)))


class Element:
    """The descriptor behind `element()`."""

    def __init__(self, default: Callable[[], Any] | None, optional: bool) -> None:
        self.default, self.optional, self.name = default, optional or default is not None, ""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, obj: Any, owner: type) -> Any:
        if obj is None:
            return self
        try:
            return obj.__dict__[self.name]
        except KeyError:
            raise ElementError(
                obj.id if "_host" in vars(obj) else type_name(owner),
                self.name,
                "is not loaded yet",
                hint="Elements are available from `setup()` on, not in `__init__`",
            ) from None

    def __set__(self, obj: Any, value: Any) -> None:
        obj.__dict__[self.name] = value

    def declaration(self, owner: type) -> ElementDeclaration:
        """Return what the annotations of `owner` say about the element."""
        place = f"{type_name(owner)}.{self.name}"
        try:
            hints = class_hints(owner, self.name) or [Any]
        except NameError as error:
            raise DeclarationError(place, f"its annotation cannot be resolved: {error}") from error
        for hint in hints:
            if hint in (Lazy, Fresh):
                wanted = f"Write `rc.{hint.__name__}[SomeType]`"
                raise DeclarationError(place, f"rc.{hint.__name__} needs a type argument", hint=wanted)
        loads = [_LOADS.get(typing.cast(Any, typing.get_origin(hint)), "eager") for hint in hints]
        if len(set(loads)) > 1:
            found = " and ".join(map(type_name, hints))
            raise DeclarationError(
                place, f"the role and its extensions declare it as {found}", hint="Use the same form"
            )
        types = tuple(hint if loads[0] == "eager" else typing.get_args(hint)[0] for hint in hints)
        slots = self._beside(owner)
        default = next((slot.default for slot in slots if slot.default is not None), None)
        optional = default is not None or all(slot.optional for slot in slots)
        return ElementDeclaration(self.name, types, loads[0], optional, default)

    def _beside(self, owner: type) -> list[Element]:
        """Return the slots of this name that a role and its extensions declare."""
        bases = side_by_side(owner, lambda base: isinstance(vars(base).get(self.name), Element))
        return [vars(base)[self.name] for base in bases]


_LOADS: dict[Any, str] = {Lazy: "lazy", Fresh: "fresh"}


def element(*, default: Callable[[], Any] | None = None, optional: bool = False) -> Any:
    """Declare an object that the application provides; the annotation is its type: `model: Model = rc.element()`.

    A plain element is loaded in a worker thread before `setup()`. `rc.Lazy[Model]` is loaded at the first `await
    self.model()`, and `rc.Fresh[Model]` is built again at each call.

    Args:
        default: a function that creates the value if the application provides none.
        optional: use None if the application provides no value.
    """
    return Element(default, optional)


def declared_elements(cls: type) -> dict[str, ElementDeclaration]:
    """Return the elements a role class declares, by name."""
    return {name: slot.declaration(cls) for name, slot in members_of(cls, Element).items()}


def check_element(role: str, declared: ElementDeclaration, value: Any) -> None:
    """Raise `ElementError` unless `value` is what was declared; protocols are checked member by member."""
    if value is None and declared.optional:
        return
    for wanted in declared.types:
        _check(role, declared.name, wanted, value)


def _check(role: str, name: str, wanted: Any, value: Any) -> None:
    union = typing.get_origin(wanted) is typing.Union
    if any(_fits(value, member) for member in (typing.get_args(wanted) if union else (wanted,))):
        return
    found, missing = type_name(type(value)), ", ".join(_missing(value, wanted))
    if missing:
        raise ElementError(role, name, f"{found} is not a {type_name(wanted)}: it has no {missing}")
    raise ElementError(role, name, f"it is of type {found}, but the role declares {type_name(wanted)}")


def _fits(value: Any, wanted: Any) -> bool:
    return not _missing(value, wanted) and isinstance(value, accepted_classes(wanted))


def _missing(value: Any, wanted: Any) -> list[str]:
    """Return the members of a protocol that a value does not have."""
    protocol = typing.get_origin(wanted) or wanted
    members = list_members(protocol) if typing.is_protocol(protocol) else []
    return [name for name in members if not hasattr(value, name)]


# ----------------------------------------------------------------------------------------------------------- factories

_FACTORIES: dict[str, Callable[..., Any]] = {}


def factory(name: str) -> Callable[[F], F]:
    """Register a function or class under a name that application files may use.

    Raises:
        DeclarationError: the name is already taken, or contains a colon, which marks an import path.
    """

    def register(function: F) -> F:
        place = f"factory {name!r}"
        if not name or ":" in name:
            raise DeclarationError(place, "a factory's name is one or more characters without a colon")
        known = _FACTORIES.get(name)
        if known is not None and _origin(known) != _origin(function):
            raise DeclarationError(place, f"the name is taken by {_origin(known)}", hint="Choose another name")
        _FACTORIES[name] = function
        return function

    return register


def copies_only(count_bytes: Callable[..., int | None]) -> Callable[[F], F]:
    """Declare that a function which makes or initializes an element only copies memory, after its first call.

    `count_bytes` takes the function's options. It returns about how much is copied, or None if the function does more.
    The runtime builds a small such element without a thread, and may release it and build it again.
    """

    def declare(function: F) -> F:
        vars(function)["count_copied_bytes"] = count_bytes
        return function

    return declare


def factories() -> Mapping[str, Callable[..., Any]]:
    """Return a view of the factories by name."""
    return MappingProxyType(_FACTORIES)


def _origin(function: Callable[..., Any]) -> str:
    """Return where a function was written: importing its module anew registers it again."""
    return f"{function.__module__}:{getattr(function, '__qualname__', '')}"
