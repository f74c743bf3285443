"""Resolve annotations lazily, wherever a role class was defined, and list the members of a class or code."""

from __future__ import annotations

import annotationlib
import contextlib
import inspect
import operator
import re
import sys
import types
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, TypeVar

_SCOPE, _GLOBALS = "__rolecall_scope__", "__rolecall_globals__"
_CLASS_MAKERS = ("__init_subclass__", "__new__", "<generic parameters of ")
_NOT_EVALUATED = (NameError, AttributeError, TypeError)
"""An annotation names what is not defined yet, or what an attribute of its class hides."""
_NAME = re.compile(r"[^\W\d]\w*")


def remember_scope(cls: type) -> None:
    """Keep what the annotations of `cls` need that is visible only where `cls` is being defined.

    Without it the annotation `peers: rc.Group[Gossip]` could not be resolved for a class local to a function.
    """
    frame: types.FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name.startswith(_CLASS_MAKERS):
        frame = frame.f_back
    if frame is None:
        return
    setattr(cls, _GLOBALS, frame.f_globals)
    if frame.f_locals is not frame.f_globals:
        names = _names_in_annotations(cls)
        setattr(cls, _SCOPE, {name: value for name, value in frame.f_locals.items() if name in names})


def class_hints(cls: type, name: str) -> list[Any]:
    """Return the resolved annotations of attribute `name`, one for each class that declares it beside the others.

    A class that derives from another overrides its annotation; a role and its extensions keep theirs. Raises
    `NameError` where one cannot be resolved.
    """
    found = side_by_side(cls, lambda base: read_annotations(base).get(name) is not None)
    return [_resolve({name: read_annotations(base)[name]}, _globals(base), base)[name] for base in found]


def read_annotations(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or a class's own body; as text if one of them names something undefined.

    Python evaluates them when they are read, which for a role is before its name is bound.
    """
    try:
        return annotationlib.get_annotations(owner)
    except _NOT_EVALUATED:
        return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)


def side_by_side(cls: type, declares: Callable[[type], bool]) -> list[type]:
    """Return `cls` and its bases that declare something, without those from which another of them derives."""
    found: list[type] = []
    for base in cls.__mro__:
        if declares(base) and not any(issubclass(derived, base) for derived in found):
            found.append(base)
    return found


def function_hints(function: Callable[..., Any], owner: type) -> dict[str, Any]:
    """Return the resolved parameter and result annotations of a method of `owner`, or raise `NameError`."""
    written: Any = inspect.unwrap(function)
    return _resolve(read_annotations(written), written.__globals__, _defining(function, owner), written)


def list_type_arguments(function: Callable[..., Any], owner: type) -> dict[Any, Any]:
    """Return the types that `owner` gives to the variables of the generic base that defines one of its methods."""
    bound: dict[Any, dict[Any, Any]] = {}
    for cls in owner.__mro__:
        for base in vars(cls).get("__orig_bases__", ()):
            given = [substitute(expand_aliases(each), bound.get(cls, {})) for each in typing.get_args(base)]
            origin = typing.get_origin(base)
            bound.setdefault(origin, dict(zip(getattr(origin, "__parameters__", ()), given, strict=False)))
    return {name: each for name, each in bound.get(_defining(function, owner), {}).items() if _is_resolved(each)}


def substitute(hint: Any, bound: dict[Any, Any]) -> Any:
    """Return a hint with types in place of its variables."""
    if isinstance(hint, TypeVar):
        return bound.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if typing.get_origin(hint) is not None else ()
    return hint[tuple(substitute(each, bound) for each in variables)] if bound.keys() & set(variables) else hint


def _is_resolved(hint: Any) -> bool:
    parts = () if typing.get_origin(hint) is typing.Literal else typing.get_args(hint)
    return not isinstance(hint, str | typing.ForwardRef) and all(map(_is_resolved, parts))


def parameter_hints(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the resolved annotations of what a class or a function is called with, as far as they can be resolved."""
    owner = function if isinstance(function, type) else object
    code: Any = inspect.unwrap(function.__init__ if isinstance(function, type) else function)  # type: ignore[misc]
    globalns = getattr(code, "__globals__", None) or vars(sys.modules.get(owner.__module__, types))
    found: dict[str, Any] = {}
    for name, parameter in signature_of(function).parameters.items():
        if parameter.annotation is not parameter.empty:
            with contextlib.suppress(Exception):  # such as a name that is there for type checkers only
                found |= _resolve({name: parameter.annotation}, globalns, _defining(code, owner), code)
    return found


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return `inspect.signature(function)`, also where an annotation names something that is not defined yet."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except _NOT_EVALUATED:
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=annotationlib.Format.STRING)


