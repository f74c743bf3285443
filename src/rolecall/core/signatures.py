"""The signature of a channel: what may be passed, checked before a message leaves its sender."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable
from typing import Any

import msgspec

from rolecall.core.annotations import function_hints, list_type_arguments, signature_of, substitute, type_name
from rolecall.core.errors import DeclarationError, WrongArgument
from rolecall.core.randomness import is_packaged

_UNCHECKED = (object,)


class Parameter(msgspec.Struct, frozen=True):
    """A parameter of a handler: its name, resolved annotation, and whether it may be left out."""

    name: str
    hint: Any
    optional: bool
    keyword_only: bool


class Signature:
    """What a handler takes and returns, without `self`.

    A parameter without an annotation is decoded as that of the same name in the channel that is `overridden`, if that
    holds structs, which would otherwise arrive from other nodes as dicts. The same goes for a type variable.
    Its `promised` result is that of the overridden channel, if its own says nothing: callers may know only the base.
    """

    def __init__(
        self, function: Callable[..., Any], owner: type, channel: str, overridden: Signature | None = None
    ) -> None:
        try:
            hints = function_hints(function, owner)
        except NameError as error:
            raise DeclarationError(
                channel,
                f"its annotations cannot be resolved: {error}",
                hint="Import or define it where the class is, and not under `if TYPE_CHECKING:`",
            ) from error
        if not is_packaged(function):
            given = list_type_arguments(function, owner).items()
            bound = {name: typing.Optional[each] for name, each in given if _holds_structs(each)}  # noqa: UP045
            hints = {name: substitute(hint, bound) for name, hint in hints.items()}
        self.channel = channel
        below = () if overridden is None else overridden.parameters
        inherited = {each.name: typing.Optional[each.hint] for each in below if _holds_structs(each.hint)}  # noqa: UP045
        self.parameters: tuple[Parameter, ...] = tuple(self._parameters(function, inherited | hints))
        self.result: Any = hints.get("return", Any)
        self.promised: Any = self.result
        is_vague = accepted_classes(self.result) == _UNCHECKED and not _holds_structs(self.result)
        if is_vague and overridden is not None and _holds_structs(overridden.promised):
            self.promised = overridden.promised
        self._bindable = signature_of(function)
        self._text = _shown(self.parameters, self.result)
        self._hints = hints
        self._accepted = tuple(accepted_classes(hints.get(p.name, Any)) for p in self.parameters if not p.keyword_only)
        self._required = sum(not p.optional and not p.keyword_only for p in self.parameters)
        self._needs_keywords = any(p.keyword_only and not p.optional for p in self.parameters)

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Raise `WrongArgument` unless the arguments fit in number, name and outermost type."""
        if kwargs or self._needs_keywords or not self._required <= len(args) <= len(self._accepted):
            self._bind(args, kwargs)
        for position in range(len(args)):  # not `enumerate(zip(...))`: it is done for every message
            if not fits(args[position], self._accepted[position]):
                self._complain(self.parameters[position], args[position])

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        try:
            self._bindable.bind(None, *args, **kwargs)
        except TypeError as error:
            raise WrongArgument(self.channel, str(error), self._text) from None
        by_name = {p.name: p for p in self.parameters}
        for name, value in kwargs.items():
            if not fits(value, accepted_classes(self._hints.get(name, Any))):
                self._complain(by_name[name], value)

    @property
    def item(self) -> Any:
        """The type of the items, for a stream."""
        return (typing.get_args(self.result) or (Any,))[0]

    @property
    def promised_item(self) -> Any:
        """The type of the items that callers of an overridden stream expect."""
        return (typing.get_args(self.promised) or (Any,))[0]

    def _complain(self, parameter: Parameter, value: Any) -> None:
        found = f"argument {parameter.name!r} is {type_name(type(value))}, not {type_name(parameter.hint)}"
        raise WrongArgument(self.channel, found, self._text)

    def _parameters(self, function: Callable[..., Any], hints: dict[str, Any]) -> list[Parameter]:
        found = []
        for parameter in list(signature_of(function).parameters.values())[1:]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                stars = "*" if parameter.kind is parameter.VAR_POSITIONAL else "**"
                raise DeclarationError(
                    self.channel,
                    f"it takes {stars}{parameter.name}",
                    hint="Name its parameters, so that both ends can check what is sent",
                )
            found.append(
                Parameter(
                    parameter.name,
                    hints.get(parameter.name, Any),
                    parameter.default is not parameter.empty,
                    parameter.kind is parameter.KEYWORD_ONLY,
                )
            )
        return found


class _Anything(Signature):
    """The signature of what the runtime itself sends."""

    def __init__(self) -> None:
        self.parameters, self.result, self.promised = (), None, None

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Accept anything."""


ANYTHING: Signature = _Anything()


def _holds_structs(hint: Any) -> bool:
    kind = typing.get_origin(hint) or hint
    is_struct = isinstance(kind, type) and (issubclass(kind, msgspec.Struct) or dataclasses.is_dataclass(kind))
    return is_struct or any(map(_holds_structs, typing.get_args(hint)))


def accepted_classes(hint: Any) -> tuple[type, ...]:
    """Return classes of which a value must be one to fit the annotation; contents are not looked at."""
    if hint is None or hint is type(None):
        return (type(None),)
    if hint is float:
        return (float, int)
    origin = typing.get_origin(hint)
    if origin is typing.Union:
        members = [accepted_classes(member) for member in typing.get_args(hint)]
        return _UNCHECKED if _UNCHECKED in members else tuple(c for group in members for c in group)
    if origin is typing.Annotated:
        return accepted_classes(typing.get_args(hint)[0])
    return _class_of(origin if origin is not None else hint)


def fits(value: object, accepted: tuple[type, ...]) -> bool:
    """Return whether a value is of one of the classes; True is no number, as in MessagePack and unlike in Python."""
    return isinstance(value, accepted) and (value.__class__ is not bool or int not in accepted or bool in accepted)


def _class_of(candidate: Any) -> tuple[type, ...]:
    """Return the class itself where `isinstance` can use it."""
    if not isinstance(candidate, type) or candidate is typing.Any:
        return _UNCHECKED
    if typing.is_protocol(candidate):
        return _UNCHECKED
    if typing.is_typeddict(candidate):
        return (dict,)
    return (candidate,)


def _shown(parameters: tuple[Parameter, ...], result: Any) -> str:
    """Return a signature as a person would write it."""
    shown = ", ".join(f"{p.name}: {type_name(p.hint)}{' = ...' if p.optional else ''}" for p in parameters)
    return f"({shown}) -> {type_name(result)}"