def type_name(hint: Any) -> str:
    """Return how a person would write a type: `Tensors`, `list[int]`, `int | None`."""
    if hint is None or hint is type(None):
        return "None"
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Union:
        return " | ".join(map(type_name, args))
    if origin is typing.Annotated:
        return type_name(args[0])
    if isinstance(origin, type) and not any(isinstance(arg, list) for arg in args):
        return f"{type_name(origin)}[{', '.join('...' if arg is ... else type_name(arg) for arg in args)}]"
    if isinstance(hint, type):
        return hint.__qualname__.rpartition("<locals>.")[2]
    return str(hint).replace("typing.", "")


# ---------------------------------------------------------------------------------------------- resolving


def _resolve(annotations: dict[str, Any], globalns: dict[str, Any], cls: type, method: object = None) -> dict[str, Any]:
    """Resolve annotations written in the body of `cls`, or in the signature of one of its methods."""
    carrier = types.SimpleNamespace(__annotations__=annotations)
    variables = {each.__name__: each for owner in (cls, method) for each in getattr(owner, "__type_params__", ())}
    hints = typing.get_type_hints(carrier, globalns, _locals(cls, globalns) | variables, include_extras=True)
    return {name: expand_aliases(hint) for name, hint in hints.items()}


def expand_aliases(hint: Any, outer: tuple[Any, ...] = ()) -> Any:
    """Return a hint with the values of `type` statements in place of their names, except within themselves."""
    origin, written = typing.get_origin(hint) or hint, typing.get_args(hint)
    arguments = tuple(expand_aliases(each, outer) for each in written)
    if isinstance(origin, typing.TypeAliasType) and origin not in outer:
        value = expand_aliases(origin.__value__, (*outer, origin))
        with contextlib.suppress(TypeError):  # it has no parameters, or they have neither arguments nor defaults
            # Python itself binds them, in their declared order, with defaults and `*Ts`.
            value = typing.get_args(types.GenericAlias(tuple, (*origin.__parameters__, value))[arguments])[-1]
        return value
    if all(map(operator.is_, arguments, written)):
        return hint
    made = origin[arguments[0] if len(arguments) == 1 else arguments]  # `Final` takes no tuple
    return next(iter(made)) if getattr(hint, "__unpacked__", False) else made


def _locals(cls: type, globalns: dict[str, Any]) -> dict[str, Any]:
    scope: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        local = base.__dict__.get(_SCOPE)
        scope.update(local or {})
        # A module's own `Model` is not a base named `Model`, unless that is local to the same function.
        if local is not None or base.__name__ not in globalns:
            scope[base.__name__] = base
    return scope


def _globals(cls: type) -> dict[str, Any]:
    found: dict[str, Any] = cls.__dict__.get(_GLOBALS) or vars(sys.modules[cls.__module__])
    return found


def _defining(function: Callable[..., Any], owner: type) -> type:
    """Return the class in whose body a method of `owner` was written."""
    for base in owner.__mro__:
        member = base.__dict__.get(function.__name__)
        if member is not None and function in (member, getattr(member, "handler", None)):
            return base
    return owner


def _names_in_annotations(cls: type) -> set[str]:
    annotations = list(read_annotations(cls).values())
    for member in vars(cls).values():
        function = getattr(member, "handler", member)
        annotations += read_annotations(function).values() if callable(function) else ()
    return {name for text in annotations if isinstance(text, str) for name in _NAME.findall(text)}


# ------------------------------------------------------------------------------------------------------------- members

T = TypeVar("T")


def members_of(cls: type, kind: type[T]) -> dict[str, T]:
    """Return the members of a class that are of a kind, by name, those of the bases first."""
    members: dict[str, Any] = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return {name: value for name, value in members.items() if isinstance(value, kind)}


def list_captured(function: types.FunctionType) -> list[Any]:
    """Return the values in the closure of a function."""
    found: list[Any] = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # its variable has no value yet
            found.append(cell.cell_contents)
    return found


def list_codes(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield the code of a function, and that of the functions and comprehensions within it."""
    yield code
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield from list_codes(inner)
